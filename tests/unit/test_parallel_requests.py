"""Many requests at once: all are made, and the first that fails ends the rest."""

from __future__ import annotations

import threading

import pytest

from deployments.cli.output import ProgressMeter
from deployments.server.register import MAX_PARALLEL_API_REQUESTS, run_requests_in_parallel


def test_all_are_done_and_told_one_by_one_from_here() -> None:
    done: list[int] = []
    told: list[tuple[int, int, threading.Thread]] = []
    run_requests_in_parallel(
        range(50), done.append, lambda count, total: told.append((count, total, threading.current_thread()))
    )
    assert sorted(done) == [*range(50)]
    assert told == [(count, 50, threading.current_thread()) for count in range(1, 51)]
    run_requests_in_parallel([], done.append)


def test_what_fails_is_raised_and_no_other_is_begun() -> None:
    begun: list[int] = []
    go_on = threading.Event()

    def work(item: int) -> None:
        begun.append(item)
        if item == 0:
            raise ValueError("the server says no")
        go_on.wait(60)

    def ask() -> None:
        with pytest.raises(ValueError, match="says no"):
            run_requests_in_parallel(range(10 * MAX_PARALLEL_API_REQUESTS), work)

    asking = threading.Thread(target=ask)
    asking.start()
    while asking.is_alive():
        # Those under way are let go only after the failure had its time to be seen.
        asking.join(0.5)
        go_on.set()
    assert len(begun) < 10 * MAX_PARALLEL_API_REQUESTS


def test_progress_in_a_log_is_a_line_now_and_then(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now = iter([100.0, 101.0, 120.0, 121.0])
    monkeypatch.setattr("deployments.cli.output.time.monotonic", lambda: next(now))
    meter = ProgressMeter("registering", amount="{:.0f}".format)
    for done in (1, 2, 40, 50):
        meter(done, 100)
    meter.clear()
    assert capsys.readouterr().err == "registering: 40 of 100, 2/s, 30 s left\n"
