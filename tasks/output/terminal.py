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

from tasks.output.blocks import Block, Command, Headline, Table, Tone, Verbatim, add_spacing
from tasks.output.plain import COLUMN_GAP, format_lines
from tasks.output.progress import ProgressEvent, format_amounts

_COLOURS: dict[Tone, str] = {"neutral": "", "ok": "green", "warning": "yellow", "error": "red"}
_COMMAND_STYLE = "cyan"
#: A word and the spaces in front of it. What is in quotes or backticks is one word: its spaces must stay as they are.
_WORD = re.compile(r"""( *)((?:(?<!\w)(?:'[^']*'|"[^"]*"|`[^`]*`)|[^ ])+)""")
#: Additional indentation of the further rows of a sentence.
_HANGING_INDENT = 4
#: Only a line below the headings.
_TABLE_BOX = box.Box("    \n    \n ─  \n    \n    \n    \n    \n    \n")


def open_console(stream: TextIO) -> Console:
    """Create the console of a terminal. It has no styles if NO_COLOR is set and not empty (no-color.org)."""
    # Without `markup=False`, rich would take an address such as [fd00::1] for a style.
    return Console(
        file=stream,
        force_terminal=True,
        color_system=None if os.environ.get("NO_COLOR") else "standard",
        markup=False,
        emoji=False,
        highlight=False,
    )


def print_blocks(console: Console, blocks: Iterable[Block]) -> None:
    """Print blocks in colour, fitted to the console's width. No word is cut, and no command gets a line break."""
    for block in add_spacing(blocks):
        match block:
            case Table():
                _print_table(console, block)
            case Command():
                _print_command(console, block)
            case Verbatim():
                console.out(block.text)
            case _:
                bold = "bold " if isinstance(block, Headline) else ""
                for line in format_lines(block):
                    print_sentence(console, line, bold + _COLOURS[block.tone])


def print_sentence(console: Console, line: str, style: str = "") -> None:
    """Print one line, so that the terminal wraps it between words."""
    width = console.width
    indent = len(line) - len(line.lstrip(" ")) + _HANGING_INDENT
    text = ""
    for row in wrap_words(line, width, indent):
        if text:
            text += " " * (-cell_len(text) % width)
        text += row
    console.out(text, style=style.strip() or None)


def wrap_words(line: str, width: int, indent: int = 0) -> list[str]:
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


def _print_command(console: Console, block: Command) -> None:
    """Print a command next to its purpose if both fit into one row, otherwise below it."""
    margin = " " * block.indent
    prefix = f"{margin}{block.purpose}: " if block.purpose else margin
    if block.purpose and cell_len(prefix + block.command) > console.width:
        print_sentence(console, prefix)
        prefix = f"{margin}  "
    console.print(RichText.assemble(prefix, (block.command, _COMMAND_STYLE)), soft_wrap=True)


def _print_table(console: Console, table: Table) -> None:
    if table.title:
        print_sentence(console, table.title, "bold")
    widths = _fit_columns(table, console.width)
    if widths is None:
        for line in _format_records(table):
            print_sentence(console, line)
        return
    columns = [Column(heading, width=width) for heading, width in zip(table.headings, widths, strict=True)]
    grid = RichTable(*columns, box=_TABLE_BOX, show_edge=False, pad_edge=False, padding=(0, 1, 0, 0))
    for number, row in enumerate(table.rows):
        cells = [RichText(_wrap_cell(cell, width)) for cell, width in zip(row, widths, strict=True)]
        if table.row_tones:
            cells[0].stylize(_COLOURS[table.row_tones[number]])
        grid.add_row(*cells)
    console.print(grid)


def _wrap_cell(cell: str, width: int) -> str:
    return "\n".join(row for line in cell.split("\n") for row in wrap_words(line, width))


def _fit_columns(table: Table, total_width: int) -> list[int] | None:
    """Narrow the widest columns until all fit; None if that would cut a word, as rich itself would do."""
    columns = list(zip(table.headings, *table.rows, strict=True))
    widths = [max(map(cell_len, column)) for column in columns]
    minimums = [_measure_longest_word(column) for column in columns]
    available = total_width - COLUMN_GAP * (len(columns) - 1)
    if sum(minimums) > available:
        return None
    while sum(widths) > available:
        shrinkable = [column for column, width in enumerate(widths) if width > minimums[column]]
        widths[max(shrinkable, key=widths.__getitem__)] -= 1
    return widths


def _measure_longest_word(cells: Sequence[str]) -> int:
    return max((cell_len(word) for cell in cells for _gap, word in _WORD.findall(cell)), default=0)


def _format_records(table: Table) -> Iterator[str]:
    """Yield each row as a paragraph with one line per cell."""
    width = max(map(len, table.headings))
    for number, row in enumerate(table.rows):
        if number:
            yield ""
        for heading, cell in zip(table.headings, row, strict=True):
            if cell:
                yield f"{heading:{width}}  {cell}"


class ProgressBars:
    """One bar for each transfer that is running, below all other output. A finished one leaves nothing behind."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._display: progress.Progress | None = None
        self._bars: dict[tuple[str | None, str], progress.TaskID] = {}

    def update(self, event: ProgressEvent) -> None:
        """Add, move or remove the bar of a ``progress`` event."""
        transfer, key = event.transfer, (event.host, event.text)
        if transfer is None or transfer.finished:
            self._remove(key)
            return
        display = self._display or self._start()
        amounts = format_amounts(transfer)
        if key not in self._bars:
            label = f"{event.host}: {event.text}" if event.host else event.text
            self._bars[key] = display.add_task(label, total=transfer.total, completed=transfer.done, amounts=amounts)
        display.update(self._bars[key], total=transfer.total, completed=transfer.done, amounts=amounts)

    def close(self) -> None:
        """Remove all bars, and show the cursor again."""
        self._bars.clear()
        if self._display:
            self._display.stop()
            self._display = None

    def _remove(self, key: tuple[str | None, str]) -> None:
        if self._display and key in self._bars:
            self._display.remove_task(self._bars.pop(key))
        if not self._bars:
            self.close()

    def _start(self) -> progress.Progress:
        label = Column(no_wrap=True, max_width=self._console.width // 3 + 2)
        self._display = progress.Progress(
            progress.TextColumn("   {task.description}", markup=False, table_column=label),
            progress.BarColumn(bar_width=30),
            progress.TextColumn("{task.fields[amounts]}", markup=False),
            console=self._console,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
            refresh_per_second=5,
        )
        self._display.start()
        return self._display
