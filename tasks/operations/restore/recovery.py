"""What a restore does if a phase fails: roll back before its commit, finish after it."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.base.run import task
from tasks.data.cluster.facts import gather_all_facts, gather_reachable_facts
from tasks.data.cluster.inspect import inspect_members
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, LockLost, MultipleErrors
from tasks.machines.hosts.facts import DataDir, HostFacts
from tasks.machines.install.actions import StartMember
from tasks.machines.install.data_dirs import WriteStateFile
from tasks.machines.install.host_steps import plan_readiness_check
from tasks.machines.parallel import ErrorsByHost
from tasks.machines.plans.executor import run_phases
from tasks.machines.plans.model import Phase, PhaseFailure, Recovery, RunContext, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.timelines.host_timelines import get_state_file
from tasks.operations.restore import phases
from tasks.operations.restore.model import Milestone, Restore
from tasks.operations.shared_steps.start import start_members_with_current_data


def restart_on_previous_data(restore: Restore) -> Recovery:
    """Before the commit: lift the holds of this run, start the members and their clients again, and end the run.

    If a member was held before this run, no hold is lifted: that earlier restore may have been committed on a host that
    does not respond now (:func:`tasks.machines.timelines.rules.next_restore_step`).
    """
    held_members = ", ".join(host.name for host in restore.state.observed.hosts if host.held)
    if held_members:
        state = f"the members stay stopped, since {held_members} was already held by an earlier restore"
        return Recovery(state, partial(_leave_stopped, state))
    names = [name for name, facts in restore.state.facts.items() if any(map(_can_start_on, facts.data_dir.all))]
    if len(names) == len(restore.state.facts):
        summary = "the members are started on their previous data"
    elif names:
        summary = f"the members that have previous data are started on it: {', '.join(names)}"
    else:
        summary = "the run stops; no member has previous data to be started on"
    return Recovery(summary, partial(_roll_back, restore))


def _leave_stopped(state: str, context: RunContext, failure: PhaseFailure) -> None:
    failure.error.state = state
    failure.error.command = Command("check-cluster", cluster=context.cluster)
    raise failure.error


def _roll_back(restore: Restore, context: RunContext, failure: PhaseFailure) -> None:
    emit("info", "nothing was replaced: starting the members on their previous data")
    try:
        failure.error.state = _start_on_previous_data(restore, context)
    except LockLost:
        raise
    except EtcdFlowsError as error:
        check = Command("check-cluster", cluster=context.cluster)
        failure.error.state = Message(
            "the members could not all be started on their previous data (", error.message, "); run: ", check
        )
    raise failure.error


def _start_on_previous_data(restore: Restore, context: RunContext) -> str:
    """Start the held members that can be reached, then their clients; returns the state of the cluster in words."""
    facts, host_errors = _inspect_hosts(context.cluster)
    context = context.with_only_hosts(facts)
    starts = list(_lift_holds(facts, restore.state))
    can_have_quorum = restore.state.quorum is not None and len(facts) > len(host_errors)
    restarted_names = {step.host for step in starts if isinstance(step.action, StartMember)}
    serving_names = restarted_names.intersection(restore.state.serving_members)
    hosts_to_wait_for = context.cluster.with_only_hosts(serving_names).hosts if can_have_quorum else ()
    checks = [plan_readiness_check(context.cluster, host) for host in hosts_to_wait_for]
    rollback: list[Phase] = [
        host_phase("restart-member", "start the members", starts),
        host_phase("wait-for-member", "wait until the members are ready", checks),
    ]
    if restore.cluster.restore.before_stop:
        rollback.append(phases.run_hooks_after_verification(restore))
    run_phases(rollback, context)

    state = "the members run on their previous data"
    running_names = {name for name, host_facts in facts.items() if host_facts.service.running}
    if not restarted_names and len(running_names) < len(restore.state.facts):
        state = "no member was started, and no data was replaced"
    if host_errors:
        state += f", except {', '.join(host_errors)}, which may still be held"
    if context.outcome.failed_hooks:
        state += f"; clients may still be stopped: {', '.join(context.outcome.failed_hooks)} failed"
    return state


def _lift_holds(facts: Mapping[str, HostFacts], previous_state: ClusterState) -> Iterator[Step]:
    """A stopped member whose data does not belong to that of the others stays stopped; etcd might merge the two."""
    kept_stopped = [name for name in previous_state.damaged if not previous_state.facts[name].service.running]
    for name, host_facts in facts.items():
        state_file = get_state_file(host_facts)
        if state_file and state_file.held:
            yield Step(
                name, "state", "lift its hold", WriteStateFile(replace(state_file, held=False), host_facts.state)
            )
            # One without data can't start, which must not keep the clients of the others stopped.
            if name not in kept_stopped and any(_can_start_on(directory) for directory in host_facts.data_dir.all):
                yield Step(name, "start", "start etcd", StartMember(restart=False))


def _can_start_on(directory: DataDir) -> bool:
    return directory.start_empty or (directory.log and not directory.prepared)


def finish_with_majority(restore: Restore) -> Recovery:
    """After the commit: if a minority of the hosts has stopped responding, finish the restore without them.

    After any other failure the run ends, and ``bootstrap-cluster`` starts the remaining members.
    """

    def finish(context: RunContext, failure: PhaseFailure) -> None:
        try:
            _finish_without_lost_hosts(restore, context, failure.error)
        except EtcdFlowsError as error:
            error.state = "the restored data may be in use; some members may not have been started"
            error.command = Command("bootstrap-cluster", cluster=context.cluster)
            if error is failure.error and failure.phase.role == "switch-version":
                error.state = "no member was switched to the restored data, and all are stopped"
                error.command = Command("check-cluster", cluster=context.cluster)
            raise

    return Recovery("the restore continues without hosts that have stopped responding, if they are a minority", finish)


def _finish_without_lost_hosts(restore: Restore, context: RunContext, error: EtcdFlowsError) -> None:
    facts, host_errors = _inspect_hosts(context.cluster)
    if not host_errors or len(facts) < restore.data.majority:
        raise error
    emit("warning", Message(f"continuing without {', '.join(host_errors)}: ", error.message))
    context.outcome.lost_hosts = tuple(host_errors)
    context = context.with_only_hosts(facts)
    hosts = [host for host in restore.start_order if host.name in facts]

    # It may be unknown whether the first host was switched. All are held, so it is safe to switch another one.
    switches = (phases.plan_switch(restore, host) for host in hosts)
    switch_data = host_phase("switch-member", "switch the other hosts to the restored data", switches)
    run_phases([phases.switch_versions(restore, hosts), switch_data], context)

    state = _inspect_switched_cluster(restore, context.cluster, host_errors)
    remaining_phases = [
        *start_members_with_current_data(state, milestone=Milestone.WRITABLE),
        phases.verify_restored_data(restore, hosts),
        phases.run_hooks_after_verification(restore),
    ]
    run_phases(remaining_phases, context)


def report_api_failure() -> Recovery:
    """After the restore: the run fails with its report, which has the command that undoes the restore."""

    def note(context: RunContext, failure: PhaseFailure) -> None:
        errors = failure.error.errors if isinstance(failure.error, MultipleErrors) else (failure.error,)
        context.outcome.failed_api_servers = {error.host or "": error.message for error in errors}

    return Recovery("the run fails; the restored data stays in use", note, changes_nothing=True)


def report_storage_failure() -> Recovery:
    """After the restore: the run goes on, and fails with its report, whose undo then names a directory."""

    def note(context: RunContext, failure: PhaseFailure) -> None:
        context.outcome.storage_error = failure.error.message

    summary = "the run continues, and then fails; the previous data stays on the hosts"
    return Recovery(summary, note, changes_nothing=True)


_inspect_hosts = task("inspect-hosts")(gather_reachable_facts)


@task("inspect-cluster")
def _inspect_switched_cluster(restore: Restore, reachable: Cluster, host_errors: ErrorsByHost) -> ClusterState:
    return inspect_members(
        restore.state.cluster, gather_all_facts(reachable), host_errors, lost_hosts=restore.data.lost_hosts
    )
