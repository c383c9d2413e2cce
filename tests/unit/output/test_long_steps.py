"""Slow steps are reported while they run."""

import time

import pytest

from tasks.base.output.progress import (
    ProgressEvent,
    ProgressKind,
    emit,
    format_progress_event,
    report_slow_steps,
    subscribe_to_progress,
)


def wait_for_reminders(events: list[ProgressEvent], count: int) -> list[str]:
    limit = time.monotonic() + 60
    while (
        len(lines := [str(format_progress_event(event)) for event in events if event.kind == "progress"]) < count
        and time.monotonic() < limit
    ):
        time.sleep(0.01)
    return lines


@pytest.mark.parametrize("end", ["phase", "phase-done"])
def test_a_slow_step_is_reported_repeatedly_until_it_ends(end: ProgressKind) -> None:
    events: list[ProgressEvent] = []
    with subscribe_to_progress(events.append), report_slow_steps(0.5):
        emit("start", "short", host="b", step="b/short")
        emit("done", "short", host="b", step="b/short")
        emit("start", "wait until the member is ready", host="a", step="a/gate")
        reminders = wait_for_reminders(events, 2)
        assert all(
            line.startswith("   a: wait until the member is ready: still running after ") for line in reminders
        ), reminders
        emit("failed", "wait until the member is ready", host="a", step="a/gate")
        emit("start", "left behind by an error", host="a")
        emit(end, "the way back")
        count = len(wait_for_reminders(events, 0))
        time.sleep(1.2)
        assert len(wait_for_reminders(events, 0)) == count
