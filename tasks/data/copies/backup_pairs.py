"""Which backups still have to be compared with the next one. Pure.

If all members are reset to images, the last backup before that has the only copy of the lost writes. Once the cluster
has passed its revision and compacted it, only the keys in the next backup show that. So each backup is compared with
the next one (:mod:`.key_comparison`), and gets a mark with the result. One without a mark is compared by a later run.
"""

from typing import NamedTuple

from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.stored_copies import StoredCopies
from tasks.data.snapshots.format.marks import Equal, Split


class BackupPair(NamedTuple):
    """A backup, and the next one that presumably contains it.

    Args:
        is_due: Whether the machine that takes the backups can compare them. Retention keeps the earlier one only then:
            otherwise it would keep all.
        is_unchanged: Whether the manifests show that both have the same data, as in an idle cluster.
    """

    earlier: DataCopy
    later: DataCopy
    is_due: bool
    is_unchanged: bool


def are_of_one_timeline(first: DataCopy, second: DataCopy) -> bool:
    """Whether two copies are of the same etcd cluster, and not known to be separated by a restore."""
    return first.cluster_id == second.cluster_id and len({first.timeline, second.timeline} - {0}) <= 1


def list_uncompared_pairs(inventory: Inventory, stored: StoredCopies) -> list[BackupPair]:
    """Return the pairs about which neither a mark nor their manifests say anything, the newest first."""
    return [pair for pair in list_unmarked_pairs(inventory, stored) if not pair.is_unchanged]


def list_unmarked_pairs(inventory: Inventory, stored: StoredCopies) -> list[BackupPair]:
    """Return the pairs without a recorded result, the newest first.

    Left out are backups that the operator has given up, and those next to a known difference: the backup that differs
    is kept, and each one before it would only become another head of the same history.
    """
    backups = [copy for copy in inventory.undecided if copy.kind == "backup" and not copy.is_replayed]
    pairs, successors_by_cluster = [], dict[str, list[DataCopy]]()
    for earlier in sorted(backups, key=lambda copy: (copy.time, copy.name), reverse=True):
        successors = successors_by_cluster.setdefault(earlier.cluster_id, [])  # the next one is last
        while successors and successors[-1].revision < earlier.revision:  # as from a member without a quorum
            successors.pop()
        if successors and _lacks_comparison(earlier, successors[-1], stored):
            pairs.append(_describe_pair(earlier, successors[-1], stored))
        successors.append(earlier)
    return pairs


def _describe_pair(earlier: DataCopy, later: DataCopy, stored: StoredCopies) -> BackupPair:
    first, second = stored.entries[earlier.name], stored.entries[later.name]
    is_due = bool(second.manifest.is_comparable) and not first.is_key_missing and not second.is_key_missing
    has_same_hash = (
        earlier.hash is not None and earlier.hash == later.hash and earlier.hash.revision >= earlier.revision
    )
    return BackupPair(earlier, later, is_due, has_same_hash or first.manifest.db_sha256 == second.manifest.db_sha256)


def _lacks_comparison(earlier: DataCopy, later: DataCopy, stored: StoredCopies) -> bool:
    if earlier.difference or later.difference or not are_of_one_timeline(earlier, later):
        return False
    if stored.entries[later.name].manifest.is_comparable is None:
        return False
    # Once the cluster has refuted a difference by its hash, the same later backup must not start it again.
    return not any(
        isinstance(mark, Split) or (isinstance(mark, Equal) and mark.compared_with)
        for mark in stored.marks[earlier.name]
    )
