"""The executor: applies a plan stage by stage, phase by phase. Every flow that has a plan uses it."""

import time
from collections.abc import Iterable

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit, report_phase
from tasks.errors import EtcdFlowsError, LockLost
from tasks.machines.plans.model import Phase, PhaseFailure, PhaseRecord, Recovery, RunContext, Stage


def run_stages(stages: Iterable[Stage], context: RunContext) -> None:
    """Run stages in order. If a phase fails, the recovery of its stage decides whether the run continues.

    Raises:
        LockLost: Another run has taken the cluster's lock; nothing more is changed, and nothing is rolled back.
        EtcdFlowsError: A phase has failed, and its stage has not recovered.
    """
    for stage in stages:
        _run_stage(stage, context)
        if stage.on_success:
            stage.on_success(context)
        if stage.plan_remaining:
            run_stages(stage.plan_remaining(context), context)
            return


def _run_stage(stage: Stage, context: RunContext) -> None:
    for phase in stage.phases:
        try:
            run_phase(phase, context)
        except EtcdFlowsError as error:
            if stage.on_failure is None:
                raise
            if isinstance(error, LockLost) and not stage.on_failure.changes_nothing:
                raise
            stage.on_failure.run(context, PhaseFailure(phase, error))
            return


def run_phases(phases: Iterable[Phase], context: RunContext) -> None:
    """Run phases in order, as part of a recovery; those without steps are left out.

    Raises:
        EtcdFlowsError: A phase has failed; the following ones were not run.
    """
    run_stages([Stage(*phases)], context)


def run_phase(phase: Phase, context: RunContext) -> None:
    """Run a phase; publish its start and its end, and record them in the outcome.

    Raises:
        LockLost: The lock was lost before the phase has started, or before it has failed.
        EtcdFlowsError: The phase has failed.
    """
    context.lock.check_held()
    with report_phase(phase.name):
        run_and_record(phase, context)


def run_and_record(phase: Phase, context: RunContext) -> None:
    """Like :func:`run_phase`, without a line of its own: for a phase that runs at the same time as another."""
    started = time.monotonic()
    try:
        phase.run(context)
    except EtcdFlowsError as error:
        context.outcome.records.append(PhaseRecord(phase, started, time.monotonic(), succeeded=False))
        if not isinstance(error, LockLost):  # that one may already say how far the phase has come
            context.lock.check_held()
        raise
    context.outcome.records.append(PhaseRecord(phase, started, time.monotonic(), succeeded=True))


def stop_with_state(state: str) -> Recovery:
    """A recovery that changes nothing: the run ends, and its error says that the cluster is in this state."""

    def stop(context: RunContext, failure: PhaseFailure) -> None:
        failure.error.state = state
        raise failure.error

    return Recovery(f"the run stops; {state}", stop)


def warn_and_continue(consequence: str, cluster: Cluster, flow: str) -> Recovery:
    """A recovery for phases that the run can do without: it warns, and names the flow that makes up for them."""

    def warn(context: RunContext, failure: PhaseFailure) -> None:
        emit(
            "warning",
            Message(f"{consequence}: ", failure.error.message, "; run: ", Command(flow, cluster=cluster)),
        )

    return Recovery("the run continues with a warning", warn, changes_nothing=True)
