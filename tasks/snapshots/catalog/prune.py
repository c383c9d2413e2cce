"""Remove snapshots, and recover those that were deleted or damaged in a store that keeps earlier versions.

A snapshot's manifest is removed first, then its data, marks and bundle: an interrupted removal leaves nothing that
looks like a complete snapshot. Objects without a manifest, left by an interrupted removal or capture, are removed by a
later prune, once they are older than any capture may take (rule 19).

A recovery deletes nothing: the first version of each object becomes the current one again, data first and the manifest
last, so an interrupted run leaves no incomplete snapshot. Running it again recovers the rest.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import MAXYEAR, datetime, timedelta

from tasks.config.commands import format_command
from tasks.config.snapshots import ContinuousBackupSettings, RetentionSettings
from tasks.errors import InputError, Refused, StoreError
from tasks.output.progress import emit
from tasks.output.units import format_age, format_size, plural
from tasks.plans.model import PlainAction, Plan, Step, make_plan
from tasks.snapshots.catalog.find import (
    describe_lost_snapshots,
    format_store_copy_command,
    format_time_ago,
    lost_snapshots_remedy,
)
from tasks.snapshots.catalog.listing import find_deleted_changes, find_recoverable_snapshots, read_original_catalog
from tasks.snapshots.catalog.model import Catalog, CatalogEntry, IgnoredManifest
from tasks.snapshots.catalog.recovery_target import find_base_snapshot_ids, find_segments_before_base
from tasks.snapshots.catalog.retention import (
    RetentionCandidate,
    RetentionDecision,
    RetentionDecisions,
    decide_retention,
    is_future_dated,
)
from tasks.snapshots.catalog.segment_chains import RecoveryTarget
from tasks.snapshots.catalog.segments import ChangeSegment
from tasks.snapshots.catalog.sidecars import sidecar_key_prefix
from tasks.snapshots.format.manifest import manifest_key, parse_snapshot_id_time
from tasks.snapshots.stores.base import ObjectInfo, SnapshotStore
from tasks.snapshots.stores.phase import StorePhase

#: Maximum time of a capture, or a copy to a store, from the first byte to the manifest.
MAX_CAPTURE_DURATION = timedelta(days=2)

PRUNE_FLOW_NAME = "prune-snapshots"


@dataclass(frozen=True)
class RemoveStoreObjects(PlainAction):
    """Remove a snapshot, or orphaned objects of one; or old changes, with ``changes`` as the snapshot."""

    snapshot: str
    keys: tuple[str, ...]  # in the order of removal; a manifest comes first
    bytes: int


@dataclass(frozen=True)
class RetentionReview:
    """What to remove from one store."""

    catalog: Catalog
    decisions: RetentionDecisions  # one per snapshot, the newest first
    # Objects without a manifest that are old enough to remove, by the snapshot's id
    orphans: dict[str, tuple[ObjectInfo, ...]]
    reviewed_at: datetime

    @property
    def store(self) -> str:
        """The store's name."""
        return self.catalog.store

    def snapshot_bytes(self, snapshot: str) -> int:
        """Size of a snapshot in the store, in bytes."""
        return sum(entry.bytes for entry in self.catalog.objects.get(snapshot, ()))


def review_retention(
    store: SnapshotStore, catalog: Catalog, settings: RetentionSettings, now: datetime, named: Collection[str] = ()
) -> RetentionReview:
    """Decide which snapshots of a store to remove. Checks the locks of these only, with one request per object.

    Args:
        named: Ids that the operator wants to remove; those that are not in this store are ignored.

    Raises:
        Refused: One of them has to be kept, even if it is named.
    """
    candidates = _candidates(catalog)
    first = decide_retention(candidates, settings, now, named)
    _refuse_kept(catalog, first, named)
    locks = {snapshot: _locked_until(store, catalog, snapshot) for snapshot in first.ids_to_remove}
    decisions = decide_retention([replace(c, locked_until=locks.get(c.id)) for c in candidates], settings, now, named)
    return RetentionReview(catalog, decisions, _old_orphans(store, catalog, now), now)


def check_snapshots_exist(catalogs: Iterable[Catalog], named: Collection[str]) -> None:
    """Check that all named snapshots exist.

    Raises:
        InputError: No store has one of them.
    """
    known = {candidate.id for catalog in catalogs for candidate in _candidates(catalog)}
    for snapshot in named:
        if snapshot not in known:
            raise InputError(
                f"no store that answered has a snapshot {snapshot[:60]!r}",
                remedy=f"give the complete id, as in `{format_command('snapshots list')}`",
            )


def has_recent_scheduled_backup(review: RetentionReview) -> bool:
    """Whether a store has recent scheduled backups; those that continuous-backup takes for itself do not count."""
    since = review.reviewed_at - timedelta(days=8)  # also long enough for a weekly schedule
    scheduled = (entry for entry in review.catalog.entries if entry.kind == "scheduled" and entry.taken_at > since)
    return any(not entry.manifest.for_changes for entry in scheduled)


def find_valid_copies_of_damaged(catalogs: Iterable[Catalog], named: Collection[str]) -> set[tuple[str, str]]:
    """Named snapshots that are invalid in one store and valid in another: stores and ids of the valid copies."""
    copies = [(catalog.store, one) for catalog in catalogs for one in _candidates(catalog) if one.id in named]
    invalid = {one.id for _, one in copies if one.unsound}
    return {(store, one.id) for store, one in copies if one.id in invalid and not one.unsound}


def plan_prune(
    cluster: str, reviews: Sequence[RetentionReview], changes: ContinuousBackupSettings | None = None
) -> Plan:
    """Plan the removals from all stores; each step is a snapshot, its host is the store.

    Args:
        changes: How long to keep stored changes; None to keep all.
    """
    removals = [
        _step(review, decision) for review in reviews for decision in reversed(review.decisions.with_verdict("remove"))
    ]
    leftovers = [_orphan_step(review, snapshot) for review in reviews for snapshot in sorted(review.orphans)]
    old = [
        (review, find_expired_segments(review.catalog, changes, review.reviewed_at)) for review in reviews if changes
    ]
    phases = [
        _removal_phase("remove snapshots", tuple(removals)),
        _removal_phase("remove orphaned objects", tuple(leftovers)),
        _removal_phase(
            "remove old changes",
            tuple(_changes_step(review, segments) for review, segments in old if segments),
        ),
    ]
    return make_plan(PRUNE_FLOW_NAME, cluster, phases, [note for review in reviews for note in _notes(review)])


def _removal_phase(name: str, steps: tuple[Step, ...]) -> StorePhase:
    return StorePhase("prune-store", name, steps, prune_store)


def prune_store(store: SnapshotStore, steps: tuple[Step, ...]) -> Iterator[str]:
    """Apply steps of :func:`plan_prune` to their store, and yield the name of each step that has removed its objects.

    Raises:
        StoreError: The store failed; the remaining steps were not applied.
    """
    removed_count = 0
    for step in steps:
        if apply_prune_step(store, step):
            removed_count += 1
            yield step.name
    summary = f"{plural(removed_count, 'item')} removed"
    if removed_count < len(steps):
        summary += f"; {plural(len(steps) - removed_count, 'other')} kept (changed in the meantime)"
    if steps:
        emit("done", summary, host=store.name)


def apply_prune_step(store: SnapshotStore, step: Step) -> bool:
    """Remove the objects of a step, unless the snapshot has changed since the plan was made; may be repeated.

    Returns:
        False if the snapshot was kept, since it has a new mark (such as a pin) or a new manifest.

    Raises:
        StoreError: The store failed, possibly halfway; the remaining objects are no longer a snapshot.
    """
    action = step.action
    assert isinstance(action, RemoveStoreObjects)  # noqa: S101 - plans of this module have no other
    added = {entry.key for entry in store.list(sidecar_key_prefix(action.snapshot))} - set(action.keys)
    manifest = manifest_key(action.snapshot)
    if added or (manifest not in action.keys and store.head(manifest) is not None):
        return False
    store.record.forget(action.snapshot)
    for key in action.keys:
        store.delete(key)
    return True


def find_expired_segments(catalog: Catalog, settings: ContinuousBackupSettings, now: datetime) -> list[ChangeSegment]:
    """Stored changes that are too old. If continuous backup is off, only their age counts."""
    keep, at = settings.keep.total_seconds(), now.timestamp()
    return (
        find_segments_before_base(catalog, keep, at)
        if settings.interval
        else [s for s in catalog.segments if s.ended < at - keep]
    )


def _candidates(catalog: Catalog) -> list[RetentionCandidate]:
    needed = find_base_snapshot_ids(catalog)
    entries = [_candidate(entry, base=entry.id in needed) for entry in catalog.entries]
    return entries + [_of_ignored(catalog, one) for one in catalog.ignored if one.id]


def _candidate(entry: CatalogEntry, *, base: bool = False) -> RetentionCandidate:
    """Convert a catalog entry for retention."""
    return RetentionCandidate(
        entry.id,
        entry.taken_at,
        entry.kind,
        entry.verified,
        entry.unsound,
        entry.pinned,
        lineage=entry.manifest.etcd_cluster_id,
        revision=entry.manifest.revision_min,
        is_base_snapshot=base,
    )


def _of_ignored(catalog: Catalog, one: IgnoredManifest) -> RetentionCandidate:
    """A snapshot whose manifest is ignored can only be removed by its id. Any pin counts: its unpin was not read."""
    pins = f"{sidecar_key_prefix(one.id)}pin-"
    pinned = any(entry.key.startswith(pins) for entry in catalog.objects.get(one.id, ()))
    return RetentionCandidate(
        one.id, parse_snapshot_id_time(one.id), "manual", unsound="its manifest can't be used", pinned=pinned
    )


def _refuse_kept(catalog: Catalog, decisions: RetentionDecisions, named: Collection[str]) -> None:
    for decision in decisions.with_verdict("keep"):
        if decision.id in named:
            raise Refused(
                f"snapshot {decision.id} in {catalog.store} can't be removed: it is {decision.reasons[0]}",
                remedy="unpin it first" if decision.candidate.pinned else "take or verify a newer one first",
            )


def _locked_until(store: SnapshotStore, catalog: Catalog, snapshot: str) -> datetime | None:
    """When the last lock on a snapshot's manifest or data ends."""
    keys = [manifest_key(snapshot), *(e.key for e in catalog.objects.get(snapshot, ()) if e.key.startswith("data/"))]
    heads = [store.head(key) for key in keys]
    return max((head.locked_until for head in heads if head and head.locked_until), default=None)


def _old_orphans(store: SnapshotStore, catalog: Catalog, now: datetime) -> dict[str, tuple[ObjectInfo, ...]]:
    """Orphaned objects to remove. Their age counts from the last write: an old snapshot may just be copied here."""
    old: dict[str, tuple[ObjectInfo, ...]] = {}
    # Manifests may have been deleted: their data may be the only copy.
    if not catalog.entries or catalog.deleted or catalog.missing:
        return old
    for snapshot, entries in catalog.orphans.items():
        if max(entry.modified for entry in entries) >= now - MAX_CAPTURE_DURATION:
            continue
        heads = [store.head(entry.key) for entry in entries]
        if not any(head and head.locked_until and head.locked_until > now for head in heads):
            old[snapshot] = entries
    return old


def _step(review: RetentionReview, decision: RetentionDecision) -> Step:
    snapshot = decision.id
    beside = review.catalog.objects.get(snapshot, ())
    keys = (manifest_key(snapshot), *(entry.key for entry in beside))
    action = RemoveStoreObjects(snapshot, keys, review.snapshot_bytes(snapshot))
    old = format_time_ago(review.reviewed_at, decision.candidate.taken_at)
    summary = f"remove snapshot {snapshot} ({format_size(action.bytes)}, taken {old})"
    return Step(review.store, snapshot, summary, action, why=", ".join(decision.reasons))


def _orphan_step(review: RetentionReview, snapshot: str) -> Step:
    entries = review.orphans[snapshot]
    action = RemoveStoreObjects(snapshot, tuple(entry.key for entry in entries), sum(entry.bytes for entry in entries))
    still = format_age((review.reviewed_at - max(entry.modified for entry in entries)).total_seconds())
    summary = f"remove leftovers of {snapshot} ({format_size(action.bytes)}, last written {still} ago)"
    return Step(review.store, snapshot, summary, action, why="it has no manifest, so it is not a snapshot")


def _changes_step(review: RetentionReview, old: Sequence[ChangeSegment]) -> Step:
    action = RemoveStoreObjects("changes", tuple(one.key for one in old), sum(one.bytes for one in old))
    until = RecoveryTarget(time=max(one.ended for one in old))
    summary = f"remove {plural(len(old), 'file')} with changes until {until} ({format_size(action.bytes)})"
    return Step(review.store, action.snapshot, summary, action, why="older than snapshots.continuous.keep")


def _notes(review: RetentionReview) -> list[str]:
    notes = []
    if lost := describe_lost_snapshots(review.catalog):
        known = review.catalog.state != "unknown"
        notes.append(f"{review.store}: {lost}" + (f". {lost_snapshots_remedy(review.catalog)}" if known else ""))
    if review.catalog.trusted_keys is None and review.catalog.ignored:
        notes.append(
            f"{review.store}: the key that verifies snapshots is unknown, so none is trusted or removed; pin it: "
            "snapshots.signing.public_key"
        )
    unsound = [decision for decision in review.decisions.with_verdict("keep") if decision.candidate.unsound]
    if unsound and review.catalog.trusted_keys is not None:
        copy = format_store_copy_command(review.store)
        shown = ", ".join(decision.id for decision in unsound[:3]) + (", ..." if len(unsound) > 3 else "")
        notes.append(
            f"{review.store}: {plural(len(unsound), 'snapshot')} invalid, neither counted nor removed: {shown}"
            + (f"; to replace damaged copies with those in another store: {copy}" if copy else "")
        )
    regular = [decision.candidate for decision in review.decisions.all if decision.candidate.is_regular_backup]
    future = next((candidate for candidate in regular if is_future_dated(candidate.taken_at, review.reviewed_at)), None)
    if future is not None:
        notes.append(
            f"{review.store}: {future.id} is dated in the future, so a clock was or is wrong (it is now "
            f"{_when(review.reviewed_at)}). Nothing is removed by age. Correct the clocks; if you still see "
            "this, remove "
            "that snapshot with `--remove`"
        )
    later = review.decisions.with_verdict("later")
    if later:
        first = min(decision.until for decision in later if decision.until)
        notes.append(
            f"{review.store}: {plural(len(later), 'snapshot')} should be removed, but the store has locked "
            f"{'it' if len(later) == 1 else 'them'}; the first until {_when(first)}"
        )
    if review.decisions.all and not any(candidate.verified for candidate in regular):
        verify = format_command("verify-snapshots")
        notes.append(f"{review.store}: no snapshot has been opened and checked yet; to do that now: {verify}")
    return notes


def _when(moment: datetime) -> str:
    return "a legal hold ends" if moment.year == MAXYEAR else f"{moment:%Y-%m-%d %H:%M} UTC"


# --- undelete ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class UndeleteStoreObjects(PlainAction):
    """Make the first versions of a snapshot's objects, or of changes, the current ones."""

    keys: tuple[str, ...]  # in the order of recovery; the manifest comes last


@dataclass(frozen=True)
class DeletedSnapshots:
    """Snapshots that one store can recover."""

    store: str
    chosen: tuple[CatalogEntry, ...]  # to recover, the newest first
    objects: dict[str, tuple[str, ...]]  # keys next to their manifests, by the snapshot's id
    older: int = 0  # number of other deleted snapshots, which retention does not keep
    changes: tuple[ChangeSegment, ...] = ()  # to recover: those after the newest snapshot


def find_snapshots_to_undelete(
    store: SnapshotStore,
    catalog: Catalog,
    cluster: str,
    settings: RetentionSettings,
    now: datetime,
    named: Collection[str],
) -> DeletedSnapshots:
    """Find what to recover: the snapshots that retention would keep, and the changes after them; or the named ones.

    Args:
        named: Ids; all that retention keeps if there are none.
    """
    first, originals = store.originals(), read_original_catalog(store, cluster, catalog.trusted_keys)
    if first is None or originals is None:
        return DeletedSnapshots(store.name, (), {})
    found = find_recoverable_snapshots(catalog, originals, older=True)
    if named:
        chosen = tuple(entry for entry in found if entry.id in named)
    else:
        intact = [entry for entry in catalog.entries if not entry.unsound]
        lost = find_recoverable_snapshots(catalog, originals)  # others dated in the future were removed for that reason
        found = tuple(entry for entry in found if entry in lost or not is_future_dated(entry.taken_at, now))
        kept = decide_retention([_candidate(entry) for entry in (*intact, *found)], settings, now).ids_to_keep
        chosen = tuple(entry for entry in found if entry.id in kept)
    objects = {entry.id: tuple(o.key for o in originals.objects.get(entry.id, ())) for entry in chosen}
    if named:
        return DeletedSnapshots(store.name, chosen, objects)
    there = sorted((*chosen, *intact), key=lambda entry: entry.taken_at, reverse=True)
    changes = find_deleted_changes(replace(catalog, entries=tuple(there)), first)
    return DeletedSnapshots(store.name, chosen, objects, len(found) - len(chosen), changes)


def plan_undelete(cluster: str, found: Iterable[DeletedSnapshots], named: Collection[str] = ()) -> Plan:
    """Plan the recovery; each step is a snapshot, its host is the store.

    Raises:
        InputError: No store can recover one of the named snapshots.
    """
    found = list(found)
    known = {entry.id for lost in found for entry in lost.chosen}
    for snapshot in named:
        if snapshot not in known:
            raise InputError(
                f"no store has a deleted version of snapshot {snapshot[:60]!r}",
                remedy=f"`{format_command('snapshots undelete', '--plan')}` lists what can be recovered",
            )
    notes = [
        f"{lost.store}: not recovered: {plural(lost.older, 'deleted snapshot')} that no rule keeps; to recover one, "
        "give its id"
        for lost in found
        if lost.older
    ]
    return make_plan(
        "undelete",
        cluster,
        [StorePhase("recover-store", "recover snapshots", tuple(_steps(found)), _recover_in_store)],
        notes,
    )


def _recover_in_store(store: SnapshotStore, steps: tuple[Step, ...]) -> Iterator[str]:
    for step in steps:
        apply_undelete_step(store, step)
        yield step.name


def apply_undelete_step(store: SnapshotStore, step: Step) -> None:
    """Apply one step; may be repeated."""
    originals, action = store.originals(), step.action
    if originals is None or not isinstance(action, UndeleteStoreObjects):
        raise StoreError(
            f"store {store.name} keeps no earlier versions",
            state="nothing was changed",
            remedy="restore from another store; turn on versioning of this bucket for the future",
        )
    for key in action.keys:
        originals.recover(key)


def _steps(found: Iterable[DeletedSnapshots]) -> Iterable[Step]:
    for lost in found:
        for entry in lost.chosen:
            keys = (*lost.objects[entry.id], manifest_key(entry.id))
            summary = f"recover snapshot {entry.id} ({format_size(entry.manifest.object_bytes)}, {entry.kind})"
            yield Step(lost.store, entry.id, summary, UndeleteStoreObjects(keys), why="deleted or damaged in the store")
        if lost.changes:
            until, total = RecoveryTarget(time=lost.changes[-1].ended), sum(one.bytes for one in lost.changes)
            summary = f"recover the changes after the newest snapshot, until {until} ({format_size(total)})"
            action = UndeleteStoreObjects(tuple(one.key for one in lost.changes))
            yield Step(lost.store, "changes", summary, action, why="deleted in the store")
