"""Publish the progress of a run as events to listeners.

Listeners are the terminal of the command line, Prefect's run log in a flow run, and tests that follow a run.
"""

from __future__ import annotations

import contextvars
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal

ProgressKind = Literal["phase", "start", "done", "failed", "info", "warning"]


@dataclass(frozen=True)
class ProgressEvent:
    """A progress event."""

    # ``phase`` starts a phase; ``start``, ``done``, ``failed`` are about a step; ``info``, ``warning`` are messages.
    kind: ProgressKind
    text: str
    host: str | None = None
    step: str | None = None
    seconds: float | None = None  # duration of the step, for ``done`` and ``failed``
    at: float = field(default_factory=time.time)


ProgressListener = Callable[[ProgressEvent], None]

_listeners: list[ProgressListener] = []
_lock = threading.Lock()


def emit(
    kind: ProgressKind, text: str, *, host: str | None = None, step: str | None = None, seconds: float | None = None
) -> None:
    """Publish an event. Listeners run in the caller's thread, one event at a time."""
    event = ProgressEvent(kind, text, host, step, seconds)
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


def format_progress_event(event: ProgressEvent) -> str:
    """One event as one line of text."""
    where = f"{event.host}: " if event.host else ""
    mark = {"phase": "==", "done": " +", "failed": " !", "warning": " !"}.get(event.kind, "  ")
    end = " ..." if event.kind == "start" else "" if event.seconds is None else f" ({event.seconds:.1f} s)"
    return f"{mark} {where}{event.text}{end}"


#: Seconds after which running work is reported for the first time, and between further reports.
FIRST_PROGRESS_SECONDS, PROGRESS_INTERVAL_SECONDS = 2.0, 20.0


@contextmanager
def report_if_slow(what: str, soon: float = FIRST_PROGRESS_SECONDS) -> Iterator[None]:
    """Report what the block does, if it takes longer: for work that is no step, such as reading thousands of files."""
    over, began = threading.Event(), time.monotonic()

    def watch() -> None:
        wait = soon
        while not over.wait(wait):
            emit("info", f"{what} ({time.monotonic() - began:.0f} s so far)")
            wait = PROGRESS_INTERVAL_SECONDS

    # Prefect finds its run log through the context.
    threading.Thread(target=contextvars.copy_context().run, args=(watch,), daemon=True, name="working").start()
    try:
        yield
    finally:
        over.set()


@contextmanager
def report_slow_steps(every: float = PROGRESS_INTERVAL_SECONDS) -> Iterator[None]:
    """Report steps that are still running at regular intervals, while the block runs.

    There is at most one running step per host.
    """
    begun: dict[str | None, ProgressEvent] = {}
    told: dict[str | None, float] = {}
    over = threading.Event()

    def follow(event: ProgressEvent) -> None:
        if event.kind == "phase":  # all steps of the previous phase have ended
            begun.clear()
        elif event.kind == "start":
            begun[event.host], told[event.host] = event, event.at + min(FIRST_PROGRESS_SECONDS, every) - every
        elif event.kind in ("done", "failed"):
            begun.pop(event.host, None)

    def watch() -> None:
        while not over.wait(min(every / 4, FIRST_PROGRESS_SECONDS / 2)):
            now = time.time()
            for host, event in begun.copy().items():
                if now - told[host] >= every:
                    told[host] = now
                    emit("info", f"{event.text}: still running after {now - event.at:.0f} s", host=host)

    # Prefect finds its run log through the context.
    thread = threading.Thread(target=contextvars.copy_context().run, args=(watch,), daemon=True, name="long steps")
    thread.start()
    try:
        with subscribe_to_progress(follow):
            yield
    finally:
        over.set()
        thread.join()
