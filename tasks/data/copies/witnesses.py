"""Which backups the cluster has yet to be asked about, and which could not be compared with the next one. Pure.

If all members are reset to images, the last backup before that has the only copy of the lost writes. Once the cluster
has passed its revision and compacted it, neither revisions nor hashes show that. So each backup leaves a *witness*: a
lease that is granted once the snapshot has started. A cluster that has it has gone through that backup's history.

That is a position in the log, not the data. So it counts only within one etcd cluster and timeline, and only where
:func:`~tasks.data.copies.containment.compare_copies` presumes containment: it never overrules a hash.

When the cluster has the witnesses of a backup and of a later one, the earlier backup is marked as *continued*. From
then on, the later witness stands for both, and the earlier one may be revoked.
"""

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta
from typing import NamedTuple

from tasks.data.copies.containment import Purpose, contains
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.marks import make_compared_mark
from tasks.data.copies.stored_copies import StoredCopies
from tasks.data.snapshots.format.marks import Equal, Mark, Split

#: How long a backup without a witness is kept if the next one has none, either: otherwise, all of them would stay.
_KEEP_WITHIN_GAP = timedelta(days=30)


class Witness(NamedTuple):
    """The lease that stands for a backup which is not continued yet.

    Args:
        is_expected: Whether its absence is news; not if a comparison of that backup is recorded already.
    """

    backup: DataCopy
    lease_id: str
    is_expected: bool


class BackupPair(NamedTuple):
    """A backup that is not continued, and the next one that presumably contains it."""

    earlier: DataCopy
    later: DataCopy


def list_witnesses(inventory: Inventory, stored: StoredCopies, current: DataCopy) -> list[Witness]:
    """Return the witnesses that count for a cluster or its new backup, and that are still needed; the newest first."""
    witnesses = []
    for backup in _list_backups(inventory):
        if _are_of_one_timeline(backup, current) and (lease_id := _find_lease(backup.name, stored)):
            results = (mark for mark in stored.marks[backup.name] if isinstance(mark, Split | Equal))
            is_expected = all(isinstance(mark, Equal) and mark.compared_with for mark in results)
            witnesses.append(Witness(backup, lease_id, is_expected))
    return witnesses


def list_continuation_marks(
    inventory: Inventory, stored: StoredCopies, witnessed_names: Collection[str], now: datetime
) -> Iterator[Mark]:
    """Yield a mark for each backup that a later one is now known to continue.

    Args:
        witnessed_names: The backups whose witnesses the cluster was just seen to have.
    """
    witnessed = [backup for backup in _list_backups(inventory) if backup.name in witnessed_names]
    later_names = {
        backup.name: witnessed[0].name for backup in witnessed[1:] if contains(witnessed[0], backup, Purpose.PASS_OVER)
    }
    for earlier, later in _list_pairs(inventory, stored):
        loses_witness = _find_lease(earlier.name, stored) and later.name not in witnessed_names
        if not loses_witness and _is_proved(BackupPair(earlier, later), stored):
            later_names.setdefault(earlier.name, later.name)
    return (make_compared_mark(stored.entries[name].manifest, now, later) for name, later in later_names.items())


def list_gaps(inventory: Inventory, stored: StoredCopies) -> list[BackupPair]:
    """Return the pairs between which a reset would never be noticed, and that have a witness again; newest first."""
    return [
        pair
        for pair in _list_pairs(inventory, stored)
        if stored.leases[pair.later.name] and not stored.leases[pair.earlier.name] and not _is_proved(pair, stored)
    ]


def find_uncompared_ids(inventory: Inventory, stored: StoredCopies, now: datetime) -> Iterator[str]:
    """Yield the backups that retention keeps, since the cluster may have been reset before the next one."""
    for pair in _list_pairs(inventory, stored):
        is_last_of_gap = bool(stored.leases[pair.later.name])
        is_recent = pair.later.time > (now - _KEEP_WITHIN_GAP).timestamp()
        if _find_lease(pair.earlier.name, stored) or ((is_last_of_gap or is_recent) and not _is_proved(pair, stored)):
            yield pair.earlier.name


def _list_backups(inventory: Inventory) -> list[DataCopy]:
    """Those that the operator has not given up, the newest first."""
    backups = (copy for copy in inventory.undecided if copy.kind == "backup" and not copy.is_replayed)
    return sorted(backups, key=lambda copy: (copy.time, copy.name), reverse=True)


def _are_of_one_timeline(first: DataCopy, second: DataCopy) -> bool:
    """Whether two copies are of the same etcd cluster, and not known to be separated by a restore."""
    return first.cluster_id == second.cluster_id and len({first.timeline, second.timeline} - {0}) <= 1


def _find_lease(snapshot_id: str, stored: StoredCopies) -> str | None:
    """The lease that a backup still needs: its own, or that of a later backup which has continued it and is damaged."""
    while later_ids := _list_continuing_ids(snapshot_id, stored):
        if any(later_id in stored.entries or later_id not in stored.leases for later_id in later_ids):
            return None
        snapshot_id = max(later_ids)
    return stored.leases[snapshot_id]


def _list_continuing_ids(snapshot_id: str, stored: StoredCopies) -> list[str]:
    return [mark.compared_with for mark in stored.marks[snapshot_id] if isinstance(mark, Equal) and mark.compared_with]


def _list_pairs(inventory: Inventory, stored: StoredCopies) -> Iterator[BackupPair]:
    """Without the pairs next to a known difference: the backup that differs is kept, and stands for those before it."""
    successors_by_cluster = dict[str, list[DataCopy]]()
    for earlier in _list_backups(inventory):
        successors = successors_by_cluster.setdefault(earlier.cluster_id, [])  # the next one is last
        while successors and successors[-1].revision < earlier.revision:  # as from a member without a quorum
            successors.pop()
        if successors and _lacks_comparison(earlier, successors[-1], stored):
            yield BackupPair(earlier, successors[-1])
        successors.append(earlier)


def _lacks_comparison(earlier: DataCopy, later: DataCopy, stored: StoredCopies) -> bool:
    if earlier.difference or later.difference or not _are_of_one_timeline(earlier, later):
        return False
    if _find_lease(earlier.name, stored):
        return True
    # Between the backups of a machine that compared none, retention has removed others, so a comparison has no use.
    is_expected = stored.leases[later.name] is not None or stored.entries[later.name].manifest.is_comparable
    return bool(is_expected) and not _list_continuing_ids(earlier.name, stored)


def _is_proved(pair: BackupPair, stored: StoredCopies) -> bool:
    first, second = (stored.entries[copy.name].manifest for copy in pair)
    return first.db_sha256 == second.db_sha256 or contains(pair.later, pair.earlier, Purpose.CONTINUE_WITHOUT_WITNESS)
