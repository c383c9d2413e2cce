"""Steps that take long are told of while they do."""

from __future__ import annotations

import time

from tasks.output.progress import (
    ProgressEvent,
    emit,
    format_progress_event,
    report_slow_steps,
    subscribe_to_progress,
)


def said(seen: list[ProgressEvent], until: int) -> list[str]:
    limit = time.monotonic() + 60
    while (
        len(found := [format_progress_event(event) for event in seen if event.kind == "info"]) < until
        and time.monotonic() < limit
    ):
        time.sleep(0.01)
    return found


def test_what_goes_on_is_told_again_and_again_until_it_ends() -> None:
    seen: list[ProgressEvent] = []
    with subscribe_to_progress(seen.append), report_slow_steps(0.5):
        emit("start", "short", host="b", step="b/short")
        emit("done", "short", host="b", step="b/short")
        emit("start", "wait until the member is ready", host="a", step="a/gate")
        told = said(seen, 2)
        assert all(each.startswith("   a: wait until the member is ready: still running after ") for each in told), told
        emit("failed", "wait until the member is ready", host="a", step="a/gate")
        emit("start", "left behind by an error", host="a")
        emit("phase", "the way back")
        count = len(said(seen, 0))
        time.sleep(1.2)
        assert len(said(seen, 0)) == count
