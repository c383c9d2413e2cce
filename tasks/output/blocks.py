"""The blocks that every report consists of. They say what to show, not how.

:mod:`tasks.output.plain`, :mod:`tasks.output.terminal` and :mod:`tasks.output.markdown` format them. No text in a block
is wrapped or marked up by its author.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Literal

from tasks.errors import replace_control_chars

#: How good the news is. A terminal shows it as a colour; the text must be clear without it.
Tone = Literal["neutral", "ok", "warning", "error"]
#: Cells of a table with at most this many characters are never wrapped, for example sizes and times.
MAX_UNWRAPPED_CELL = 10


@dataclass(frozen=True)
class Headline:
    """The result in one sentence, such as ``prod-a: snapshot 20261217T1432 stored``."""

    text: str
    tone: Tone = "neutral"


@dataclass(frozen=True)
class Text:
    """A paragraph. An empty one separates others by a blank line.

    Args:
        indent: Spaces in front of it; Markdown ignores them.
    """

    text: str
    tone: Tone = "neutral"
    indent: int = 0


@dataclass(frozen=True)
class Notes:
    """A list. Without items, nothing is shown, not even the title.

    Args:
        items: One line each. An item that is indented further belongs to the previous one.
        title: A line above the items, which are then indented.
        label: A word in front of each item, such as ``note`` or ``warning``.
    """

    items: Sequence[str]
    title: str = ""
    label: str = ""
    tone: Tone = "neutral"

    @property
    def labelled_items(self) -> list[str]:
        """The items, each with the label in front."""
        return [f"{self.label}: {item}" if self.label else item for item in self.items]


@dataclass(frozen=True)
class Table:
    """A table of text cells. Without rows, nothing is shown.

    Args:
        title: A line above the table.
        narrow_columns: Headings of the columns that Prefect's narrow artifact view shows; empty for all.
        row_tones: The tone of each row, which colours its first cell; empty if all are neutral.
    """

    headings: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    title: str = ""
    narrow_columns: tuple[str, ...] = ()
    row_tones: tuple[Tone, ...] = ()

    @classmethod
    def of(
        cls,
        headings: Iterable[str],
        rows: Iterable[Iterable[object]],
        *,
        title: str = "",
        narrow_columns: Iterable[str] = (),
        row_tones: Iterable[Tone] = (),
    ) -> Table:
        """Create a table from cells of any type, which are converted to text."""
        text_rows = tuple(tuple(str(cell) for cell in row) for row in rows)
        return cls(tuple(headings), text_rows, title, tuple(narrow_columns), tuple(row_tones))


@dataclass(frozen=True)
class Command:
    """A shell command to paste. It is shown exactly as it is, on one line; if it is empty, nothing is shown.

    Args:
        purpose: Words in front of it, without a colon, such as ``to undo this``.
        indent: Spaces in front of it; Markdown ignores them.
    """

    command: str
    purpose: str = ""
    indent: int = 0


@dataclass(frozen=True)
class Verbatim:
    """Lines that are shown exactly as they are, such as settings to copy, a diff or a log.

    Args:
        language: For the code block in Markdown; Prefect and GitHub draw ``mermaid`` as a diagram.
    """

    text: str
    language: str = ""


Block = Headline | Text | Notes | Table | Command | Verbatim


def drop_empty(blocks: Iterable[Block]) -> list[Block]:
    """Leave out the lists without items, the tables without rows, and the empty commands.

    Every format starts with this, so control characters are also replaced here, wherever they come from.
    """
    return [_sanitize(block) for block in blocks if not _is_empty(block)]


def _sanitize(block: Block) -> Block:
    def clean(value: Any) -> Any:
        if isinstance(value, str):
            return replace_control_chars(value)
        return tuple(map(clean, value)) if isinstance(value, tuple | list) else value

    return replace(block, **{field.name: clean(getattr(block, field.name)) for field in fields(block)})


def _is_empty(block: Block) -> bool:
    match block:
        case Notes():
            return not block.items
        case Table():
            return not block.rows
        case Command():
            return not block.command
    return False


def add_spacing(blocks: Iterable[Block]) -> list[Block]:
    """Prepare blocks for a format of lines: drop the empty ones, and set each table apart by one blank line."""
    blank = Text("")
    spaced: list[Block] = []
    for block in drop_empty(blocks):
        for part in (blank, block, blank) if isinstance(block, Table) else (block,):
            if part != blank or (spaced and spaced[-1] != blank):
                spaced.append(part)
    if spaced and spaced[-1] == blank:
        spaced.pop()
    return spaced
