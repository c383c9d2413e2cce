"""The inventory of all copies of a cluster's data, and which of them count. Pure.

A timeline's number orders the restores that etcd-flows makes. It says nothing about a history that someone else has
split: machines that were reset to images, a member that was restored by hand, a kubelet that starts an empty etcd. So
all decisions about data ask one question, as with the heads of a Git repository: which copies have writes that no
other copy has, and that nobody has given up?

* A copy is **contained** in another one of the same etcd cluster that has at least its revision, unless something
  contradicts a common history: the cluster had a lower revision in between, or a hash differs. A cluster that
  was restored by hand has another id, and contains a copy only if equal hashes have shown that.
* A copy is **superseded** if it existed when the cluster was restored, or when the operator confirmed its data.
* The **heads** are the copies that are neither. A copy without any write is one only if there is no other.

``tests/unit/timelines/test_inventory.py`` compares the heads with the writes that each copy really has.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Literal, NamedTuple

from tasks.output.units import plural
from tasks.timelines.record import Timeline, timeline_start_time

#: Where a copy is. Of copies with the same data, the first is the best one to restore. ``backup``: a scheduled or
#: manual snapshot. ``snapshot``: any other. ``member``: a running etcd. ``prepared``: a directory that etcd never used.
CopyKind = Literal["backup", "snapshot", "member", "directory", "prepared"]
_KINDS_BEST_FIRST: tuple[CopyKind, ...] = ("backup", "snapshot", "member", "directory", "prepared")
#: The revision of a cluster that has never accepted a write.
EMPTY_REVISION = 1
#: What hashes show about two copies at one revision. What was not compared is never equal.
HashVerdict = Literal["equal", "different", "not-compared"]


class DataHash(NamedTuple):
    """etcd's hash over all keys at a revision; it can be compared only with one that has the same two revisions."""

    revision: int
    compact_revision: int
    value: int

    def compare(self, other: DataHash | None) -> HashVerdict:
        """Return what the two hashes show; nothing, unless they have the same two revisions."""
        if other is None or (self.revision, self.compact_revision) != (other.revision, other.compact_revision):
            return "not-compared"
        return "equal" if self.value == other.value else "different"

    def contradicts(self, other: DataHash | None) -> bool:
        """Whether both are of the same revision, and show different data."""
        return self.compare(other) == "different"


@dataclass(frozen=True)
class DataCopy:
    """One copy of the data.

    Args:
        name: Of a snapshot, as ``--snapshot`` takes it; otherwise ``HOST:PATH``, or a member's name without hosts.
        cluster_id: etcd's id of the cluster that wrote it; empty if unknown.
        timeline: Number of its timeline; 0 if unknown.
        revision: It has all writes up to this one; 0 if it was not read.
        time: Unix time at which it had that revision.
        cluster_revision: If a quorum confirmed that it was up to date: the cluster had at most this revision then.
        keys: Number of live keys; None if unknown.
        known_since: Unix time from which a restore or a confirmation supersedes it; never for data that is in use.
        is_split: Whether it was seen to differ from the cluster that it has the id of.
        host: Name of the member or host that has it; empty for a snapshot.
        lacks_log: Whether it is a directory whose log can't be replayed to its end; the log may have had more.
        continued_by: Ids of the other etcd clusters that were seen to have its data, after a restore by hand.
        raft_index: It has applied at least this entry of its cluster's log; 0 if unknown. Changes of users, roles and
            leases create no revision, so only this orders copies with the same one.
        has_corrupt_alarm: Whether it is a snapshot of a member that was rebuilt during a CORRUPT alarm.
    """

    name: str
    kind: CopyKind
    cluster_id: str
    timeline: int
    revision: int
    time: float
    cluster_revision: int | None = None
    hash: DataHash | None = None
    keys: int | None = None
    known_since: float = math.inf
    is_split: bool = False
    host: str = ""
    lacks_log: bool = False
    continued_by: frozenset[str] = frozenset()
    raft_index: int = 0
    has_corrupt_alarm: bool = False

    @property
    def is_replayed(self) -> bool:
        """Whether it is a snapshot with the changes that are stored after it, which are only those of keys."""
        return self.is_stored and self.name != self.snapshot_id

    @property
    def is_stored(self) -> bool:
        """Whether it is in a store."""
        return self.kind in ("backup", "snapshot")

    @property
    def snapshot_id(self) -> str:
        """For a stored copy: the id of its snapshot, without the revision of the changes that are stored after it."""
        return self.name.partition("@")[0]

    @property
    def is_in_use(self) -> bool:
        """Whether a member runs on it, or would be started on it."""
        return self.known_since == math.inf

    @property
    def details(self) -> str:
        """Its time, revision and number of keys, as far as they are known."""
        if not self.revision:
            return f"timeline {self.timeline}, not read"
        facts = [f"{datetime.fromtimestamp(self.time, UTC):%Y-%m-%d %H:%M:%S} UTC", f"revision {self.revision}"]
        if self.keys is not None:
            facts.append(plural(self.keys, "key"))
        return ", ".join(facts)

    @property
    def description(self) -> str:
        """Its name, with the details."""
        return f"{self.name} ({self.details})"


class Decision(NamedTuple):
    """A restore, or the operator's confirmation of the cluster's data: it supersedes the copies that existed before.

    Args:
        time: Unix time.
        cluster_id: Of the cluster that a restore has created, whose copies it never supersedes; empty otherwise.
    """

    time: float
    cluster_id: str = ""


def restore_decisions(timelines: Iterable[Timeline]) -> set[Decision]:
    """Return the decisions that have created these timelines, all of which were committed; an adoption is none."""
    return {
        Decision(timeline_start_time(timeline.number).timestamp() + 1, timeline.etcd_id)  # numbers are rounded down
        for timeline in timelines
        if timeline.source.kind != "adopted"
    }


@dataclass(frozen=True)
class Inventory:
    """All copies of a cluster's data.

    Args:
        containers: For each copy, one that has all of its data and is in no other; that may be the copy itself. Of the
            copies of one etcd cluster, the best one to restore comes first.
        heads: The copies that are neither contained in another one nor superseded; the most recent first.
        superseded: The copies that were given up by a restore or a confirmation; the most recent first.
    """

    containers: Mapping[DataCopy, DataCopy]
    heads: tuple[DataCopy, ...]
    superseded: tuple[DataCopy, ...]

    def find(self, name: str) -> DataCopy | None:
        """Return the copy with this name; None if there is none."""
        return next((copy for copy in self.containers if copy.name == name), None)

    def find_state(self, name: str) -> DataCopy | None:
        """Like :meth:`find`, but ``ID@REVISION`` also finds the snapshot from which that state is rebuilt."""
        return self.find(name) or self.find(name.partition("@")[0])

    def contained_in(self, container: DataCopy) -> list[DataCopy]:
        """Return a head and the copies that it contains, the best one to restore first."""
        return [copy for copy in self.containers if self.containers[copy] == container]

    @property
    def newest_backups(self) -> list[DataCopy]:
        """For each head, the newest snapshot in it that was read from a serving cluster, and was not given up."""
        backups = []
        for head in self.heads:
            snapshots = [copy for copy in self.contained_in(head) if copy.is_stored and copy not in self.superseded]
            backups += [copy for copy in snapshots if copy.kind == "backup" or copy.cluster_revision is not None][:1]
        return [backup for backup in backups if backup.revision > EMPTY_REVISION]

    def heads_missing_from(self, name: str) -> tuple[DataCopy, ...]:
        """Return the heads that have writes which the copy with this name lacks, or may lack."""
        copy = self.find(name)
        with_writes = [head for head in self.heads if head.revision != EMPTY_REVISION]
        return tuple(head for head in with_writes if copy is None or not _has_same_data(head, copy, self.containers))


def _has_same_data(head: DataCopy, copy: DataCopy, containers: Mapping[DataCopy, DataCopy]) -> bool:
    return containers[copy] == head and copy.revision == head.revision


def build_inventory(copies: Iterable[DataCopy], decisions: Iterable[Decision], now: float) -> Inventory:
    """Find out which copies count.

    Args:
        copies: Each has a cluster id, a timeline, or both.
        now: Unix time. What is dated later shows only that a clock was wrong, so nothing is concluded from its time.
    """
    past_decisions = {decision for decision in decisions if decision.time <= now}
    copies_by_cluster = dict[str, list[DataCopy]]()
    for copy in _complete_origins(list(copies)):
        dated_copy = copy if copy.time <= now else replace(copy, cluster_revision=None)
        copies_by_cluster.setdefault(copy.cluster_id, []).append(dated_copy)

    containers, heads, superseded = dict[DataCopy, DataCopy](), list[DataCopy](), list[DataCopy]()
    for cluster_id, cluster_copies in copies_by_cluster.items():
        times = (decision.time for decision in past_decisions if decision.cluster_id != cluster_id)
        decided_at = max(times, default=-math.inf)
        for copy, container in _find_containers(cluster_copies, decided_at).items():
            containers[copy] = container
            if copy.known_since < decided_at:
                superseded.append(copy)
            elif copy == container and copy.continued_by.isdisjoint(copies_by_cluster):
                heads.append(copy)
    heads = [head for head in heads if head.revision != EMPTY_REVISION] or list(_most_recent_first(heads)[:1])
    return Inventory(containers, _most_recent_first(heads), _most_recent_first(superseded))


def _most_recent_first(copies: Iterable[DataCopy]) -> tuple[DataCopy, ...]:
    return tuple(sorted(copies, key=lambda copy: (copy.time, copy.name), reverse=True))


def _complete_origins(copies: Sequence[DataCopy]) -> list[DataCopy]:
    """Fill in unknown timelines and cluster ids from other copies: a database has no id, and etcd has no timeline."""
    complete_copies = _most_recent_first(copy for copy in copies if copy.cluster_id and copy.timeline)
    timelines = {copy.cluster_id: copy.timeline for copy in complete_copies}
    cluster_ids = {copy.timeline: copy.cluster_id for copy in complete_copies}
    return [
        copy
        if copy.cluster_id and copy.timeline
        else replace(
            copy,
            cluster_id=copy.cluster_id or cluster_ids.get(copy.timeline, f"timeline {copy.timeline}"),
            timeline=copy.timeline or timelines.get(copy.cluster_id, 0),
        )
        for copy in copies
    ]


def _find_containers(copies: Sequence[DataCopy], decided_at: float) -> dict[DataCopy, DataCopy]:
    """See :attr:`Inventory.containers`; all copies are of one etcd cluster."""
    served_copies = {copy for copy in copies if copy.cluster_revision is not None and copy.known_since >= decided_at}
    served_revisions = {copy.revision for copy in served_copies}
    from_earlier_logs = _find_copies_of_earlier_logs(copies)

    def rank(copy: DataCopy) -> tuple[int, bool, tuple[bool, bool, int], bool, int, float, str]:
        # With equal revisions: what a cluster has served since a decision counts, but not data that was left behind.
        is_superseded = copy.known_since < decided_at
        is_decisive = not is_superseded if copy.revision in served_revisions else is_superseded
        raft_index = 0 if copy in from_earlier_logs else copy.raft_index
        completeness = (not copy.is_replayed, not copy.lacks_log, raft_index)
        kind_rank = -_KINDS_BEST_FIRST.index(copy.kind)
        return copy.revision, is_decisive, completeness, copy in served_copies, kind_rank, copy.time, copy.name

    rollback_times = _find_rollback_times(copies)
    containers, tips = dict[DataCopy, DataCopy](), list[DataCopy]()
    for copy in sorted(copies, key=rank, reverse=True):
        containers[copy] = next((tip for tip in tips if _have_common_history(copy, tip, rollback_times)), copy)
        if containers[copy] is copy:
            tips.append(copy)
    return containers


def _find_copies_of_earlier_logs(copies: Iterable[DataCopy]) -> set[DataCopy]:
    """The copies whose raft index the cluster lacked later: a restore by hand may keep its id, but starts a new log."""
    lowest_later_index, earlier_copies = math.inf, set[DataCopy]()
    for copy in _most_recent_first(copies):
        if copy.raft_index > lowest_later_index and copy.is_stored:
            earlier_copies.add(copy)
        elif copy.kind == "backup" or copy.cluster_revision is not None:
            lowest_later_index = min(lowest_later_index, copy.raft_index)
    return earlier_copies


def _have_common_history(copy: DataCopy, other: DataCopy, rollback_times: Mapping[DataCopy, float]) -> bool:
    """Whether nothing contradicts that one of two copies of an etcd cluster is an earlier state of the other."""
    if copy.hash and copy.hash == other.hash and copy.hash.revision == copy.revision == other.revision:
        return True  # also if both differ from a third copy
    if copy.is_split or other.is_split:
        return False
    if copy.hash and copy.hash.contradicts(other.hash):
        return False
    earlier, later = (copy, other) if copy.time <= other.time else (other, copy)
    return later.time < rollback_times.get(earlier, math.inf)


def _find_rollback_times(copies: Iterable[DataCopy]) -> dict[DataCopy, float]:
    """For each copy whose revision the cluster lacked later: the first time at which it did.

    The revision of a cluster never decreases by itself. A member without a quorum shows nothing: it may be behind.
    """
    rollback_times, highest_first = dict[DataCopy, float](), list[tuple[int, int, DataCopy]]()
    for index, copy in enumerate(sorted(copies, key=lambda copy: (copy.time, copy.revision))):
        if copy.cluster_revision is not None and not copy.is_split:
            while highest_first and highest_first[0][2].revision > copy.cluster_revision:
                rollback_times[heapq.heappop(highest_first)[2]] = copy.time
        heapq.heappush(highest_first, (-copy.revision, index, copy))
    return rollback_times
