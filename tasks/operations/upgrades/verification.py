"""Verifying the result of each stage of an upgrade, before the rest is planned again."""

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message
from tasks.base.run import task
from tasks.data.cluster.facts import gather_all_facts
from tasks.data.cluster.inspect import refresh_state
from tasks.data.cluster.member_status import publish_member_table, require_healthy_members
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.errors import HealthCheckFailed
from tasks.machines.releases.etcd_versions import (
    parse_version,
)
from tasks.operations.upgrades.versions import get_running_versions


@task("verify-version", "verify {version}")
def verify_version_change(previous_state: ClusterState, version: str) -> ClusterState:
    """Inspect the cluster after its members were restarted with this version, and return its state.

    Raises:
        HealthCheckFailed: A member runs another version, or the member list has changed.
    """
    state = _inspect_same_members(previous_state)
    if set(get_running_versions(state).values()) - {version}:
        raise _wrong_version_error(version)
    return state


@task("recheck-members")
def verify_members_unchanged(previous_state: ClusterState) -> ClusterState:
    """Inspect the cluster again after a rehearsal, which can take many minutes, and return its state.

    Raises:
        HealthCheckFailed: The member list has changed.
    """
    return _inspect_same_members(previous_state)


@task("verify-repair")
def verify_upgrade_repair(previous_state: ClusterState) -> ClusterState:
    """Inspect the cluster after ``plan_upgrade_repair`` was applied, and return its state.

    Raises:
        HealthCheckFailed: The repair had no effect, so that it would be planned again; or the member list has changed.
    """
    state = _inspect_same_members(previous_state)
    if all(facts.etcd_version == previous_state.facts[name].etcd_version for name, facts in state.facts.items()):
        raise _wrong_version_error(min(get_running_versions(previous_state).values(), key=parse_version))
    return state


def _wrong_version_error(version: str) -> HealthCheckFailed:
    remedy = "check how the unit starts etcd: `systemctl cat etcd`"
    return HealthCheckFailed(f"all members were restarted, but not all run etcd {version}", remedy=remedy)


def _inspect_same_members(previous_state: ClusterState) -> ClusterState:
    cluster = previous_state.cluster
    state = refresh_state(previous_state, gather_all_facts(cluster))
    if state.quorum and previous_state.quorum and _member_roles(state.quorum) != _member_roles(previous_state.quorum):
        remedy = Message("see the member list: ", Command("etcdctl", "--", "member", "list", cluster=cluster))
        raise HealthCheckFailed("the member list is not the same as before the upgrade", remedy=remedy)
    return state


def _member_roles(quorum: Quorum) -> dict[str, bool]:
    """Whether each member is a learner, by id."""
    return {member.member_id: member.learner for member in quorum.members}


@task("report-members")
def verify_and_publish_members(cluster: Cluster) -> None:
    """Publish the table of members; raises ``HealthCheckFailed`` if they are not one healthy cluster."""
    publish_member_table(cluster, require_healthy_members(cluster), gather_all_facts(cluster))
