"""A run shows one line per phase, news and warnings; steps and bookkeeping only on request."""

import threading
from contextlib import suppress

import pytest

from deployments.cli.output import show_progress, show_slow_work
from tasks.base.output.progress import ProgressEvent, emit, report_if_slow, report_phase, subscribe_to_progress
from tasks.base.output.running_phase import RunningPhase
from tasks.base.output.terminal import Terminal
from tasks.errors import EtcdFlowsError
from tests.lab.system import wait_until
from tests.support.cli.terminal import draw_screen, run_on_terminal


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [1000.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    monkeypatch.setattr("threading.Timer.start", lambda _timer: None)  # it would go off by the real clock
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
        for seconds in (1, 22, 23):
            clock[0] = 1000.0 + seconds
            emit("progress", f"still running after {seconds} s")
    assert drop_padding(capsys.readouterr().err.splitlines()) == ["still running after 22 s", "✓ start etcd-01 23 s"]


def test_a_pipe_hears_of_a_slow_phase_while_it_runs(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.undo()  # the real clock
    monkeypatch.setattr("deployments.cli.output.FIRST_PROGRESS_SECONDS", 0.01)
    with show_progress(), report_phase("check the members"):
        wait_until("it is shown", lambda: "… check the members" in capsys.readouterr().err, 30)


def test_a_pipe_hears_of_work_that_was_reported_early(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.undo()  # the real clock
    with show_progress():
        emit("progress", "reading the hosts", step="reading the hosts", seconds=1.99)
        wait_until("it is shown", lambda: "reading the hosts" in capsys.readouterr().err, 30)


def test_a_terminal_shows_no_step_that_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    phases, activities = list[RunningPhase](), list[str]()
    monkeypatch.setattr(Terminal, "show_phase", lambda _terminal, phase: phases.append(phase))

    def start_two_members() -> None:
        with show_progress(), report_phase("start the members"):
            emit("start", "start etcd", host="a")
            emit("start", "start etcd", host="b")
            emit("progress", "start etcd: still running after 2 s", host="b")
            for host in ("b", "a"):
                activities.append(phases[0].activity)
                emit("done", "start etcd", host=host)
            activities.append(phases[0].activity)

    run_on_terminal(start_two_members)
    assert activities == ["b: start etcd: still running after 2 s", "a: start etcd", ""]


def work_until_reported(activity: str) -> None:
    is_reported = threading.Event()

    def listen(event: ProgressEvent) -> None:
        if event.kind == "progress":
            is_reported.set()

    with subscribe_to_progress(listen), report_if_slow(activity, soon=0):
        assert is_reported.wait(30)


def test_a_terminal_shows_slow_work_outside_of_phases_until_it_ends() -> None:
    def read_store() -> None:
        with show_progress():
            work_until_reported("reading store offsite")
            print("the result")

    output = run_on_terminal(read_store)
    assert "reading store offsite" in output
    assert draw_screen(output) == ["the result"]


def test_parallel_runs_show_their_slow_work_but_no_phases() -> None:
    def check_clusters() -> None:
        with show_slow_work(quiet=False), report_phase("check hosts and members"):
            work_until_reported("connecting to etcd-03")

    output = run_on_terminal(check_clusters)
    assert "connecting to etcd-03" in output
    assert "check hosts" not in output
