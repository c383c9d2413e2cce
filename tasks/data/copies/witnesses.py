"""Which backups the cluster has yet to be asked about, and which could not be compared with the next one. Pure.

If all members are reset to images, the last backup before that has the only copy of the lost writes. Once the cluster
has passed its revision and compacted it, neither revisions nor hashes show that. So each backup leaves a *witness*: a
lease that is granted once the snapshot has started. A cluster that has it has gone through that backup's history.
A lease changes no revision and no hash, needs no permission, and survives compactions.

That is a position in the log, not the data. So it counts only within one etcd cluster and timeline, and only where
:func:`~tasks.data.copies.containment.compare_copies` presumes containment: it never overrules a hash.

When the cluster has the witnesses of a backup and of a later one, the earlier backup is marked as *continued*. From
then on, the later witness stands for both, and the earlier one may be revoked.
"""

from collections.abc import Callable, Collection, Iterator
from datetime import datetime, timedelta
from typing import NamedTuple

from tasks.data.copies.containment import Purpose, contains
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.marks import make_continuation_mark
from tasks.data.copies.stored_copies import StoredCopies
from tasks.data.snapshots.format.marks import Equal, Mark, Split

#: How long a backup without a witness is kept if the next one has none, either: otherwise, all of them would stay.
_KEEP_WITHIN_GAP = timedelta(days=30)
#: Returns whether the serving cluster has the witness with this id; raises an ``EtcdFlowsError`` without an answer.
WitnessReader = Callable[[str], bool]


class Witness(NamedTuple):
    """The lease that stands for a backup. Its absence is news only if it ``is_expected``."""

    backup: DataCopy
    lease_id: str
    is_expected: bool


def list_witnesses(inventory: Inventory, stored: StoredCopies, current: DataCopy) -> Iterator[Witness]:
    """Yield the witnesses that count for a cluster or its new backup, and that are still needed; the newest first."""
    backups = [backup for backup in _list_backups(inventory) if _are_of_one_timeline(backup, current)]
    previous = next((backup for backup in backups if backup.name != current.name), None)
    for backup in backups:
        lease_id, continuation = backup.witness_lease, _find_continuation(backup, stored)
        if (
            continuation
        ):  # if no later backup is left, since it was damaged or lost, its lease still stands for this one
            lease_id = continuation.witness_lease if backup is previous else ""
        if lease_id:
            results = (mark for mark in stored.marks[backup.name] if isinstance(mark, Split | Equal))
            yield Witness(backup, lease_id, all(isinstance(mark, Equal) and mark.compared_with for mark in results))


def list_continuation_marks(
    inventory: Inventory, stored: StoredCopies, witnessed_names: Collection[str], now: datetime
) -> Iterator[Mark]:
    """Yield a mark for each backup that a later one continues, if the cluster has the witnesses with these names."""
    witnessed = [backup for backup in _list_backups(inventory) if backup.name in witnessed_names]
    newest = max(witnessed, key=lambda backup: (backup.revision, backup.raft_index), default=None)  # needs no clock
    later_by_earlier = {
        backup: newest
        for backup in witnessed
        if newest and backup != newest and contains(newest, backup, Purpose.PASS_OVER)
    }
    for earlier, later in _list_open_pairs(inventory, stored):
        if _is_proved(earlier, later, stored) and (later in witnessed or not earlier.witness_lease):
            later_by_earlier.setdefault(earlier, later)
    for earlier, later in later_by_earlier.items():
        yield make_continuation_mark(stored.entries[earlier.name].manifest, now, stored.entries[later.name].manifest)


def find_uncompared_ids(inventory: Inventory, stored: StoredCopies, now: datetime) -> Iterator[str]:
    """Yield the backups that retention keeps, since the cluster may have been reset before the next one."""
    for earlier, later in _list_open_pairs(inventory, stored):
        is_kept_for_gap = later.witness_lease or later.time > (now - _KEEP_WITHIN_GAP).timestamp()
        if earlier.witness_lease or (is_kept_for_gap and not _is_proved(earlier, later, stored)):
            yield earlier.name


def find_witnessed_ids(inventory: Inventory, stored: StoredCopies) -> set[str]:
    """Return the backups whose own witness a cluster of their timeline has to have."""
    backups = _list_backups(inventory)
    return {backup.name for backup in backups if backup.witness_lease and not _find_continuation(backup, stored)}


def _list_backups(inventory: Inventory) -> list[DataCopy]:
    """Those that the operator has not given up, the newest first."""
    backups = (copy for copy in inventory.undecided if copy.kind == "backup" and not copy.is_replayed)
    return sorted(backups, key=lambda copy: (copy.time, copy.name), reverse=True)


def _are_of_one_timeline(first: DataCopy, second: DataCopy) -> bool:
    """Whether two copies are of the same etcd cluster, and not known to be separated by a restore."""
    return first.cluster_id == second.cluster_id and len({first.timeline, second.timeline} - {0}) <= 1


def _find_continuation(backup: DataCopy, stored: StoredCopies) -> Equal | None:
    marks = (mark for mark in stored.marks[backup.name] if isinstance(mark, Equal) and mark.compared_with)
    return max(marks, key=lambda mark: mark.at, default=None)


def _list_open_pairs(inventory: Inventory, stored: StoredCopies) -> Iterator[tuple[DataCopy, DataCopy]]:
    """Each backup that is not continued, with the next one that presumably contains it."""
    successors_by_cluster = dict[str, list[DataCopy]]()
    for earlier in _list_backups(inventory):
        successors = successors_by_cluster.setdefault(earlier.cluster_id, [])  # the next one is last
        while successors and successors[-1].revision < earlier.revision:  # as from a member without a quorum
            successors.pop()
        if successors and not _find_continuation(earlier, stored) and _is_to_compare(earlier, successors[-1], stored):
            yield earlier, successors[-1]
        successors.append(earlier)


def _is_to_compare(earlier: DataCopy, later: DataCopy, stored: StoredCopies) -> bool:
    """Not next to a known difference, whose backup is kept; nor if the machine that took both has compared none."""
    if earlier.difference or later.difference or not _are_of_one_timeline(earlier, later):
        return False
    manifest = stored.entries[later.name].manifest
    return bool(earlier.witness_lease or manifest.witness_lease is not None or manifest.is_comparable)


def _is_proved(earlier: DataCopy, later: DataCopy, stored: StoredCopies) -> bool:
    is_same_file = stored.entries[earlier.name].manifest.db_sha256 == stored.entries[later.name].manifest.db_sha256
    return is_same_file or contains(later, earlier, Purpose.CONTINUE_WITHOUT_WITNESS)
