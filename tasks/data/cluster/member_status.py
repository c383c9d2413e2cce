"""Queries the running members: their status, their view of the cluster, and the member list."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message
from tasks.base.output.artifacts import publish_blocks
from tasks.base.output.blocks import Notes, Table
from tasks.base.output.units import format_size
from tasks.base.run import Pending
from tasks.data.cluster.state import ClusterState
from tasks.errors import CommandFailed, EtcdFlowsError, HealthCheckFailed
from tasks.machines.etcd.connection import REQUEST_TIMEOUT_SECONDS
from tasks.machines.etcd.health import list_members_via_peer_port
from tasks.machines.etcd.members import (
    ClusterView,
    MemberListEntry,
    MemberStatus,
    cluster_with_running_settings,
    count_voters,
)
from tasks.machines.etcd.ranking import group_by_cluster
from tasks.machines.etcd.tasks import get_cluster_view, get_cluster_view_if_leader_known, get_member_status
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.parallel import run_on_hosts
from tasks.machines.pki.renewal import host_cert_expiries
from tasks.machines.timelines import rules

#: Columns that fit into Prefect's artifact view.
MEMBER_SUMMARY_COLUMNS = ("member", "role", "version", "db size", "certificates until")
#: The timeout for a member that is not expected to answer. It is asked nevertheless: it may be the only voter, and
#: ready by now.
_UNREADY_TIMEOUT_SECONDS = 1.0


def get_member_statuses(
    cluster: Cluster, facts: Mapping[str, HostFacts], lost_hosts: Collection[str] = (), unready: Collection[str] = ()
) -> dict[str, MemberStatus]:
    """Status of the running members that respond; the arguments are those of :func:`get_member_reports`."""
    can_elect_leader = may_have_quorum(cluster, facts, lost_hosts)

    def submit(host: Host) -> Pending[MemberStatus]:
        timeout = _choose_status_timeout(facts[host.name], can_elect_leader=can_elect_leader)
        return get_member_status.submit(host, timeout)

    hosts = [host for host in hosts_with_running_member(cluster, facts) if host.name not in unready]
    return run_on_hosts(hosts, submit).results


def get_current_statuses(state: ClusterState) -> dict[str, MemberStatus]:
    """Ask the members of an inspected cluster again, except for those that can't answer yet."""
    return get_member_statuses(state.cluster, state.facts, state.lost_hosts, find_unready_members(state))


def may_have_quorum(cluster: Cluster, facts: Mapping[str, HostFacts], lost_hosts: Collection[str]) -> bool:
    """Whether a majority of the members may be running; those on hosts without facts may, unless they are lost."""
    return _count_possible_members(cluster, facts, lost_hosts) >= cluster.quorum


def _count_possible_members(cluster: Cluster, facts: Mapping[str, HostFacts], lost_hosts: Collection[str]) -> int:
    stopped_names = {name for name, host_facts in facts.items() if not host_facts.service.running}
    stopped_names.update(name for name in lost_hosts if name not in facts)
    return len(cluster.hosts) - len(stopped_names)


def predict_unready_members(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    lost_hosts: Collection[str],
    member_list: Sequence[MemberListEntry],
) -> dict[str, EtcdFlowsError]:
    """Return an error for each member that is not ready, and can't become so: too few of its voters run. Pure.

    Args:
        member_list: From :func:`get_member_list`. Voters that the cluster file lacks may be running.
    """
    peer_urls = {host.peer_url for host in cluster.hosts}
    unknown_voters = count_voters(entry for entry in member_list if peer_urls.isdisjoint(entry.peer_urls))
    if 2 * (_count_possible_members(cluster, facts, lost_hosts) + unknown_voters) > count_voters(member_list):
        return {}
    return {
        host.name: CommandFailed(
            f"the member at {host.client_url} was started without a quorum, and answers no client until it has one",
            host=host.name,
            remedy=Message("run: ", Command("check-cluster", cluster=cluster)),
        )
        for host in hosts_with_running_member(cluster, facts)
        if facts[host.name].service.active == "activating"
    }


def find_unready_members(state: ClusterState) -> dict[str, EtcdFlowsError]:
    """Return the errors of the members that have not reported a status, while too few run for a quorum. Pure.

    One whose files were deleted is not among them: only its process has its data, so it is worth another request.
    """
    has_enough_members = may_have_quorum(state.cluster, state.facts, state.lost_hosts)
    if state.views or has_enough_members or rules.has_timeline_quorum(state.observed, state.current_timeline_number):
        return {}
    return {
        name: error
        for name, error in state.member_errors.items()
        if type(error) is CommandFailed and state.facts[name].data_dir.is_open
    }


def _choose_status_timeout(facts: HostFacts, *, can_elect_leader: bool) -> float:
    """A member that was started without a quorum answers no client until it has one (design.md#first-member)."""
    if facts.service.active == "activating" and not can_elect_leader:
        return _UNREADY_TIMEOUT_SECONDS
    return REQUEST_TIMEOUT_SECONDS


def hosts_with_running_member(cluster: Cluster, facts: Mapping[str, HostFacts]) -> list[Host]:
    """The hosts with a running member, with the addresses that it uses now."""
    hosts = cluster_with_running_settings(cluster, facts).hosts
    return [host for host in hosts if host.name in facts and facts[host.name].service.running]


def require_healthy_members(cluster: Cluster) -> tuple[MemberStatus, ...]:
    """Status of all members, which must agree on one cluster and one leader.

    Raises:
        HealthCheckFailed: They are not one healthy cluster.
    """
    members = tuple(run_on_hosts(cluster.hosts, get_member_status.submit).require_all("querying the members").values())
    if len(group_by_cluster(members)) > 1 or not members[0].has_leader:
        details = "; ".join(
            f"{member.name}: cluster {member.cluster_id}, leader {member.leader_id}" for member in members
        )
        raise HealthCheckFailed(
            f"the members do not agree on one cluster and leader ({details})",
            remedy=Message(
                "in a few seconds, run: ",
                Command("check-cluster", cluster=cluster),
                "; if this persists, see their logs",
            ),
        )
    return members


def publish_member_table(cluster: Cluster, members: tuple[MemberStatus, ...], facts: Mapping[str, HostFacts]) -> Table:
    """The table of members, one row per member; also published as an artifact of the run."""
    rows = []
    for member in members:
        first_expiry = min(
            filter(None, host_cert_expiries(cluster.host(member.name), facts[member.name]).values()), default=None
        )
        expiry_date = f"{first_expiry:%Y-%m-%d}" if first_expiry else "unknown"
        role = "leader" if member.is_leader else "learner" if member.learner else "follower"
        identity = (member.name, member.member_id, member.endpoint, member.version)
        rows.append((*identity, role, format_size(member.db_bytes), expiry_date))
    headings = ("member", "id", "endpoint", "version", "role", "db size", "certificates until")
    table = Table.of(headings, rows, narrow_columns=MEMBER_SUMMARY_COLUMNS)
    notes = [
        f"{member.name}: {member.endpoint}, id `{member.member_id}`, raft index {member.raft_index}"
        for member in members
    ]
    publish_blocks("members", cluster.name, [table, Notes(notes)], f"Members of {cluster.name}")
    return table


class MemberReports(NamedTuple):
    """The views of the running members that have a quorum, and the errors of the other running ones, by name."""

    views: Mapping[str, ClusterView]
    errors: Mapping[str, EtcdFlowsError]


def get_member_reports(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    lost_hosts: Collection[str] = (),
    unready: Mapping[str, EtcdFlowsError] | None = None,
) -> MemberReports:
    """Ask the running members about the cluster. They may elect a leader meanwhile, unless too many are stopped.

    Args:
        lost_hosts: Names of the hosts that the operator has given up. No election with them is waited for.
        unready: The members that are known not to answer, each with its error; they are not asked.
    """
    unready = unready or {}
    can_elect_leader = may_have_quorum(cluster, facts, lost_hosts)

    def submit(host: Host) -> Pending[ClusterView]:
        if can_elect_leader:
            return get_cluster_view.submit(host)
        timeout = _choose_status_timeout(facts[host.name], can_elect_leader=False)
        return get_cluster_view_if_leader_known.submit(host, timeout)

    hosts = [host for host in hosts_with_running_member(cluster, facts) if host.name not in unready]
    views, errors = run_on_hosts(hosts, submit)
    return MemberReports(views, {**errors, **unready})


def get_member_list(cluster: Cluster, facts: Mapping[str, HostFacts]) -> tuple[MemberListEntry, ...]:
    """The cluster's own member list, as running members know it without a quorum; empty if none responds."""
    if hosts := hosts_with_running_member(cluster, facts):
        return list_members_via_peer_port(hosts)
    return ()
