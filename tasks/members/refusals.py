"""Reasons not to add, replace or remove a member. Pure; all are checked before anything is changed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from tasks.config.cluster import Cluster, Host
from tasks.config.commands import for_cluster
from tasks.errors import EtcdFlowsError, InputError, Refused
from tasks.etcd.bootstrap import refuse_unmounted
from tasks.etcd.foreign import conflicts, hazards, not_installed
from tasks.etcd.identity import last_timeline
from tasks.etcd.install import permission_refusal
from tasks.hosts.facts import HostFacts
from tasks.members.cluster_state import ClusterState
from tasks.reporting.human import hosts, plural, size

#: Bytes for etcd's log, in addition to the data: etcd immediately creates two segments of 64 MB; plus a reserve.
SPARE = 256 << 20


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


def unreachable(host: Host, error: EtcdFlowsError) -> Refused:
    """The member's host is unavailable."""
    new = "replace it with a new machine with the same name and address; nothing has to be installed on it"
    remedy = error.or_else(new).remedy or new
    return Refused(f"its host is unavailable: {error.message}", host=host.name, remedy=remedy)


def refuse_full_disk(host: Host, facts: HostFacts, need: int, what: str) -> list[Refused]:
    """Refuse if a member's disk has too little space for its new data; empty if it has enough.

    Args:
        need: Bytes.
    """
    free = facts.data_dir.free_bytes
    if free is None or free >= need:
        return []
    return [
        Refused(
            f"the filesystem of {host.paths.data_dir} has {size(free)} free, {size(need)} is needed ({what})",
            host=host.name,
            remedy=f"free up disk space there; `{for_cluster('prune-data-dirs')}` removes old data directories",
        )
    ]


def whose(cluster: Cluster, host: Host, facts: HostFacts) -> list[EtcdFlowsError]:
    """Reasons not to write to this host: it does not belong to the cluster, or its data disk is missing."""
    return [*refuse_unmounted(host, facts), *(conflicts(cluster, host, facts) or hazards(cluster, host, facts))]


def change_refusals(cluster: Cluster, host: Host, seen: ClusterState) -> list[EtcdFlowsError]:
    """Reasons in the member list not to add, replace or remove this member."""
    found: list[EtcdFlowsError] = []
    entry = seen.entry(host)
    if learner := next((member for member in seen.members if member.learner and member != entry), None):
        name = next((name for name, one in seen.entries.items() if one == learner), "")
        called = name or learner.name or learner.member_id
        remedy = f"remove it: {cluster.command('etcdctl', '--', 'member', 'remove', learner.member_id)}"
        if name:
            remedy = f"finish that first: {cluster.change_member('replace-member', name)}; if its host is lost: "
            remedy += cluster.change_member("remove-member", name)
        message = f"the cluster already has a learner ({called}); it can have only one"
        found.append(Refused(message, remedy=remedy))
    for name, member in seen.entries.items():
        if name != host.name and host.peer_url in member.peer_urls:
            message = f"{name} still has the peer URL {host.peer_url} in the member list"
            remedy = f"update the address of {name} first: {cluster.command('bootstrap-cluster')}"
            found.append(Refused(message, host=host.name, remedy=remedy))
    corrupt = [name for name, one in seen.entries.items() if name != host.name and seen.corrupt(one.member_id)]
    if corrupt and not (entry and seen.corrupt(entry.member_id)):
        message = f"the CORRUPT alarm is about {corrupt[0]}, not about {host.name}"
        found.append(Refused(message, remedy=f"first run: {cluster.change_member('replace-member', corrupt[0])}"))
    return found


def host_refusals(cluster: Cluster, host: Host, facts: HostFacts, seen: ClusterState) -> tuple[EtcdFlowsError, ...]:
    """Reasons on the host not to add or replace its member: other data, missing permissions, too little disk space."""
    need = int(seen.db_bytes * 1.2) + SPARE
    full = refuse_full_disk(host, facts, need, "for a copy of the data and etcd's log")
    return (*whose(cluster, host, facts), *permission_refusal(host, facts), *full)


def quorum_refusals(cluster: Cluster, host: Host, seen: ClusterState) -> tuple[EtcdFlowsError, ...]:
    """Reasons not to stop or remove this member: the others would have no quorum."""
    entry = seen.entry(host)
    rest = [member for member in seen.voters if member != entry]
    if not rest:
        destroy = cluster.command("destroy-cluster", "--plan")
        return (Refused(f"{host.name} is the only member", remedy=f"to delete the whole cluster: {destroy}"),)
    healthy, needed = seen.others(host), len(rest) // 2 + 1
    if len(healthy) >= needed:
        return ()
    message = (
        f"a quorum without {host.name} needs {plural(needed, 'healthy member')}, but there would be {len(healthy)}"
    )
    return (Refused(message, remedy=f"repair the others first: {cluster.command('check-cluster')}"),)


def other_owner(cluster: Cluster, host: Host, facts: Mapping[str, HostFacts]) -> str:
    """Why a host is left unchanged when its member is removed: its etcd is not that member; empty if it is.

    The address may be mistyped, or may have been given to another machine since the member's host was lost.

    Raises:
        Refused: It is another member of this cluster, so it is unclear which one to remove.
    """
    if host.name not in facts:
        return ""
    known = {name: one for name, seen in facts.items() if (one := last_timeline(seen))}
    mine = known.pop(host.name, None)
    others = {one.uuid for one in known.values() if one.cluster == cluster.name}
    if mine and mine.cluster == cluster.name and others and mine.uuid not in others:
        return f"this host belongs to another cluster that is also called {cluster.name!r}"
    found = conflicts(cluster, host, facts[host.name]) or not_installed(host, facts[host.name])
    if found and mine and mine.cluster == cluster.name and mine.member != host.name:
        raise found[0]
    return found[0].message if found else ""


def once(reasons: Iterable[Refused]) -> list[Refused]:
    """One refusal for all hosts that have the same."""
    same = dict[tuple[str, str | None], list[str]]()
    for one in reasons:
        same.setdefault((one.message, one.remedy), []).append(one.host or "")
    return [Refused(message, host=hosts(names), remedy=remedy) for (message, remedy), names in same.items()]
