"""Plan and apply the removal of snapshots that retention no longer keeps, orphaned objects and old changes.

A snapshot's manifest is removed before its data, marks and bundle: an interrupted removal leaves nothing that looks
like a complete snapshot. Objects without a manifest, left by an interrupted removal or capture, are removed by a later
prune, once they are older than any capture may take (design.md#manifests). Only pins that have ended go before the
manifest; so if such objects include a pin, someone else has removed the manifest, and they are kept.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import MAXYEAR, datetime, timedelta
from textwrap import shorten

from tasks.base.config.backup_age import is_future_dated
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.config.snapshots import ContinuousBackupSettings, RetentionSettings
from tasks.base.copy_id import CHANGES_NAME, check_name_unambiguous, describe_removed, shorten_snapshot_id
from tasks.base.messages import Command, Message, Options, Wording, join_messages
from tasks.base.output.blocks import Table
from tasks.base.output.progress import emit
from tasks.base.output.units import format_size, format_time, plural
from tasks.base.overrides import Override
from tasks.data.copies import RetentionDecision, RetentionDecisions
from tasks.data.copies.change_retention import find_segments_before_base
from tasks.data.copies.mass_removal import describe_mass_expiry, describe_mass_removal, keep_all_but_named
from tasks.data.copies.restore_sources import find_source_segments, find_unfinished_sources
from tasks.data.copies.retention import assess_snapshots, list_retention_candidates, may_expire_changes
from tasks.data.copies.retention_rules import decide_retention
from tasks.data.retention.findings import future_dated_findings, stopped_retention_finding
from tasks.data.retention.object_removal import RemoveStoreObjects, remove_objects
from tasks.data.snapshots import Catalog, ChangeSegment, StorePhase
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.stores.base import PARALLEL_STORE_READS, ObjectInfo, SnapshotStore
from tasks.data.snapshots.stores.cluster_stores import build_store_copy_command
from tasks.errors import InputError, Refused
from tasks.machines.parallel import ContextThreadPool
from tasks.machines.plans.model import Plan, Step, make_plan
from tasks.machines.timelines.record import Timeline

#: Maximum time of a capture, or a copy to a store, from the first byte to the manifest.
MAX_CAPTURE_DURATION = timedelta(days=2)

PRUNE_FLOW_NAME = "prune-snapshots"
#: Maximum rows of a table of snapshots; ``--json`` has all.
MAX_TABLE_ROWS = 200
#: Maximum characters for what is wrong with a snapshot; ``snapshots show`` prints all of it.
_MAX_NOTE_LENGTH = 60
_VERDICT_LABELS = {"keep": "keep", "remove": "remove", "later": "locked"}


@dataclass(frozen=True)
class RetentionReview:
    """What to remove from one store."""

    catalog: Catalog
    decisions: RetentionDecisions  # one per snapshot, the newest first
    # Objects without a manifest that are old enough to remove, by the snapshot's id
    orphans: dict[str, tuple[ObjectInfo, ...]]
    reviewed_at: datetime
    expired_segments: tuple[ChangeSegment, ...] = ()
    mass_removal: str = ""  # what the rules would remove, if retention has stopped for that; otherwise empty

    @property
    def store(self) -> str:
        """The store's name."""
        return self.catalog.store

    def snapshot_bytes(self, snapshot_id: str) -> int:
        """Return the bytes that a snapshot's data, marks and bundle take in the store."""
        return sum(entry.bytes for entry in self.catalog.objects.get(snapshot_id, ()))

    def build_table(self, removed_ids: Collection[str] = ()) -> Table:
        """What happens to each snapshot, newest first; at most :data:`MAX_TABLE_ROWS` rows."""
        rows = (
            (
                "removed" if decision.id in removed_ids else _VERDICT_LABELS[decision.verdict],
                decision.id,
                format_time(decision.candidate.taken_at),
                format_size(self.snapshot_bytes(decision.id)),
                _explain_decision(decision),
            )
            for decision in self.decisions.all[:MAX_TABLE_ROWS]
        )
        return Table.of(("", "snapshot", "taken", "stored size", "why"), rows)


def review_retention(
    store: SnapshotStore,
    catalog: Catalog,
    settings: RetentionSettings,
    now: datetime,
    named: Collection[str] = (),
    other_catalogs: Sequence[Catalog] = (),
    *,
    changes: ContinuousBackupSettings | None = None,
    allows_mass_removal: bool = False,
    timelines: Collection[Timeline] = (),
) -> RetentionReview:
    """Decide what to remove from a store. Checks the locks of those snapshots only, with one request per object.

    Args:
        named: Ids that the operator wants to remove; those that are not in this store are ignored.
        other_catalogs: The catalogs of the other stores that could be read.
        changes: How long to keep stored changes; None to keep all.
        allows_mass_removal: Whether most of the store may be removed. If not, only named snapshots are removed then.
        timelines: Those of the data directories on the hosts; they show which restores are unfinished.

    Raises:
        Refused: A named snapshot must not be removed; see :mod:`tasks.data.copies.retention`.
        StoreError: The store failed, or only a newer release may remove anything from it.
    """
    store.check_may_remove()
    source_ids = find_unfinished_sources(catalog, timelines)
    candidates = assess_snapshots(catalog, other_catalogs, settings, now, named, source_ids)
    preliminary = decide_retention(candidates, settings, now, named)
    _check_named_snapshots_removable(catalog, preliminary, named)
    locks = _find_lock_expiries(store, catalog, preliminary, now)
    decisions = decide_retention(
        [replace(candidate, locked_until=locks.get(candidate.id)) for candidate in candidates], settings, now, named
    )
    expired_segments = list[ChangeSegment]()
    if changes and may_expire_changes(catalog, other_catalogs, now):
        needed = find_source_segments(catalog, timelines)
        expired_segments = [old for old in find_expired_segments(catalog, changes, now) if old not in needed]
    if not allows_mass_removal:
        removed_snapshots = describe_mass_removal(decisions, settings.max_age, now, named)
        removed_changes = describe_mass_expiry(catalog, expired_segments)
        if mass_removal := " and ".join(filter(None, (removed_snapshots, removed_changes))):
            return RetentionReview(catalog, keep_all_but_named(decisions, named), {}, now, mass_removal=mass_removal)
    return RetentionReview(catalog, decisions, _find_old_orphans(store, catalog, now), now, tuple(expired_segments))


def resolve_snapshot_names(catalogs: Iterable[Catalog], names: Collection[str]) -> list[str]:
    """Return the complete id of each snapshot that is named by its id, or by the end of it.

    The start of an id is not enough for a removal: a day or an hour may match another snapshot than was meant.

    Raises:
        InputError: No store has one of them, or a name matches several.
    """
    known_ids = sorted({candidate.id for catalog in catalogs for candidate in list_retention_candidates(catalog)})
    named_ids = []
    for name in names:
        ids = [snapshot_id for snapshot_id in known_ids if name in (snapshot_id, shorten_snapshot_id(snapshot_id))]
        check_name_unambiguous(name, ids)
        if not ids:
            raise InputError(
                f"no store that answered has a snapshot {name[:60]!r}",
                remedy=Message("give its id as in ", Command("snapshots list").in_backticks),
            )
        named_ids += ids
    return named_ids


def has_recent_scheduled_backup(review: RetentionReview) -> bool:
    """Whether a store has recent scheduled backups; those that continuous-backup takes for itself do not count."""
    since = review.reviewed_at - timedelta(days=8)  # also long enough for a weekly schedule
    scheduled = (entry for entry in review.catalog.entries if entry.kind == "scheduled" and entry.taken_at > since)
    recent = (entry for entry in scheduled if not is_future_dated(entry.taken_at, review.reviewed_at))
    return any(not entry.manifest.for_changes for entry in recent)


def find_valid_copies_of_damaged(catalogs: Iterable[Catalog], named: Collection[str]) -> set[tuple[str, str]]:
    """Return store name and id of each valid copy of a named snapshot that is invalid in another store."""
    copies = [
        (catalog.store, candidate)
        for catalog in catalogs
        for candidate in list_retention_candidates(catalog)
        if candidate.id in named
    ]
    invalid_ids = {candidate.id for _, candidate in copies if candidate.invalid_reason}
    return {
        (store, candidate.id)
        for store, candidate in copies
        if candidate.id in invalid_ids and not candidate.invalid_reason
    }


def plan_prune(cluster_name: str, reviews: Sequence[RetentionReview]) -> Plan:
    """Plan the removals from all stores; each step is a snapshot, its host is the store."""
    removals = [
        _snapshot_removal_step(review, decision)
        for review in reviews
        for decision in reversed(review.decisions.with_verdict("remove"))
    ]
    leftovers = [
        _orphan_removal_step(review, snapshot_id) for review in reviews for snapshot_id in sorted(review.orphans)
    ]
    expired = [_segment_removal_step(review, review.expired_segments) for review in reviews if review.expired_segments]
    phases = [
        _removal_phase("remove snapshots", tuple(removals)),
        _removal_phase("remove orphaned objects", tuple(leftovers)),
        _removal_phase("remove old changes", tuple(expired)),
    ]
    notes = [*list_retention_warnings(reviews), *(note for review in reviews for note in _review_notes(review))]
    return make_plan(PRUNE_FLOW_NAME, cluster_name, phases, notes)


def list_retention_warnings(reviews: Sequence[RetentionReview]) -> list[Message]:
    """Say where retention has stopped, and which snapshots are still dated in the future, each with what to do."""
    findings = [
        stopped_retention_finding(review.store, review.mass_removal, review.reviewed_at)
        for review in reviews
        if review.mass_removal
    ]
    remaining_catalogs = [review.catalog.without_snapshots(review.decisions.ids_to_remove) for review in reviews]
    if reviews:
        findings += future_dated_findings(remaining_catalogs, reviews[0].reviewed_at)
    return [Message(finding.text, "; ", finding.remedy) for finding in findings]


def _removal_phase(name: str, steps: tuple[Step, ...]) -> StorePhase:
    return StorePhase("prune-store", name, steps, prune_store)


def prune_store(store: SnapshotStore, steps: tuple[Step, ...]) -> Iterator[str]:
    """Apply steps of :func:`plan_prune` to their store, and yield the name of each step that has removed its objects.

    Raises:
        StoreError: The store failed; the other steps were not applied, or only in part.
    """
    removed_names = []
    for name in remove_objects(store, [step.action for step in steps if isinstance(step.action, RemoveStoreObjects)]):
        removed_names.append(name)
        yield name
    summary = f"removed {describe_removed(removed_names)}"
    if kept_count := len(steps) - len(removed_names):
        summary += f"; {plural(kept_count, 'other')} kept (changed in the meantime)"
    if steps:
        emit("done", summary, host=store.name)


def find_expired_segments(catalog: Catalog, settings: ContinuousBackupSettings, now: datetime) -> list[ChangeSegment]:
    """Return the segments that are too old to keep.

    If continuous backup is off, their age counts, unless they have changes that are in no backup yet.
    """
    keep_seconds = settings.keep.total_seconds()
    if settings.interval:
        return find_segments_before_base(catalog, keep_seconds, now.timestamp())
    newest = catalog.newest_backup
    state = newest.extend_to_last_change(catalog.segments) if newest else None
    only_copies = set(state.segments) if state and state.revision > state.manifest.revision_min else set()
    old_segments = (segment for segment in catalog.segments if segment.ended < now.timestamp() - keep_seconds)
    return [segment for segment in old_segments if segment not in only_copies]


def _check_named_snapshots_removable(catalog: Catalog, decisions: RetentionDecisions, named: Collection[str]) -> None:
    for decision in decisions.with_verdict("keep"):
        if decision.id in named:
            remedy: Wording = "take or verify a newer one first"
            if decision.candidate.pinned:
                remedy = "unpin it first" if len(decision.reasons) == 1 else Message("unpin it, and ", remedy)
            if decision.candidate.is_restore_source:
                remedy = Message(
                    "finish that restore, and take a backup; if it was given up, delete its directories: ",
                    Command("prune-data-dirs", "--keep", "0", "--plan"),
                )
            if decision.candidate.inventory_reason:
                confirmation = Command("snapshot-backup", "--accept", Override.CURRENT_DATA)
                remedy = Message("if the cluster's data is right, confirm that first: ", confirmation)
            raise Refused(
                Message(f"snapshot {decision.id} in {catalog.store} can't be removed: it is ", decision.reasons[0]),
                remedy=remedy,
            )


def _find_lock_expiries(
    store: SnapshotStore, catalog: Catalog, decisions: RetentionDecisions, now: datetime
) -> dict[str, datetime | None]:
    """Return, for each snapshot that is to be removed, the time until which that has to wait.

    One that is dated in the future is only removed by its id, and may be locked until after that date. It does not wait
    if the store keeps earlier versions: the removal then only hides it, which no lock forbids.
    """
    keeps_versions = store.originals() is not None
    snapshot_ids = [
        decision.id
        for decision in decisions.with_verdict("remove")
        if not (keeps_versions and is_future_dated(decision.candidate.taken_at, now))
    ]
    with ContextThreadPool(PARALLEL_STORE_READS, thread_name_prefix="locks") as readers:
        expiries = readers.map(lambda snapshot_id: _find_lock_expiry(store, catalog, snapshot_id), snapshot_ids)
        return dict(zip(snapshot_ids, expiries, strict=True))


def _find_lock_expiry(store: SnapshotStore, catalog: Catalog, snapshot_id: str) -> datetime | None:
    """When the last lock on a snapshot's pins, manifest or data ends."""
    keys = [
        *catalog.list_pin_keys(snapshot_id),
        manifest_key(snapshot_id),
        *(info.key for info in catalog.objects.get(snapshot_id, ()) if info.key.startswith("data/")),
    ]
    heads = [store.head(key) for key in keys]
    return max((head.locked_until for head in heads if head and head.locked_until), default=None)


def _find_old_orphans(store: SnapshotStore, catalog: Catalog, now: datetime) -> dict[str, tuple[ObjectInfo, ...]]:
    """Return the orphaned objects to remove.

    Their age counts from the last write: an old snapshot may just be copied here.
    """
    old_orphans: dict[str, tuple[ObjectInfo, ...]] = {}
    # Manifests may have been deleted: their data may be the only copy.
    if not catalog.entries or catalog.deleted or catalog.missing:
        return old_orphans
    for snapshot_id, entries in catalog.orphans.items():
        if catalog.list_pin_keys(snapshot_id):  # retention has not removed its manifest
            continue
        if max(entry.modified for entry in entries) >= now - MAX_CAPTURE_DURATION:
            continue
        heads = [store.head(entry.key) for entry in entries]
        if not any(head and head.locked_until and head.locked_until > now for head in heads):
            old_orphans[snapshot_id] = entries
    return old_orphans


def _snapshot_removal_step(review: RetentionReview, decision: RetentionDecision) -> Step:
    snapshot_id = decision.id
    ended_pins = review.catalog.list_pin_keys(snapshot_id)
    other_keys = (entry.key for entry in review.catalog.objects.get(snapshot_id, ()) if entry.key not in ended_pins)
    keys = (*ended_pins, manifest_key(snapshot_id), *other_keys)
    action = RemoveStoreObjects(snapshot_id, keys, review.snapshot_bytes(snapshot_id))
    taken_at = format_time(decision.candidate.taken_at)
    summary = f"remove snapshot {snapshot_id} ({format_size(action.bytes)}, taken {taken_at})"
    return Step(review.store, snapshot_id, summary, action, why=join_messages(", ", decision.reasons))


def _orphan_removal_step(review: RetentionReview, snapshot_id: str) -> Step:
    entries = review.orphans[snapshot_id]
    action = RemoveStoreObjects(
        snapshot_id, tuple(entry.key for entry in entries), sum(entry.bytes for entry in entries)
    )
    written_at = format_time(max(entry.modified for entry in entries))
    summary = f"remove leftovers of {snapshot_id} ({format_size(action.bytes)}, last written {written_at})"
    return Step(review.store, snapshot_id, summary, action, why="it has no manifest, so it is not a snapshot")


def _segment_removal_step(review: RetentionReview, segments: Sequence[ChangeSegment]) -> Step:
    action = RemoveStoreObjects(
        CHANGES_NAME, tuple(segment.key for segment in segments), sum(segment.bytes for segment in segments)
    )
    until = RecoveryTarget(time=max(segment.ended for segment in segments))
    summary = f"remove {plural(len(segments), 'file')} with changes until {until} ({format_size(action.bytes)})"
    return Step(review.store, action.snapshot, summary, action, why="older than snapshots.continuous.keep")


def _review_notes(review: RetentionReview) -> list[Wording]:
    notes: list[Wording] = []
    if lost := review.catalog.lost_snapshots_text:
        is_certain = review.catalog.state != "unknown"
        notes.append(
            Message(f"{review.store}: ", lost)
            + (Message(". ", review.catalog.lost_snapshots_remedy) if is_certain else "")
        )
    if review.catalog.trusted_keys is None and review.catalog.ignored:
        notes.append(
            f"{review.store}: no key is trusted here, so no snapshot is removed; list the keys of your machines in "
            "snapshots.signing.trusted_keys"
        )
    invalid = [decision for decision in review.decisions.with_verdict("keep") if decision.candidate.invalid_reason]
    if invalid and review.catalog.trusted_keys is not None:
        copy_command = build_store_copy_command(review.store)
        listed_ids = ", ".join(decision.id for decision in invalid[:3]) + (", ..." if len(invalid) > 3 else "")
        notes.append(
            f"{review.store}: {plural(len(invalid), 'snapshot')} invalid, neither counted nor removed: {listed_ids}"
            + (
                Message("; to replace damaged copies with those in another store: ", copy_command)
                if copy_command
                else ""
            )
        )
    regular = [decision.candidate for decision in review.decisions.all if decision.candidate.is_regular_backup]
    postponed = review.decisions.with_verdict("later")
    if postponed:
        first_expiry = min(decision.until for decision in postponed if decision.until)
        notes.append(
            f"{review.store}: {plural(len(postponed), 'snapshot')} should be removed, but the store has locked "
            f"{'it' if len(postponed) == 1 else 'them'}; the first until {_format_lock_end(first_expiry)}"
        )
    if review.decisions.all and not any(candidate.verified for candidate in regular):
        verify = Command("verify-snapshots")
        notes.append(Message(f"{review.store}: no snapshot has been opened and checked yet; to do that now: ", verify))
    return notes


def _format_lock_end(moment: datetime) -> str:
    return "a legal hold ends" if moment.year == MAXYEAR else f"{moment:%Y-%m-%d %H:%M} UTC"


def _explain_decision(decision: RetentionDecision) -> Wording:
    candidate = decision.candidate
    if candidate.invalid_reason and decision.verdict == "keep" and not candidate.pinned:
        return Message(
            "only ",
            Options("--remove"),
            f" removes it: {shorten(candidate.invalid_reason, _MAX_NOTE_LENGTH, placeholder=' ...')}",
        )
    lock_note = f"; locked until {decision.until:%Y-%m-%d %H:%M} UTC" if decision.until else ""
    return join_messages(", ", decision.reasons) + lock_note
