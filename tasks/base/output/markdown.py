"""Format blocks as Markdown, for Prefect's artifact view, which is half a window wide."""

import re
import textwrap
from collections.abc import Iterable, Sequence

from tasks.base.messages import Wording
from tasks.base.output.blocks import (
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
#: What CommonMark or GitHub's extensions take for markup anywhere in a word. An underscore between letters is none.
_INLINE_MARKUP = re.compile(r"[\\`*~\[\]<&|]|(?<![A-Za-z0-9])_|_(?![A-Za-z0-9])|^#")
#: What makes a word a link. Inside such a link, a backslash would be shown.
_BARE_LINK = re.compile(r":(?=//)|(?<=www)\.|@", re.IGNORECASE)
#: The place in front of what would make a line a list, a quote, a rule or a part of a heading or a table.
_BEFORE_BLOCK_MARKUP = re.compile(r"^(?=[-+=>:])|^\d+(?=[.)](\s|$))")


def format_markdown(blocks: Iterable[Block]) -> str:
    """Format blocks as a Markdown document. All their text stays text: it may be the name of a key."""
    paragraphs = [_format_block(block) for block in drop_empty(blocks)]
    return "\n\n".join(paragraph for paragraph in paragraphs if paragraph) + "\n"


def _format_block(block: Block) -> str:
    match block:
        case Headline():
            return f"### {escape_markdown(block.text)}"
        case Text():
            return "  \n".join(map(escape_markdown, str(block.text).splitlines()))
        case LabelledLines():
            return "  \n".join(f"**{escape_markdown(label)}:** {escape_markdown(text)}" for label, text in block.lines)
        case Notes():
            return _format_title(str(block.title)) + _format_list(block.labelled_items)
        case Table():
            return _format_title(block.title) + _format_table(block)
        case CommandLine():
            purpose = f"{escape_markdown(block.purpose)}:\n\n" if block.purpose else ""
            return purpose + _format_command(str(block.command))
        case Verbatim():
            return _format_code(block.text, block.language)


def _format_title(title: str) -> str:
    return f"**{escape_markdown(title)}**\n\n" if title.strip() else ""


def _format_list(items: Iterable[str]) -> str:
    lines = textwrap.dedent("\n".join(items)).splitlines()
    return "\n".join(f"{'  ' if line.startswith(' ') else ''}* {escape_markdown(line)}" for line in lines)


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


def _format_table(table: Table) -> str:
    """Format the narrow columns of a table, without its title."""
    columns = [table.headings.index(heading) for heading in table.narrow_columns] or range(len(table.headings))
    headings, *rows = ([format_cell(row[column]) for column in columns] for row in (table.headings, *table.text_rows))
    return join_table_cells(headings, rows)


def format_cell(text: str) -> str:
    """Format a text as a cell of a table; a short one is never wrapped."""
    cell = escape_markdown(text)
    return cell.replace(" ", _NO_BREAK_SPACE) if len(text) <= MAX_UNWRAPPED_CELL else cell


def join_table_cells(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Make a table of cells that are already Markdown."""
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headings, ["---"] * len(headings), *rows))


def escape_markdown(text: Wording) -> str:
    """Return one line of Markdown that is shown as exactly this text, as a terminal shows it: with its backticks."""
    words = " ".join(str(text).splitlines()).strip().split(" ")
    return _BEFORE_BLOCK_MARKUP.sub(r"\g<0>\\", " ".join(map(_escape_word, words)))


def _escape_word(word: str) -> str:
    escaped = _INLINE_MARKUP.sub(r"\\\g<0>", word)
    return word if escaped == word else _BARE_LINK.sub(r"\\\g<0>", escaped)
