"""The observed state of a cluster, as the rules for timelines need it. Pure."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from statistics import multimode

from tasks.base.config.cluster import Cluster, Host
from tasks.base.findings import Finding
from tasks.base.messages import Command
from tasks.data.cluster.hashes import HashesByMember
from tasks.data.cluster.member_ids import find_copied_members, find_members_with_other_ids
from tasks.data.cluster.quorum import Quorum, find_quorum
from tasks.errors import AccessDenied, CommandFailed, CommandTimeout, EtcdFlowsError, InputError, Refused
from tasks.machines.etcd.members import ClusterView, MemberListEntry, MemberStatus, match_hosts_to_members
from tasks.machines.hosts.adoption_record import find_unfinished_setup
from tasks.machines.hosts.facts import DataDir, HostFacts
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.host_steps import force_new_cluster_errors, moved_data_dir_errors, unmounted_data_disk
from tasks.machines.install.unmanaged import (
    adoption_error,
    has_unmanaged_etcd,
    member_conflict_errors,
    unmanageable_data_errors,
)
from tasks.machines.timelines import rules
from tasks.machines.timelines.host_timelines import (
    find_timeline_record,
    get_data_dir_timeline,
    get_state_file,
    running_timeline_number,
)
from tasks.machines.timelines.record import StateFile, Timeline, is_plausible_timeline_number
from tasks.machines.timelines.rules import HostTimelineState, ObservedTimelines

#: Number that stands for the data of a cluster that etcd-flows did not create, until it gets its first timeline.
UNMANAGED_TIMELINE = 1


@dataclass(frozen=True)
class ClusterState:
    """A cluster, as its hosts and members report it.

    Args:
        facts: The facts of the reachable hosts, by name.
        observed: The hosts as :mod:`tasks.machines.timelines.rules` needs them.
        quorum: The cluster according to its members; None if there is no quorum.
        views: What the members report that respond and have a quorum.
        blocking_errors: Why nothing can be done on a host before the operator fixes that, by host.
        unmounted: Mount point of each data disk that is not mounted, by host.
        damaged: Why a member's data must not be used, by host; see also :mod:`tasks.data.cluster.faults`.
        unreachable_hosts: Hosts that do not respond.
        lost_hosts: Hosts that the operator has declared permanently lost.
        host_errors: Why there are no facts of a host, by name.
        member_list: The member list as running members know it without a quorum; empty if there is a quorum, or if none
            responds.
        drift: What differs from the cluster file on the host of each member that was started, and does not serve.
        member_errors: Why a running member has no view, by name.
        copies: The members that have a copy of another one's data, each with the name of that one.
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
    member_list: tuple[MemberListEntry, ...] = ()
    drift: Mapping[str, Sequence[Finding]] = field(default_factory=dict)
    member_errors: Mapping[str, EtcdFlowsError] = field(default_factory=dict)
    copies: Mapping[str, str] = field(default_factory=dict)

    @property
    def current_timeline_number(self) -> int:
        """Number of the current timeline; 0 if no host has data."""
        return rules.find_current_timeline(self.observed)

    @property
    def has_used_data(self) -> bool:
        """Whether any host has data that etcd has used, or may use; what a restore has only prepared does not count."""
        return any(host.runs or host.data or host.etcd for host in self.observed.hosts)

    @property
    def statuses(self) -> dict[str, MemberStatus]:
        """Status of each member that responds and has a quorum."""
        return {name: view.status for name, view in self.views.items()}

    @property
    def serving_members(self) -> tuple[str, ...]:
        """Names of the members through which a linearizable read has succeeded; of two clusters, the larger one's."""
        return self.quorum.healthy if self.quorum else tuple(self.views)

    @property
    def has_serving_majority(self) -> bool:
        """Whether most hosts serve as one cluster. A quorum is less: after ``--force-new-cluster``, one host has it."""
        return self.quorum is not None and len(self.quorum.healthy) >= self.cluster.quorum

    @property
    def facts_of_listed_members(self) -> dict[str, HostFacts]:
        """Facts of the reachable hosts that are in the member list; without a quorum, of all that are reachable."""
        names = self.quorum.membership_by_host if self.quorum else self.facts
        return {name: facts for name, facts in self.facts.items() if name in names}

    def member(self, name: str) -> HostTimelineState:
        """Return the state of the host with this name."""
        return next(host for host in self.observed.hosts if host.name == name)

    def find_timeline(self, number: int) -> Timeline | None:
        """Return the record of a timeline as most hosts have it; None if no host has one."""
        return find_timeline_record(self.facts.values(), number)

    def restore_command(self, *options: str) -> Command:
        """Return the command that plans a restore; it gives up the hosts that do not respond, or it would be refused.

        Args:
            options: Options of disaster-restore, such as the source.
        """
        dead_options = dead_host_args(self.lost_hosts or self.unreachable_hosts)
        return Command("disaster-restore", *options, *dead_options, "--plan", cluster=self.cluster)


def build_cluster_state(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    errors: Mapping[str, EtcdFlowsError] | None = None,
    views: Mapping[str, ClusterView] | None = None,
    listed: Iterable[MemberListEntry] = (),
    lost_hosts: Collection[str] = (),
    *,
    alarm_hashes: HashesByMember | None = None,
) -> ClusterState:
    """Combine what hosts and members report.

    Args:
        errors: The errors of the hosts that could not be observed.
        views: The views of the members that have a quorum.
        listed: The member list, if it is known without a quorum.
        lost_hosts: Names of the hosts that the operator has declared permanently lost.
        alarm_hashes: See :class:`tasks.data.cluster.quorum.Quorum`.
    """
    errors, views, member_list = errors or {}, views or {}, tuple(listed)
    copies = find_copied_members(
        cluster, facts, member_list or [entry for view in views.values() for entry in view.members]
    )
    views = {name: view for name, view in views.items() if name not in copies}  # they would count twice
    quorum = find_quorum(cluster, views, alarm_hashes)
    # A host that is only slow, or on which our script fails, must not be offered as lost: its member may be running.
    blocking_errors: dict[str, EtcdFlowsError] = {
        name: error
        for name, error in errors.items()
        if isinstance(error, AccessDenied | CommandFailed | CommandTimeout | InputError | Refused)
    }
    blocking_errors |= _find_blocking_errors(cluster, facts)
    damaged = _find_corrupt_members(quorum, facts)
    damaged = find_members_with_other_ids(cluster, facts, views, quorum, member_list) | damaged
    damaged |= {name: f"the data is a copy of that of {original}" for name, original in copies.items()}
    misdirected = _find_misdirected_members(cluster, facts) if quorum else {}
    damaged |= misdirected
    unmanaged = unmanaged_timeline_number(facts.values())
    votes = _voters_by_timeline(cluster, facts, views, member_list, unmanaged)
    hosts = [
        _build_host_state(host, facts.get(host.name), host.name in damaged, votes, unmanaged) for host in cluster.hosts
    ]
    hosts = [_without_current_data(host) if host.name in misdirected else host for host in hosts]
    hosts = _trust_quorum(hosts, quorum, damaged) if quorum else _mark_partitioned_hosts(hosts, facts, views)
    unmounted = {host.name: unmounted_data_disk(host, facts[host.name]) for host in cluster.hosts if host.name in facts}
    return ClusterState(
        cluster,
        facts,
        observed=ObservedTimelines(tuple(hosts)),
        quorum=quorum,
        views=views,
        blocking_errors=blocking_errors,
        unmounted={name: mount_point for name, mount_point in unmounted.items() if mount_point},
        damaged=damaged,
        unreachable_hosts=tuple(host.name for host in cluster.hosts if host.name not in {*facts, *blocking_errors}),
        lost_hosts=tuple(lost_hosts),
        host_errors=dict(errors),
        member_list=member_list,
        copies=copies,
    )


def _find_blocking_errors(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, EtcdFlowsError]:
    """An unfinished adoption blocks all hosts, also those without a record of it: one that was replaced has none."""
    unfinished_setup = find_unfinished_setup(cluster, facts)
    blocking_errors = dict[str, EtcdFlowsError]()
    for host in cluster.with_only_hosts(facts).hosts:
        host_facts = facts[host.name]
        errors = [*moved_data_dir_errors(host, host_facts), *force_new_cluster_errors(host, host_facts)]
        if unfinished_setup:
            errors.append(adoption_error(cluster, host, host_facts, unfinished_setup))
        conflicts = member_conflict_errors(cluster, host, host_facts)
        if error := next(iter(errors or conflicts or unmanageable_data_errors(cluster, host, host_facts)), None):
            blocking_errors[host.name] = error
    return blocking_errors


def _find_corrupt_members(quorum: Quorum | None, facts: Mapping[str, HostFacts]) -> dict[str, str]:
    """The members whose data must not be used during a CORRUPT alarm, each with the reason.

    If those that run agree, and the alarm names no other, one that is stopped is the only possible cause, as after an
    interrupted replacement. Starting it to be sure would take minutes, in which the cluster refuses writes; rebuilding
    it keeps its data.
    """
    if quorum is None:
        return {}
    reasons = dict[str, str]()
    if quorum.agrees_despite_alarm and not quorum.corrupt_members:
        stopped_names = [
            name for name in facts if name in quorum.membership_by_host and not facts[name].service.running
        ]
        names_with_data = [name for name in stopped_names if facts[name].data_dir.has_wal]
        reasons = dict.fromkeys(names_with_data, "it is stopped, and the others agree in spite of the alarm CORRUPT")
    corrupt_names = [name for name in quorum.corrupt_members if name in facts]
    return reasons | dict.fromkeys(corrupt_names, "it differs from that of the others (alarm CORRUPT)")


def _find_misdirected_members(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, str]:
    """The members whose state file names a directory without data, while another one has that of its timeline.

    They are rebuilt, not pointed to it: it may be an older copy, and a member must not forget its votes.
    """
    reasons = dict[str, str]()
    for host in cluster.with_only_hosts(facts).hosts:
        host_facts = facts[host.name]
        state_file, data_dir = get_state_file(host_facts), host_facts.data_dir
        if state_file is None or host_facts.service.running or not get_host_kind(host).reads_state_file:
            continue
        if data_dir.has_wal or (data_dir.in_use and data_dir.in_use.start_empty):
            continue
        for directory in data_dir.all:
            if directory.log and data_dir_timeline_number(directory, host_facts, 0) == state_file.timeline:
                reasons[host.name] = f"its state file names {state_file.data_dir}, but the data is in {directory.path}"
    return reasons


def _without_current_data(host: HostTimelineState) -> HostTimelineState:
    return host._replace(data=tuple(version for version in host.data if version[0] != host.runs))


def dead_host_args(names: Iterable[str]) -> list[str]:
    """The options of disaster-restore that give up these hosts."""
    return [word for name in names for word in ("--dead", name)]


def unmanaged_timeline_number(host_facts: Iterable[HostFacts]) -> int:
    """Number that stands for data without a timeline: if an adoption was interrupted, that of the adopted timeline."""
    timelines = (get_data_dir_timeline(directory) for facts in host_facts for directory in facts.data_dir.all)
    numbers = [timeline.number for timeline in timelines if timeline and timeline.source.kind == "adopted"]
    # All hosts would get this number from one, so it must not be in the future.
    now = datetime.now(UTC)
    return max((number for number in numbers if is_plausible_timeline_number(number, now)), default=UNMANAGED_TIMELINE)


def data_dir_timeline_number(directory: DataDir, facts: HostFacts, unmanaged: int) -> int:
    """Number of a directory's timeline; 0 if its data does not count.

    Args:
        unmanaged: See :func:`unmanaged_timeline_number`.
    """
    timeline = get_data_dir_timeline(directory)
    if directory.replaced:
        return 0
    if timeline:
        return timeline.number
    return unmanaged if directory.path == facts.data_dir.path else 0


def _build_host_state(
    host: Host, facts: HostFacts | None, damaged: bool, votes: Mapping[int, Collection[str]], unmanaged: int
) -> HostTimelineState:
    voting = tuple(sorted(number for number, names in votes.items() if host.name in names))
    if facts is None:
        return HostTimelineState(host.name, "off", votes=voting)
    state_file = get_state_file(facts)
    data, ready = dict[int, int](), list[tuple[int, int, int]]()
    for directory in facts.data_dir.all:
        timeline, number = get_data_dir_timeline(directory), data_dir_timeline_number(directory, facts, unmanaged)
        if timeline and (directory.prepared or _awaits_first_start(directory, state_file)):
            ready.append((number, timeline.source.revision, timeline.source.timeline))
        elif number and directory.log and not (damaged and directory.path == facts.data_dir.path):
            data[number] = 1
    runs = 0
    if state_file:
        runs = state_file.timeline
    elif has_unmanaged_etcd(host, facts):
        runs = unmanaged
    etcd = running_timeline_number(facts) or (runs if facts.service.running and not state_file else 0)
    return HostTimelineState(
        host.name,
        reach="on",
        runs=runs,
        held=bool(state_file and state_file.held),
        etcd=0 if damaged else etcd,
        data=tuple(sorted(data.items())),
        ready=max(ready, default=()),
        unsaved=int(bool(etcd) and not damaged and facts.runs_on_deleted_data),
        votes=voting,
    )


def _awaits_first_start(directory: DataDir, state_file: StateFile | None) -> bool:
    """Whether the directory is that of a new cluster's member, and etcd has not written to it yet."""
    if state_file is None or state_file.joins or state_file.data_dir != directory.path:
        return False
    return directory.start_empty and not directory.log


def _trust_quorum(hosts: list[HostTimelineState], quorum: Quorum, corrupt: Collection[str]) -> list[HostTimelineState]:
    """Correct what the hosts' files say by what the quorum shows: its members run one timeline, and it lists the
    voters.

    The files are wrong if a member was rebuilt by hand. A minority of the hosts is not trusted: it may be an
    emptied member that has formed a cluster of its own.
    """
    serving = [host for host in hosts if host.name in quorum.healthy and host.name not in corrupt]
    numbers = [host.etcd for host in serving if host.etcd] or [host.runs for host in serving if host.runs]
    if not numbers or 2 * len(quorum.healthy) <= len(hosts):
        return hosts
    recorded_numbers = [number for number in numbers if number != UNMANAGED_TIMELINE]
    number = max(multimode(recorded_numbers or numbers))
    voters = {name for name, entry in quorum.membership_by_host.items() if not entry.learner}
    corrected = []
    for host in hosts:
        votes = {*host.votes, number} if host.name in voters else {*host.votes} - {number}
        member = host._replace(votes=tuple(sorted(votes)))
        if host in serving and host.etcd != number:
            data = {**dict(host.data), number: 1}
            member = member._replace(runs=number, etcd=number, data=tuple(sorted(data.items())), unsaved=0)
        corrected.append(member)
    return corrected


def _voters_by_timeline(
    cluster: Cluster,
    facts: Mapping[str, HostFacts],
    views: Mapping[str, ClusterView],
    listed: tuple[MemberListEntry, ...],
    unmanaged: int,
) -> dict[int, set[str]]:
    """Names of the voting members of each timeline: as its running members list them, else as its records do."""
    voters = dict[int, set[str]]()
    for host_facts in facts.values():
        if state_file := get_state_file(host_facts):  # the data may be gone
            voters[state_file.timeline] = {pair.partition("=")[0] for pair in state_file.initial_cluster.split(",")}
    for host_facts in facts.values():
        for directory in host_facts.data_dir.all:
            if timeline := get_data_dir_timeline(directory):
                voters[timeline.number] = {name for name, _ in timeline.members}
    running = {
        name: running_timeline_number(host_facts) or unmanaged
        for name, host_facts in facts.items()
        if host_facts.service.running
    }
    member_lists = {running[name]: view.members for name, view in views.items() if name in running}
    if listed and not member_lists and running:
        member_lists[max(running.values())] = listed
    for number, members in member_lists.items():
        ids = {name: view.status.member_id for name, view in views.items() if running.get(name) == number}
        entries = match_hosts_to_members(cluster.hosts, members, ids)
        voters[number] = {name for name, entry in entries.items() if not entry.learner}
    voters.setdefault(unmanaged, {host.name for host in cluster.hosts})
    return voters


def _mark_partitioned_hosts(
    hosts: list[HostTimelineState], facts: Mapping[str, HostFacts], views: Mapping[str, ClusterView]
) -> list[HostTimelineState]:
    """Mark unreachable hosts as serving: without them, the members that report a quorum would have none."""
    for number in {host.etcd for host in hosts if host.name in views and host.etcd}:
        hosts = [host._replace(reach="cut", etcd=number) if host.name not in facts else host for host in hosts]
    return hosts
