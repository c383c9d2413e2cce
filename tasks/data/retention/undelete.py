"""Recover snapshots that were deleted or damaged in a store that keeps earlier versions.

A recovery deletes nothing: the first version of each object becomes the current one again, data first and the manifest
last, so an interrupted run leaves no incomplete snapshot. Running it again recovers the rest.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from tasks.base.config.backup_age import is_future_dated
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.config.snapshots import RetentionSettings
from tasks.base.copy_id import shorten_snapshot_id
from tasks.base.messages import Command, Message
from tasks.base.output.units import format_size, plural
from tasks.data.copies.retention import assess_snapshots
from tasks.data.copies.retention_rules import decide_retention
from tasks.data.snapshots import Catalog, CatalogEntry, ChangeSegment, Repository, StorePhase
from tasks.data.snapshots.catalog import find_deleted_changes, find_recoverable_snapshots, read_original_catalog
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.errors import EtcdFlowsError, InputError, StoreError
from tasks.machines.plans.model import PlainAction, Plan, Step, make_plan


@dataclass(frozen=True)
class UndeleteStoreObjects(PlainAction):
    """Make the first versions of a snapshot's objects, or of changes, the current ones."""

    keys: tuple[str, ...]  # in the order of recovery; the manifest comes last
    trusted_keys: str | None  # they decide which version is the first, see SnapshotStore.originals


@dataclass(frozen=True)
class DeletedSnapshots:
    """Snapshots that one store can recover."""

    store: str
    chosen: tuple[CatalogEntry, ...]  # to recover, the newest first
    objects: dict[str, tuple[str, ...]]  # keys next to their manifests, by the snapshot's id
    older: int = 0  # number of other deleted snapshots, which retention does not keep
    changes: tuple[ChangeSegment, ...] = ()  # to recover: those after the newest snapshot
    trusted_keys: str | None = None  # the keys with which they were found


def review_deleted_snapshots(repository: Repository, named: Collection[str]) -> tuple[Plan, dict[str, EtcdFlowsError]]:
    """Return :func:`plan_undelete` for the stores that can be read, and the errors of the others by name."""
    cluster, now = repository.cluster, datetime.now(UTC)
    deletions, errors = list[DeletedSnapshots](), dict[str, EtcdFlowsError](repository.failed)
    for catalog in repository.catalogs:
        store, retention = repository.stores[catalog.store], cluster.snapshots.get_store_retention(catalog.store)
        try:
            deletions.append(find_snapshots_to_undelete(store, catalog, cluster.name, retention, now, named))
        except StoreError as error:
            errors[catalog.store] = error
    return plan_undelete(cluster.name, deletions, named), errors


def find_snapshots_to_undelete(
    store: SnapshotStore,
    catalog: Catalog,
    cluster_name: str,
    settings: RetentionSettings,
    now: datetime,
    named: Collection[str],
) -> DeletedSnapshots:
    """Find what to recover: the snapshots that retention would keep, and the changes after them; or the named ones.

    Args:
        named: Ids, or their ends; all that retention keeps if there are none.
    """
    history, originals = store.originals(), read_original_catalog(store, cluster_name, catalog.trusted_keys)
    if history is None or originals is None:
        return DeletedSnapshots(store.name, (), {})
    recoverable = find_recoverable_snapshots(catalog, originals, older=True)
    if named:
        chosen = tuple(entry for entry in recoverable if {entry.id, shorten_snapshot_id(entry.id)} & {*named})
    else:
        intact = [entry for entry in catalog.entries if not entry.invalid_reason]
        lost = find_recoverable_snapshots(catalog, originals)  # others dated in the future were removed for that reason
        recoverable = tuple(entry for entry in recoverable if entry in lost or not is_future_dated(entry.taken_at, now))
        entries = sorted((*intact, *recoverable), key=lambda entry: entry.taken_at, reverse=True)
        candidates = assess_snapshots(replace(catalog, entries=tuple(entries), ignored=()), (), settings, now)
        kept_ids = decide_retention(candidates, settings, now).ids_to_keep
        chosen = tuple(entry for entry in recoverable if entry.id in kept_ids)
    objects = {entry.id: tuple(info.key for info in originals.objects.get(entry.id, ())) for entry in chosen}
    if named:
        return DeletedSnapshots(store.name, chosen, objects, trusted_keys=catalog.trusted_keys)
    after_recovery = sorted((*chosen, *intact), key=lambda entry: entry.taken_at, reverse=True)
    changes = find_deleted_changes(replace(catalog, entries=tuple(after_recovery)), history)
    return DeletedSnapshots(store.name, chosen, objects, len(recoverable) - len(chosen), changes, catalog.trusted_keys)


def plan_undelete(cluster_name: str, deleted_by_store: Iterable[DeletedSnapshots], named: Collection[str] = ()) -> Plan:
    """Plan the recovery; each step is a snapshot, its host is the store.

    Raises:
        InputError: No store can recover one of the named snapshots.
    """
    deleted_by_store = list(deleted_by_store)
    known_ids = {entry.id for deleted in deleted_by_store for entry in deleted.chosen}
    for snapshot_id in named:
        if snapshot_id not in {*known_ids, *map(shorten_snapshot_id, known_ids)}:
            raise InputError(
                f"no store has a deleted version of snapshot {snapshot_id[:60]!r}",
                remedy=Message(Command("snapshots undelete", "--plan").in_backticks, " lists what can be recovered"),
            )
    notes = [
        f"{deleted.store}: not recovered: {plural(deleted.older, 'deleted snapshot')} that no rule keeps; to "
        "recover one, "
        "give its id"
        for deleted in deleted_by_store
        if deleted.older
    ]
    return make_plan(
        "undelete",
        cluster_name,
        [StorePhase("recover-store", "recover snapshots", tuple(_undelete_steps(deleted_by_store)), _recover_in_store)],
        notes,
    )


def _recover_in_store(store: SnapshotStore, steps: tuple[Step, ...]) -> Iterator[str]:
    for step in steps:
        apply_undelete_step(store, step)
        yield step.name


def apply_undelete_step(store: SnapshotStore, step: Step) -> None:
    """Apply one step of :func:`plan_undelete`; may be repeated.

    Raises:
        StoreError: The store failed, or keeps no earlier versions.
    """
    action = step.action
    assert isinstance(action, UndeleteStoreObjects)  # noqa: S101 - plans of this module have no other
    originals = store.originals(action.trusted_keys)
    if originals is None:
        raise StoreError(
            f"store {store.name} keeps no earlier versions",
            state="nothing was changed",
            remedy="restore from another store; turn on versioning of this bucket for the future",
        )
    for key in action.keys:
        originals.recover(key)


def _undelete_steps(deleted_by_store: Iterable[DeletedSnapshots]) -> Iterable[Step]:
    for deleted in deleted_by_store:
        for entry in deleted.chosen:
            keys = (*deleted.objects[entry.id], manifest_key(entry.id))
            summary = f"recover snapshot {entry.id} ({format_size(entry.manifest.object_bytes)}, {entry.kind})"
            action = UndeleteStoreObjects(keys, deleted.trusted_keys)
            yield Step(deleted.store, entry.id, summary, action, why="deleted or damaged in the store")
        if deleted.changes:
            until, total = (
                RecoveryTarget(time=deleted.changes[-1].ended),
                sum(segment.bytes for segment in deleted.changes),
            )
            summary = f"recover the changes after the newest snapshot, until {until} ({format_size(total)})"
            action = UndeleteStoreObjects(tuple(segment.key for segment in deleted.changes), deleted.trusted_keys)
            yield Step(deleted.store, "changes", summary, action, why="deleted in the store")
