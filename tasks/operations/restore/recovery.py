"""What a restore does if a phase fails: take another host, roll back before its commit, finish after it."""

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
from tasks.errors import CommandTimeout, EtcdFlowsError, HostError, LockLost, MultipleErrors, TransientHostError
from tasks.machines.hosts.facts import DataDir, HostFacts
from tasks.machines.install.actions import StartMember
from tasks.machines.install.data_dirs import WriteStateFile
from tasks.machines.install.host_steps import plan_readiness_check
from tasks.machines.parallel import ErrorsByHost
from tasks.machines.plans.executor import run_phases, stop_with_state
from tasks.machines.plans.model import Phase, PhaseFailure, Recovery, RunContext, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.timelines.host_timelines import get_state_file
from tasks.operations.restore import phases
from tasks.operations.restore.hooks import plan_post_verification_hooks
from tasks.operations.restore.model import Milestone, Restore
from tasks.operations.shared_steps.start import start_members_with_current_data


def copy_to_other_hosts(restore: Restore) -> Recovery:
    """Before the stop: if a host can't take the data, another one takes its place in the majority; else the run ends.

    One that does not respond is not replaced: its member could be neither held nor compared.
    """
    stop = stop_with_state("no member was stopped")
    if not restore.later_hosts:
        return stop

    def copy_to_others(context: RunContext, failure: PhaseFailure) -> None:
        current = restore
        while failure.phase.role == "copy-data" and (changed := _replace_failed_hosts(current, failure.error)):
            current, context.outcome.failed_copies = changed, changed.failed_copies
            names = ", ".join(host.name for host in current.first_hosts)
            emit("warning", Message(f"starting with {names} instead: ", failure.error.message))
            try:
                run_phases([phases.copy_and_unpack(current), phases.store_data_without_files(current)], context)
            except EtcdFlowsError as error:
                failure = PhaseFailure(context.outcome.records[-1].phase, error)
            else:
                return
        stop.run(context, failure)

    return Recovery(f"another host gets the data first, if a copy has failed; otherwise {stop.summary}", copy_to_others)


def _replace_failed_hosts(restore: Restore, error: EtcdFlowsError) -> Restore | None:
    """The restore with other first hosts; None if they would not help, or if too few are left."""
    failed = _list_host_errors(error)
    changed = replace(restore, failed_copies=(*restore.failed_copies, *failed))
    is_replaceable = all(
        restore.cluster.host(name) in restore.first_hosts and _has_responded(cause) for name, cause in failed.items()
    )
    has_enough_hosts = not any(host.name in changed.failed_copies for host in changed.first_hosts)
    return changed if failed and is_replaceable and has_enough_hosts else None


def _has_responded(error: EtcdFlowsError) -> bool:
    """A host with a slow disk ends a command at its deadline, and says so."""
    return isinstance(error, CommandTimeout) or not isinstance(error, TransientHostError | LockLost)


def _list_host_errors(error: EtcdFlowsError) -> ErrorsByHost:
    """The errors of a phase by host; empty if one is not the fault of a host."""
    errors = error.errors if isinstance(error, MultipleErrors) else (error,)
    by_host: ErrorsByHost = {cause.host: cause for cause in errors if isinstance(cause, HostError) and cause.host}
    return by_host if len(by_host) == len(errors) else {}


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
        rollback.append(plan_post_verification_hooks(restore.cluster))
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
    """After the commit: if a minority of the hosts stops responding or can't take the data, finish without them.

    After any other failure the run ends, and ``bootstrap-cluster`` starts the remaining members.
    """

    def finish(context: RunContext, failure: PhaseFailure) -> None:
        try:
            _finish_without_lost_hosts(restore, context, failure)
        except EtcdFlowsError as error:
            error.state = "the restored data may be in use; some members may not have been started"
            are_all_prepared = _have_all_hosts_data(restore, context)
            error.command = Command(
                "bootstrap-cluster" if are_all_prepared else "check-cluster", cluster=context.cluster
            )
            if error is failure.error and failure.phase.role == "switch-version":
                error.state = "no member was switched to the restored data, and all are stopped"
                error.command = Command("check-cluster", cluster=context.cluster)
            raise

    failure = "have stopped responding, or can't take the data" if restore.later_hosts else "have stopped responding"
    return Recovery(f"the restore continues without hosts that {failure}, if they are a minority", finish)


def _have_all_hosts_data(restore: Restore, context: RunContext) -> bool:
    return not restore.later_hosts or context.outcome.find_success(Milestone.ALL_COPIED) is not None


def _finish_without_lost_hosts(restore: Restore, context: RunContext, failure: PhaseFailure) -> None:
    facts, host_errors = _inspect_hosts(context.cluster)
    lost_hosts = tuple(host_errors)
    if failure.phase.role == "copy-data":
        host_errors |= _list_host_errors(failure.error)
    hosts = [host for host in restore.start_order if host.name not in host_errors]
    if not host_errors or len(hosts) < restore.data.majority:
        raise failure.error
    emit("warning", Message(f"continuing without {', '.join(host_errors)}: ", failure.error.message))
    context.outcome.lost_hosts, context.outcome.missing_members = lost_hosts, tuple(host_errors)
    context = context.with_only_hosts(facts.keys() - host_errors.keys())
    later_hosts = [host for host in hosts if host in restore.later_hosts]

    # A member that may have been started never gets the data again: it would vote without what it has acknowledged.
    copy = phases.copy_to_later_hosts(restore, () if _have_all_hosts_data(restore, context) else later_hosts)
    # It may be unknown whether the first host was switched. All are held, so it is safe to switch another one.
    switches = (phases.plan_switch(restore, host) for host in hosts)
    switch_data = host_phase("switch-member", "switch the other hosts to the restored data", switches)
    run_phases([copy, phases.switch_versions(restore, hosts), switch_data], context)

    state = _inspect_switched_cluster(restore, context.cluster, host_errors)
    are_clients_started = context.outcome.find_success(Milestone.CLIENTS_STARTED) is not None
    remaining_phases = [
        *start_members_with_current_data(state, milestone=Milestone.WRITABLE),
        phases.verify_restored_data(restore, hosts),
        phases.run_waiting_hooks(restore) if are_clients_started else plan_post_verification_hooks(restore.cluster),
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
