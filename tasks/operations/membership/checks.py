"""Reasons not to add, replace or remove a member. Pure; all are checked before anything is changed."""

from collections.abc import Collection, Mapping

from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.commands import build_member_command
from tasks.base.messages import Command, Message, Wording
from tasks.base.next_steps import run_step
from tasks.base.output.units import plural
from tasks.data.cluster.disk_space import required_bytes_for_data
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, Refused
from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.binaries import exec_permission_errors
from tasks.machines.install.identity import latest_host_timeline
from tasks.machines.install.unmanaged import member_conflict_errors, unmanaged_etcd_errors
from tasks.machines.releases.etcd_versions import minor_version_of
from tasks.operations.shared_steps.host_checks import disk_space_errors, host_ownership_errors


def check_host_reachable(state: ClusterState, host: Host) -> None:
    """Check that the host of a member that is added or replaced has responded.

    Raises:
        Refused: It has not.
    """
    if error := state.host_errors.get(host.name):
        if_lost = "put a new machine in its place; if its address differs, update its entry in the cluster file"
        remedy = error.or_else(if_lost).remedy or if_lost
        raise Refused("its host is unavailable", host=host.name, remedy=remedy).caused_by(error)


def membership_change_errors(
    cluster: Cluster, host: Host, quorum: Quorum, moved_peers: Collection[Host] = ()
) -> list[EtcdFlowsError]:
    """Return the reasons in the member list not to add, replace or remove this member.

    They are: another learner, another member with its peer URL, and a CORRUPT alarm that only other members cause.

    Args:
        moved_peers: The members whose addresses are updated first.
    """
    errors = list[EtcdFlowsError]()
    entry = quorum.membership_of(host)
    other_entries = {name: member for name, member in quorum.membership_by_host.items() if name != host.name}
    if learner := next((member for member in quorum.members if member.learner and member != entry), None):
        errors.append(_other_learner_error(cluster, quorum, learner))
    for name, member in other_entries.items():
        if host.peer_url in member.peer_urls and cluster.host(name) not in moved_peers:
            message = f"{name} still has the peer URL {host.peer_url} in the member list"
            remedy: Wording = Message(
                f"update the address of {name} first: ", Command("bootstrap-cluster", cluster=cluster)
            )
            errors.append(Refused(message, host=host.name, remedy=remedy))
    corrupt_names = quorum.corrupt_members
    # A learner is finished first, since etcd allows only one.
    if corrupt_names and host.name not in corrupt_names and not (entry and entry.learner):
        message = f"there is a CORRUPT alarm, and the data that differs is on {corrupt_names[0]}, not on {host.name}"
        remedy = Message("first run: ", build_member_command(cluster, "replace-member", corrupt_names[0]))
        errors.append(Refused(message, remedy=remedy))
    return errors


def _other_learner_error(cluster: Cluster, quorum: Quorum, learner: MemberListEntry) -> Refused:
    host_name = next((name for name, member in quorum.membership_by_host.items() if member == learner), "")
    learner_name = host_name or learner.name or learner.member_id
    message = f"the cluster already has a learner ({learner_name}); it can have only one"
    if not host_name:
        command = Command("etcdctl", "--", "member", "remove", learner.member_id, cluster=cluster)
        return Refused(message, remedy=Message("remove it: ", command))
    finish = run_step("Finish that first", build_member_command(cluster, "replace-member", host_name))
    removal = run_step("If its host is lost, remove it", build_member_command(cluster, "remove-member", host_name))
    return Refused(message).with_steps([finish], [removal])


def joining_host_errors(cluster: Cluster, host: Host, facts: HostFacts, quorum: Quorum) -> tuple[EtcdFlowsError, ...]:
    """Return the reasons on the host not to add or replace its member: foreign data, permissions, disk space."""
    needed_bytes = required_bytes_for_data(quorum.db_bytes)
    return (
        *host_ownership_errors(cluster, host, facts),
        *exec_permission_errors(host, facts),
        *_join_settings_errors(host, facts),
        *disk_space_errors(host, facts, needed_bytes, "for a copy of the data and etcd's log"),
    )


def _join_settings_errors(host: Host, facts: HostFacts) -> tuple[Refused, ...]:
    """Another tool's member joins with the settings of its next start, so they have to be known."""
    planned = facts.service.planned
    if planned and planned.is_hidden and not get_host_kind(host).permits_setup_changes:
        message = f"{host.existing} starts etcd through a script, so the settings with which it has to join are unknown"
        remedy = "put them into the unit's variables or command, or join it with `etcdctl member add`"
        return (Refused(message, host=host.name, remedy=remedy),)
    return ()


def downgrade_errors(state: ClusterState) -> tuple[EtcdFlowsError, ...]:
    """Return an error if a downgrade to another version is enabled: a new member would exit (seen with 3.7)."""
    cluster = state.cluster
    targets = {minor_version_of(status.downgrade) for status in state.statuses.values() if status.downgrade}
    if targets <= {minor_version_of(cluster.release.version)}:
        return ()
    cancel = Command("etcdctl", "--", "downgrade", "cancel", cluster=cluster)
    message = f"a downgrade to {min(targets)} is enabled, so etcd {cluster.release.version} can't join"
    return (Refused(message, remedy=Message("finish it; or, if it is not wanted, run: ", cancel)),)


def quorum_loss_errors(cluster: Cluster, host: Host, quorum: Quorum) -> tuple[EtcdFlowsError, ...]:
    """Return an error if the other voting members would have no quorum once this one is removed."""
    entry = quorum.membership_of(host)
    other_voters = [member for member in quorum.voters if member != entry]
    if not other_voters:
        destroy_command = Command("destroy-cluster", "--plan", cluster=cluster)
        return (
            Refused(
                f"{host.name} is the only member", remedy=Message("to delete the whole cluster: ", destroy_command)
            ),
        )
    healthy_count = len(quorum.other_healthy_members(host))
    majority = len(other_voters) // 2 + 1
    if healthy_count >= majority:
        return ()
    message = (
        f"a quorum without {host.name} needs {plural(majority, 'healthy member')}, but there would be {healthy_count}"
    )
    return (Refused(message, remedy=Message("repair the others first: ", Command("check-cluster", cluster=cluster))),)


def foreign_host_reason(cluster: Cluster, host: Host, facts: Mapping[str, HostFacts]) -> Wording:
    """Return why a host is left unchanged when its member is removed: its etcd is not that member. Empty if it is.

    The address may be mistyped, or may have been given to another machine since the member's host was lost.

    Args:
        facts: The facts of all reachable hosts, by name.

    Raises:
        Refused: It is another member of this cluster, so it is unclear which one to remove.
    """
    if host.name not in facts:
        return ""
    host_facts = facts[host.name]
    errors = member_conflict_errors(cluster, host, host_facts) or unmanaged_etcd_errors(host, host_facts)
    timeline = latest_host_timeline(host_facts)
    if timeline and timeline.cluster == cluster.name:
        peer_timelines = [latest_host_timeline(peer_facts) for name, peer_facts in facts.items() if name != host.name]
        peer_uuids = {peer.uuid for peer in peer_timelines if peer and peer.cluster == cluster.name}
        if peer_uuids and timeline.uuid not in peer_uuids:
            return f"this host belongs to another cluster that is also called {cluster.name!r}"
        if errors and timeline.member != host.name:
            raise errors[0]
    return errors[0].message if errors else ""
