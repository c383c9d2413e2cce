"""A run shows one line per phase, news and warnings; steps and bookkeeping only on request."""

from __future__ import annotations

from contextlib import suppress

import pytest

from deployments.cli.output import show_progress
from tasks.base.output.progress import emit, report_phase
from tasks.errors import EtcdFlowsError
from tests.support.cli.terminal import draw_screen, run_on_terminal


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1000.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    return now


def run_three_phases(clock: list[float], *, verbose: bool = False, quiet: bool = False) -> None:
    with show_progress(verbose=verbose, quiet=quiet), suppress(EtcdFlowsError):
        emit("detail", "locked on 3 hosts")
        with report_phase("store the data"), report_phase("take a snapshot"):
            emit("start", "read it", host="a")
            emit("warning", "it is slow", host="a")
            clock[0] += 2
            emit("done", "read it", host="a", seconds=2)
        with report_phase("upload it"):
            emit("failed", "it is full", host="offsite")
        emit("info", "created a new CA")
        with report_phase("stop all members"):
            raise EtcdFlowsError("no such unit")


BRIEF_LINES = [
    "! a: it is slow",
    "✓ store the data 2.0 s",
    "! offsite: failed: it is full",
    "✗ upload it 0.0 s",
    "created a new CA",
    "✗ stop all members 0.0 s",
]


def drop_padding(lines: list[str]) -> list[str]:
    return [" ".join(line.split()) for line in lines if line]


def test_a_pipe_gets_one_line_per_phase(clock: list[float], capsys: pytest.CaptureFixture[str]) -> None:
    run_three_phases(clock)
    assert drop_padding(capsys.readouterr().err.splitlines()) == BRIEF_LINES


def test_a_terminal_shows_the_running_phase_and_keeps_the_same_lines(clock: list[float]) -> None:
    output = run_on_terminal(lambda: run_three_phases(clock))
    assert "store the data" in output.partition("it is slow")[0]
    assert drop_padding(draw_screen(output)) == BRIEF_LINES
    assert output.rindex("\x1b[?25h") > output.rindex("\x1b[?25l"), "the cursor is visible again"


def test_verbose_output_has_steps_and_bookkeeping(clock: list[float], capsys: pytest.CaptureFixture[str]) -> None:
    run_three_phases(clock, verbose=True)
    assert drop_padding(capsys.readouterr().err.splitlines())[:6] == [
        "locked on 3 hosts",
        "== store the data",
        "== take a snapshot",
        "a: read it ...",
        "! a: it is slow",
        "+ a: read it (2.0 s)",
    ]


def test_quiet_output_has_only_warnings_and_failures(clock: list[float], capsys: pytest.CaptureFixture[str]) -> None:
    run_three_phases(clock, quiet=True)
    assert drop_padding(capsys.readouterr().err.splitlines()) == ["! a: it is slow", "! offsite: failed: it is full"]


def test_a_pipe_hears_of_slow_work_only_after_a_silence(clock: list[float], capsys: pytest.CaptureFixture[str]) -> None:
    with show_progress(), report_phase("start etcd-01"):
        for seconds in (2, 22, 23):
            clock[0] = 1000.0 + seconds
            emit("progress", f"still running after {seconds} s")
    assert drop_padding(capsys.readouterr().err.splitlines()) == ["still running after 22 s", "✓ start etcd-01 23 s"]
