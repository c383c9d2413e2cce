"""Being replaced by :mod:`tasks.output.blocks` and its formats; do not use it in new code."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import zip_longest

from tasks.output.blocks import Table as Table
from tasks.output.findings import findings_table as findings_table
from tasks.output.findings import format_remedies as format_remedies
from tasks.output.units import terminal_width


def make_table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> Table:
    """Create a table; cells are converted to text."""
    return Table(tuple(headings), tuple(tuple(str(cell) for cell in row) for row in rows))


def format_text_table(data: Table, indent: str = "", width: int | None = None) -> str:
    """The table in aligned columns, for a terminal or a log. Cells are wrapped between words.

    Args:
        width: Maximum line length; by default that of the terminal. If the columns can't be made to fit, each row is
            a paragraph with one line per cell.
    """
    width = terminal_width() if width is None else width
    glued = make_table(data.headings, [[_CODE.sub(_glued, cell) for cell in row] for row in data.rows])
    widths = _widths(glued, width - len(indent))
    if data.rows and sum(widths) + 2 * (len(widths) - 1) > width - len(indent):
        return "\n\n".join(_record(data.headings, row, indent) for row in data.rows)
    lines = [data.headings, tuple("-" * width for width in widths), *glued.rows]
    return "\n".join(indent + line for row in lines for line in _wrapped(row, widths)).replace(_GLUE, " ")


#: A command in a cell stays one word, so that it can be pasted.
_CODE, _GLUE = re.compile("`[^`]+`"), "\0"


def _glued(found: re.Match[str]) -> str:
    return found[0].replace(" ", _GLUE)


def _record(headings: Sequence[str], row: Sequence[str], indent: str) -> str:
    width = max(map(len, headings))
    return "\n".join(f"{indent}{heading:{width}}  {cell}" for heading, cell in zip(headings, row, strict=True) if cell)


#: The last column may be narrowed to this many characters; a cell with a longer word then goes below its row.
_LAST = 25


def _widths(data: Table, room: int) -> list[int]:
    """Widths of the columns: the widest ones are narrowed until all fit, but not below their longest word."""
    cells = [(heading, *(row[at] for row in data.rows)) for at, heading in enumerate(data.headings)]
    widths = [max(map(len, column)) for column in cells]
    least = [max((len(word) for cell in column for word in cell.split()), default=0) for column in cells]
    least[-1] = min(least[-1], _LAST)
    while sum(widths) + 2 * (len(widths) - 1) > room:
        shrinkable = [at for at, width in enumerate(widths) if width > least[at]]
        if not shrinkable:
            break
        widths[max(shrinkable, key=widths.__getitem__)] -= 1
    return widths


def _wrapped(row: Sequence[str], widths: Sequence[int]) -> Iterator[str]:
    """The lines of a row."""
    if any(len(word) > widths[-1] for word in row[-1].split()):
        yield from _wrapped((*row[:-1], ""), widths)
        yield f"    {row[-1]}"
        return
    wrap = partial(textwrap.wrap, break_long_words=False, break_on_hyphens=False)
    cells = [[cell] if len(cell) <= width else wrap(cell, width) for cell, width in zip(row, widths, strict=True)]
    for line in zip_longest(*cells, fillvalue=""):
        yield "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()


def format_markdown_table(data: Table) -> str:
    """The table in Markdown."""

    def line(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in cells) + " |"

    return "\n".join([line(data.headings), line(["---"] * len(data.headings)), *(line(row) for row in data.rows)])


#: Cells with at most this many characters are not wrapped, for example sizes and times.
_SHORT = 10
_NO_BREAK = "\u00a0"


def format_narrow_table(data: Table, *headings: str) -> str:
    """The table in Markdown for a narrow view. Short cells stay on one line.

    Args:
        headings: The columns to show, in this order; by default all.
    """
    order = [data.headings.index(heading) for heading in headings or data.headings]
    rows = tuple(tuple(_whole(row[at]) for at in order) for row in data.rows)
    return format_markdown_table(Table(tuple(_whole(data.headings[at]) for at in order), rows))


def markdown_bullets(lines: Iterable[str]) -> str:
    """A Markdown list. Lines that start with a space are sub-items of the previous one."""
    return "\n".join(f"  * {line.strip()}" if line.startswith(" ") else f"* {line}" for line in lines)


def markdown_code(text: str) -> str:
    """Inline code in Markdown."""
    return f"`{text.replace('`', chr(39))}`"


#: The beginning of an HTML tag, and the middle of a link or an image.
_ACTIVE = re.compile(r"<(?=[A-Za-z/!?])|\](?=[(\[])")


def join_markdown(*parts: str) -> str:
    """Join paragraphs, without empty ones. Tags, links and images in them stay text: they come from names of keys."""
    return defuse_markdown("\n\n".join(part for part in parts if part) + "\n")


def defuse_markdown(text: str) -> str:
    """The text without working tags, links and images."""
    return _ACTIVE.sub("\\g<0>\u2060", text)  # an invisible character (word joiner); it works in code, too


def _whole(cell: str) -> str:
    return cell.replace(" ", _NO_BREAK) if len(cell) <= _SHORT else cell
