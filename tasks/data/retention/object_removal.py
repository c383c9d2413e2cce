"""Remove the objects of many snapshots with few requests, in the order that :mod:`.snapshot_removal` explains."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile

from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import mark_key_prefix
from tasks.data.snapshots.stores.base import SnapshotStore, collect_listing
from tasks.errors import StoreError
from tasks.machines.plans.model import PlainAction

#: A pin that is set while its snapshot's batch is being removed comes too late, so a batch must not take long.
_SNAPSHOTS_PER_BATCH = 100
#: For more snapshots than this, one listing of all marks near them is cheaper than one for each.
_MAX_SEPARATE_LISTINGS = 5


@dataclass(frozen=True)
class RemoveStoreObjects(PlainAction):
    """Remove a snapshot, or orphaned objects of one; or old changes, with ``changes`` as the snapshot."""

    snapshot: str
    keys: tuple[str, ...]  # those before the manifest are removed before it, and the others after it
    bytes: int


def remove_objects(store: SnapshotStore, removals: Sequence[RemoveStoreObjects]) -> Iterator[str]:
    """Apply removals, and yield the ``snapshot`` of each that is complete; may be repeated.

    A snapshot is kept if it has got a mark (such as a pin) or a manifest since the plan was made.

    Raises:
        StoreError: The store failed, possibly halfway; each manifest that is left still has its data.
    """
    for start in range(0, len(removals), _SNAPSHOTS_PER_BATCH):
        yield from _remove_batch(store, _select_unchanged(store, removals[start : start + _SNAPSHOTS_PER_BATCH]))


def _select_unchanged(store: SnapshotStore, removals: Sequence[RemoveStoreObjects]) -> list[RemoveStoreObjects]:
    without_new_manifest = [
        removal
        for removal in removals
        if manifest_key(removal.snapshot) in removal.keys or store.head(manifest_key(removal.snapshot)) is None
    ]
    prefixes = [mark_key_prefix(removal.snapshot) for removal in without_new_manifest]
    if len(prefixes) > _MAX_SEPARATE_LISTINGS:
        prefixes = [_common_prefix(prefixes)]  # a listing's prefix may end in the middle of an id
    listed_keys = {info.key for prefix in prefixes for info in collect_listing(store.list(prefix))}
    changed_ids = {key.split("/")[1] for key in listed_keys.difference(*(removal.keys for removal in removals))}
    return [removal for removal in without_new_manifest if removal.snapshot not in changed_ids]


def _common_prefix(texts: Sequence[str]) -> str:
    shared_columns = takewhile(lambda column: len(set(column)) == 1, zip(*texts, strict=False))
    return "".join(column[0] for column in shared_columns)


def _remove_batch(store: SnapshotStore, removals: Sequence[RemoveStoreObjects]) -> Iterator[str]:
    ended_pins, manifests, removed_keys = list[str](), list[str](), set[str]()
    for removal in removals:
        store.record.forget(removal.snapshot)
        if (manifest := manifest_key(removal.snapshot)) in removal.keys:
            ended_pins += removal.keys[: removal.keys.index(manifest)]
            manifests.append(manifest)
    store.delete_all(ended_pins, removed_keys.add)
    refusal = None
    try:
        store.delete_all(manifests, removed_keys.add)
    except StoreError as error:
        if error.transient:
            raise
        refusal = error  # it may last, and must not leave the data of the other snapshots behind
    remaining_manifests = set(manifests) - removed_keys
    unlisted = [removal for removal in removals if manifest_key(removal.snapshot) not in remaining_manifests]
    store.delete_all([key for removal in unlisted for key in removal.keys if key not in removed_keys])
    yield from (removal.snapshot for removal in unlisted)
    if refusal:
        raise refusal
