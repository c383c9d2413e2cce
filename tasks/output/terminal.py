"""Show blocks and progress bars on a terminal, with ``rich``.

A sentence may contain a command, and a command with a line break can't be pasted. So sentences get no line breaks:
spaces fill each row after its last word, and the terminal itself continues in the next row.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import TextIO

from rich import box, progress
from rich.cells import cell_len
from rich.console import Console
from rich.table import Column
from rich.table import Table as RichTable
from rich.text import Text as RichText

from tasks.output.blocks import (
    MAX_UNWRAPPED_CELL,
    Block,
    CommandLine,
    Headline,
    LabelledLines,
    Table,
    Tone,
    Verbatim,
    add_spacing,
)
from tasks.output.plain import COLUMN_GAP, format_label, format_lines
from tasks.output.progress import TransferProgress, format_amounts

_COLOURS: dict[Tone, str] = {"neutral": "", "ok": "green", "warning": "yellow", "error": "red"}
_COMMAND_STYLE = "cyan"
#: A word and the spaces in front of it. What is in quotes or backticks is one word: its spaces must stay as they are.
_WORD = re.compile(r"""( *)((?:(?<!\w)(?:'[^']*'|"[^"]*"|`[^`]*`)|[^ ])+)""")
#: Additional indentation of the further rows of a sentence.
_HANGING_INDENT = 4
#: Only a line below the headings.
_TABLE_BOX = box.Box("    \n    \n ─  \n    \n    \n    \n    \n    \n")


_DEFAULT_WIDTH = 80


class Terminal:
    """A terminal that shows blocks, and below them a bar for each transfer that is running.

    It has no colours or other styles if NO_COLOR is set and not empty (no-color.org).
    """

    def __init__(self, stream: TextIO) -> None:
        # Without `markup=False`, rich would take an address such as [fd00::1] for a style.
        self._console = Console(
            file=stream,
            force_terminal=True,
            color_system=None if os.environ.get("NO_COLOR") else "standard",
            markup=False,
            emoji=False,
            highlight=False,
        )
        if self._console.width < 1:  # rich takes COLUMNS=0 literally
            self._console.width = _DEFAULT_WIDTH
        self._display: progress.Progress | None = None
        self._bars: dict[str, progress.TaskID] = {}

    def print_blocks(self, blocks: Iterable[Block]) -> None:
        """Print blocks in colour, fitted to the width. No word is cut, and no command gets a line break."""
        for block in add_spacing(blocks):
            _print_block(self._console, block)

    def update_bar(self, host: str | None, activity: str, transfer: TransferProgress) -> None:
        """Add or move the bar of a transfer. That of a finished transfer leaves nothing behind."""
        label = f"{host}: {activity}" if host else activity
        if transfer.finished:
            self._remove_bar(label)
            return
        if self._display is None:
            self._display = _create_bar_display(self._console)
            self._display.start()
        amounts = format_amounts(transfer)
        if label not in self._bars:
            self._bars[label] = self._display.add_task(label, total=transfer.total, amounts=amounts)
        self._display.update(self._bars[label], total=transfer.total, completed=transfer.done, amounts=amounts)

    def remove_bars(self) -> None:
        """Remove all bars, and show the cursor again."""
        self._bars.clear()
        if self._display:
            self._display.stop()
            self._display = None

    def _remove_bar(self, label: str) -> None:
        if self._display and label in self._bars:
            self._display.remove_task(self._bars.pop(label))
        if not self._bars:
            self.remove_bars()


def _create_bar_display(console: Console) -> progress.Progress:
    label_column = Column(no_wrap=True, max_width=console.width * 2 // 5)
    return progress.Progress(
        progress.TextColumn("   {task.description}", markup=False, table_column=label_column),
        progress.BarColumn(bar_width=30),
        progress.TextColumn("{task.fields[amounts]}", markup=False),
        console=console,
        transient=True,
        redirect_stdout=False,
        redirect_stderr=False,
        refresh_per_second=5,
    )


def _print_block(console: Console, block: Block) -> None:
    match block:
        case Table():
            _print_table(console, block)
        case CommandLine():
            _print_command(console, block)
        case LabelledLines():
            for line in format_lines(block):
                _print_sentence(console, line, indent=len(format_label("", block)))
        case Verbatim():
            console.out(block.text)
        case _:
            weight = "bold" if isinstance(block, Headline) else ""
            for line in format_lines(block):
                _print_sentence(console, line, f"{weight} {_COLOURS[block.tone]}")


def _print_sentence(console: Console, line: str, style: str = "", indent: int = 0) -> None:
    """Print one line, so that the terminal wraps it between words; ``indent`` is that of its further rows."""
    width = console.width
    indent = indent or len(line) - len(line.lstrip(" ")) + _HANGING_INDENT
    text = ""
    for row in _wrap_words(line, width, indent):
        text += " " * (-cell_len(text) % width) + row
    console.out(text, style=style.strip() or None)


def _wrap_words(line: str, width: int, indent: int = 0) -> list[str]:
    """Split a line into rows of at most ``width`` columns; only a row with a single word may be longer.

    Args:
        indent: Spaces in front of all rows but the first.
    """
    rows = [""]
    for gap, word in _WORD.findall(line):
        if not rows[-1] or cell_len(rows[-1] + gap + word) <= width:
            rows[-1] += gap + word
        else:
            rows.append(" " * indent + word)
    return rows


def _print_command(console: Console, block: CommandLine) -> None:
    """Print a command next to its purpose if both fit into one row, otherwise below it."""
    margin, command = " " * block.indent, str(block.command)
    prefix = f"{margin}{block.purpose!s}: " if block.purpose else margin
    if block.purpose and cell_len(prefix + command) > console.width:
        _print_sentence(console, prefix)
        prefix = f"{margin}  "
    console.print(RichText.assemble(prefix, (command, _COMMAND_STYLE)), soft_wrap=True)


def _print_table(console: Console, table: Table) -> None:
    if table.title:
        _print_sentence(console, table.title, "bold")
    used_columns = [
        column for column, cells in enumerate(zip(table.headings, *table.text_rows, strict=True)) if any(cells)
    ]
    parts = _split_columns(_select_columns(table, used_columns or [0]), console.width)
    if not parts:
        for line in _format_records(table):
            _print_sentence(console, line)
    for number, part in enumerate(parts):
        if number:
            console.line()
        _print_grid(console, part)


def _split_columns(table: Table, width: int) -> list[Table]:
    """Return the table if it fits; otherwise several tables that each start with its first column.

    The result is empty if these do not fit either, or if the first column does not identify the rows.
    """
    if _can_fit(table, width):
        return [table]
    if len({row[0] for row in table.text_rows}) < len(table.text_rows):
        return []
    groups = [[0]]
    for column in range(1, len(table.headings)):
        if len(groups[-1]) > 1 and not _can_fit(_select_columns(table, [*groups[-1], column]), width):
            groups.append([0])
        groups[-1].append(column)
    parts = [_select_columns(table, group) for group in groups]
    return parts if all(_can_fit(part, width) for part in parts) else []


def _select_columns(table: Table, columns: Sequence[int]) -> Table:
    headings, *rows = ([row[column] for column in columns] for row in (table.headings, *table.text_rows))
    return Table.of(headings, rows, row_tones=table.row_tones)


def _print_grid(console: Console, table: Table) -> None:
    widths = _fit_columns(table, console.width)
    columns = [Column(heading, width=width) for heading, width in zip(table.headings, widths, strict=True)]
    grid = RichTable(*columns, box=_TABLE_BOX, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0))
    for number, row in enumerate(table.text_rows):
        cells = [RichText(_wrap_cell(cell, width)) for cell, width in zip(row, widths, strict=True)]
        if table.row_tones:
            cells[0].stylize(_COLOURS[table.row_tones[number]])
        grid.add_row(*cells)
    console.print(grid)


def _wrap_cell(cell: str, width: int) -> str:
    return "\n".join(row for line in cell.split("\n") for row in _wrap_words(line, width))


def _can_fit(table: Table, width: int) -> bool:
    """Whether the table fits without cutting a word, which rich itself would do."""
    return _add_gaps(_measure_minimum_widths(table)) <= width


def _fit_columns(table: Table, width: int) -> list[int]:
    """Return the widths of the columns of a table that can fit: the widest are narrowed until it does."""
    widths = [max(map(cell_len, cells)) for cells in zip(table.headings, *table.text_rows, strict=True)]
    minimums = _measure_minimum_widths(table)
    while _add_gaps(widths) > width:
        shrinkable = [column for column, minimum in enumerate(minimums) if widths[column] > minimum]
        widths[max(shrinkable, key=widths.__getitem__)] -= 1
    return widths


def _add_gaps(widths: Sequence[int]) -> int:
    return sum(widths) + COLUMN_GAP * (len(widths) - 1)


def _measure_minimum_widths(table: Table) -> list[int]:
    return [max(map(_measure_minimum_width, cells)) for cells in zip(table.headings, *table.text_rows, strict=True)]


def _measure_minimum_width(cell: str) -> int:
    """Return the width of a short cell, or that of the longest word of a longer one."""
    if len(cell) <= MAX_UNWRAPPED_CELL:
        return cell_len(cell)
    return max((cell_len(word) for _gap, word in _WORD.findall(cell)), default=0)


def _format_records(table: Table) -> Iterator[str]:
    """Yield each row as a paragraph with one line per cell."""
    width = max(map(len, table.headings))
    for number, row in enumerate(table.text_rows):
        if number:
            yield ""
        for heading, cell in zip(table.headings, row, strict=True):
            if cell:
                yield f"{heading:{width}}  {cell}"
