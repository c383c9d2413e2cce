"""Reasons not to add, replace or remove a member. Pure; all are checked before anything is changed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from tasks.cluster.quorum import Quorum
from tasks.config.cluster import Cluster, Host
from tasks.config.commands import format_command
from tasks.errors import EtcdFlowsError, InputError, Refused
from tasks.etcd.bootstrap import unmounted_disk_errors
from tasks.etcd.identity import latest_host_timeline
from tasks.etcd.install import exec_permission_errors
from tasks.etcd.unmanaged import member_conflict_errors, unmanageable_data_errors, unmanaged_etcd_errors
from tasks.hosts.facts import HostFacts
from tasks.output.units import format_host_names, format_size, plural

#: Bytes for etcd's log, in addition to the data: etcd immediately creates two segments of 64 MB; plus a reserve.
WAL_RESERVE_BYTES = 256 << 20


def find_host(cluster: Cluster, member: str) -> Host:
    """Find the host of a member by name.

    Raises:
        InputError: The cluster file has no such member.
    """
    for host in cluster.hosts:
        if host.name == member:
            return host
    names = ", ".join(host.name for host in cluster.hosts)
    raise InputError(f"the cluster file has no member {member!r}", remedy=f"members are {names}")


def host_unreachable_error(host: Host, error: EtcdFlowsError) -> Refused:
    """The member's host is unavailable."""
    new = "replace it with a new machine with the same name and address; nothing has to be installed on it"
    remedy = error.or_else(new).remedy or new
    return Refused(f"its host is unavailable: {error.message}", host=host.name, remedy=remedy)


def disk_space_errors(host: Host, facts: HostFacts, need: int, what: str) -> list[Refused]:
    """Refuse if a member's disk has too little space for its new data; empty if it has enough.

    Args:
        need: Bytes.
    """
    free = facts.data_dir.free_bytes
    if free is None or free >= need:
        return []
    return [
        Refused(
            f"the filesystem of {host.paths.data_dir} has {format_size(free)} free, {format_size(need)} is "
            f"needed ({what})",
            host=host.name,
            remedy=f"free up disk space there; `{format_command('prune-data-dirs')}` removes old data directories",
        )
    ]


def host_ownership_errors(cluster: Cluster, host: Host, facts: HostFacts) -> list[EtcdFlowsError]:
    """Reasons not to write to this host: it does not belong to the cluster, or its data disk is missing."""
    return [
        *unmounted_disk_errors(host, facts),
        *(member_conflict_errors(cluster, host, facts) or unmanageable_data_errors(cluster, host, facts)),
    ]


def membership_change_errors(cluster: Cluster, host: Host, seen: Quorum) -> list[EtcdFlowsError]:
    """Reasons in the member list not to add, replace or remove this member."""
    found: list[EtcdFlowsError] = []
    entry = seen.membership_of(host)
    if learner := next((member for member in seen.members if member.learner and member != entry), None):
        name = next((name for name, one in seen.membership_by_host.items() if one == learner), "")
        called = name or learner.name or learner.member_id
        remedy = f"remove it: {cluster.command('etcdctl', '--', 'member', 'remove', learner.member_id)}"
        if name:
            remedy = (
                f"finish that first: {cluster.member_change_command('replace-member', name)}; if its host is lost: "
            )
            remedy += cluster.member_change_command("remove-member", name)
        message = f"the cluster already has a learner ({called}); it can have only one"
        found.append(Refused(message, remedy=remedy))
    for name, member in seen.membership_by_host.items():
        if name != host.name and host.peer_url in member.peer_urls:
            message = f"{name} still has the peer URL {host.peer_url} in the member list"
            remedy = f"update the address of {name} first: {cluster.command('bootstrap-cluster')}"
            found.append(Refused(message, host=host.name, remedy=remedy))
    corrupt = [
        name
        for name, one in seen.membership_by_host.items()
        if name != host.name and seen.has_corrupt_alarm(one.member_id)
    ]
    if corrupt and not (entry and seen.has_corrupt_alarm(entry.member_id)):
        message = f"the CORRUPT alarm is about {corrupt[0]}, not about {host.name}"
        found.append(
            Refused(message, remedy=f"first run: {cluster.member_change_command('replace-member', corrupt[0])}")
        )
    return found


def joining_host_errors(cluster: Cluster, host: Host, facts: HostFacts, seen: Quorum) -> tuple[EtcdFlowsError, ...]:
    """Reasons on the host not to add or replace its member: other data, missing permissions, too little disk space."""
    need = int(seen.db_bytes * 1.2) + WAL_RESERVE_BYTES
    full = disk_space_errors(host, facts, need, "for a copy of the data and etcd's log")
    return (*host_ownership_errors(cluster, host, facts), *exec_permission_errors(host, facts), *full)


def quorum_loss_errors(cluster: Cluster, host: Host, seen: Quorum) -> tuple[EtcdFlowsError, ...]:
    """Reasons not to stop or remove this member: the others would have no quorum."""
    entry = seen.membership_of(host)
    rest = [member for member in seen.voters if member != entry]
    if not rest:
        destroy = cluster.command("destroy-cluster", "--plan")
        return (Refused(f"{host.name} is the only member", remedy=f"to delete the whole cluster: {destroy}"),)
    healthy, needed = seen.other_healthy_members(host), len(rest) // 2 + 1
    if len(healthy) >= needed:
        return ()
    message = (
        f"a quorum without {host.name} needs {plural(needed, 'healthy member')}, but there would be {len(healthy)}"
    )
    return (Refused(message, remedy=f"repair the others first: {cluster.command('check-cluster')}"),)


def foreign_host_reason(cluster: Cluster, host: Host, facts: Mapping[str, HostFacts]) -> str:
    """Why a host is left unchanged when its member is removed: its etcd is not that member; empty if it is.

    The address may be mistyped, or may have been given to another machine since the member's host was lost.

    Raises:
        Refused: It is another member of this cluster, so it is unclear which one to remove.
    """
    if host.name not in facts:
        return ""
    known = {name: one for name, seen in facts.items() if (one := latest_host_timeline(seen))}
    mine = known.pop(host.name, None)
    others = {one.uuid for one in known.values() if one.cluster == cluster.name}
    if mine and mine.cluster == cluster.name and others and mine.uuid not in others:
        return f"this host belongs to another cluster that is also called {cluster.name!r}"
    found = member_conflict_errors(cluster, host, facts[host.name]) or unmanaged_etcd_errors(host, facts[host.name])
    if found and mine and mine.cluster == cluster.name and mine.member != host.name:
        raise found[0]
    return found[0].message if found else ""


def merge_identical_errors(reasons: Iterable[Refused]) -> list[Refused]:
    """One refusal for all hosts that have the same."""
    same = dict[tuple[str, str | None], list[str]]()
    for one in reasons:
        same.setdefault((one.message, one.remedy), []).append(one.host or "")
    return [Refused(message, host=format_host_names(names), remedy=remedy) for (message, remedy), names in same.items()]
