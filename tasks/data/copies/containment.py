"""Whether one copy has all writes of another, and which answer is enough for which decision. Pure.

Unless one copy was made from the other, only equal hashes prove it, and etcd has those only for copies that were
compacted at the same revision. Kubernetes compacts every five minutes. So the usual answer is a presumption, from
cluster ids, revisions and times. It is wrong only if the history was split, as when all machines are reset to images,
and neither a lower revision nor the missing lease of a backup has shown that (:mod:`.witnesses`).
"""

from enum import Enum, auto

from tasks.data.copies.data_copy import DataCopy
from tasks.machines.etcd.members import HashKV


class Containment(Enum):
    """The result of :func:`compare_copies`."""

    #: It was shown to have all writes of the other copy.
    CONTAINS = auto()
    #: It is a later state of the same cluster, and nothing contradicts that.
    PRESUMABLY_CONTAINS = auto()
    #: It has a lower revision in the same cluster, and may be an earlier state of the other copy.
    BEHIND = auto()
    #: It was shown that neither copy is an earlier state of the other.
    DIVERGED = auto()
    #: They belong to different etcd clusters, whose revisions say nothing about each other.
    UNKNOWN = auto()


class Purpose(Enum):
    """What is done with a copy because another one contains it."""

    #: It is no head. So a restore and ``latest`` pass over it, retention does not keep it as a head, and
    #: check-cluster and backups don't report it as missing.
    PASS_OVER = auto()
    #: Its member is rebuilt although no store accepts it. The directory stays on its host.
    KEEP_ONLY_ON_HOST = auto()
    #: Its directory is replaced or deleted without being stored as a snapshot.
    SKIP_STORING = auto()
    #: The snapshot of a rebuilt member needs neither a pin nor a mark.
    STORE_WITHOUT_WARNING = auto()
    #: A restore says that it loses none of its writes.
    SAY_NOTHING_LOST = auto()
    #: The copy that contains outvoted data differs from the majority, too.
    SHARE_DIFFERENCE = auto()
    #: A recorded difference ends without a decision of the operator.
    END_DIFFERENCE = auto()
    #: The backup counts as continued, although it has no witness, or the cluster lacks that.
    CONTINUE_WITHOUT_WITNESS = auto()


_PROOF = frozenset({Containment.CONTAINS})
_PROOF_OR_PRESUMPTION = frozenset({Containment.CONTAINS, Containment.PRESUMABLY_CONTAINS})

#: The results that are enough for each purpose.
SUFFICIENT_RESULTS = {
    Purpose.PASS_OVER: _PROOF_OR_PRESUMPTION,
    Purpose.KEEP_ONLY_ON_HOST: _PROOF_OR_PRESUMPTION,
    Purpose.SKIP_STORING: _PROOF,
    Purpose.STORE_WITHOUT_WARNING: _PROOF,
    Purpose.SAY_NOTHING_LOST: _PROOF,
    Purpose.SHARE_DIFFERENCE: _PROOF,
    Purpose.END_DIFFERENCE: _PROOF,
    Purpose.CONTINUE_WITHOUT_WITNESS: _PROOF,
}


def is_enough(result: Containment, purpose: Purpose) -> bool:
    """Whether the result of a comparison allows a decision."""
    return result in SUFFICIENT_RESULTS[purpose]


def contains(container: DataCopy, copy: DataCopy, purpose: Purpose) -> bool:
    """Whether ``container`` has all writes of ``copy``, as certainly as the purpose requires."""
    return is_enough(compare_copies(container, copy), purpose)


def compare_copies(container: DataCopy, copy: DataCopy) -> Containment:
    """Return whether ``container`` has all writes of ``copy``. The first rule that applies decides.

    It reads nothing: hashes and recorded differences count as far as the two copies have them. Take the copies from an
    inventory, which adds what all other copies show about them.
    """
    if container.name == copy.name:
        return Containment.CONTAINS

    hash_pairs = [(own, other) for own in container.hashes for other in copy.hashes if are_comparable(own, other)]
    if any(own != other for own, other in hash_pairs):
        return Containment.DIVERGED
    if copy.revision and any(other.revision >= copy.revision for _, other in hash_pairs):
        return Containment.CONTAINS
    if _is_snapshot_of(container, copy):
        return Containment.CONTAINS

    if _is_separated(copy, container) or _is_separated(container, copy):
        return Containment.DIVERGED
    if container.cluster_id != copy.cluster_id and container.cluster_id not in copy.continued_by:
        return Containment.UNKNOWN
    if container.revision < copy.revision:
        return Containment.BEHIND
    return Containment.PRESUMABLY_CONTAINS


def are_comparable(first: HashKV | None, second: HashKV | None) -> bool:
    """Whether two hashes cover the same revisions, so that they are equal if, and only if, the data is."""
    if first is None or second is None:
        return False
    return (first.revision, first.compact_revision) == (second.revision, second.compact_revision)


def _is_snapshot_of(container: DataCopy, copy: DataCopy) -> bool:
    """Whether ``container`` was made from ``copy``, which has not changed since; that needs no hash."""
    if container.is_replayed:
        return container.name.snapshot_id == copy.name
    if container.kind != "snapshot":
        return False
    if copy.kind == "member":
        has_same_position = (container.revision, container.raft_index) == (copy.revision, copy.raft_index)
        return (container.source, container.cluster_id) == (copy.host, copy.cluster_id) and has_same_position
    return container.source == copy.name and not copy.is_in_use and container.taken_at > copy.time


def _is_separated(copy: DataCopy, other: DataCopy) -> bool:
    """Whether ``copy`` was seen to differ from its cluster, and ``other`` is a state of that cluster since then."""
    if copy.difference is None or other.cluster_id != copy.cluster_id:
        return False
    return other.time >= copy.difference.since
