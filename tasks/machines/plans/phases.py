"""The usual kinds of phases: one task for each host, or one task for the whole cluster.

Phases with one task for each store are in :mod:`tasks.data.snapshots.stores.phase`.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from tasks.base.config.cluster import Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.base.run import Pending, Task, task
from tasks.errors import EtcdFlowsError, LockLost, TransientHostError, raise_if_errors
from tasks.machines.parallel import collect_results
from tasks.machines.plans.executor import run_and_record, run_phase
from tasks.machines.plans.model import HostAction, Phase, PhaseRole, RunContext, Step
from tasks.machines.ssh.errors import NOTHING_RUN_STATE, is_transient_host_error
from tasks.machines.ssh.shell import open_shell


def format_task_label(task: str, place: str = "") -> str:
    """Name of a task run in the graph: ``stop etcd-01`` for ``stop-member``, ``upload snapshot s3``, ``back up``.

    Args:
        place: Name of its host or store; empty if it is for the whole cluster.
    """
    if not place:
        return task.replace("-", " ")
    verb = task.removesuffix("-member").removesuffix("-host").removesuffix("-store")
    return f"{verb.replace('-', ' ')} {place}"


@dataclass(frozen=True)
class HostPhase(Phase):
    """One retried task for each host, all in parallel. Each applies the steps of its host, in order."""

    @property
    def labels(self) -> tuple[str, ...]:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        return tuple(format_task_label(self.task, host) for host in self.hosts)

    def run(self, context: RunContext) -> None:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        try:
            self._run_on_all_hosts(context)
        except LockLost:
            raise
        except EtcdFlowsError as error:
            if self.undo:
                self._roll_back(context, error)
            raise

    def _run_on_all_hosts(self, context: RunContext) -> None:
        pending = {name: self._submit(context.lock.host(name), context) for name in self.hosts}
        other_errors = list[EtcdFlowsError]()
        if self.meanwhile:
            try:
                run_and_record(self.meanwhile, context)
            except EtcdFlowsError as error:
                other_errors.append(error)
        host_results = collect_results(pending)
        raise_if_errors(other_errors)
        host_results.require_all(self.name)

    def _submit(self, host: Host, context: RunContext) -> Pending[None]:
        label = format_task_label(self.task, host.name)
        return build_steps_task(self.task, label, host, self.steps_on(host.name), context).submit()

    def _roll_back(self, context: RunContext, error: EtcdFlowsError) -> None:
        """Run the undo steps, and describe the resulting state in the error."""
        host = self.undo[0].host
        try:
            run_phase(HostPhase("roll-back-member", f"roll back: {self.name}", self.undo), context)
        except LockLost:
            raise
        except EtcdFlowsError as rollback_error:
            error.state = Message(
                f"restoring {host}'s previous settings failed as well (",
                rollback_error.message,
                "); the remaining members were not changed",
            )
            if isinstance(rollback_error, TransientHostError):
                error.remedy = f"make {host} reachable, then run again: it resumes from the current state"
            else:
                error.remedy = (
                    f"see the logs of etcd on {host}; correct the cluster file, or, if you have upgraded etcd, put "
                    "its previous programs back on all hosts; then run again"
                )
            return
        error.state = f"{host} has its previous settings again and is healthy; the remaining members were not changed"
        if not isinstance(error, TransientHostError):
            error.remedy = "correct the setting in the cluster file and run again"


def host_phase(
    task: str, name: str, steps: Iterable[Step | None], *, milestone: str = "", role: PhaseRole | None = None
) -> HostPhase:
    """A :class:`HostPhase` from the results of planners, which return None if a host needs nothing."""
    return HostPhase(task, name, tuple(step for step in steps if step), milestone=milestone, role=role)


def build_steps_task(name: str, label: str, host: Host, steps: Sequence[Step], context: RunContext) -> Task[[], None]:
    """Build the retried task that applies the steps of one host in order, over SSH.

    A retry starts with the first step again: all are idempotent. A step is reported as failed only if no retry follows.
    """
    current_step = steps[0]

    def report_failure(error: BaseException) -> None:
        if not context.lock.closed.is_set():  # otherwise the run was interrupted, and says so itself
            _report_step_failure(current_step, error)

    @task(name, label, is_transient_host_error, on_failure=report_failure)
    def apply_steps() -> None:
        nonlocal current_step
        for current_step in steps:
            _apply_step(host, current_step, context)

    return apply_steps


def _apply_step(host: Host, step: Step, context: RunContext) -> None:
    if not isinstance(step.action, HostAction):
        raise TypeError(f"{step.key} has no action for a host")
    try:
        with _report_step_progress(step), open_shell(host, context.lock.guard(host)) as shell:
            step.action.apply(shell, host, context)
    except EtcdFlowsError as error:
        if error.state == NOTHING_RUN_STATE:  # true only for the last attempt
            error.state = "this step may have run partly; earlier steps of this run were not undone"
        raise


@dataclass(frozen=True)
class ClusterPhase(Phase):
    """One task for the whole cluster, such as a snapshot or a comparison of all members. It is not retried as a whole.

    Args:
        work: Does what the steps describe. The tasks that it starts have their own retries.
        reports_steps: Whether ``work`` calls :func:`report_step` for each step. Otherwise all steps are reported as
            started before it, and as done after it.
    """

    work: Callable[[RunContext], None]
    reports_steps: bool = False

    @property
    def labels(self) -> tuple[str, ...]:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        return (format_task_label(self.task),)

    def run(self, context: RunContext) -> None:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        work_and_report = task(self.task, self.labels[0])(partial(self._work_and_report, context))
        work_and_report()

    def _work_and_report(self, context: RunContext) -> None:
        if self.reports_steps:
            self.work(context)
            return
        started = time.monotonic()
        for step in self.steps:
            emit("start", step.summary, host=step.host or None, step=step.name)
        self.work(context)
        for step in self.steps:
            emit("done", step.summary, host=step.host or None, step=step.name, seconds=time.monotonic() - started)


@dataclass(frozen=True)
class MemberPhase(ClusterPhase):
    """One retried task with requests to a member, whichever way it is reached. ``work`` must be safe to repeat."""

    @property
    def labels(self) -> tuple[str, ...]:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        return (format_task_label(self.task, self.hosts[0]),)

    def run(self, context: RunContext) -> None:
        """See :class:`~tasks.machines.plans.model.Phase`."""
        report_failure = partial(_report_step_failure, self.steps[0])
        as_retried_task = task(self.task, self.labels[0], is_transient_host_error, on_failure=report_failure)
        work_and_report = as_retried_task(partial(self._work_and_report, context))
        work_and_report()


@contextmanager
def report_step(step: Step) -> Iterator[None]:
    """Report the start of a step that is not retried, and its success or failure."""
    try:
        with _report_step_progress(step):
            yield
    except EtcdFlowsError as error:
        _report_step_failure(step, error)
        raise


@contextmanager
def _report_step_progress(step: Step) -> Iterator[None]:
    """Report the start of a step, and its success. These events are also the kill points of the tests."""
    started, host = time.monotonic(), step.host or None
    emit("start", step.summary, host=host, step=step.name)
    yield
    emit("done", step.summary, host=host, step=step.name, seconds=time.monotonic() - started)


def _report_step_failure(step: Step, error: BaseException) -> None:
    if isinstance(error, EtcdFlowsError):  # any other error is a bug, which is reported with its traceback
        emit("failed", Message(error.message, f" (step: {step.summary})"), host=step.host or None, step=step.name)
