"""Show blocks and live progress on a terminal, with ``rich``.

A sentence may contain a command, and a command with a line break can't be pasted. So sentences get no line breaks:
spaces fill each row after its last word, and the terminal itself continues in the next row.
"""

import os
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import TextIO

from rich import box, progress
from rich.cells import cell_len
from rich.console import Console, RenderableType
from rich.spinner import Spinner
from rich.table import Column
from rich.table import Table as RichTable
from rich.text import Text as RichText

from tasks.base.output.blocks import Block, CommandLine, Headline, LabelledLines, Table, Tone, Verbatim, add_spacing
from tasks.base.output.plain import COLUMN_GAP, format_label, format_lines
from tasks.base.output.progress import TransferProgress, format_amounts
from tasks.base.output.running_phase import RunningPhase

_COLOURS: dict[Tone, str] = {"neutral": "", "ok": "green", "warning": "yellow", "error": "red"}
_COMMAND_STYLE = "cyan"
#: A word and the spaces in front of it. What is in quotes or backticks is one word: its spaces must stay as they are.
_WORD = re.compile(r"""( *)((?:(?<!\w)(?:'[^']*'|"[^"]*"|`[^`]*`)|[^ ])+)""")
#: Additional indentation of the further rows of a sentence.
_HANGING_INDENT = 4
#: Tables have only a line below the headings.
_TABLE_BOX = box.Box("    \n    \n ─  \n    \n    \n    \n    \n    \n")
#: A cell up to this width is a value, such as a time or a size, and is never wrapped. Longer ones are sentences, which
#: get rows of at least this width.
_MAX_VALUE_WIDTH = 24
_DEFAULT_WIDTH = 80


class Terminal:
    """A terminal that shows blocks, and below them the phase and the transfers that are running.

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
        self._display = _LiveDisplay(self._console)
        self._bars: dict[str, progress.TaskID] = {}

    def print_blocks(self, blocks: Iterable[Block]) -> None:
        """Print blocks in colour, fitted to the width. No word is cut, and no command gets a line break."""
        for block in add_spacing(blocks):
            _print_block(self._console, block)

    def print_blank_line(self) -> None:
        """Print an empty line, which :meth:`print_blocks` does only between other lines."""
        self._console.line()

    def show_phase(self, phase: RunningPhase | None) -> None:
        """Show the phase that is running, until this is called with None. It leaves nothing behind."""
        self._display.phase = phase
        self._start_or_stop_display()

    def update_bar(self, host: str | None, activity: str, transfer: TransferProgress) -> None:
        """Add or move the bar of a transfer. That of a finished transfer leaves nothing behind."""
        label = f"{host}: {activity}" if host else activity
        if not transfer.finished:
            amounts = format_amounts(transfer)
            if label not in self._bars:
                self._bars[label] = self._display.add_task(label, total=transfer.total, amounts=amounts)
            self._display.update(self._bars[label], total=transfer.total, completed=transfer.done, amounts=amounts)
        elif label in self._bars:
            self._display.remove_task(self._bars.pop(label))
        self._start_or_stop_display()

    def clear_progress(self) -> None:
        """Remove the running phase and all bars, and show the cursor again."""
        while self._bars:
            self._display.remove_task(self._bars.popitem()[1])
        self.show_phase(None)

    def _start_or_stop_display(self) -> None:
        if self._display.phase or self._bars:
            self._display.start()
        elif self._display.live.is_started:
            self._display.stop()
            self._display = _LiveDisplay(self._console)  # after a restart, rich would erase the lines above it


class _LiveDisplay(progress.Progress):
    """The rows that are redrawn: the running phase, its current step, and a bar for each transfer."""

    def __init__(self, console: Console) -> None:
        self.phase: RunningPhase | None = None
        self._spinner = Spinner("dots")
        label_column = Column(no_wrap=True, max_width=console.width * 2 // 5)
        super().__init__(
            progress.TextColumn("    {task.description}", markup=False, table_column=label_column),
            progress.BarColumn(bar_width=30),
            progress.TextColumn("{task.fields[amounts]}", markup=False),
            console=console,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
            refresh_per_second=4,
        )

    def get_renderables(self) -> Iterable[RenderableType]:
        """Yield the rows; rich calls this for each refresh."""
        if phase := self.phase:
            now = time.monotonic()
            line = phase.format_line(str(self._spinner.render(now)), now - phase.started)
            yield RichText(line, no_wrap=True, overflow="ellipsis")
            if phase.activity:
                yield RichText(f"    {phase.activity}", "dim", no_wrap=True, overflow="ellipsis")
        if self.tasks:
            yield from super().get_renderables()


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
    fitted_table = _drop_columns(table, console.width)
    if _can_fit(fitted_table, console.width):
        _print_grid(console, fitted_table)
        return
    for line in _format_records(table):
        _print_sentence(console, line)


def _drop_columns(table: Table, width: int) -> Table:
    """Leave out the empty columns; then, from the right and until the table fits, those that are no narrow columns."""
    columns = [column for column, cells in enumerate(zip(*table.text_rows, strict=True)) if any(cells)]
    required_headings = table.narrow_columns or table.headings
    optional_columns = [column for column in columns if table.headings[column] not in required_headings]
    while optional_columns and not _can_fit(_select_columns(table, columns), width):
        columns.remove(optional_columns.pop())
    return _select_columns(table, columns or [0])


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
    """Whether the table fits without wrapping a value or cutting a word, which rich itself would do."""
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
    """Return the width of a value; for a sentence, that of its rows, which have to hold its longest word."""
    if cell_len(cell) <= _MAX_VALUE_WIDTH:
        return cell_len(cell)
    word_widths = [cell_len(word) for _gap, word in _WORD.findall(cell)]
    return max([_MAX_VALUE_WIDTH, *word_widths])


def _format_records(table: Table) -> Iterator[str]:
    """Yield each row as a paragraph with one line per cell."""
    width = max(map(len, table.headings))
    for number, row in enumerate(table.text_rows):
        if number:
            yield ""
        for heading, cell in zip(table.headings, row, strict=True):
            if cell:
                yield f"{heading:{width}}  {cell}"
