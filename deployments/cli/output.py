"""Print reports, errors and progress: with ``rich`` on a terminal, as plain lines everywhere else."""

import json
import os
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache
from typing import TextIO

import click

from tasks.base.messages import Wording
from tasks.base.output.blocks import Block, Headline, Notes, Text, Tone
from tasks.base.output.errors import ErrorReport, render_error
from tasks.base.output.plain import format_plain
from tasks.base.output.progress import (
    FIRST_PROGRESS_SECONDS,
    UNLOGGED_KINDS,
    ProgressEvent,
    ProgressKind,
    format_progress_event,
    subscribe_to_progress,
    throttle_progress,
)
from tasks.base.output.report import Report
from tasks.base.output.running_phase import RunningPhase
from tasks.base.output.units import replace_unprintable
from tasks.errors import EtcdFlowsError
lazy from tasks.base.output.terminal import Terminal


@cache
def _open_terminal(stream: TextIO) -> Terminal | None:
    """Return the terminal behind a stream; None for a pipe, a file, or a terminal without any capabilities."""
    if not stream.isatty() or os.environ.get("TERM") == "dumb":
        return None
    return Terminal(stream)


def print_blocks(blocks: Iterable[Block], *, stderr: bool = False) -> None:
    """Print blocks on stdout, or on stderr."""
    if terminal := _open_terminal(sys.stderr if stderr else sys.stdout):
        terminal.print_blocks(blocks)
    elif text := format_plain(blocks):
        click.echo(text, err=stderr)


def print_message(text: Wording, tone: Tone = "neutral", *, stderr: bool = False) -> None:
    """Print a sentence that is not part of a report."""
    print_blocks([Text(text, tone)], stderr=stderr)


def print_data(text: str) -> None:
    """Print text for other programs on stdout, exactly as it is."""
    click.echo(text.encode(errors="surrogateescape"), nl=False)


def print_report(
    report: Report,
    *,
    as_json: bool,
    verbose: bool = False,
    errors: Iterable[EtcdFlowsError] = (),
    shown_notes: Sequence[Notes] = (),
) -> int:
    """Print a report on stdout, and return its exit code.

    Args:
        verbose: Print its details first.
        errors: Why parts of the report are missing. They follow on stderr; the JSON has them in its own fields.
        shown_notes: Lists that are on the screen already, and are not repeated.
    """
    if as_json:
        print_data(json.dumps(report.to_json(), indent=2) + "\n")
        return report.exit_code
    details = [*report.render_details(), Text("")] if verbose else []
    print_blocks(block for block in (*details, *report.render()) if block not in shown_notes)
    for error in errors:
        print_error(error, as_json=False)
    return report.exit_code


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
        state=f"the run was interrupted; {save_traceback(error)}",
        remedy=f"{hint}; then run the same command again to resume",
    )
    try:
        return print_error(failure, as_json=as_json)
    except OSError:  # stdout itself is broken
        return print_error(failure, as_json=False)


def save_traceback(error: Exception) -> str:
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
#: The events that say what a phase is doing right now.
_ACTIVITY_KINDS: tuple[ProgressKind, ...] = ("phase", "start", "progress", "detail")
_END_KINDS: tuple[ProgressKind, ...] = ("done", "failed", *UNLOGGED_KINDS)


class ProgressDisplay:
    """Shows the events of a run on stderr: one line for each phase when it has ended, news and warnings.

    A terminal also shows the running phase or other slow work, and bars for transfers. Elsewhere, a slow phase gets a
    line while it runs, and slow work now and then.

    Args:
        verbose: Show a line for every event instead, as in Prefect's log.
        quiet: Show only warnings and failed steps.

    Attributes:
        shown_notes: The lists that a terminal has shown, which a report need not repeat.
    """

    def __init__(self, *, verbose: bool, quiet: bool) -> None:
        self.shown_notes: list[Notes] = []
        self._verbose, self._quiet = verbose, quiet
        self._terminal = _open_terminal(sys.stderr)
        self._phases: list[RunningPhase] = []  # the outermost first; the others are only steps of that one
        self._activities: dict[str | None, RunningPhase] = {}  # by host or by step; the newest last
        self._lock = threading.Lock()
        self._last_line_at = time.monotonic()
        self._needs_blank_line = False

    @property
    def is_live(self) -> bool:
        """Whether it can redraw lines."""
        return self._terminal is not None

    def show(self, event: ProgressEvent) -> None:
        """Show an event, if it is for this display."""
        if self._quiet and event.kind not in ("warning", "failed"):
            return
        with self._lock, suppress(OSError):  # a closed terminal, or a log on a full disk, must not interrupt a run
            if self._terminal and event.transfer:
                self._terminal.update_bar(event.host, str(event.text), event.transfer)
            elif self._verbose or self._quiet:
                self._print_log_line(event)
            else:
                self._show_briefly(event)

    def close(self) -> None:
        """Remove what is live, and set the result apart."""
        with self._lock, suppress(OSError):
            self._phases.clear()
            self._activities.clear()
            if self._terminal:
                self._terminal.clear_progress()
            self._end_paragraph()

    def _print_log_line(self, event: ProgressEvent) -> None:
        if event.kind == "phase":
            self._print(Headline(format_progress_event(event)))
        elif event.kind not in UNLOGGED_KINDS:
            self._print_message(event)

    def _show_briefly(self, event: ProgressEvent) -> None:
        activity = self._follow_activity(event)
        match event.kind:
            case "phase":
                self._start_phase(event)
            case "phase-done" | "phase-failed" if self._phases:
                self._end_phase(event)
            case "failed":
                if self._phases:
                    self._phases[0].has_failed_step = True
                self._print_message(event)
            case "info" | "warning":
                self._print_message(event)
            case "progress":
                self._show_progress(event, activity)

    def _follow_activity(self, event: ProgressEvent) -> RunningPhase | None:
        """Keep track of what is running, and show the newest on a terminal; returns it if this event reports it."""
        is_slow_work = event.kind == "progress" and event.seconds is not None
        is_activity = is_slow_work or (bool(self._phases) and event.kind in _ACTIVITY_KINDS)
        if not is_activity and event.kind not in _END_KINDS:
            return None
        key = event.host or event.step
        self._activities.pop(key, None)
        if is_activity:
            text = replace_unprintable(f"{event.host}: {event.text!s}" if event.host else str(event.text))
            self._activities[key] = RunningPhase(text, time.monotonic() - (event.seconds or 0.0))
        newest = next(reversed(self._activities.values()), None)
        if self._phases:
            self._phases[0].activity = newest.name if newest else ""
        elif self._terminal:
            self._terminal.show_phase(newest)
        return newest if is_activity else None

    def _show_progress(self, event: ProgressEvent, activity: RunningPhase | None) -> None:
        """Print a line if nothing has moved on the screen for a while."""
        if self._terminal and activity:
            return
        if event.transfer or time.monotonic() - self._last_line_at >= FIRST_PROGRESS_SECONDS:
            self._print_message(event)
        elif activity and not self._phases:
            self._announce_if_slow(activity)

    def _start_phase(self, event: ProgressEvent) -> None:
        self._phases.append(RunningPhase(replace_unprintable(str(event.text))))
        if self._terminal:
            self._terminal.show_phase(self._phases[0])
        elif len(self._phases) == 1:
            self._announce_if_slow(self._phases[0])

    def _announce_if_slow(self, work: RunningPhase) -> None:
        def announce() -> None:
            with self._lock, suppress(OSError):
                if work in (*self._phases, *self._activities.values()):
                    self._print(Text(f"  … {work.name}"))

        timer = threading.Timer(work.started + FIRST_PROGRESS_SECONDS - time.monotonic(), announce)
        timer.daemon = True
        timer.start()

    def _end_phase(self, event: ProgressEvent) -> None:
        phase = self._phases.pop()
        if self._phases:
            return
        self._activities.clear()
        if self._terminal:
            self._terminal.show_phase(None)
        if event.kind == "phase-failed" or phase.has_failed_step:
            self._print(Text(phase.format_line("✗", event.seconds or 0.0), "error"))
        else:
            self._print(Text(phase.format_line("✓", event.seconds or 0.0)))
        self._needs_blank_line = True

    def _print_message(self, event: ProgressEvent) -> None:
        if not event.blocks:
            self._print(Text(format_progress_event(event), _EVENT_TONES.get(event.kind, "neutral"), indent=1))
            return
        self._end_paragraph()
        self._print(*event.blocks)
        self._needs_blank_line = True
        self._end_paragraph()
        if self._terminal and sys.stdout.isatty():
            self.shown_notes += [block for block in event.blocks if isinstance(block, Notes)]

    def _print(self, *blocks: Block) -> None:
        print_blocks(blocks, stderr=True)
        self._last_line_at = time.monotonic()

    def _end_paragraph(self) -> None:
        if self._needs_blank_line:
            self._needs_blank_line = False
            if self._terminal:
                self._terminal.print_blank_line()
            else:
                click.echo(err=True)


@contextmanager
def show_slow_work(*, quiet: bool) -> Iterator[None]:
    """Of the events in the block, show only the slow work that is no step: for runs whose phases would be mixed up."""
    with closing(ProgressDisplay(verbose=False, quiet=quiet)) as display:

        def show(event: ProgressEvent) -> None:
            if event.kind in ("progress", "progress-done") and not event.transfer:
                display.show(event)

        with subscribe_to_progress(show):
            yield


@contextmanager
def show_progress(*, verbose: bool = False, quiet: bool = False) -> Iterator[ProgressDisplay]:
    """Show progress events on stderr while the block runs; see :class:`ProgressDisplay`."""
    display = ProgressDisplay(verbose=verbose, quiet=quiet)
    try:
        with subscribe_to_progress(display.show if display.is_live else throttle_progress(display.show)):
            yield display
    finally:
        display.close()
