"""All copies of a cluster's data, and which of them count. Pure.

A timeline's number orders the restores that etcd-flows makes. It says nothing about a history that someone else has
split: machines that were reset to images, a member that was restored by hand, a kubelet that starts an empty etcd. So
all decisions ask one question, as with the heads of a Git repository: which copies have writes that no other copy has,
and that nobody has given up? Each copy is the first of these that applies:

1. **Superseded**: it existed when the operator decided, by a restore or by confirming the cluster's data.
2. **Outvoted**: it is the data of one member, from which a majority differed. It is probably damaged, so it is no head.
   But the majority may have been reset, so it counts until the operator has decided.
3. **Contained** in another copy, at least presumably (:func:`~tasks.data.copies.containment.compare_copies`).
4. A **head**, with two exceptions. A copy without any write is one only if there is no other. A directory that
   replace-member or remove-member has left behind is one only if it was read, and if it can be compared with another
   head, or there is no other.

``tests/unit/copies/test_inventory.py`` compares the heads with the writes that each copy really has.
"""

import heapq
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple, get_args

from tasks.base.copy_id import CopyId
from tasks.data.copies.containment import Containment, Purpose, compare_copies, contains
from tasks.data.copies.data_copy import CopyKind, DataCopy, Difference
from tasks.machines.timelines.record import EMPTY_REVISION, Timeline, timeline_start_time

_KINDS_BEST_FIRST: tuple[CopyKind, ...] = get_args(CopyKind)


class Decision(NamedTuple):
    """A restore, or the operator's confirmation of the cluster's data: it supersedes the copies that existed before.

    Args:
        time: Unix time.
        cluster_id: The id of the cluster that a restore has created, whose copies it never supersedes; empty otherwise.
    """

    time: float
    cluster_id: str = ""


class ClusterRevision(NamedTuple):
    """A cluster with a quorum had at most this revision at this Unix time, so it lacked each earlier, higher one."""

    cluster_id: str
    time: float
    revision: int


def list_restore_decisions(timelines: Iterable[Timeline]) -> set[Decision]:
    """Return the decisions that have created these timelines, all of which were committed; an adoption is none."""
    return {
        Decision(timeline_start_time(timeline.number).timestamp() + 1, timeline.etcd_id)  # numbers are rounded down
        for timeline in timelines
        if timeline.source.kind != "adopted"
    }


@dataclass(frozen=True)
class Inventory:
    """All copies of a cluster's data; the module's docstring explains the terms.

    Args:
        containers: For each copy, one that has all of its data and is in no other; that may be the copy itself. Of the
            copies in one container, the best one to restore comes first.
        heads, outvoted, superseded: The most recent first.
    """

    containers: Mapping[DataCopy, DataCopy]
    heads: tuple[DataCopy, ...]
    outvoted: tuple[DataCopy, ...]
    superseded: tuple[DataCopy, ...]

    @cached_property
    def _copies_by_name(self) -> dict[str, DataCopy]:
        return {copy.name: copy for copy in self.containers}

    @cached_property
    def undecided(self) -> tuple[DataCopy, ...]:
        """The copies that are not superseded."""
        superseded_names = {copy.name for copy in self.superseded}
        return tuple(copy for copy in self.containers if copy.name not in superseded_names)

    def get(self, name: str) -> DataCopy:
        """Return the copy with this name, which has to exist."""
        return self._copies_by_name[name]

    def find(self, name: str) -> DataCopy | None:
        """Return the copy with this name; None if there is none."""
        return self._copies_by_name.get(name)

    def find_state(self, name: str) -> DataCopy | None:
        """Like :meth:`find`, but ``ID@REVISION`` also finds the snapshot from which that state is rebuilt."""
        return self.find(name) or self.find(CopyId(name).snapshot_id)

    def contained_in(self, container: DataCopy) -> list[DataCopy]:
        """Return a head and the copies that it contains, the best one to restore first."""
        return [copy for copy, its_container in self.containers.items() if its_container.name == container.name]

    @property
    def newest_backups(self) -> list[DataCopy]:
        """The newest snapshot in each head that was read from a serving cluster, and was not given up."""
        backups = []
        for head in self.heads:
            snapshots = [copy for copy in self.contained_in(head) if copy.is_stored and copy not in self.superseded]
            backups += [copy for copy in snapshots if copy.kind == "backup" or copy.cluster_revision is not None][:1]
        return [backup for backup in backups if backup.revision > EMPTY_REVISION]

    def heads_missing_from(self, name: str) -> tuple[DataCopy, ...]:
        """Return the heads that have writes which the copy with this name lacks, or may lack."""
        heads = [head for head in self.heads if head.revision != EMPTY_REVISION]
        copy = self.find(name)
        if copy is None:
            return tuple(heads)
        return tuple(head for head in heads if self.containers[copy] != head or copy.revision != head.revision)


def explain_candidate(copy: DataCopy, inventory: Inventory) -> str:
    """Return a copy's time, revision and number of keys, and why the operator may want to choose it."""
    if copy in inventory.superseded:
        reason = "a later restore or confirmation has given it up"
    elif inventory.containers[copy] in inventory.superseded:
        reason = "its host still has it, although a later restore or confirmation has given it up"
    elif inventory.containers[copy] != copy:
        reason = "older, but it was not left behind"
    else:
        reason = explain_head(copy, [*inventory.heads, *inventory.outvoted], inventory.superseded)
    return f"{copy.details}; {reason}"


def explain_head(head: DataCopy, others: Sequence[DataCopy], given_up: Sequence[DataCopy] = ()) -> str:
    """Say why none of the other copies stands in for a head, or for an outvoted copy.

    Args:
        others: All copies that count and are shown with it; it may be among them.
        given_up: The superseded copies that may be shown with it.
    """
    reasons = ["replace-member or remove-member has left it behind"] if head.is_left_behind else []
    if head.difference:
        reasons.append(head.difference.explanation)
    elif any(other.cluster_id != head.cluster_id for other in others):
        reasons.append(f"the newest data of the etcd cluster {head.cluster_id}, while there is data of another one")
    elif any(other.revision > head.revision for other in others):
        reasons.append("the newest data that was not seen to differ from the cluster's")
    elif any(other.revision == head.revision and other.difference for other in others):
        reasons.append("it differs from another copy at the same revision")
    elif any(other.revision > head.revision for other in given_up):
        reasons.append("the newest data that was not given up")
    else:
        reasons.append("it has the highest revision")
    return ", and ".join(reasons)


def build_inventory(
    copies: Iterable[DataCopy],
    decisions: Iterable[Decision],
    now: float,
    recorded_revisions: Iterable[ClusterRevision] = (),
) -> Inventory:
    """Compare all copies, and find out which of them count.

    Args:
        copies: Each has a cluster id, a timeline, or both.
        now: Unix time. What is dated later shows only that a clock was wrong, so nothing is concluded from its time.
        recorded_revisions: The revisions from marks in the stores.
    """
    past_decisions = {decision for decision in decisions if decision.time <= now}
    past_revisions = [revision for revision in recorded_revisions if revision.time <= now]
    copies_by_cluster = dict[str, list[DataCopy]]()
    for copy in _complete_origins(list(copies)):
        dated_copy = copy if copy.time <= now else replace(copy, cluster_revision=None)
        copies_by_cluster.setdefault(copy.cluster_id, []).append(dated_copy)

    containers, superseded = dict[DataCopy, DataCopy](), set[DataCopy]()
    for cluster_id, cluster_copies in copies_by_cluster.items():
        times = (decision.time for decision in past_decisions if decision.cluster_id != cluster_id)
        decided_at = max(times, default=-math.inf)
        revisions = [revision for revision in past_revisions if revision.cluster_id == cluster_id]
        marked_copies = _share_outvoted_data(cluster_copies, decided_at)
        marked_copies = _add_different_hashes(marked_copies, decided_at)
        marked_copies = _add_lower_revisions(marked_copies, revisions)
        containers |= _find_containers(marked_copies, decided_at, now)
        superseded.update(copy for copy in marked_copies if copy.supersedable_since < decided_at)

    uncontained = [copy for copy, container in containers.items() if copy == container and copy not in superseded]
    outvoted = [copy for copy in uncontained if copy.is_outvoted]
    tips = [copy for copy in uncontained if not copy.is_outvoted]
    successors = _find_successors_in_other_clusters(tips)
    containers = {copy: successors.get(container, container) for copy, container in containers.items()}
    heads = _select_heads([tip for tip in tips if tip not in successors])
    return Inventory(containers, heads, _most_recent_first(outvoted), _most_recent_first(superseded))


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


def _share_outvoted_data(copies: Sequence[DataCopy], decided_at: float) -> list[DataCopy]:
    """Give a difference to each copy that has outvoted data, although it was not compared with the majority itself.

    The member's directory, or a second snapshot of it, is outvoted, too. A backup is not: the cluster has served that
    data, and lacks it now. Running members are left out, since an equal hash of theirs may end the difference.
    """
    outvoted = [copy for copy in copies if copy.is_outvoted and copy.supersedable_since >= decided_at]
    marked_copies = []
    for copy in copies:
        has_outvoted_data = any(contains(copy, other, Purpose.SHARE_DIFFERENCE) for other in outvoted)
        if has_outvoted_data and copy.kind != "member" and copy.difference is None:
            marked_copies.append(replace(copy, difference=Difference("hash" if copy.kind == "backup" else "outvoted")))
        else:
            marked_copies.append(copy)
    return marked_copies


def _add_different_hashes(copies: Sequence[DataCopy], decided_at: float) -> list[DataCopy]:
    """Give a difference to each copy of a cluster whose hash is not that of the most current copy at some revision.

    It then also differs from all copies that it was not compared with, such as later backups.
    """

    def rank(copy: DataCopy) -> tuple[bool, bool, bool, bool, bool, int, float]:
        counts = copy.supersedable_since >= decided_at
        is_unmarked = copy.difference is None
        return is_unmarked, counts, copy.is_serving, copy.is_in_use, not copy.is_left_behind, copy.revision, copy.time

    current_hashes, marked_copies = dict[tuple[int, int], int](), list[DataCopy]()
    for copy in sorted(copies, key=rank, reverse=True):
        own_hashes = {(hashkv.revision, hashkv.compact_revision): hashkv.hash for hashkv in copy.hashes}
        for revisions, value in own_hashes.items():
            current_hashes.setdefault(revisions, value)
        differs = any(current_hashes[revisions] != value for revisions, value in own_hashes.items())
        marked_copies.append(replace(copy, difference=Difference("hash")) if differs and not copy.difference else copy)
    return marked_copies


def _add_lower_revisions(copies: Sequence[DataCopy], recorded_revisions: Iterable[ClusterRevision]) -> list[DataCopy]:
    """Give a difference to each copy whose revision its cluster lacked later.

    The revision of a cluster never decreases by itself. A member without a quorum shows nothing: it may be behind.
    """
    cluster_revisions = list(recorded_revisions)
    for copy in copies:
        if copy.cluster_revision is not None and not copy.has_other_hash:
            cluster_revisions.append(ClusterRevision(copy.cluster_id, copy.time, copy.cluster_revision))

    marked_copies = sorted(copies, key=lambda copy: copy.time)
    highest_first, next_index = list[tuple[int, int]](), 0  # a heap of the earlier copies: -revision, and index
    for _, time, revision in sorted(cluster_revisions):
        while next_index < len(marked_copies) and marked_copies[next_index].time < time:
            heapq.heappush(highest_first, (-marked_copies[next_index].revision, next_index))
            next_index += 1
        while highest_first and -highest_first[0][0] > revision:
            _, index = heapq.heappop(highest_first)
            copy = marked_copies[index]
            marked_copies[index] = replace(copy, difference=copy.difference or Difference("revision", time, revision))
    return marked_copies


def _find_containers(copies: Sequence[DataCopy], decided_at: float, now: float) -> dict[DataCopy, DataCopy]:
    """See :attr:`Inventory.containers`; all copies are of one etcd cluster."""
    served_copies = {
        copy for copy in copies if copy.cluster_revision is not None and copy.supersedable_since >= decided_at
    }
    served_revisions = {copy.revision for copy in served_copies}
    from_earlier_logs = _find_copies_of_earlier_logs(copy for copy in copies if copy.time <= now)

    def rank(copy: DataCopy) -> tuple[int, bool, tuple[bool, bool, bool, int], bool, int, float, str]:
        # With equal revisions: what a cluster has served since a decision counts, but not data that was left behind.
        is_superseded = copy.supersedable_since < decided_at
        is_decisive = not is_superseded if copy.revision in served_revisions else is_superseded
        raft_index = 0 if copy in from_earlier_logs else copy.raft_index
        completeness = (not copy.is_left_behind, not copy.is_replayed, not copy.lacks_log, raft_index)
        kind_rank = -_KINDS_BEST_FIRST.index(copy.kind)
        return copy.revision, is_decisive, completeness, copy in served_copies, kind_rank, copy.time, copy.name

    containers, tips = dict[DataCopy, DataCopy](), list[DataCopy]()
    for copy in sorted(copies, key=rank, reverse=True):
        containers[copy] = copy
        if copy.is_outvoted:  # it must neither hide another copy, nor be hidden
            continue
        containers[copy] = next((tip for tip in tips if contains(tip, copy, Purpose.PASS_OVER)), copy)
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


def _find_successors_in_other_clusters(tips: Iterable[DataCopy]) -> dict[DataCopy, DataCopy]:
    """Map each snapshot that was restored by hand to the newest copy of the cluster that has its data now."""
    successors, later_tips = dict[DataCopy, DataCopy](), list[DataCopy]()
    for tip in _most_recent_first(tips):
        candidates = [later for later in later_tips if later.cluster_id != tip.cluster_id and not later.is_left_behind]
        successor = next((later for later in candidates if contains(later, tip, Purpose.PASS_OVER)), None)
        if successor and tip.is_stored:
            successors[tip] = successors.get(successor, successor)
        later_tips.append(tip)
    return successors


def _select_heads(tips: Sequence[DataCopy]) -> tuple[DataCopy, ...]:
    """Apply the two exceptions of the module's docstring to the copies that no other contains."""
    with_writes = [tip for tip in tips if tip.revision != EMPTY_REVISION]
    heads = [tip for tip in with_writes if not tip.is_left_behind]
    left_behind = [tip for tip in with_writes if tip.is_left_behind and tip.revision]
    if heads:
        left_behind = [
            directory
            for directory in left_behind
            if any(compare_copies(head, directory) != Containment.UNKNOWN for head in heads)
        ]
    empty_copies = _most_recent_first(tip for tip in tips if tip.revision == EMPTY_REVISION)
    return _most_recent_first([*heads, *left_behind]) or empty_copies[:1]
