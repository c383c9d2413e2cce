"""The rules for timelines: which one is current, where the newest data is, and the next step of each command. Pure.

Each restore creates a timeline: a new etcd cluster with a higher number than all before. A host has one small state
file, which is replaced as a whole: the timeline that its etcd may run, and whether it is held for a restore. A restore
prepares a data directory on every host, then holds and stops every member, then switches one host after the other to
the new timeline. The first switch is the commit: before it, the old data is current; after it, the new data is. While
clients can't write, only a majority is prepared before the stop; the other hosts stay held until it serves.

Every step is decided from what the hosts report, so resuming a command means running it again, and no command refuses
what :func:`advise_recovery` recommends. ``tests/support/timelines/model.py`` tries these functions in every order of
faults, interruptions and commands; change them only together with it.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple, Protocol

#: Data that can be read: its timeline and its newest revision.
DataVersion = tuple[int, int]


class HostTimelineState(NamedTuple):
    """The observed state of one host of the cluster file.

    Args:
        reach: ``on``: the host responds. ``cut``: it does not, but its member serves the others. ``off``: no response.
        runs: State file: the only timeline that the host may run; 0 without a state file.
        held: State file: whether the member is held for a restore, so that nothing starts it.
        etcd: Timeline of the running etcd; 0 if none runs.
        data: Data directories that etcd has used.
        ready: A complete directory that etcd has not used yet: its timeline, and revision and timeline of its source.
        unsaved: Revision of a running etcd whose files were deleted: its data is only in that process.
        votes: Timelines that have this host as a voting member.
        restore: The last restore that has prepared data here.
    """

    name: str = ""
    reach: Literal["on", "cut", "off"] = "on"
    runs: int = 0
    held: bool = False
    etcd: int = 0
    data: tuple[DataVersion, ...] = ()
    ready: tuple[int, int, int] | tuple[()] = ()
    unsaved: int = 0
    votes: tuple[int, ...] = ()
    restore: int = 0


class TimelineView(Protocol):
    """The hosts of a cluster, and its backups."""

    @property
    def hosts(self) -> tuple[HostTimelineState, ...]:
        """All hosts of the cluster file."""

    @property
    def store(self) -> tuple[DataVersion, ...]:
        """All backups."""

    @property
    def store_up(self) -> bool:
        """Whether the backups can be read."""


class ObservedTimelines(NamedTuple):
    """The :class:`TimelineView` that a flow has read from the hosts and stores."""

    hosts: tuple[HostTimelineState, ...]
    store: tuple[DataVersion, ...] = ()
    store_up: bool = True


class RestoreAttempt(NamedTuple):
    """A restore.

    Args:
        number: Its timeline.
        source: The data to restore.
        named: Whether the operator has named the source.
        free: Whether no host was held when it started, so that it may lift its own holds if it fails.
        majority_first: Whether only a majority of its members gets the data before the stop.
    """

    number: int
    source: DataVersion
    named: bool
    free: bool
    majority_first: bool = False


TimelineAction = Literal[
    "write the state file",  # a reinstalled host lacks it
    "switch",  # to the prepared directory of the current timeline
    "lift the hold",
    "stop",
    "start",
    "remove",  # a broken member from the member list
    "join",
    "prepare",  # the data directory of a restore
    "hold",
    "commit",  # switch the first host
]


class TimelineStep(NamedTuple):
    """The next step of a command: what happens to which host, and what is true afterwards."""

    what: TimelineAction
    host: HostTimelineState
    then: HostTimelineState


RecoveryAdvice = Literal["start", "replace", "healthy", "bring hosts back", "restore", "bring the store back"]


def has_timeline_quorum(view: TimelineView, timeline: int, without: HostTimelineState | None = None) -> bool:
    """Whether a majority of the voting members of a timeline is running.

    Args:
        without: A host to leave out of both counts, as if it had been removed from the cluster.
    """
    voters = [host for host in view.hosts if timeline in host.votes and host is not without]
    return 2 * sum(host.reach != "off" and host.etcd == timeline for host in voters) > len(voters)


def is_serving_timeline(host: HostTimelineState, timeline: int) -> bool:
    """Whether the host's etcd runs as a voting member of a timeline."""
    return host.etcd == timeline and timeline in host.votes


def newest_revision_on_host(host: HostTimelineState, timeline: int) -> int:
    """The newest revision that a host has of a timeline."""
    return host.unsaved if host.unsaved and host.etcd == timeline else dict(host.data).get(timeline, 0)


def reachable_data_versions(view: TimelineView) -> list[DataVersion]:
    """All data that can be reached: in stores, on disks, or only in a running process.

    A prepared directory counts as what it was made from: the source itself may be gone by now.
    """
    versions = [*view.store] if view.store_up else []
    for host in view.hosts:
        if host.reach == "on":
            versions += host.data
            if host.unsaved:
                versions.append((host.etcd, host.unsaved))
            if host.ready:
                _, source_revision, source_timeline = host.ready
                versions.append((source_timeline, source_revision))
    return versions


def majority_timeline(view: TimelineView) -> int:
    """The timeline that a majority of all hosts runs, without being held; 0 if there is none."""
    reachable_hosts = [host for host in view.hosts if host.reach == "on"]
    for timeline in {host.etcd for host in reachable_hosts} - {0}:
        serving = sum(
            is_serving_timeline(host, timeline) and host.runs == timeline and not host.held for host in reachable_hosts
        )
        if 2 * serving > len(view.hosts):
            return timeline
    return 0


def find_current_timeline(view: TimelineView) -> int:
    """The current timeline: the one that a majority runs; otherwise the highest that any host has; 0 without any.

    Backups don't decide this: one test restore of a copy must not condemn a healthy cluster.
    """
    reachable_hosts = [host for host in view.hosts if host.reach == "on"]
    data_timelines = [timeline for timeline, _ in reachable_data_versions(ObservedTimelines(view.hosts))]
    return majority_timeline(view) or max([0, *(host.runs for host in reachable_hosts), *data_timelines])


def newest_data_version(view: TimelineView) -> DataVersion:
    """The newest data: of the highest timeline, that with the highest revision; (0, 0) if there is none.

    A restore takes it without asking only if it is also the only head of :mod:`tasks.data.copies.inventory`.
    """
    return max(reachable_data_versions(view), default=(0, 0))


def needs_explicit_source(view: TimelineView) -> bool:
    """Whether the operator must name the source: unless most state files name the timeline of the newest data.

    An old disk or a test restore may have the highest number. After a total loss, there are no state files.
    """
    state_file_timelines = [host.runs for host in view.hosts if host.reach == "on" and host.runs]
    return 2 * state_file_timelines.count(newest_data_version(view)[0]) <= len(state_file_timelines)


def advise_recovery(view: TimelineView) -> RecoveryAdvice:
    """Return what the operator should do next to get a healthy cluster; "healthy" if nothing is needed."""
    current = find_current_timeline(view)
    has_unreachable_hosts = any(host.reach != "on" for host in view.hosts)
    if next_start_step(view):
        return "start"
    if (
        current
        and any(host.reach == "on" and host.etcd == current for host in view.hosts)
        and has_timeline_quorum(view, current)
    ):
        if next_replace_step(view):
            return "replace"
        if all(is_serving_timeline(host, current) and not host.unsaved for host in view.hosts if host.reach == "on"):
            return "bring hosts back" if has_unreachable_hosts else "healthy"
    if has_unreachable_hosts:
        return "bring hosts back"  # they may have newer data; only if they are lost: "restore" without them
    return "restore" if newest_data_version(view) != (0, 0) else "bring the store back"


def can_skip_unreachable_hosts(view: TimelineView) -> bool:
    """Whether the newest data can be restored without the hosts that do not respond: no member reports a quorum."""
    reachable_hosts = [host for host in view.hosts if host.reach == "on"]
    current = find_current_timeline(view)
    return (
        bool(reachable_hosts)
        and newest_data_version(view) != (0, 0)
        and not any(host.etcd == current and has_timeline_quorum(view, current) for host in reachable_hosts)
    )


def has_split_brain_risk(view: TimelineView) -> bool:
    """Whether the hosts that do not respond could serve a timeline that the others don't know.

    That is so if at most half of the voters respond with a state file. These hosts must be wiped or fenced then.
    """
    voters = [host for host in view.hosts if find_current_timeline(view) in host.votes]
    return 2 * sum(host.reach == "on" and host.runs > 0 for host in voters) <= len(voters)


def state_after_start(host: HostTimelineState) -> HostTimelineState:
    """The host after its service was started: it runs only the timeline in its state file, and never without data."""
    if host.runs and not host.etcd and not host.held and host.runs in host.votes:
        if host.runs in dict(host.data):
            return host._replace(etcd=host.runs)
        if host.ready and host.ready[0] == host.runs:
            return host._replace(etcd=host.runs, data=(*host.data, host.ready[:2]), ready=())
    return host


def next_start_step(view: TimelineView) -> TimelineStep | None:
    """Return the next step of bootstrap-cluster, which starts all members that have the current timeline's data.

    Prepared data counts, too. Returns None if there is nothing left to do.
    """
    current = find_current_timeline(view)
    for host in (host for host in view.hosts if host.reach == "on" and current):
        if not host.runs and host.data and max(host.data)[0] == current:
            # If data is prepared, the host may have been held, and another host switched to that data.
            return TimelineStep("write the state file", host, host._replace(runs=current, held=bool(host.ready)))
        if host.runs < current and host.ready and host.ready[0] == current and current in host.votes:
            return TimelineStep("switch", host, host._replace(runs=current, held=False))
        if host.runs == current and host.held and has_timeline_quorum(view, current):
            # No restore was committed.
            return TimelineStep("lift the hold", host, state_after_start(host._replace(held=False)))
        if host.runs == current and host.etcd not in (0, current):
            return TimelineStep("stop", host, host._replace(etcd=0, unsaved=0))
        if host.runs == current and not host.etcd and state_after_start(host).etcd:
            return TimelineStep("start", host, state_after_start(host))
    return None


def next_replace_step(view: TimelineView) -> TimelineStep | None:
    """add-member and replace-member: a broken member is removed, then joins without data. Its old data is put aside.

    A removed member comes first: two that are removed at the same time could leave a third one alone.
    """
    current = find_current_timeline(view)
    for host in sorted(view.hosts, key=lambda host: (current in host.votes, host.etcd == current)):
        if (
            host.reach == "on"
            and (not is_serving_timeline(host, current) or host.unsaved)
            and has_timeline_quorum(view, current)
        ):
            if current not in host.votes:
                revision = max(newest_revision_on_host(other, current) for other in view.hosts if other.etcd == current)
                joined = HostTimelineState(
                    host.name,
                    runs=current,
                    etcd=current,
                    data=((current, revision),),
                    votes=(*host.votes, current),
                    restore=host.restore,
                )
                return TimelineStep("join", host, joined)
            if has_timeline_quorum(view, current, without=host) and any(
                current in other.votes for other in view.hosts if other is not host
            ):
                votes = tuple(timeline for timeline in host.votes if timeline != current)
                return TimelineStep("remove", host, host._replace(votes=votes, etcd=0, unsaved=0))
    return None


def next_restore_step(view: TimelineView, attempt: RestoreAttempt) -> TimelineStep | None:
    """disaster-restore: the next step; None if the restore has ended, or has to start again.

    It starts again if the members have accepted writes until they were stopped, and if a host has stopped responding.
    """
    members = [host for host in view.hosts if host.restore == attempt.number]
    if any(host.runs == attempt.number for host in members):
        return next_step_after_commit(view, attempt)
    if any(host.reach != "on" for host in members):
        return _next_lift_step(members) if attempt.free else None
    prepared = [host for host in members if host.ready[:2] == (attempt.number, attempt.source[1])]
    unprepared = [host for host in members if host not in prepared]
    has_majority = 2 * len(prepared) > sum(attempt.number in host.votes for host in view.hosts)
    if unprepared and not (attempt.majority_first and has_majority):
        return prepare_step(unprepared[0], attempt)
    for host in members:
        if not host.held:
            return TimelineStep("hold", host, host._replace(held=True))
        if host.etcd:
            return TimelineStep("stop", host, host._replace(etcd=0, unsaved=0))
    if not attempt.named and newest_data_version(view) != attempt.source:
        return None
    return TimelineStep("commit", prepared[0], prepared[0]._replace(runs=attempt.number, held=False))


def next_step_after_commit(view: TimelineView, attempt: RestoreAttempt) -> TimelineStep | None:
    """Start the members that have the data; once they have a quorum, give it to the others, and start those.

    One that is not held any more may have acknowledged writes, and lost them: it must not vote with the restored data.
    """
    unprepared = (
        host for host in view.hosts if host.restore == attempt.number and attempt.number not in host.ready[:1]
    )
    waiting = (host for host in unprepared if host.reach == "on" and host.held and host.runs < attempt.number)
    prepare, start = next((prepare_step(host, attempt) for host in waiting), None), next_start_step(view)
    return (prepare or start) if has_timeline_quorum(view, attempt.number) else (start or prepare)


def prepare_step(host: HostTimelineState, attempt: RestoreAttempt) -> TimelineStep:
    """The step that gives a host the directory of a restore. Which hosts get theirs first does not matter."""
    timeline, revision = attempt.source
    return TimelineStep("prepare", host, host._replace(ready=(attempt.number, revision, timeline)))


def _next_lift_step(members: Iterable[HostTimelineState]) -> TimelineStep | None:
    """A restore that fails before its commit lifts its own holds."""
    for host in members:
        if host.reach == "on" and state_after_start(host._replace(held=False)) != host:
            return TimelineStep("lift the hold", host, state_after_start(host._replace(held=False)))
    return None


def state_at_restore_start(view: ObservedTimelines, attempt: RestoreAttempt, *, all_members: bool) -> ObservedTimelines:
    """Return the hosts' states after a restore has started on all hosts that respond.

    Args:
        all_members: Whether hosts that do not respond stay members, without data until they are rebuilt. A timeline
            then needs a majority of all hosts, so that two timelines can never accept writes at the same time.
    """
    hosts = (
        host._replace(
            votes=(*host.votes, attempt.number) if all_members or host.reach == "on" else host.votes,
            restore=attempt.number if host.reach == "on" else host.restore,
        )
        for host in view.hosts
    )
    return view._replace(hosts=tuple(hosts))


def sequence(
    view: ObservedTimelines, next_step: Callable[[ObservedTimelines], TimelineStep | None]
) -> tuple[Sequence[TimelineStep], ObservedTimelines]:
    """Return all steps of a command in order, and the hosts' states after them.

    Args:
        next_step: The command's rule, such as :func:`next_start_step`; it returns None when the command has ended.
    """
    steps = list[TimelineStep]()
    while step := next_step(view):
        steps.append(step)
        view = view._replace(hosts=apply_timeline_step(view.hosts, step))
    return steps, view


def apply_timeline_step(hosts: Iterable[HostTimelineState], step: TimelineStep) -> tuple[HostTimelineState, ...]:
    """The hosts after a step."""
    return tuple(step.then if host is step.host else host for host in hosts)
