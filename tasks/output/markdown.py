"""Format blocks as Markdown, for Prefect's artifact view, which is half a window wide."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

from tasks.output.blocks import (
    MAX_UNWRAPPED_CELL,
    Block,
    CommandLine,
    Headline,
    LabelledLines,
    Notes,
    Table,
    Text,
    Verbatim,
    drop_empty,
)

_NO_BREAK_SPACE = "\u00a0"
_WORD_JOINER = "\u2060"
#: The beginning of an HTML tag, and the middle of a link or an image.
_ACTIVE_MARKUP = re.compile(r"<(?=[A-Za-z/!?])|\](?=[(\[])")


def format_markdown(blocks: Iterable[Block]) -> str:
    """Format blocks as a Markdown document. Tags, links and images stay text: they may come from the names of keys."""
    paragraphs = [_format_block(block) for block in drop_empty(blocks)]
    return "\n\n".join(paragraph for paragraph in paragraphs if paragraph) + "\n"


def _format_block(block: Block) -> str:
    match block:
        case Headline():
            return defuse_markdown(f"### {' '.join(str(block.text).split())}")
        case Text():
            return defuse_markdown("  \n".join(line.strip() for line in str(block.text).splitlines()))
        case LabelledLines():
            lines = [f"**{label}:** {' '.join(str(text).splitlines())}" for label, text in block.lines]
            return defuse_markdown("  \n".join(lines))
        case Notes():
            return defuse_markdown(_format_title(str(block.title)) + _format_list(block.labelled_items))
        case Table():
            return defuse_markdown(_format_title(block.title) + format_markdown_table(block))
        case CommandLine():
            purpose = f"{defuse_markdown(str(block.purpose))}:\n\n" if block.purpose else ""
            return purpose + _format_command(str(block.command))
        case Verbatim():
            return _format_code(block.text, block.language)


def _format_title(title: str) -> str:
    return f"**{title.strip()}**\n\n" if title else ""


def _format_list(items: Iterable[str]) -> str:
    lines = textwrap.dedent("\n".join(items)).splitlines()
    return "\n".join(f"  * {line.strip()}" if line.startswith(" ") else f"* {line}" for line in lines)


def _format_command(command: str) -> str:
    """Inline code, which wraps: Prefect's UI cuts off the long lines of a code block, and shows no scroll bar."""
    if len(command.splitlines()) > 1:
        return _format_code(command)
    delimiter = "`"
    while delimiter in command:
        delimiter += "`"
    padding = " " if "`" in command else ""
    return f"{delimiter}{padding}{command}{padding}{delimiter}"


def _format_code(text: str, language: str = "") -> str:
    """A code block whose fence is longer than any in the text, so that the text can't end it."""
    fence = "```"
    while fence in text:
        fence += "`"
    return f"{fence}{language}\n{text}\n{fence}"


def format_markdown_table(table: Table) -> str:
    """Format the narrow columns of a table, without its title. Links in its cells stay links."""
    columns = [table.headings.index(heading) for heading in table.narrow_columns] or range(len(table.headings))

    def format_row(cells: Sequence[str]) -> str:
        return "| " + " | ".join(_format_cell(cells[column]) for column in columns) + " |"

    rule = ["---"] * len(table.headings)
    return "\n".join(format_row(row) for row in (table.headings, rule, *table.text_rows))


def _format_cell(cell: str) -> str:
    if len(cell) <= MAX_UNWRAPPED_CELL:
        cell = cell.replace(" ", _NO_BREAK_SPACE)
    return cell.replace("|", "\\|").replace("\n", " ")


def defuse_markdown(text: str) -> str:
    """Turn tags, links and images into text, by an invisible character that also works in inline code."""
    return _ACTIVE_MARKUP.sub(rf"\g<0>{_WORD_JOINER}", text)
