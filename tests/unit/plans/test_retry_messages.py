"""What the log says about retries and failures."""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from tasks.base.config.cluster import Host
from tasks.base.output.progress import ProgressEvent, format_progress_event, subscribe_to_progress
from tasks.base.run import task
from tasks.errors import CommandFailed, EtcdFlowsError, HostUnreachable
from tasks.machines.plans.model import Outcome, PlainAction, RunContext, Step, make_plan
from tasks.machines.plans.phases import HostPhase
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import Shell
from tests.support.plans.local_hosts import LocalHosts, RunScript

REFUSED = HostUnreachable("connection refused", host="a")


@dataclass(frozen=True)
class RaiseErrors(PlainAction):
    """Raise one of the errors in each attempt, then succeed."""

    errors: Iterator[EtcdFlowsError]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        if error := next(self.errors, None):
            raise error


@pytest.fixture
def problems() -> Iterator[list[tuple[str, str]]]:
    """The kind and the line of each warning and failure."""
    lines = list[tuple[str, str]]()

    def record(event: ProgressEvent) -> None:
        if event.kind in ("warning", "failed"):
            lines.append((event.kind, str(format_progress_event(event))))

    with subscribe_to_progress(record):
        yield lines


def retry_warnings(count: int) -> list[tuple[str, str]]:
    return [
        ("warning", f" ! stop a: retrying in 0.1 s (attempt {attempt} of at most 6): a: connection refused")
        for attempt in range(2, count + 2)
    ]


def run_stop_phase(hosts: LocalHosts, errors: list[EtcdFlowsError]) -> None:
    steps = (Step("a", "note", "note it", RunScript("true")), Step("a", "stop", "stop etcd", RaiseErrors(iter(errors))))
    with hosts.lock() as locked:
        context = RunContext(hosts.cluster, locked.lock, Outcome(make_plan("a-flow", "prod-a", ())))
        HostPhase("stop-member", "stop all members", steps).run(context)


def test_a_step_that_succeeds_in_the_end_has_only_warnings(hosts: LocalHosts, problems: list[tuple[str, str]]) -> None:
    run_stop_phase(hosts, [REFUSED, REFUSED])
    assert problems == retry_warnings(2)


@pytest.mark.parametrize(
    ("errors", "retries", "failure"),
    [
        ([REFUSED] * 6, 5, " ! a: failed: connection refused (step: stop etcd)"),
        ([REFUSED, CommandFailed("no such unit")], 1, " ! a: failed: no such unit (step: stop etcd)"),
        ([CommandFailed("no such unit")], 0, " ! a: failed: no such unit (step: stop etcd)"),
    ],
)
def test_only_the_last_attempt_is_a_failure_and_says_why(
    hosts: LocalHosts, problems: list[tuple[str, str]], errors: list[EtcdFlowsError], retries: int, failure: str
) -> None:
    with pytest.raises(type(errors[-1])):
        run_stop_phase(hosts, errors)
    assert problems == [*retry_warnings(retries), ("failed", failure)]


def test_a_nested_task_warns_and_leaves_its_failure_to_the_caller(problems: list[tuple[str, str]]) -> None:
    @task("stop-member", "stop a", is_transient_host_error)
    def refuse() -> None:
        raise REFUSED

    @task("outer")
    def start_nested_task() -> None:
        refuse.submit().result()

    with pytest.raises(HostUnreachable):
        start_nested_task()
    assert problems == retry_warnings(5)
