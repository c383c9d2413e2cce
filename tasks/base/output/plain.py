"""Format blocks as plain text: for pipes and logs, and as the message of a run's state in Prefect."""

import textwrap
from collections.abc import Iterable
from itertools import takewhile

from tasks.base.output.blocks import Block, CommandLine, LabelledLines, Notes, Table, Text, add_spacing, drop_empty

#: Spaces between two columns of a table.
COLUMN_GAP = 2
#: Maximum characters of a state's message that Prefect's UI shows well.
_MAX_MESSAGE_LENGTH = 4000
#: Maximum lines in the message of a run that has succeeded, in addition to labelled lines.
_MAX_SUMMARY_LINES = 4


def format_plain(blocks: Iterable[Block]) -> str:
    """Format blocks without colours. Nothing is wrapped, so ``grep`` finds each sentence and each row on one line."""
    return "\n".join(line for block in add_spacing(blocks) for line in format_lines(block))


def format_lines(block: Block) -> list[str]:
    """Format one block as plain lines."""
    match block:
        case Table():
            return _format_table(block)
        case LabelledLines():
            return [format_label(label, block) + " ".join(str(text).splitlines()) for label, text in block.lines]
        case Notes():
            items = "\n".join(block.labelled_items)
            text = f"{block.title!s}\n{textwrap.indent(items, '  ')}" if block.title else items
        case CommandLine():
            purpose = f"{block.purpose!s}: " if block.purpose else ""
            text = " " * block.indent + purpose + str(block.command)
        case Text():
            text = textwrap.indent(str(block.text), " " * block.indent)
        case _:
            text = str(block.text)
    return text.split("\n")


def format_label(label: str, block: LabelledLines) -> str:
    """Format the part of one of the block's lines that comes before its text."""
    return f"  {label:{block.label_width}}   "


def _format_table(table: Table) -> list[str]:
    rows = [[cell.replace("\n", " ") for cell in row] for row in table.text_rows]
    widths = [max(map(len, column)) for column in zip(table.headings, *rows, strict=True)]
    lines = [table.title] if table.title else []
    for row in (table.headings, ["-" * width for width in widths], *rows):
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append((" " * COLUMN_GAP).join(cells).rstrip())
    return lines


def format_state_message(blocks: Iterable[Block], *, failed: bool) -> str:
    """Format blocks as the message of a run's final state.

    Prefect's UI joins the lines of a message, so a bar marks the start of each further line, and tables come last.

    Args:
        failed: Include everything, since notifications and ``trigger`` show only this message. Otherwise it is a
            summary: the text up to the next table.
    """
    blocks = drop_empty(blocks)
    tables = [block for block in blocks if isinstance(block, Table)]
    if failed:
        lines = _format_sentences(block for block in blocks if not isinstance(block, Table))
    else:
        while blocks and isinstance(blocks[0], Table):
            del blocks[0]
        summary = list(takewhile(lambda block: not isinstance(block, Table), blocks))
        lines = _format_sentences(summary)
        facts = _format_sentences(block for block in summary[1:] if isinstance(block, LabelledLines))
        if len(lines) - len(facts) > _MAX_SUMMARY_LINES:
            lines = [lines[0], *facts, "the full report is in the run's artifacts"]
    parts = ["\n  | ".join(lines)]
    if failed or not lines:
        parts.append(format_plain(tables))
    return "\n\n".join(part for part in parts if part)[:_MAX_MESSAGE_LENGTH]


def _format_sentences(blocks: Iterable[Block]) -> list[str]:
    return [line.strip() for block in blocks for line in format_lines(block) if line]
