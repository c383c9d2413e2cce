"""What is known about a cluster, as the rules for timelines need it. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from tasks.cluster.quorum import Quorum, find_quorum
from tasks.config.cluster import Cluster, Host
from tasks.errors import AccessDenied, EtcdFlowsError, Refused
from tasks.etcd.bootstrap import moved_data_dir_errors, unmounted_data_disk
from tasks.etcd.members import ClusterView, MemberListEntry, MemberStatus, match_hosts_to_members
from tasks.etcd.unmanaged import has_unmanaged_etcd, member_conflict_errors, unmanageable_data_errors
from tasks.hosts.facts import DataDir, HostFacts
from tasks.timelines import rules
from tasks.timelines.host_timelines import get_data_dir_timeline, get_state_file, running_timeline_number
from tasks.timelines.record import Timeline
from tasks.timelines.rules import HostTimelineState, ObservedTimelines

#: Number that stands for the data of a cluster that etcd-flows did not create, until it gets its first timeline.
UNMANAGED_TIMELINE = 1

#: What etcd reports about damaged data when it does not start: an incomplete log, a missing or damaged database.
_DAMAGED = re.compile(
    r"crc mismatch|snapshot file doesn't exist|(recover|find|load) .*snapshot|failed to open database|"
    r"page \d+ already freed|invalid page type|Page expected to be|fatal error: fault|freepages|invalid database|"
    r"wal: (slice bounds|max entry size|file not found)|tocommit\(\d+\) is out of range"
)


@dataclass(frozen=True)
class ClusterState:
    """A cluster, as its hosts and members report it.

    Args:
        observed: For the rules.
        quorum: The cluster according to its members; None if there is no quorum.
        views: What the members report that respond and have a quorum.
        blocking_errors: Why nothing can be done on a host before someone corrects that, by host.
        unmounted: Mount point of each data disk that is not mounted, by host.
        damaged: Why etcd can't use its data, by host.
        unreachable_hosts: Hosts that do not respond.
        lost_hosts: Hosts that the operator has given up.
        host_errors: Why there are no facts of a host, by name.
    """

    cluster: Cluster
    facts: Mapping[str, HostFacts]
    observed: ObservedTimelines
    quorum: Quorum | None = None
    views: Mapping[str, ClusterView] = field(default_factory=dict)
    blocking_errors: Mapping[str, EtcdFlowsError] = field(default_factory=dict)
    unmounted: Mapping[str, str] = field(default_factory=dict)
    damaged: Mapping[str, str] = field(default_factory=dict)
    unreachable_hosts: tuple[str, ...] = ()
    lost_hosts: tuple[str, ...] = ()
    host_errors: Mapping[str, EtcdFlowsError] = field(default_factory=dict)

    @property
    def current_timeline_number(self) -> int:
        """Number of the current timeline; 0 if no host has data."""
        return rules.find_current_timeline(self.observed)

    @property
    def statuses(self) -> dict[str, MemberStatus]:
        """Status of each member that responds and has a quorum."""
        return {name: view.status for name, view in self.views.items()}

    def member(self, name: str) -> HostTimelineState:
        """What is known about one host."""
        return next(one for one in self.observed.hosts if one.name == name)

    def find_timeline(self, number: int) -> Timeline | None:
        """A timeline that any host has."""
        dirs = (one for seen in self.facts.values() for one in seen.data_dir.all)
        return next((known for one in dirs if (known := get_data_dir_timeline(one)) and known.number == number), None)


def build_cluster_state(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    errors: Mapping[str, EtcdFlowsError] | None = None,
    views: Mapping[str, ClusterView] | None = None,
    listed: Iterable[MemberListEntry] = (),
    dead: Collection[str] = (),
) -> ClusterState:
    """Combine what hosts and members report.

    Args:
        errors: Of the hosts that could not be observed.
        views: Of the members that have a quorum.
        listed: The member list, if it is known without a quorum.
    """
    errors, views = errors or {}, views or {}
    seen = find_quorum(cluster, views)
    obstacles: dict[str, EtcdFlowsError] = {n: e for n, e in errors.items() if isinstance(e, AccessDenied | Refused)}
    obstacles |= {host.name: one for host in cluster.hosts if (one := _not_ours(cluster, host, facts.get(host.name)))}
    damaged = {name: why for name, one in facts.items() if (why := _damage(one, seen, name))}
    unmanaged = unmanaged_timeline_number(facts.values())
    votes = _votes(cluster, facts, views, tuple(listed), unmanaged)
    hosts = [_member(host, facts.get(host.name), host.name in damaged, votes, unmanaged) for host in cluster.hosts]
    hosts = _serving_unseen(hosts, facts, views) if seen is None else hosts
    unmounted = {host.name: unmounted_data_disk(host, facts[host.name]) for host in cluster.hosts if host.name in facts}
    return ClusterState(
        cluster,
        facts,
        ObservedTimelines(tuple(hosts)),
        seen,
        views,
        obstacles,
        {name: point for name, point in unmounted.items() if point},
        damaged,
        tuple(host.name for host in cluster.hosts if host.name not in facts and host.name not in obstacles),
        tuple(dead),
        dict(errors),
    )


def _not_ours(cluster: Cluster, host: Host, facts: HostFacts | None) -> EtcdFlowsError | None:
    if facts is None:
        return None
    found = (
        *moved_data_dir_errors(host, facts),
        *(member_conflict_errors(cluster, host, facts) or unmanageable_data_errors(cluster, host, facts)),
    )
    return found[0] if found else None


def _damage(facts: HostFacts, seen: Quorum | None, name: str) -> str:
    """Why a member's data is unusable; empty if it may be intact."""
    entry = seen.membership_by_host.get(name) if seen else None
    if seen and entry and seen.has_corrupt_alarm(entry.member_id):
        return "its data differs from that of the others (alarm CORRUPT)"
    if seen and name in seen.healthy:
        return ""
    why = facts.service.failure
    return why if facts.data_dir.has_wal and _DAMAGED.search(why) else ""


def from_data_dir_args(host: str, path: str) -> tuple[str, str]:
    """The option of disaster-restore that restores a data directory."""
    return "--from-data-dir", f"{host}:{path}"


def unmanaged_timeline_number(every: Iterable[HostFacts]) -> int:
    """Number that stands for data without a timeline: if an adoption was interrupted, that of the adopted timeline."""
    known = (get_data_dir_timeline(each) for facts in every for each in facts.data_dir.all)
    return max((one.number for one in known if one and one.source.kind == "adopted"), default=UNMANAGED_TIMELINE)


def data_dir_timeline_number(directory: DataDir, facts: HostFacts, unmanaged: int) -> int:
    """Number of a directory's timeline; 0 if its data does not count.

    Args:
        unmanaged: See :func:`unmanaged_timeline_number`.
    """
    known = get_data_dir_timeline(directory)
    if directory.replaced:
        return 0
    return known.number if known else unmanaged if directory.path == facts.data_dir.path else 0


def _member(
    host: Host, facts: HostFacts | None, damaged: bool, votes: Mapping[int, Collection[str]], unmanaged: int
) -> HostTimelineState:
    voting = tuple(sorted(number for number, names in votes.items() if host.name in names))
    if facts is None:
        return HostTimelineState(host.name, "off", votes=voting)
    state = get_state_file(facts)
    data, ready = dict[int, int](), list[tuple[int, int, int]]()
    for one in facts.data_dir.all:
        known, number = get_data_dir_timeline(one), data_dir_timeline_number(one, facts, unmanaged)
        if one.prepared and known:
            ready.append((number, known.source.revision, known.source.timeline))
        elif number and one.log and not (damaged and one.path == facts.data_dir.path):
            data[number] = 1
    runs = state.timeline if state else unmanaged if has_unmanaged_etcd(host, facts) else 0
    etcd = running_timeline_number(facts) or (runs if facts.service.running and not state else 0)
    return HostTimelineState(
        host.name,
        "on",
        runs,
        bool(state and state.held),
        0 if damaged else etcd,
        tuple(sorted(data.items())),
        max(ready, default=()),
        int(bool(etcd) and not damaged and not facts.data_dir.has_wal),
        voting,
    )


def _votes(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    views: Mapping[str, ClusterView],
    listed: tuple[MemberListEntry, ...],
    unmanaged: int,
) -> dict[int, set[str]]:
    """Names of the voting members of each timeline: as its running members list them, else as its records do."""
    found = dict[int, set[str]]()
    for seen in facts.values():
        if state := get_state_file(seen):  # the data may be gone
            found[state.timeline] = {pair.partition("=")[0] for pair in state.initial_cluster.split(",")}
    for seen in facts.values():
        found |= {
            one.number: {n for n, _ in one.members}
            for each in seen.data_dir.all
            if (one := get_data_dir_timeline(each))
        }
    running = {name: running_timeline_number(one) or unmanaged for name, one in facts.items() if one.service.running}
    lists = {running[name]: view.members for name, view in views.items() if name in running}
    if listed and not lists and running:
        lists[max(running.values())] = listed
    for number, members in lists.items():
        ids = {name: view.status.member_id for name, view in views.items() if running.get(name) == number}
        entries = match_hosts_to_members(cluster.hosts, members, ids)
        found[number] = {name for name, entry in entries.items() if not entry.learner}
    found.setdefault(unmanaged, {host.name for host in cluster.hosts})
    return found


def _serving_unseen(
    hosts: list[HostTimelineState], facts: Mapping[str, HostFacts], views: Mapping[str, ClusterView]
) -> list[HostTimelineState]:
    """Mark members that do not respond here: without them, those that report a quorum would have none."""
    for number in {one.etcd for one in hosts if one.name in views and one.etcd}:
        hosts = [one._replace(reach="cut", etcd=number) if one.name not in facts else one for one in hosts]
    return hosts
