"""Whatever a block contains, a Markdown parser shows the same text, and no markup that the block does not have."""

import html
import re

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from tasks.base.output.blocks import Block, CommandLine, Headline, LabelledLines, Notes, Table, Text
from tasks.base.output.markdown import escape_markdown, format_markdown

PARSER = MarkdownIt("commonmark", {"html": True}).enable(["table", "strikethrough"])
PIECES = [*"\\`*_~[]()<>!&|#-+=:./ aé1", "**", "__", "~~", "```", "---", "&amp;", "<b>", "1. ", "https://a.b/"]
TEXTS = st.lists(st.sampled_from(PIECES), min_size=1, max_size=8).map("".join).map(str.strip).filter(bool)


def make_blocks(text: str) -> list[Block]:
    return [
        Headline(text),
        Text(f"{text}\n{text}"),
        LabelledLines(((text, text),)),
        Notes([text, f"  {text}"], text),
        Table.of([text, "other"], [[text, text]], title=text),
        CommandLine(text, text),
    ]


def render(text: str) -> list[str]:
    """Return the tags, and the texts between them."""
    page = PARSER.render(format_markdown(make_blocks(text))).replace("\u00a0", " ")
    return [html.unescape(part) for part in re.split(r"(<[^>]+>)", page)]


@given(TEXTS)
@example("/acl/*/read/*/")
@example("/app/__init__/")
@example("/x/`y`/ a\\|b\\")
@example("1) #")
def test_a_text_is_shown_unchanged_in_every_block(text: str) -> None:
    assert render(text) == [part.replace("TEXT", text) for part in render("TEXT")]


@pytest.mark.parametrize(
    ("text", "markdown"),
    [
        ("etcd.data_dir is 1.5 GiB (of 2); see https://a.example/b", None),
        ("https://a.example/*b", r"https\://a.example/\*b"),
    ],
    ids=["usual text needs no escapes", "a link would show them"],
)
def test_only_what_is_needed_is_escaped(text: str, markdown: str | None) -> None:
    assert escape_markdown(text) == (markdown or text)
