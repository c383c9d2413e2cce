"""Rolling back an upgrade that has failed, and repairing what an interrupted one has left."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import emit
from tasks.base.run import task
from tasks.data.cluster.facts import gather_all_facts
from tasks.data.cluster.inspect import refresh_state
from tasks.data.cluster.member_status import get_member_statuses
from tasks.data.cluster.state import ClusterState
from tasks.errors import (
    EtcdFlowsError,
    HealthCheckFailed,
    LockLost,
    TransientHostError,
)
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install import host_steps
from tasks.machines.install.actions import WriteConfig
from tasks.machines.install.binaries import plan_activate_release
from tasks.machines.plans.executor import run_phases
from tasks.machines.plans.model import Phase, PhaseFailure, Recovery, RunContext, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.releases.etcd_versions import (
    minor_version_of,
    parse_version,
)
from tasks.operations.shared_steps.rolling import plan_pending_restart_hooks
from tasks.operations.upgrades.phases import plan_missing_releases, plan_prepared_restart_cleanup
from tasks.operations.upgrades.versions import VersionChange, find_version_changes, get_running_versions

#: Returns the phases that move all members to a version.
ChangePlanner = Callable[[VersionChange], list[Phase]]


def roll_back_all_members(state: ClusterState, change: VersionChange, plan_change: ChangePlanner) -> Recovery:
    """The recovery of a version's stage: if a member does not become healthy, all return to the previous version.

    The run fails in any case. Other errors roll nothing back, since the next run can continue after them.

    Args:
        plan_change: Plans the rollback, which is a change of the version like any other.
    """

    def recover(context: RunContext, failure: PhaseFailure) -> None:
        error = failure.error
        if failure.phase.role != "rolling-restart" or isinstance(error, TransientHostError):
            raise error
        error.remedy = f"correct the cause, which is in etcd's log on {error.host}"
        error.command = Command("upgrade-cluster", cluster=state.cluster)
        current_state = _inspect_for_rollback(state, change.previous_version)
        host = state.cluster.host(failure.phase.hosts[0])
        if failure.phase.undo or _can_roll_back_last_member(current_state):
            error.state = _roll_back(current_state, plan_change, context) or error.state
        elif current_state.quorum is None and _try_previous_version(current_state, host, change, context):
            current_state = _inspect_for_rollback(state, change.previous_version)
            error.state = _roll_back(current_state, plan_change, context) or _describe_rollback(change.previous_version)
        else:
            error.command = Command("check-cluster", cluster=state.cluster)
            error.state = (
                f"all members have etcd {change.version}. Nothing was rolled back: etcd {change.previous_version} "
                "can't start once the last member has joined"
            )
        raise error

    return Recovery(
        f"if a member stays unhealthy, all return to etcd {change.previous_version}; the run stops", recover
    )


def _can_roll_back_last_member(state: ClusterState) -> bool:
    """Whether the members that serve show that the last one has not joined with the new version."""
    return state.cluster.release.version in get_running_versions(state).values() or _has_previous_format(state)


def _try_previous_version(state: ClusterState, host: Host, change: VersionChange, context: RunContext) -> bool:
    """Start the last member with the previous version, if the cluster is down without it; returns whether it serves.

    With one or two members, no quorum can say whether it had joined. If it had, it gets the new version again: it must
    not be left with programs that can't open its data.
    """
    formats = {_data_format(status) for status in get_member_statuses(state.cluster, state.facts).values()}
    if not formats <= {"", minor_version_of(change.previous_version)}:
        return False
    emit("info", f"returning {host.name} to etcd {change.previous_version}")
    try:
        run_phases([_plan_member_version(state.cluster, host, state.facts[host.name])], context)
    except HealthCheckFailed as error:
        emit(
            "warning", Message(f"etcd {change.previous_version} does not serve either: ", error.message), host=host.name
        )
        with suppress(HealthCheckFailed):  # as before, which the first error explains
            run_phases([_plan_member_version(change.cluster, host, state.facts[host.name])], context)
        return False
    run_phases([plan_pending_restart_hooks(state.cluster, state.facts)], context)
    return True


def _data_format(status: MemberStatus) -> str:
    """The minor version whose format a member's data has; empty if it reports none, as etcd 3.5 does."""
    return status.storage_version.rpartition(".")[0]


def _describe_rollback(version: str) -> str:
    return f"all members run etcd {version} again, and are healthy"


def _has_previous_format(state: ClusterState) -> bool:
    """Whether a member is down, and the data of the others still has the format of the version of ``state.cluster``."""
    formats = {_data_format(status) for status in state.statuses.values()}
    is_member_down = len(state.statuses) < len(state.cluster.hosts)
    return is_member_down and formats == {minor_version_of(state.cluster.release.version)}


@task("inspect-cluster")
def _inspect_for_rollback(state: ClusterState, version: str) -> ClusterState:
    """The current state, as if the cluster file had this version."""
    return refresh_state(replace(state, cluster=state.cluster.with_version(version)), gather_all_facts(state.cluster))


def _roll_back(state: ClusterState, plan_change: ChangePlanner, context: RunContext) -> Wording:
    """Return all members to the version of ``state.cluster``, which is possible until all have run a newer one.

    Returns:
        The resulting state, for the error; empty if nothing was tried.
    """
    version = state.cluster.release.version
    running_versions = {status.version for status in state.statuses.values()}
    if running_versions == {version} or not (version in running_versions or _has_previous_format(state)):
        return ""
    emit("info", f"rolling back to etcd {version}")
    try:
        changes = find_version_changes(state)
        if not changes:  # a member is unhealthy
            run_phases(plan_upgrade_repair(state, version), context)
            changes = find_version_changes(_inspect_for_rollback(state, version))
        for change in changes:
            run_phases(plan_change(change), context)
    except LockLost:
        raise
    except EtcdFlowsError as error:
        return Message(
            f"members run etcd {', '.join(sorted(running_versions))}; going back failed as well: ", error.message
        )
    return _describe_rollback(version)


def plan_upgrade_repair(state: ClusterState, version: str = "") -> list[Phase]:
    """Undo what an interrupted run has left; the cluster must have a quorum.

    Unhealthy members return to the oldest version of the others. If all are healthy, programs and settings that were
    prepared for a restart are undone.

    Args:
        version: The version for unhealthy members, instead of that of the others.

    Raises:
        Refused: An unhealthy member already has that version, so an upgrade is not the cause.
    """
    facts, running_versions = state.facts, get_running_versions(state)
    unhealthy_hosts = [host for host in state.cluster.hosts if host.name not in running_versions]
    if not unhealthy_hosts:
        return [plan_prepared_restart_cleanup(state.cluster, running_versions, facts)]
    version = version or min(running_versions.values(), key=parse_version)
    if any(facts[host.name].etcd_version == version for host in unhealthy_hosts):
        raise diagnose(Evidence(state)).to_error()
    cluster = state.cluster.with_version(version)
    installations = plan_missing_releases(version, unhealthy_hosts, facts)
    return [
        host_phase("install-etcd", f"install etcd {version}", installations),
        *(_plan_member_version(cluster, host, facts[host.name]) for host in unhealthy_hosts),
    ]


def _plan_member_version(cluster: Cluster, host: Host, facts: HostFacts) -> Phase:
    """Restart an unhealthy member with the version of ``cluster``, which is installed, and wait until it is ready."""
    version = cluster.release.version
    write_config = WriteConfig((), host_steps.desired_config_files(cluster, host, facts))
    steps = [
        plan_activate_release(host.name, version),
        Step(host.name, "config", f"write the settings for etcd {version}", write_config),
        host_steps.plan_restart_member(cluster, host, facts, ("it is not healthy",)),
        host_steps.plan_readiness_check(cluster, host),
    ]
    return host_phase("roll-back-member", f"return {host.name} to etcd {version}", steps)
