"""Print reports, errors and progress: with ``rich`` on a terminal, as plain lines everywhere else."""

from __future__ import annotations

import json
import os
import sys
import tempfile
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING, TextIO

import click

from tasks.errors import EtcdFlowsError
from tasks.messages import Message
from tasks.output.blocks import Block, Headline, Text, Tone
from tasks.output.errors import ErrorReport, render_error
from tasks.output.plain import format_plain
from tasks.output.progress import (
    ProgressEvent,
    ProgressKind,
    format_progress_event,
    subscribe_to_progress,
    throttle_progress,
)
from tasks.output.report import Report

if TYPE_CHECKING:
    from tasks.output.terminal import Terminal


@cache
def _open_terminal(stream: TextIO) -> Terminal | None:
    """Return the terminal behind a stream; None for a pipe, a file, or a terminal without any capabilities."""
    if not stream.isatty() or os.environ.get("TERM") == "dumb":
        return None
    from tasks.output.terminal import Terminal  # a pipe does not wait for the import of rich

    return Terminal(stream)


def print_blocks(blocks: Iterable[Block], *, stderr: bool = False) -> None:
    """Print blocks on stdout, or on stderr."""
    if terminal := _open_terminal(sys.stderr if stderr else sys.stdout):
        terminal.print_blocks(blocks)
    elif text := format_plain(blocks):
        click.echo(text, err=stderr)


def print_message(text: str | Message, tone: Tone = "neutral", *, stderr: bool = False) -> None:
    """Print a sentence that is not part of a report."""
    print_blocks([Text(text, tone)], stderr=stderr)


def print_data(text: str) -> None:
    """Print text for other programs on stdout, exactly as it is."""
    click.echo(text.encode(errors="surrogateescape"), nl=False)


def print_report(report: Report, *, as_json: bool, verbose: bool = False, errors: Iterable[EtcdFlowsError] = ()) -> int:
    """Print a report on stdout, and return its exit code.

    Args:
        verbose: Print its details first.
        errors: Why parts of the report are missing. They follow on stderr; the JSON has them in its own fields.
    """
    if as_json:
        print_data(json.dumps(report.to_json(), indent=2) + "\n")
        return report.exit_code
    details = [*report.render_details(), Text("")] if verbose else []
    print_blocks([*details, *report.render()])
    for error in errors:
        print_error(error, as_json=False)
    return report.exit_code


#: Maximum rows of a table as text; --json contains all.
_MAX_ROWS = 40


def truncate_rows(rows: Sequence[Sequence[object]]) -> list[Sequence[object]]:
    """Keep the first rows of a long table, and add a row with the number of the others."""
    if len(rows) <= _MAX_ROWS:
        return list(rows)
    empty_cells = [""] * (len(rows[0]) - 1)
    return [*rows[:_MAX_ROWS], (f"... and {len(rows) - _MAX_ROWS} more (--json shows all)", *empty_cells)]


def print_warning(error: EtcdFlowsError) -> None:
    """Print a problem that does not stop the command, such as one of another cluster."""
    print_blocks(render_error(error, "warning", "warning"), stderr=True)


def print_error(error: EtcdFlowsError, *, as_json: bool) -> int:
    """Print an error as text on stderr, or as JSON on stdout, and return its exit code."""
    report = ErrorReport.from_error(error)
    if as_json:
        return print_report(report, as_json=True)
    print_blocks(report.render(), stderr=True)
    return report.exit_code


def print_command_failure(error: Exception, *, as_json: bool) -> int:
    """Print why a command failed, and return the exit code.

    For an unexpected error (a full disk, a broken installation, a bug of ours), the traceback is written to a file: in
    the terminal, it would hide the error message.
    """
    if isinstance(error, EtcdFlowsError):
        return print_error(error, as_json=as_json)
    message = f"unexpected error, {type(error).__name__}: {error}"
    hint = "fix the cause; if it is a bug, report it and attach the details"
    if str(error).startswith("Failed to reach API"):  # Prefect's client, a RuntimeError
        message = "the Prefect server became unavailable during this run"
        hint = "check that server (if it does not respond, the next run works without it)"
    failure = EtcdFlowsError(
        message,
        state=f"the run was interrupted; {_save_traceback(error)}",
        remedy=f"{hint}; then run the same command again to resume",
    )
    try:
        return print_error(failure, as_json=as_json)
    except OSError:  # stdout itself is broken
        return print_error(failure, as_json=False)


def _save_traceback(error: Exception) -> str:
    """Write the traceback to a private file; returns a text that names the file, or why there is none."""
    text = "".join(traceback.format_exception(error))
    try:
        descriptor, path = tempfile.mkstemp(prefix="etcd-flows-error-", suffix=".txt")
        with os.fdopen(descriptor, "w", errors="backslashreplace") as file:
            file.write(text)
    except OSError as problem:
        return f"no details were saved: {problem.strerror} (set TMPDIR to a writable directory)"
    return f"details are in {path}"


_EVENT_TONES: dict[ProgressKind, Tone] = {"done": "ok", "failed": "error", "warning": "warning"}


@contextmanager
def show_progress(*, verbose: bool = False, quiet: bool = False) -> Iterator[None]:
    """Show progress events on stderr while the block runs. Transfers are bars on a terminal, and lines elsewhere.

    Args:
        verbose: Also show steps when they start.
        quiet: Show only warnings and failed steps.
    """
    terminal = _open_terminal(sys.stderr)

    def show(event: ProgressEvent) -> None:
        if quiet and event.kind not in ("warning", "failed"):
            return
        if event.kind == "start" and not verbose:
            return
        with suppress(OSError):  # a closed terminal, or a log on a full disk, must not interrupt a run
            if terminal and event.transfer:
                terminal.update_bar(event.host, str(event.text), event.transfer)
            else:
                print_blocks(_render_event(event), stderr=True)

    try:
        with subscribe_to_progress(show if terminal else throttle_progress(show)):
            yield
    finally:
        if terminal:
            with suppress(OSError):
                terminal.remove_bars()


def _render_event(event: ProgressEvent) -> Sequence[Block]:
    if event.blocks:
        return event.blocks
    if event.kind == "phase":
        return [Headline(format_progress_event(event))]
    return [Text(format_progress_event(event), _EVENT_TONES.get(event.kind, "neutral"))]
