"""Find the snapshot that the operator asks for, and show the catalogs of all stores as a table. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from textwrap import shorten

from tasks.base.config.current_cluster import get_current_cluster
from tasks.base.config.times import parse_past_time
from tasks.base.messages import NO_COMMAND, Command, Message, Wording, join_messages
from tasks.base.output.blocks import Table
from tasks.base.output.units import format_age, format_date, format_size, format_time, plural, replace_unprintable
from tasks.data.snapshots.catalog.damage import list_unrepaired_records
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.data.snapshots.catalog.recovery_target import (
    RECOVERY_TARGET_PREFIXES,
    RebuiltState,
    extend_entry_to_last_change,
    extend_entry_to_target,
    find_recovery_windows,
    find_snapshot_for_target,
    last_stored_time_before,
    parse_recovery_target,
)
from tasks.data.snapshots.catalog.segment_chains import RecoveryTarget
from tasks.data.snapshots.catalog.sidecars import VERIFICATION_LEVELS
from tasks.data.snapshots.format.manifest import (
    CORRUPT_ALARM_NOTE,
    Manifest,
    check_name_unambiguous,
    is_name_of_snapshot,
    parse_snapshot_id_time,
    shorten_snapshot_id,
)
from tasks.errors import InputError, Refused

#: Maximum characters for the reason of a snapshot, and for what is wrong with it; ``snapshots show`` prints all.
MAX_TABLE_NOTE_CHARS = 60

#: Copies of one snapshot, in the order of the stores.
SnapshotCopies = tuple[CatalogEntry, ...]


def group_snapshot_copies(catalogs: Iterable[Catalog]) -> list[SnapshotCopies]:
    """Group the copies of each snapshot, newest first. Copies with the same id but different data are separate."""
    groups: dict[tuple[str, str], list[CatalogEntry]] = {}
    for catalog in catalogs:
        for entry in catalog.entries:
            groups.setdefault((entry.id, entry.manifest.db_sha256), []).append(entry)
    return [tuple(groups[key]) for key in sorted(groups, key=lambda key: (groups[key][0].taken_at, key), reverse=True)]


def format_revision_range(manifest: Manifest) -> str:
    """Format a snapshot's revision; as ``MIN..MAX`` if it is not known exactly."""
    exact = manifest.revision_min == manifest.revision_max
    return str(manifest.revision_max) if exact else f"{manifest.revision_min}..{manifest.revision_max}"


def describe_verification(copy: CatalogEntry, now: datetime) -> str:
    """Describe a copy's verification level and its age ("opened, 2 h ago"); "-" for an invalid copy."""
    if copy.invalid_reason:
        return "-"
    if copy.verified_at is None:
        return copy.level
    return f"{copy.level}, {format_time_ago(now, datetime.fromtimestamp(copy.verified_at, UTC))}"


def format_time_since(now: datetime, then: datetime) -> str:
    """Format the time from ``then`` to ``now`` as an age."""
    return format_age((now - then).total_seconds())


def format_time_ago(now: datetime, then: datetime) -> str:
    """Format the time since ``then`` with "ago"; without it if a wrong clock put ``then`` in the future."""
    return f"{format_time_since(now, then)} ago" if then <= now else format_time_since(now, then)


def build_snapshots_table(groups: Sequence[SnapshotCopies], now: datetime) -> Table:
    """Build the table of ``snapshots list``: one row per snapshot, in the given order."""
    headings = ("snapshot", "age", "kind", "keys", "verified", "stores", "time (UTC)", "size", "revision", "reason")
    rows = [_snapshot_row(copies, now) for copies in groups]
    return Table.of(headings, rows, narrow_columns=("snapshot", "age", "keys", "time (UTC)", "reason"))


def _snapshot_row(copies: SnapshotCopies, now: datetime) -> tuple[str, ...]:
    manifest, key_count = copies[0].manifest, count_snapshot_keys(copies)
    return (
        shorten_snapshot_id(manifest.id),
        format_time_since(now, copies[0].taken_at),
        manifest.kind,
        "-" if key_count is None else str(key_count),
        _describe_verification_of_copies(copies, now),
        ", ".join(copy.store for copy in copies),
        f"{copies[0].taken_at:%Y-%m-%d %H:%M:%S}",
        format_size(manifest.db_bytes),
        format_revision_range(manifest),
        describe_snapshot(copies),
    )


def count_snapshot_keys(copies: SnapshotCopies) -> int | None:
    """Return a snapshot's number of keys, from its manifest or from a verification; None if neither has it."""
    records = [sidecar.record for copy in copies for sidecar in copy.sidecars if not sidecar.ignored]
    counts = [copies[0].manifest.keys, *(record.contents.keys for record in records if record and record.contents)]
    return next((count for count in counts if count is not None), None)


def describe_snapshot(copies: SnapshotCopies) -> str:
    """Say in a few words why a snapshot was taken, what is wrong with it, and whether it is pinned; may be empty."""
    manifest = copies[0].manifest
    notes = [
        "OUTVOTED" if any(copy.is_outvoted for copy in copies) else "",
        _shorten_note(manifest.reason),
        CORRUPT_ALARM_NOTE if manifest.alarm else "",
        join_by_store([(copy.store, _describe_problems(copy)) for copy in copies]),
        "pinned" if any(copy.pinned for copy in copies) else "",
    ]
    return "; ".join(note for note in notes if note)


def _describe_problems(copy: CatalogEntry) -> str:
    if copy.invalid_reason:
        return _shorten_note(copy.invalid_reason)
    problems = sorted({record.kind.replace("-", " ") for record in list_unrepaired_records(copy)})
    if copy.is_key_missing:
        problems.append("age key missing")
    return ", ".join(problems)


def _shorten_note(text: str) -> str:
    return shorten(replace_unprintable(text), MAX_TABLE_NOTE_CHARS, placeholder=" ...")


def join_by_store(texts_by_store: list[tuple[str, str]]) -> str:
    """Return one text if it is the same for all stores, otherwise ``STORE: TEXT`` for each store."""
    texts = {text for _, text in texts_by_store}
    if len(texts) == 1:
        return texts.pop()
    return "; ".join(f"{store}: {text}" for store, text in texts_by_store if text)


def _describe_verification_of_copies(copies: SnapshotCopies, now: datetime) -> str:
    """How far, and when, the copies were verified; if all have the same level, the time is the earliest."""
    if len({(copy.level, copy.invalid_reason) for copy in copies}) > 1:
        return join_by_store([(copy.store, describe_verification(copy, now)) for copy in copies])
    return describe_verification(min(copies, key=lambda copy: copy.verified_at or 0.0), now)


def summarize_catalog(catalog: Catalog) -> Message:
    """Summarize one store in one line: its snapshots, their size, the newest one, recovery windows and losses."""
    stored_bytes = sum(entry.bytes for entries in catalog.objects.values() for entry in entries)
    newest = "no valid backup"
    if catalog.newest_backup:
        newest = f"the newest backup is from {format_time(catalog.newest_backup.taken_at)}"
    summary = (
        f"{catalog.store} ({catalog.where}): {plural(len(catalog.entries), 'snapshot')}, {format_size(stored_bytes)}, "
        f"{_describe_verified_snapshots(catalog)}; {newest}"
    )
    return join_messages(
        "; ", (part for part in (summary, describe_recovery_windows(catalog), describe_lost_snapshots(catalog)) if part)
    )


def _describe_verified_snapshots(catalog: Catalog) -> str:
    verified_count = sum(entry.verified and not entry.invalid_reason for entry in catalog.entries)
    text = f"{verified_count} verified"
    if catalog.verified_since:
        text += f" on or after {format_date(catalog.verified_since)}"
    if keyless_count := sum(entry.is_key_missing for entry in catalog.entries):
        text += f", {keyless_count} whose age key is missing"
    return text


def describe_recovery_windows(catalog: Catalog) -> str:
    """Describe the time ranges that allow point-in-time recovery; empty if no changes are stored."""
    # Both ends can be restored as they are printed, so the start is rounded up.
    windows = [(math.ceil(start), end) for start, end in find_recovery_windows(catalog)]
    ranges = ", and from ".join(f"{format_time(start)} to {format_time(end)}" for start, end in windows if start <= end)
    return f"point-in-time recovery is possible from {ranges}" if ranges else ""


def describe_rebuilt_state(entry: CatalogEntry, rebuilt: RebuiltState | None) -> tuple[str, ...]:
    """Return notes for the operator about a state that was rebuilt for a recovery target; none for a plain snapshot."""
    if entry.recovery_target is None or rebuilt is None:
        return ()
    origin = (
        f"snapshot {entry.id} and the changes after it" if entry.segments else f"the history in snapshot {entry.id}"
    )
    known_until = RecoveryTarget(time=rebuilt.time)
    state = f"the state at {entry.recovery_target}" if rebuilt.is_time_exact else f"the state at {known_until} or later"
    notes = [f"revision {rebuilt.revision}, {state}, from {origin}"]
    if not rebuilt.is_time_exact:
        consequence = "may be missing" if entry.recovery_target.time else "may be included"
        notes.append(f"the time is approximate: changes after {known_until} have no recorded time, and {consequence}")
    elif entry.recovery_target.is_latest:
        notes.append(
            "it has all key changes up to then, including deletions; to restore an earlier state, give its time: "
            "'at 2026-12-01 14:30 UTC'"
        )
    if not (entry.recovery_target.time or rebuilt.time):
        notes.append(f"its time was not recorded; it is from before {RecoveryTarget(time=entry.manifest.started)}")
    if rebuilt.later_changes_by_prefix:
        prefix_counts = [item for item in rebuilt.later_changes_by_prefix.items() if item[0]]
        most_changed = sorted(prefix_counts, key=lambda item: (-item[1], item[0]))[:3]
        prefixes = ", ".join(
            f"{replace_unprintable(prefix.decode(errors='backslashreplace'))} ({count})"
            for prefix, count in most_changed
        )
        prefix_note = f", mostly in {prefixes}" if prefixes else ""
        notes.append(f"{plural(sum(rebuilt.later_changes_by_prefix.values()), 'key')} changed after that{prefix_note}")
    return tuple(notes)


def describe_lost_snapshots(catalog: Catalog) -> Wording:
    """Describe the snapshots that the store no longer lists; empty if none are known."""
    if catalog.state == "deleted":
        if not catalog.deleted:
            until = RecoveryTarget(time=catalog.deleted_changes[-1].ended)
            return f"the newest changes, until {until}, were deleted in the store, and can be recovered"
        count = plural(len(catalog.deleted), "deleted or damaged snapshot")
        return f"{count} can be recovered (newest: {catalog.deleted[0].id})"
    if catalog.missing:
        if _is_newest_only_ignored(catalog):
            return f"the newest snapshot that this machine has seen there can't be used any more: {catalog.missing.id}"
        subject = "the newest snapshots" if catalog.entries else "all snapshots that were stored there"
        location = f" (in {catalog.missing.where})" if catalog.missing.where != catalog.where else ""
        return f"{subject} are missing; the newest was {catalog.missing.id}{location}"
    if catalog.state == "unknown":
        return Message("it is unknown whether snapshots were deleted: ", catalog.version_listing_error)
    return ""


def _is_newest_only_ignored(catalog: Catalog) -> bool:
    """Whether the newest snapshot that this machine has seen is still listed; its record may have only the time."""
    return any(catalog.missing and ignored.id.startswith(catalog.missing.id) for ignored in catalog.ignored)


def lost_snapshots_remedy(catalog: Catalog) -> Wording:
    """Return the command that recovers the store's deleted snapshots, or other advice if that is not possible."""
    if catalog.state == "deleted":
        return Command("snapshots undelete", "--plan")
    if catalog.missing and catalog.missing.mount:
        mount_point = catalog.missing.mount
        return f"if the snapshots are on another disk, mount it at {mount_point}; otherwise find out who removed them"
    copy_command = build_store_copy_command(catalog.store)
    copy_advice = Message(copy_command.in_backticks, " copies them from another store, and ") if copy_command else ""
    return Message(
        "find out who removed them; ", copy_advice, Command("snapshot-backup").in_backticks, " takes a new one"
    )


def build_store_copy_command(store: str) -> Command:
    """Return the command that fills a store from another one; empty if the cluster has no other store."""
    cluster = get_current_cluster()
    other_stores = [settings.name for settings in cluster.snapshots.stores if settings.name != store] if cluster else []
    return Command("snapshots copy", "--from", other_stores[0], "--to", store) if other_stores else NO_COMMAND


_RESTORE_BY_ID_HINT = "restore it by its id if you need its data"
#: Kinds that are restored only by their id, and why.
RESTORE_BY_ID_ONLY_REASONS = {
    "safety": f"taken before data was replaced or discarded; {_RESTORE_BY_ID_HINT}",
    "imported": f"imported; {_RESTORE_BY_ID_HINT}",
    "salvaged": f"salvaged from a damaged database; {_RESTORE_BY_ID_HINT}",
}


def find_named_snapshot(catalogs: Sequence[Catalog], selector: str, *, damaged: bool = False) -> CatalogEntry:
    """Find the snapshot that a selector names: its best verified copy, or of equal ones that in the first store.

    ``at`` names a recovery target (:mod:`tasks.data.snapshots.catalog.recovery_target`): the result includes the
    changes up to that revision or time. ``before`` considers only valid scheduled and manual backups of the cluster
    itself.

    Args:
        catalogs: The catalogs of all stores, in order of preference.
        selector: ``before TIME`` (the newest that was complete by then), ``at TIME``, ``at revision N``, or an id, its
            end or its start; ``ID@N`` is that snapshot at another revision. For ``latest``, see
            :func:`tasks.data.copies.latest.find_snapshot`.
        damaged: Whether snapshots that are known to be damaged may be found by id.

    Raises:
        InputError: No snapshot matches, or more than one.
        Refused: The snapshot is damaged, or a newer one was deleted.
    """
    if selector.startswith("before "):
        return _find_before(catalogs, parse_past_time(selector.removeprefix("before ")))
    if selector.startswith(RECOVERY_TARGET_PREFIXES):
        usable = (
            entry for entry in _all_entries(catalogs) if entry.is_selectable or (damaged and not entry.is_outvoted)
        )
        target = parse_recovery_target(selector)
        base = replace(find_snapshot_for_target(catalogs, usable, target), recovery_target=target)
        return replace(base, previous_state_time=last_stored_time_before(catalogs, base, target))
    name, _, revision = selector.partition("@")
    entry = _find_by_id(catalogs, name, damaged=damaged)
    return _select_revision(catalogs, entry, parse_recovery_target(f"revision {revision}")) if revision else entry


def find_skipped_newer_snapshots(catalogs: Iterable[Catalog], chosen: CatalogEntry) -> list[tuple[CatalogEntry, str]]:
    """List the snapshots newer than the chosen one that were skipped, each with the reason; newest first."""
    skipped = {}
    for catalog in catalogs:
        for entry in catalog.entries:
            if entry.manifest.started > chosen.as_of and (reason := _skip_reason(entry, chosen)):
                skipped[entry.store, entry.id] = (entry, reason)
    return sorted(skipped.values(), key=lambda pair: pair[0].taken_at, reverse=True)


def _skip_reason(entry: CatalogEntry, chosen: CatalogEntry) -> str:
    """Explain why a newer snapshot does not count as the latest; empty if it could."""
    if entry.invalid_reason:
        return entry.invalid_reason
    if entry.manifest.alarm:
        return f"{CORRUPT_ALARM_NOTE}; {_RESTORE_BY_ID_HINT}"
    if entry.kind in RESTORE_BY_ID_ONLY_REASONS:
        return RESTORE_BY_ID_ONLY_REASONS[entry.kind]
    if entry.manifest.revision_max < chosen.manifest.revision_min:
        return (
            f"has a newer time, but an older revision than {chosen.id}: its member had no quorum, or a clock was wrong"
        )
    return ""


def _select_revision(catalogs: Sequence[Catalog], entry: CatalogEntry, target: RecoveryTarget) -> CatalogEntry:
    """Return the snapshot with another revision as its recovery target, as the selector ``ID@N`` asks for."""
    if target.revision <= entry.manifest.revision_min:
        return replace(
            entry, recovery_target=target, previous_state_time=last_stored_time_before(catalogs, entry, target)
        )
    segments = {catalog.store: catalog.segments for catalog in catalogs}
    intact_identity = (entry.id, entry.manifest.db_sha256, "")
    copies = [
        candidate
        for candidate in _all_entries(catalogs)
        if (candidate.id, candidate.manifest.db_sha256, candidate.invalid_reason) == intact_identity
    ]
    for copy in sorted(copies, key=lambda candidate: candidate.store != entry.store):
        if extended := extend_entry_to_target(copy, segments[copy.store], target):
            return extended
    raise InputError(
        f"{target} is after snapshot {entry.id}, and no trusted changes between them are stored",
        remedy=f"give only the revision ('at {target}'); if an earlier key of yours signed the changes, add it to "
        "snapshots.signing.trusted_keys",
    )


def _find_before(catalogs: Sequence[Catalog], until: datetime) -> CatalogEntry:
    regular = [entry for entry in _all_entries(catalogs) if entry.is_regular_backup]
    # The data is from some moment between start and end: only a snapshot that ended before the time is certainly older.
    candidates = [entry for entry in regular if entry.manifest.finished <= until.timestamp()]
    if not candidates:
        raise no_snapshot_error(catalogs, f" that was complete before {until:%Y-%m-%d %H:%M:%S} UTC", regular)
    newest = max(candidates, key=_time_sort_key)
    check_nothing_newer_deleted(catalogs, newest, until)
    usable_ids = {entry.id for entry in _all_entries(catalogs)}
    for ignored in (manifest for catalog in catalogs for manifest in catalog.unaccepted_manifests):
        if ignored.id not in usable_ids and newest.taken_at < parse_snapshot_id_time(ignored.id) < until:
            raise Refused(
                Message(f"{ignored.id} in {ignored.store} is nearer to that time, but can't be used: ", ignored.reason),
                remedy=Message(
                    ignored.remedy or "find out who wrote it", f"; to use the one before it, give {newest.id}"
                ),
            )
    return _best_copy([entry for entry in candidates if entry.id == newest.id])


def no_snapshot_error(
    catalogs: Sequence[Catalog], condition: str = "", later_backups: Sequence[CatalogEntry] = ()
) -> InputError:
    """Return the error that there is no valid snapshot, or none that meets a condition, with the likely reason."""
    stores = ", ".join(f"{catalog.store} ({catalog.where})" for catalog in catalogs)
    remedy = _no_snapshot_remedy(catalogs, later_backups)
    message: Wording = f"there is no valid snapshot{condition} in {stores}"
    ignored = [manifest for catalog in catalogs for manifest in catalog.ignored]
    if ignored and not _all_entries(catalogs):
        message += Message(f": {plural(len(ignored), 'manifest')} can't be used, the newest: ", ignored[0].reason)
    return InputError(message, remedy=remedy)


def check_nothing_newer_deleted(
    catalogs: Sequence[Catalog], newest: CatalogEntry, until: datetime | None = None
) -> None:
    """Refuse an older state while a newer one was deleted from a store that can recover it."""
    segments = [segment for catalog in catalogs for segment in catalog.segments]
    reached_revision = extend_entry_to_last_change(newest, segments).revision
    for catalog in catalogs:
        for entry in catalog.deleted:
            in_time = until is None or entry.manifest.finished <= until.timestamp()
            if entry.is_regular_backup and in_time and _time_sort_key(entry) > _time_sort_key(newest):
                raise Refused(
                    f"a newer snapshot than {newest.id} was deleted or damaged in {catalog.store}: {entry.id}",
                    state="nothing was touched; it can be recovered",
                    remedy=Message("run `", lost_snapshots_remedy(catalog), "`; to use the older one, give its id"),
                )
        if until is None and catalog.deleted_changes:
            last = catalog.deleted_changes[-1]
            if last.cluster_id == newest.manifest.etcd_cluster_id and last.until > reached_revision:
                raise Refused(
                    f"changes after {newest.id}, until {RecoveryTarget(time=last.ended)}, were deleted in "
                    f"{catalog.store}",
                    state="nothing was touched; they can be recovered",
                    remedy=Message(
                        "run `", lost_snapshots_remedy(catalog), "`; to use the snapshot without them, give its id"
                    ),
                )


def _time_sort_key(entry: CatalogEntry) -> tuple[datetime, str]:
    return entry.taken_at, entry.id


def _no_snapshot_remedy(catalogs: Sequence[Catalog], later_backups: Sequence[CatalogEntry]) -> Wording:
    for lost in catalogs:
        if lost.state == "deleted" or (lost.missing and not _is_newest_only_ignored(lost)):
            return Message(f"{lost.store}: ", describe_lost_snapshots(lost), ". ", lost_snapshots_remedy(lost))
    remedies = [manifest.remedy for catalog in catalogs for manifest in catalog.ignored if manifest.remedy]
    if remedies and not _all_entries(catalogs):
        return remedies[0]
    if later_backups:
        first = min(later_backups, key=lambda entry: entry.manifest.finished)
        ended = format_time(math.ceil(first.manifest.finished))  # 'before' that time selects it
        return f"the earliest valid snapshot was complete at {ended} ({first.id})"
    if any(catalog.entries or catalog.ignored for catalog in catalogs):
        listing = Command("snapshots list")
        return Message(listing.in_backticks, " shows all snapshots, and why some don't count; give the id of one")
    return Message(
        "check the stores in the cluster file, and the cluster's name, which is part of the path; for the first "
        "backup of a running cluster: ",
        Command("snapshot-backup"),
    )


def check_snapshot_listed(catalogs: Sequence[Catalog], name: str) -> None:
    """Check that a name is that of any snapshot, even of one that is deleted, or that can't be used here.

    Raises:
        InputError: It is not.
    """
    ids = [entry.id for catalog in catalogs for entry in (*catalog.entries, *catalog.deleted)]
    ids += [ignored.id for catalog in catalogs for ignored in catalog.ignored]
    if not any(is_name_of_snapshot(name, snapshot_id) for snapshot_id in ids):
        raise _unknown_id_error(catalogs, name)


def _find_by_id(catalogs: Sequence[Catalog], name: str, *, damaged: bool) -> CatalogEntry:
    entries = _all_entries(catalogs)
    ids = sorted({entry.id for entry in entries if is_name_of_snapshot(name, entry.id)})
    check_name_unambiguous(name, ids)
    if not ids:
        raise _unknown_id_error(catalogs, name)
    copies = [entry for entry in entries if entry.id == ids[0]]
    best = _best_copy(copies)
    if best.invalid_reason and not damaged:
        remedy: Wording = "use another snapshot"
        if not best.problem:  # a later verification may pass
            remedy = Message(remedy, ", or check this one again: ", Command("verify-snapshots", "--snapshot", best.id))
        raise Refused(f"snapshot {best.id} in {best.store}: {best.invalid_reason}", remedy=remedy)
    return best


def _unknown_id_error(catalogs: Sequence[Catalog], name: str) -> InputError:
    for catalog in catalogs:
        for ignored in catalog.ignored:
            if is_name_of_snapshot(name, ignored.id):
                return InputError(
                    Message(f"the manifest of {ignored.id} in {catalog.store} can't be used: ", ignored.reason),
                    remedy=ignored.remedy or "use another snapshot, or its manifest in another store",
                )
    for catalog in catalogs:
        for entry in catalog.deleted:
            if is_name_of_snapshot(name, entry.id):
                return InputError(
                    f"snapshot {entry.id} was deleted or damaged in {catalog.store}",
                    state="nothing was touched; it can be recovered",
                    remedy=Message("run `", lost_snapshots_remedy(catalog), "`"),
                )
    return InputError(
        f"no snapshot's id starts with {name[:60]!r}, or has that as its last 8 characters, in "
        f"{', '.join(catalog.store for catalog in catalogs)}",
        remedy=Message(
            Command("snapshots list").in_backticks, " shows the ids; or use latest, or 'before 2026-11-24T14:30Z'"
        ),
    )


def _all_entries(catalogs: Iterable[Catalog]) -> list[CatalogEntry]:
    return [entry for catalog in catalogs for entry in catalog.entries]


def _best_copy(entries: Sequence[CatalogEntry]) -> CatalogEntry:
    """The best verified copy; of equal ones, that of the first store."""
    return max(entries, key=lambda entry: (not entry.invalid_reason, VERIFICATION_LEVELS.index(entry.level)))
