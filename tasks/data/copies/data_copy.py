"""One copy of a cluster's data, with all that is known about it. Pure."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Literal, NamedTuple

from tasks.base.copy_id import CopyId
from tasks.base.output.units import plural
from tasks.base.overrides import Override
from tasks.data.snapshots.format.marks import RecordedDifferenceKind
from tasks.machines.etcd.members import HashKV
from tasks.machines.timelines.record import EMPTY_REVISION, TimelineSource

#: Where a copy is. Of copies with the same data, the first is the best one to restore. ``backup``: a scheduled or
#: manual snapshot. ``snapshot``: any other. ``member``: a running etcd. ``prepared``: a directory that etcd never used.
CopyKind = Literal["backup", "snapshot", "member", "directory", "prepared"]


class Difference(NamedTuple):
    """Proof that a copy is no earlier state of the etcd cluster whose id it has.

    Args:
        kind: ``hash``: another copy had other data at the same revision. ``revision``: the cluster had a lower revision
            later. ``lease``: the cluster lacked its witness. ``outvoted``: it is the data of one member, and a majority
            had another hash. ``served-alone``: its member runs as a separate cluster with the same id.
        since: Unix time. The proof says nothing about copies from before it.
        cluster_revision: For the kind ``revision``: the one that the cluster had.
    """

    kind: RecordedDifferenceKind | Literal["lease", "served-alone"]
    since: float = -math.inf
    cluster_revision: int = 0

    @property
    def explanation(self) -> str:
        """What was seen, as a sentence about the copy."""
        if self.kind == "revision":
            return f"the cluster later had only revision {self.cluster_revision}"
        if self.kind == "lease":
            return "the cluster lacks the lease of this backup: it was reset, unless that lease was only revoked"
        if self.kind == "outvoted":
            return "OUTVOTED by the majority of the members, so it is damaged, unless those were reset"
        if self.kind == "served-alone":
            return "its member serves as a cluster of its own"
        return "it differs from the cluster's other data at the same revision"


@dataclass(frozen=True)
class DataCopy:
    """One copy of the data.

    Args:
        cluster_id: etcd's id of the cluster that wrote it; empty if unknown.
        timeline: Number of its timeline; 0 if unknown.
        revision: It has all writes up to this one; 0 if it was not read.
        time: Unix time at which it had that revision.
        cluster_revision: If a quorum confirmed that it was up to date: the cluster had at most this revision then.
        hash: The one that came with it, in a manifest or when its directory was read.
        other_hashes: The hashes that this run has read from it, to compare it with other copies.
        keys: Number of live keys; None if unknown.
        supersedable_since: A restore or a confirmation after this Unix time supersedes it; infinite if it is in use.
        difference: None unless it was seen to differ from the cluster that it has the id of.
        continued_by: Ids of the other etcd clusters that were seen to have its data, after a restore by hand.
        host: Name of the member or host that has it; empty for a snapshot.
        source: For a snapshot: the name of the member, or the ``HOST:PATH``, that it was taken of.
        taken_at: For a snapshot, the Unix time at which it was taken.
        is_left_behind: Whether it is a directory whose member was replaced or removed.
        lacks_log: Whether it is a directory whose log can't be replayed to its end; the log may have had more.
        raft_index: It has applied at least this entry of its cluster's log; 0 if unknown. Changes of users, roles and
            leases create no revision, so only this orders copies with the same one.
        has_corrupt_alarm: Whether it is a snapshot of a member that was rebuilt during a CORRUPT alarm.
        witness_lease: For a backup, the id of its witness (:mod:`.witnesses`); empty if it has none.

    Once a restore has compared it with the data that it restores (:mod:`.restored_data`):
        common_revision: That data has all its writes up to this one; 0 if that is unknown.
        is_assumed: Whether this follows only from revisions and times, since hashes can't be compared.
        history: The same for copies of which one contains the others.
        equal_group: The same for members that followed one leader, and had equal hashes; otherwise empty.
        snapshot: Name of a snapshot that was verified to have its data; empty if there is none.
    """

    name: CopyId
    kind: CopyKind
    cluster_id: str
    timeline: int
    revision: int
    time: float
    cluster_revision: int | None = None
    hash: HashKV | None = None
    other_hashes: frozenset[HashKV] = frozenset()
    keys: int | None = None
    supersedable_since: float = math.inf
    difference: Difference | None = None
    continued_by: frozenset[str] = frozenset()
    host: str = ""
    source: str = ""
    taken_at: float = 0.0
    is_left_behind: bool = False
    lacks_log: bool = False
    raft_index: int = 0
    has_corrupt_alarm: bool = False
    witness_lease: str = ""

    common_revision: int = 0
    is_assumed: bool = False
    history: str = ""
    equal_group: str = ""
    snapshot: str = ""

    def __hash__(self) -> int:
        """Names are unique in an inventory, which would otherwise spend much of its time hashing all fields."""
        return hash(self.name)

    @property
    def is_stored(self) -> bool:
        """Whether it is in a store."""
        return self.kind in ("backup", "snapshot")

    @property
    def is_replayed(self) -> bool:
        """Whether it is a snapshot with the changes that are stored after it, which are only those of keys."""
        return self.is_stored and bool(self.name.revision_text)

    @property
    def is_in_use(self) -> bool:
        """Whether a member runs on it, or would be started on it."""
        return self.supersedable_since == math.inf

    @property
    def is_serving(self) -> bool:
        """Whether it stands for the cluster that serves clients now."""
        return self.kind == "member" and self.cluster_revision is not None

    @property
    def is_outvoted(self) -> bool:
        """Whether it is the data of one member, from which a majority of the members differed."""
        return self.difference is not None and self.difference.kind == "outvoted"

    @property
    def has_other_hash(self) -> bool:
        """Whether it was seen to differ in a way that a damaged member explains, and not only a reset."""
        return self.difference is not None and self.difference.kind not in ("revision", "lease")

    @property
    def has_lost_writes(self) -> bool:
        """Whether the restored data lacks any of its writes, or may lack them."""
        return self.revision > max(self.common_revision, EMPTY_REVISION)

    @property
    def has_uncompared_writes(self) -> bool:
        """Whether the restored data is only assumed to have some of its writes."""
        return self.is_assumed and self.common_revision > EMPTY_REVISION

    @property
    def hashes(self) -> frozenset[HashKV]:
        """All of its hashes that are known."""
        return self.other_hashes | {self.hash} if self.hash else self.other_hashes

    def is_source_of_restore(self, source: TimelineSource) -> bool:
        """Whether it is the snapshot that a restore has taken its data from, or in which it has stored that data."""
        if not self.is_stored or source.kind != "directory":
            return self.is_stored and self.name == source.name
        is_of_member = self.source in (source.name, source.copy_id.host)
        return is_of_member and (self.timeline, self.revision) == (source.timeline, source.revision)

    def with_hashes(self, *hashes: HashKV | None) -> DataCopy:
        """Return the copy with further hashes that were read from it; None stands for one that could not be."""
        return replace(self, other_hashes=self.other_hashes.union(filter(None, hashes)))

    @property
    def restore_options(self) -> tuple[str, ...]:
        """The options with which a restore takes it."""
        overrides = ("--accept", Override.CORRUPT) if self.has_corrupt_alarm else ()
        return "--snapshot" if self.is_stored else "--from-data-dir", self.name, *overrides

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


def describe_copies(copies: Iterable[DataCopy]) -> str:
    """List copies with their times, revisions and numbers of keys, for a message."""
    return "; ".join(copy.description for copy in copies)
