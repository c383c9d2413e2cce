"""What is known about a cluster, as the rules for timelines need it. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from tasks.config.cluster import Cluster, Host
from tasks.errors import AccessDenied, EtcdFlowsError, Refused
from tasks.etcd.bootstrap import missing_mount, refuse_moved
from tasks.etcd.foreign import conflicts, hazards, is_unmanaged
from tasks.etcd.members import ClusterView, Membership, MemberStatus, identify
from tasks.hosts.facts import DataDir, HostFacts
from tasks.members.cluster_state import ClusterState, cluster_state
from tasks.timelines import rules
from tasks.timelines.hosts import running_timeline, state_of, timeline_of
from tasks.timelines.record import Timeline
from tasks.timelines.rules import Member, Observed

#: Number that stands for the data of a cluster that etcd-flows did not create, until it gets its first timeline.
UNMANAGED = 1

#: What etcd reports about damaged data when it does not start: an incomplete log, a missing or damaged database.
_DAMAGED = re.compile(
    r"crc mismatch|snapshot file doesn't exist|(recover|find|load) .*snapshot|failed to open database|"
    r"page \d+ already freed|invalid page type|Page expected to be|fatal error: fault|freepages|invalid database|"
    r"wal: (slice bounds|max entry size|file not found)|tocommit\(\d+\) is out of range"
)


@dataclass(frozen=True)
class Situation:
    """A cluster, as its hosts and members report it.

    Args:
        now: For the rules.
        seen: The cluster according to its members; None if there is no quorum.
        views: What the members report that respond and have a quorum.
        obstacles: Why nothing can be done on a host before someone corrects that, by host.
        unmounted: Mount point of each data disk that is not mounted, by host.
        damaged: Why etcd can't use its data, by host.
        silent: Hosts that do not respond.
        dead: Hosts that the operator has given up.
    """

    cluster: Cluster
    facts: Mapping[str, HostFacts]
    now: Observed
    seen: ClusterState | None = None
    views: Mapping[str, ClusterView] = field(default_factory=dict)
    obstacles: Mapping[str, EtcdFlowsError] = field(default_factory=dict)
    unmounted: Mapping[str, str] = field(default_factory=dict)
    damaged: Mapping[str, str] = field(default_factory=dict)
    silent: tuple[str, ...] = ()
    dead: tuple[str, ...] = ()

    @property
    def current(self) -> int:
        """Number of the current timeline; 0 if no host has data."""
        return rules.current(self.now)

    @property
    def statuses(self) -> dict[str, MemberStatus]:
        """Status of each member that responds and has a quorum."""
        return {name: view.status for name, view in self.views.items()}

    def member(self, name: str) -> Member:
        """What is known about one host."""
        return next(one for one in self.now.hosts if one.name == name)

    def record(self, number: int) -> Timeline | None:
        """A timeline that any host has."""
        dirs = (one for seen in self.facts.values() for one in seen.data_dir.all)
        return next((known for one in dirs if (known := timeline_of(one)) and known.number == number), None)


def situation(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    errors: Mapping[str, EtcdFlowsError] | None = None,
    views: Mapping[str, ClusterView] | None = None,
    listed: Iterable[Membership] = (),
    dead: Collection[str] = (),
) -> Situation:
    """Combine what hosts and members report.

    Args:
        errors: Of the hosts that could not be observed.
        views: Of the members that have a quorum.
        listed: The member list, if it is known without a quorum.
    """
    errors, views = errors or {}, views or {}
    seen = cluster_state(cluster, views)
    obstacles: dict[str, EtcdFlowsError] = {n: e for n, e in errors.items() if isinstance(e, AccessDenied | Refused)}
    obstacles |= {host.name: one for host in cluster.hosts if (one := _not_ours(cluster, host, facts.get(host.name)))}
    damaged = {name: why for name, one in facts.items() if (why := _damage(one, seen, name))}
    unmanaged = unmanaged_number(facts.values())
    votes = _votes(cluster, facts, views, tuple(listed), unmanaged)
    hosts = [_member(host, facts.get(host.name), host.name in damaged, votes, unmanaged) for host in cluster.hosts]
    hosts = _serving_unseen(hosts, facts, views) if seen is None else hosts
    unmounted = {host.name: missing_mount(host, facts[host.name]) for host in cluster.hosts if host.name in facts}
    return Situation(
        cluster,
        facts,
        Observed(tuple(hosts)),
        seen,
        views,
        obstacles,
        {name: point for name, point in unmounted.items() if point},
        damaged,
        tuple(host.name for host in cluster.hosts if host.name not in facts and host.name not in obstacles),
        tuple(dead),
    )


def _not_ours(cluster: Cluster, host: Host, facts: HostFacts | None) -> EtcdFlowsError | None:
    if facts is None:
        return None
    found = (*refuse_moved(host, facts), *(conflicts(cluster, host, facts) or hazards(cluster, host, facts)))
    return found[0] if found else None


def _damage(facts: HostFacts, seen: ClusterState | None, name: str) -> str:
    """Why a member's data is unusable; empty if it may be intact."""
    entry = seen.entries.get(name) if seen else None
    if seen and entry and seen.corrupt(entry.member_id):
        return "its data differs from that of the others (alarm CORRUPT)"
    if seen and name in seen.healthy:
        return ""
    why = facts.service.failure
    return why if facts.data_dir.log and _DAMAGED.search(why) else ""


def data_dir_option(host: str, path: str) -> tuple[str, str]:
    """The option of disaster-restore that restores a data directory."""
    return "--from-data-dir", f"{host}:{path}"


def unmanaged_number(every: Iterable[HostFacts]) -> int:
    """Number that stands for data without a timeline: if an adoption was interrupted, that of the adopted timeline."""
    known = (timeline_of(each) for facts in every for each in facts.data_dir.all)
    return max((one.number for one in known if one and one.source.kind == "adopted"), default=UNMANAGED)


def number_of(directory: DataDir, facts: HostFacts, unmanaged: int) -> int:
    """Number of a directory's timeline; 0 if its data does not count.

    Args:
        unmanaged: See :func:`unmanaged_number`.
    """
    known = timeline_of(directory)
    if directory.replaced:
        return 0
    return known.number if known else unmanaged if directory.path == facts.data_dir.path else 0


def _member(
    host: Host, facts: HostFacts | None, damaged: bool, votes: Mapping[int, Collection[str]], unmanaged: int
) -> Member:
    voting = tuple(sorted(number for number, names in votes.items() if host.name in names))
    if facts is None:
        return Member(host.name, "off", votes=voting)
    state = state_of(facts)
    data, ready = dict[int, int](), list[tuple[int, int, int]]()
    for one in facts.data_dir.all:
        known, number = timeline_of(one), number_of(one, facts, unmanaged)
        if one.prepared and known:
            ready.append((number, known.source.revision, known.source.timeline))
        elif number and one.log and not (damaged and one.path == facts.data_dir.path):
            data[number] = 1
    runs = state.timeline if state else unmanaged if is_unmanaged(host, facts) else 0
    etcd = running_timeline(facts) or (runs if facts.service.running and not state else 0)
    return Member(
        host.name,
        "on",
        runs,
        bool(state and state.held),
        0 if damaged else etcd,
        tuple(sorted(data.items())),
        max(ready, default=()),
        int(bool(etcd) and not damaged and not facts.data_dir.log),
        voting,
    )


def _votes(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    views: Mapping[str, ClusterView],
    listed: tuple[Membership, ...],
    unmanaged: int,
) -> dict[int, set[str]]:
    """Names of the voting members of each timeline: as its running members list them, else as its records do."""
    found = dict[int, set[str]]()
    for seen in facts.values():
        if state := state_of(seen):  # the data may be gone
            found[state.timeline] = {pair.partition("=")[0] for pair in state.initial_cluster.split(",")}
    for seen in facts.values():
        found |= {one.number: {n for n, _ in one.members} for each in seen.data_dir.all if (one := timeline_of(each))}
    running = {name: running_timeline(one) or unmanaged for name, one in facts.items() if one.service.running}
    lists = {running[name]: view.members for name, view in views.items() if name in running}
    if listed and not lists and running:
        lists[max(running.values())] = listed
    for number, members in lists.items():
        ids = {name: view.status.member_id for name, view in views.items() if running.get(name) == number}
        entries = identify(cluster.hosts, members, ids)
        found[number] = {name for name, entry in entries.items() if not entry.learner}
    found.setdefault(unmanaged, {host.name for host in cluster.hosts})
    return found


def _serving_unseen(
    hosts: list[Member], facts: Mapping[str, HostFacts], views: Mapping[str, ClusterView]
) -> list[Member]:
    """Mark members that do not respond here: without them, those that report a quorum would have none."""
    for number in {one.etcd for one in hosts if one.name in views and one.etcd}:
        hosts = [one._replace(reach="cut", etcd=number) if one.name not in facts else one for one in hosts]
    return hosts
