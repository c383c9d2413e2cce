"""Publish the progress of a run as events to listeners.

Listeners are the terminal of the command line, Prefect's run log in a flow run, and tests that follow a run.
"""

import contextvars
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import BinaryIO, Literal

from tasks.base.messages import Message, Wording
from tasks.base.output.blocks import Block
from tasks.base.output.plain import format_plain
from tasks.base.output.units import format_duration, format_size

ProgressKind = Literal[
    "phase",  # a phase has started
    "phase-done",
    "phase-failed",
    "start",  # a step has started
    "done",
    "failed",  # final, and its text is the cause; a retry is a warning
    "progress",  # a transfer, or other slow work, is still running
    "progress-done",  # slow work that is no step has ended
    "detail",  # bookkeeping: only for logs, and with --verbose
    "info",  # news for the operator
    "warning",
]
#: The kinds that only end what a terminal shows as running. Logs leave them out: they have the end of each step.
UNLOGGED_KINDS: tuple[ProgressKind, ...] = ("phase-done", "phase-failed", "progress-done")
TransferUnit = Literal["bytes", "items"]


@dataclass(frozen=True)
class TransferProgress:
    """How far a download, an upload or a copy is."""

    done: int
    total: int | None  # None if unknown
    seconds: float  # since it started
    unit: TransferUnit = "bytes"
    finished: bool = False  # also if it has failed


@dataclass(frozen=True)
class ProgressEvent:
    """Something that happens in a run."""

    kind: ProgressKind
    text: Wording
    host: str | None = None
    step: str | None = None
    seconds: float | None = None  # duration of what has ended; for slow work that is no step, so far
    at: float = field(default_factory=time.time)
    transfer: TransferProgress | None = None  # only for ``progress``
    blocks: tuple[Block, ...] = ()  # what the text was formatted from, if it is more than a sentence


ProgressListener = Callable[[ProgressEvent], None]

_listeners: list[ProgressListener] = []
_lock = threading.Lock()


def emit(
    kind: ProgressKind,
    text: Wording,
    *,
    host: str | None = None,
    step: str | None = None,
    seconds: float | None = None,
) -> None:
    """Publish an event. Listeners run in the caller's thread, one event at a time."""
    _dispatch(ProgressEvent(kind, text, host, step, seconds))


def emit_blocks(kind: ProgressKind, blocks: Iterable[Block]) -> None:
    """Publish a message that is more than a sentence, such as a table of findings or a plan."""
    blocks = tuple(blocks)
    _dispatch(ProgressEvent(kind, format_plain(blocks), blocks=blocks))


@contextmanager
def report_phase(name: str) -> Iterator[None]:
    """Publish the start and the end of a phase, around a block or as a decorator. It is one line on the terminal.

    Args:
        name: What is done, in the operator's words: ``stop all members``.
    """
    started = time.monotonic()
    emit("phase", name)
    try:
        yield
    except BaseException:
        emit("phase-failed", name, seconds=time.monotonic() - started)
        raise
    emit("phase-done", name, seconds=time.monotonic() - started)


def warn_about_retry(activity: str, cause: Wording, next_attempt: int, max_attempts: int, delay: float) -> None:
    """Publish the warning that work will be attempted again, after ``delay`` seconds."""
    attempt = f"attempt {next_attempt} of at most {max_attempts}"
    emit("warning", Message(f"{activity}: retrying in {format_duration(delay)} ({attempt}): ", cause))


def _dispatch(event: ProgressEvent) -> None:
    with _lock:
        for listener in _listeners:
            listener(event)


@contextmanager
def subscribe_to_progress(listener: ProgressListener) -> Iterator[None]:
    """Call a listener for every event while the block runs."""
    with _lock:
        _listeners.append(listener)
    try:
        yield
    finally:
        with _lock:
            _listeners.remove(listener)


def format_progress_event(event: ProgressEvent) -> Message:
    """Format an event for a log, with a mark for its kind in front."""
    host = f"{event.host}: " if event.host else ""
    mark = {"phase": "==", "done": " +", "failed": " !", "warning": " !"}.get(event.kind, "  ")
    text = Message("failed: ", event.text) if event.kind == "failed" else event.text
    line = Message(f"{mark} {host}", text)
    if event.kind == "start":
        return Message(line, " ...")
    if event.transfer:
        return Message(line, f": {format_amounts(event.transfer)}")
    if event.seconds is None:
        return line
    duration = f"{event.seconds:.0f} s so far" if event.kind == "progress" else f"{event.seconds:.1f} s"
    return Message(line, f" ({duration})")


#: Seconds before a transfer is first reported, and between two of its events.
_FIRST_TRANSFER_EVENT, _TRANSFER_EVENT_INTERVAL = 0.3, 0.1
#: Minimum seconds between two progress lines in a log.
PROGRESS_LINE_INTERVAL = 5.0


class ProgressMeter:
    """Publishes ``progress`` events for a download, an upload or a copy.

    Args:
        activity: A few words, such as ``downloading etcd``; the same host must not have two with the same words.
    """

    def __init__(self, activity: str, *, host: str | None = None, unit: TransferUnit = "bytes") -> None:
        self._activity = activity
        self._host = host
        self._unit = unit
        self._started = time.monotonic()
        self._next_event = self._started + _FIRST_TRANSFER_EVENT
        self._context = contextvars.copy_context()  # has Prefect's run log, which other threads lack
        self._latest: TransferProgress | None = None

    def __enter__(self) -> ProgressMeter:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def update(self, done: int, total: int | None) -> None:
        """Report how much is done so far; ``total`` is None if it is unknown. It may be called very often."""
        now = time.monotonic()
        self._latest = TransferProgress(done, total, now - self._started, self._unit)
        if now >= self._next_event:
            self._next_event = now + _TRANSFER_EVENT_INTERVAL
            self._publish(self._latest)

    def close(self) -> None:
        """Report that the transfer has ended, successfully or not."""
        if self._latest:
            self._publish(replace(self._latest, finished=True))
            self._latest = None

    def _publish(self, transfer: TransferProgress) -> None:
        self._context.copy().run(_dispatch, ProgressEvent("progress", self._activity, self._host, transfer=transfer))


class MeteredFile:
    """A file that reports to a meter how far it has been read."""

    def __init__(self, file: BinaryIO, meter: ProgressMeter) -> None:
        self._file = file
        self._meter = meter
        self._size = os.fstat(file.fileno()).st_size

    def read(self, size: int = -1, /) -> bytes:
        """Read up to ``size`` bytes; empty at the end."""
        data = self._file.read(size)
        self._meter.update(self._file.tell(), self._size)
        return data


def format_amounts(transfer: TransferProgress) -> str:
    """Describe a transfer's progress: ``1.2 GiB of 4.0 GiB, 85.0 MiB/s, 34 s left``."""
    format_amount = format_size if transfer.unit == "bytes" else "{:.0f}".format
    rate = transfer.done / transfer.seconds if transfer.seconds else 0.0
    total = f" of {format_amount(transfer.total)}" if transfer.total else ""
    text = f"{format_amount(transfer.done)}{total}, {format_amount(rate)}/s"
    if rate and transfer.total and transfer.done < transfer.total:
        text += f", {format_duration((transfer.total - transfer.done) / rate)} left"
    return text


def throttle_progress(listener: ProgressListener) -> ProgressListener:
    """Adapt a listener that writes lines: transfers reach it once per :data:`PROGRESS_LINE_INTERVAL` at most."""
    next_line_at = 0.0

    def throttled(event: ProgressEvent) -> None:
        nonlocal next_line_at
        if transfer := event.transfer:
            now = time.monotonic()
            if transfer.finished or transfer.seconds < PROGRESS_LINE_INTERVAL or now < next_line_at:
                return
            next_line_at = now + PROGRESS_LINE_INTERVAL
        listener(event)

    return throttled


#: Seconds after which running work is reported for the first time, and between further reports.
FIRST_PROGRESS_SECONDS, PROGRESS_INTERVAL_SECONDS = 2.0, 20.0
#: The first of these, for work outside of phases that is often slow: a terminal shows nothing else meanwhile.
EARLY_PROGRESS_SECONDS = 0.6


@contextmanager
def report_if_slow(activity: str, soon: float = FIRST_PROGRESS_SECONDS) -> Iterator[None]:
    """Report what the block does, if it takes longer: for work that is no step, such as reading thousands of files."""
    has_ended, started = threading.Event(), time.monotonic()

    def report() -> None:
        if has_ended.wait(soon):
            return
        while True:
            emit("progress", activity, step=activity, seconds=time.monotonic() - started)
            if has_ended.wait(PROGRESS_INTERVAL_SECONDS):
                break
        emit("progress-done", activity, step=activity)

    with _run_reporter(report, has_ended):
        yield


@contextmanager
def _run_reporter(report: Callable[[], None], has_ended: threading.Event) -> Iterator[None]:
    """Run a function in a thread. After the block, set ``has_ended`` and wait for it: it reports nothing late."""
    # Prefect finds its run log through the context.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(report,), daemon=True, name="slow work")
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


@contextmanager
def report_slow_steps(every: float = PROGRESS_INTERVAL_SECONDS) -> Iterator[None]:
    """Report steps that are still running at regular intervals, while the block runs.

    There is at most one running step per host.
    """
    running_steps: dict[str | None, ProgressEvent] = {}
    reported_at: dict[str | None, float] = {}
    has_ended = threading.Event()

    def follow(event: ProgressEvent) -> None:
        if event.kind in ("phase", "phase-done", "phase-failed"):  # no step outlasts its phase
            running_steps.clear()
        elif event.kind == "start":
            running_steps[event.host], reported_at[event.host] = (
                event,
                event.at + min(FIRST_PROGRESS_SECONDS, every) - every,
            )
        elif event.kind in ("done", "failed"):
            running_steps.pop(event.host, None)

    def report() -> None:
        while not has_ended.wait(min(every / 4, FIRST_PROGRESS_SECONDS / 2)):
            now = time.time()
            for host, event in running_steps.copy().items():
                if now - reported_at[host] >= every:
                    reported_at[host] = now
                    reminder = Message(event.text, f": still running after {now - event.at:.0f} s")
                    emit("progress", reminder, host=host, step=event.step)

    with _run_reporter(report, has_ended), subscribe_to_progress(follow):
        yield
