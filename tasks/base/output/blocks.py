"""The blocks that every report consists of. They say what to show, not how.

:mod:`tasks.base.output.plain`, :mod:`tasks.base.output.terminal` and :mod:`tasks.base.output.markdown` format them. No
text in a block is wrapped or marked up by its author.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Literal

from tasks.base.messages import Message, Wording
from tasks.errors import replace_control_chars

#: How good the news is. A terminal shows it as a colour; the text must be clear without it.
Tone = Literal["neutral", "ok", "warning", "error"]
#: Cells of a table with at most this many characters are never wrapped in Markdown, for example sizes and times.
MAX_UNWRAPPED_CELL = 10


@dataclass(frozen=True)
class Headline:
    """The result in one sentence, such as ``prod-a: snapshot 20261217T1432 stored``."""

    text: Wording
    tone: Tone = "neutral"


@dataclass(frozen=True)
class Text:
    """A paragraph. An empty one separates others by a blank line.

    Args:
        indent: Spaces in front of it; Markdown ignores them.
    """

    text: Wording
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

    items: Sequence[Wording]
    title: Wording = ""
    label: str = ""
    tone: Tone = "neutral"

    @property
    def labelled_items(self) -> list[str]:
        """The items, each as text with the label in front."""
        return [f"{self.label}: {item!s}" if self.label else str(item) for item in self.items]


@dataclass(frozen=True)
class LabelledLines:
    """Facts about one thing, with their labels in a column. Without lines, nothing is shown.

    Args:
        lines: The label and the text of each.
    """

    lines: tuple[tuple[str, Wording], ...]

    @property
    def label_width(self) -> int:
        """Characters of the longest label."""
        return max(len(label) for label, _ in self.lines)


@dataclass(frozen=True)
class Table:
    """A table of text cells. Without rows, nothing is shown.

    Args:
        title: A line above the table.
        narrow_columns: Headings of the columns that are always shown; empty for all. Prefect's narrow artifact view
            shows no others. A terminal drops the others from the right, until the table fits. A pipe gets all.
        row_tones: The tone of each row, which colours its first cell; empty if all are neutral.
    """

    headings: tuple[str, ...]
    rows: tuple[tuple[Wording, ...], ...]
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
        """Create a table from cells of any type, which are converted to text unless they are messages."""
        text_rows = tuple(tuple(cell if isinstance(cell, Message) else str(cell) for cell in row) for row in rows)
        return cls(tuple(headings), text_rows, title, tuple(narrow_columns), tuple(row_tones))

    @property
    def text_rows(self) -> list[list[str]]:
        """The rows, with each cell as text."""
        return [[str(cell) for cell in row] for row in self.rows]


@dataclass(frozen=True)
class CommandLine:
    """A shell command to paste. It is shown exactly as it is, on one line; if it is empty, nothing is shown.

    Args:
        purpose: Words in front of it, without a colon, such as ``to undo this``.
        indent: Spaces in front of it; Markdown ignores them.
    """

    command: Wording
    purpose: Wording = ""
    indent: int = 0


@dataclass(frozen=True)
class Verbatim:
    """Lines that are shown exactly as they are, such as settings to copy, a diff or a log.

    Args:
        language: The language for the code block in Markdown; Prefect and GitHub draw ``mermaid`` as a diagram.
    """

    text: str
    language: str = ""


Block = Headline | Text | Notes | LabelledLines | Table | CommandLine | Verbatim


def drop_empty(blocks: Iterable[Block]) -> list[Block]:
    """Leave out the lists without items, the tables without rows, and the empty commands.

    Every format starts with this, so control characters are also replaced here, wherever they come from.
    """
    return [map_texts(block, lambda text: replace_control_chars(str(text))) for block in blocks if not _is_empty(block)]


def map_texts(block: Block, change: Callable[[Wording], str]) -> Block:
    """Return a copy of a block in which a function has changed each text and each message."""

    def change_field(value: Any) -> Any:
        if isinstance(value, str | Message):
            return change(value)
        return tuple(map(change_field, value)) if isinstance(value, tuple | list) else value

    return replace(block, **{field.name: change_field(getattr(block, field.name)) for field in fields(block)})


def _is_empty(block: Block) -> bool:
    match block:
        case Notes():
            return not block.items
        case LabelledLines():
            return not block.lines
        case Table():
            return not block.rows
        case CommandLine():
            return not block.command
    return False


def add_spacing(blocks: Iterable[Block]) -> list[Block]:
    """Prepare blocks for a format of lines: drop the empty ones, and set tables and labelled lines apart."""
    blank = Text("")
    spaced: list[Block] = []
    for block in drop_empty(blocks):
        for part in (blank, block, blank) if isinstance(block, Table | LabelledLines) else (block,):
            if part != blank or (spaced and spaced[-1] != blank):
                spaced.append(part)
    if spaced and spaced[-1] == blank:
        spaced.pop()
    return spaced


#: Maximum rows of a table as text; --json contains all.
_MAX_ROWS = 40


def truncate_rows(rows: Sequence[Sequence[object]]) -> list[Sequence[object]]:
    """Keep the first rows of a long table, and add a row with the number of the others."""
    if len(rows) <= _MAX_ROWS:
        return list(rows)
    empty_cells = [""] * (len(rows[0]) - 1)
    return [*rows[:_MAX_ROWS], (f"... and {len(rows) - _MAX_ROWS} more (--json shows all)", *empty_cells)]
