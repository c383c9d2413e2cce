"""Find the snapshot that the operator asks for, and show the catalogs of all stores as a table. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from textwrap import shorten

from tasks.config.commands import format_command, get_current_cluster
from tasks.errors import InputError, Refused
from tasks.output.tables import Table, make_table
from tasks.output.units import format_age, format_duration, format_size, plural, replace_unprintable
from tasks.snapshots.catalog.listing import Catalog, CatalogEntry, IgnoredManifest
from tasks.snapshots.catalog.recovery_target import (
    RECOVERY_TARGET_PREFIXES,
    RebuiltState,
    RecoveryTarget,
    extend_entry_to_last_change,
    extend_entry_to_target,
    find_recovery_windows,
    find_snapshot_for_target,
    last_stored_time_before,
    parse_recovery_target,
    parse_utc_time,
)
from tasks.snapshots.catalog.retention import is_future_dated
from tasks.snapshots.catalog.sidecars import VERIFICATION_LEVELS
from tasks.snapshots.format.manifest import CORRUPT_ALARM_NOTE, Manifest, parse_snapshot_id_time

#: Maximum characters for what is wrong with a snapshot; ``snapshots show`` prints the full text.
MAX_TABLE_NOTE_CHARS = 60

#: Copies of one snapshot, in the order of the stores.
SnapshotCopies = tuple[CatalogEntry, ...]


def group_snapshot_copies(catalogs: Iterable[Catalog]) -> list[SnapshotCopies]:
    """Group the copies of each snapshot, the newest first. Copies with the same id but different data are separate."""
    groups: dict[tuple[str, str], list[CatalogEntry]] = {}
    for catalog in catalogs:
        for entry in catalog.entries:
            groups.setdefault((entry.id, entry.manifest.db_sha256), []).append(entry)
    return [tuple(groups[key]) for key in sorted(groups, key=lambda key: (groups[key][0].taken_at, key), reverse=True)]


def format_revision_range(manifest: Manifest) -> str:
    """The snapshot's revision; a range if it is not known exactly."""
    exact = manifest.revision_min == manifest.revision_max
    return str(manifest.revision_max) if exact else f"{manifest.revision_min}..{manifest.revision_max}"


def describe_verification(copy: CatalogEntry, now: datetime) -> str:
    """How far a copy is verified, and when that was."""
    if copy.unsound:
        return "-"
    if copy.verified_at is None:
        return copy.level
    return f"{copy.level}, {format_time_ago(now, datetime.fromtimestamp(copy.verified_at, UTC))}"


def format_time_since(now: datetime, then: datetime) -> str:
    """The time since ``then``, as text."""
    return format_age((now - then).total_seconds())


def format_time_ago(now: datetime, then: datetime) -> str:
    """The same with "ago", unless ``then`` is in the future because of a wrong clock."""
    return f"{format_time_since(now, then)} ago" if then <= now else format_time_since(now, then)


def build_snapshots_table(groups: Sequence[SnapshotCopies], now: datetime) -> Table:
    """One row per snapshot, in the given order."""
    headings = ("snapshot", "age", "size", "revision", "kind", "verified", "stores", "")
    return make_table(headings, [_row(copies, now) for copies in groups])


def _row(copies: SnapshotCopies, now: datetime) -> tuple[str, ...]:
    manifest = copies[0].manifest
    stores = ", ".join(copy.store for copy in copies)
    notes = [
        _each(
            [
                (copy.store, shorten(replace_unprintable(copy.unsound), MAX_TABLE_NOTE_CHARS, placeholder=" ..."))
                for copy in copies
            ]
        ),
        "pinned" if any(c.pinned for c in copies) else "",
    ]
    return (
        copies[0].id,
        format_time_since(now, copies[0].taken_at),
        format_size(manifest.db_bytes),
        format_revision_range(manifest),
        manifest.kind,
        _verified_everywhere(copies, now),
        stores,
        "; ".join(note for note in notes if note),
    )


def _each(values: list[tuple[str, str]]) -> str:
    """One text if it is the same for all stores, otherwise one for each store."""
    texts = {text for _, text in values}
    if len(texts) == 1:
        return texts.pop()
    return "; ".join(f"{store}: {text}" for store, text in values if text)


def _verified_everywhere(copies: SnapshotCopies, now: datetime) -> str:
    """How far, and when, the copies were verified; if all have the same level, the time is the earliest."""
    if len({(copy.level, copy.unsound) for copy in copies}) > 1:
        return _each([(copy.store, describe_verification(copy, now)) for copy in copies])
    return describe_verification(min(copies, key=lambda copy: copy.verified_at or 0.0), now)


def summarize_catalog(catalog: Catalog, now: datetime) -> str:
    """The state of one store, in one line."""
    held = sum(entry.bytes for entries in catalog.objects.values() for entry in entries)
    verified = sum(entry.verified and not entry.unsound for entry in catalog.entries)
    newest = "no valid backup"
    if catalog.newest_backup:
        taken = catalog.newest_backup.taken_at
        newest = f"the newest is {'dated in the future' if taken > now else f'{format_time_since(now, taken)} old'}"
    text = (
        f"{catalog.store} ({catalog.where}): {plural(len(catalog.entries), 'snapshot')}, {format_size(held)}, "
        f"{verified} verified; {newest}"
    )
    return "; ".join(
        part for part in (text, describe_recovery_windows(catalog), describe_lost_snapshots(catalog)) if part
    )


def describe_recovery_windows(catalog: Catalog) -> str:
    """The time ranges in which any moment can be restored; empty if no changes are stored."""
    times = [[datetime.fromtimestamp(at, UTC) for at in window] for window in find_recovery_windows(catalog)]
    found = ", and from ".join(f"{begin:%Y-%m-%d %H:%M:%S} to {end:%Y-%m-%d %H:%M:%S}" for begin, end in times)
    return f"point-in-time recovery is possible from {found} UTC" if found else ""


def describe_rebuilt_state(entry: CatalogEntry, rebuilt: RebuiltState | None) -> tuple[str, ...]:
    """Notes about a state that was rebuilt for a point in time, since no snapshot was taken then."""
    if entry.recovery_target is None or rebuilt is None:
        return ()
    how = f"snapshot {entry.id} and the changes after it" if entry.segments else f"the history in snapshot {entry.id}"
    notes = [f"revision {rebuilt.revision}, the state at {entry.recovery_target}, from {how}"]
    if entry.recovery_target.is_latest:
        notes.append(
            "it has all key changes up to then, including deletions; to restore an earlier state, give its time: "
            "'at 2026-12-01 14:30'"
        )
    if not (entry.recovery_target.time or rebuilt.time):
        notes.append(f"its time was not recorded; it is from before {RecoveryTarget(time=entry.manifest.started)}")
    if rebuilt.uncertainty_seconds:
        notes.append(
            f"the time is approximate: changes in the {format_duration(rebuilt.uncertainty_seconds)} before "
            "then may be missing"
        )
    if rebuilt.later_changes_by_prefix:
        paths = [item for item in rebuilt.later_changes_by_prefix.items() if item[0]]
        most = sorted(paths, key=lambda item: (-item[1], item[0]))[:3]
        where = ", ".join(
            f"{replace_unprintable(prefix.decode(errors='backslashreplace'))} ({count})" for prefix, count in most
        )
        most_of = f", mostly in {where}" if where else ""
        notes.append(f"{plural(sum(rebuilt.later_changes_by_prefix.values()), 'key')} changed after that{most_of}")
    return tuple(notes)


def describe_lost_snapshots(catalog: Catalog) -> str:
    """Describe the snapshots that the store no longer lists; empty if none are known."""
    if catalog.state == "deleted":
        if not catalog.deleted:
            until = RecoveryTarget(time=catalog.deleted_changes[-1].ended)
            return f"the newest changes, until {until}, were deleted in the store, and can be recovered"
        count = plural(len(catalog.deleted), "deleted or damaged snapshot")
        return f"{count} can be recovered (newest: {catalog.deleted[0].id})"
    if catalog.missing:
        if any(one.id == catalog.missing.id for one in catalog.ignored):
            return f"the newest snapshot that this machine has seen there can't be used any more: {catalog.missing.id}"
        what = "the newest snapshots" if catalog.entries else "all snapshots that were stored there"
        place = f" (in {catalog.missing.where})" if catalog.missing.where != catalog.where else ""
        return f"{what} are missing; the newest was {catalog.missing.id}{place}"
    if catalog.state == "unknown":
        return f"it is unknown whether snapshots were deleted: {catalog.version_listing_error}"
    return ""


def lost_snapshots_remedy(catalog: Catalog) -> str:
    """The command that recovers the store's deleted snapshots, or other advice if they can't be recovered."""
    if catalog.state == "deleted":
        return format_command("snapshots undelete", "--plan")
    if catalog.missing and catalog.missing.mount:
        there = catalog.missing.mount
        return f"if the snapshots are on another disk, mount it at {there}; otherwise find out who removed them"
    copy = format_store_copy_command(catalog.store)
    copying = f"`{copy}` copies them from another store, and " if copy else ""
    return f"find out who removed them; {copying}`{format_command('snapshot-backup')}` takes a new one"


def format_store_copy_command(store: str) -> str:
    """The command that copies what a store lacks from another one; empty if the cluster has no other."""
    cluster = get_current_cluster()
    others = [one.name for one in cluster.snapshots.stores if one.name != store] if cluster else []
    return format_command("snapshots copy", "--from", others[0], "--to", store) if others else ""


_NEEDED = "restore it by its id if you need its data"
#: Kinds that are restored only by their id, and why.
RESTORE_BY_ID_ONLY_REASONS = {
    "safety": f"taken before data was replaced or discarded; {_NEEDED}",
    "imported": f"imported; {_NEEDED}",
}

#: What to do on a machine that does not know the trusted key.
NO_TRUSTED_KEY_REMEDY = (
    "the public key that verifies snapshots is unknown here, so none is trusted: set snapshots.signing.public_key in "
    "the cluster file (for `snapshots bundle --from`: --signer KEY), or copy the state directory (pki.state_dir) here"
)


def find_snapshot(
    catalogs: Sequence[Catalog], wanted: str, *, damaged: bool = False, now: datetime | None = None
) -> CatalogEntry:
    """Find the snapshot that the operator asks for; of several copies the best verified, else that of the first store.

    ``at`` names a moment (:mod:`tasks.snapshots.catalog.recovery_target`): the result includes the changes up to that
    moment.

    ``latest`` and ``before`` consider only valid scheduled and manual backups of the cluster itself. Safety snapshots
    (taken before data is replaced or discarded) and imported ones are found by id only.

    Args:
        catalogs: Of all stores, in the order of preference.
        wanted: ``latest``, ``before TIME`` (the newest that was complete by then), ``at TIME``, ``at revision N``, or
            the unique start of an id; ``ID@N`` is that snapshot at another revision.
        damaged: Whether snapshots that are known to be damaged may be found by id.

    Raises:
        InputError: No snapshot matches, or more than one.
        Refused: The snapshot is damaged, a newer one was deleted, or it is unclear which is the latest.
    """
    if wanted == "latest" or wanted.startswith("before "):
        return _by_time(catalogs, wanted, now or datetime.now(UTC))
    if wanted.startswith(RECOVERY_TARGET_PREFIXES):
        usable = (entry for entry in _all(catalogs) if damaged or not entry.unsound)
        moment = parse_recovery_target(wanted)
        found = replace(find_snapshot_for_target(catalogs, usable, moment), recovery_target=moment)
        return replace(found, previous_state_time=last_stored_time_before(catalogs, found, moment))
    snapshot, _, revision = wanted.partition("@")
    entry = _by_id(catalogs, snapshot, damaged=damaged)
    return _at_revision(catalogs, entry, parse_recovery_target(f"revision {revision}")) if revision else entry


def find_skipped_newer_snapshots(catalogs: Iterable[Catalog], chosen: CatalogEntry) -> list[tuple[CatalogEntry, str]]:
    """Snapshots newer than the chosen one that are not used, and why: the operator should know before a restore."""
    found = {}
    older = f"has a newer time, but an older revision than {chosen.id}: a clock was wrong"
    for catalog in catalogs:
        for entry in catalog.entries:
            if entry.manifest.started > chosen.as_of:
                behind = entry.manifest.revision_max < chosen.manifest.revision_min
                alarm = f"{CORRUPT_ALARM_NOTE}; {_NEEDED}" if entry.manifest.alarm else ""
                if (
                    why := entry.unsound
                    or alarm
                    or RESTORE_BY_ID_ONLY_REASONS.get(entry.kind)
                    or (older if behind else "")
                ):
                    found[entry.store, entry.id] = (entry, why)
    return sorted(found.values(), key=lambda pair: pair[0].taken_at, reverse=True)


def find_newer_ignored_manifest(catalogs: Iterable[Catalog], latest: CatalogEntry) -> IgnoredManifest | None:
    """The newest manifest that is newer than ``latest`` by its name, but can't be used: it may be a valid backup."""
    known = {entry.id for catalog in catalogs for entry in catalog.entries}
    ignored = (one for catalog in catalogs for one in catalog.ignored if one.id and one.id not in known)
    newer = (one for one in ignored if parse_snapshot_id_time(one.id).timestamp() > latest.as_of)
    return max(newer, key=lambda one: one.id, default=None)


def _at_revision(catalogs: Sequence[Catalog], entry: CatalogEntry, moment: RecoveryTarget) -> CatalogEntry:
    """Another state of a given snapshot; see :attr:`tasks.snapshots.download.fetch.FetchedSnapshot.name`."""
    if moment.revision <= entry.manifest.revision_min:
        return replace(
            entry, recovery_target=moment, previous_state_time=last_stored_time_before(catalogs, entry, moment)
        )
    segments = {catalog.store: catalog.segments for catalog in catalogs}
    same = (entry.id, entry.manifest.db_sha256, "")
    copies = [one for one in _all(catalogs) if (one.id, one.manifest.db_sha256, one.unsound) == same]
    for copy in sorted(copies, key=lambda one: one.store != entry.store):
        if found := extend_entry_to_target(copy, segments[copy.store], moment):
            return found
    raise InputError(
        f"{moment} is after snapshot {entry.id}, and no trusted changes between them are stored",
        remedy=f"give only the revision ('at {moment}'); if an earlier key of yours signed the changes, add it to "
        "snapshots.signing.previous_keys",
    )


def _by_time(catalogs: Sequence[Catalog], wanted: str, now: datetime) -> CatalogEntry:
    until = None if wanted == "latest" else parse_utc_time(wanted.removeprefix("before "))
    regular = [entry for entry in _all(catalogs) if entry.is_regular_backup]
    # The data is from some moment between start and end: only a snapshot that ended before the time is surely older.
    good = [entry for entry in regular if until is None or entry.manifest.finished <= until.timestamp()]
    if good:
        newest = _newest(good, now) if until is None else max(good, key=_when)
        _refuse_deleted(catalogs, newest, until)
        return _best([entry for entry in good if entry.id == newest.id])
    when = f" that was complete before {until:%Y-%m-%d %H:%M:%S} UTC" if until else ""
    stores = ", ".join(f"{catalog.store} ({catalog.where})" for catalog in catalogs)
    raise InputError(
        f"there is no valid snapshot{when} in {stores}",
        remedy=_advice(catalogs, earliest=regular if until else []),
    )


def _refuse_deleted(catalogs: Sequence[Catalog], newest: CatalogEntry, until: datetime | None) -> None:
    """Refuse an older state while a newer one was deleted from a store that can recover it."""
    reached = extend_entry_to_last_change(
        newest, [segment for catalog in catalogs for segment in catalog.segments]
    ).revision
    for catalog in catalogs:
        for entry in catalog.deleted:
            in_time = until is None or entry.manifest.finished <= until.timestamp()
            if entry.is_regular_backup and in_time and _when(entry) > _when(newest):
                raise Refused(
                    f"a newer snapshot than {newest.id} was deleted or damaged in {catalog.store}: {entry.id}",
                    state="nothing was touched; it can be recovered",
                    remedy=f"run `{lost_snapshots_remedy(catalog)}`; to use the older one, give its id",
                )
        for last in catalog.deleted_changes[-1:] if until is None else ():
            if last.cluster_id == newest.manifest.etcd_cluster_id and last.until > reached:
                raise Refused(
                    f"changes after {newest.id}, until {RecoveryTarget(time=last.ended)}, were deleted in "
                    f"{catalog.store}",
                    state="nothing was touched; they can be recovered",
                    remedy=f"run `{lost_snapshots_remedy(catalog)}`; to use the snapshot without them, give its id",
                )


def _when(entry: CatalogEntry) -> tuple[datetime, str]:
    return entry.taken_at, entry.id


def _newest(good: Sequence[CatalogEntry], now: datetime) -> CatalogEntry:
    """The newest by time; by revision if that one is dated in the future (:mod:`tasks.snapshots.catalog.retention`)."""
    newest = max(good, key=_when)
    if not is_future_dated(newest.taken_at, now):
        return newest
    cluster = newest.manifest.etcd_cluster_id
    highest = max(good, key=lambda entry: (entry.manifest.revision_min, *_when(entry)))
    if not cluster or highest.manifest.etcd_cluster_id != cluster:
        raise Refused(
            f"it is unclear which snapshot is the latest: {newest.id} is dated in the future (it is now "
            f"{now:%Y-%m-%d %H:%M} UTC here), and {highest.id} has the newest revision",
            remedy="correct this machine's clock if it is wrong; otherwise give the id of the right snapshot",
        )
    return highest


def _advice(catalogs: Sequence[Catalog], earliest: Sequence[CatalogEntry]) -> str:
    lost = next((catalog for catalog in catalogs if catalog.state in ("deleted", "missing")), None)
    if lost is not None:
        return f"{lost.store}: {describe_lost_snapshots(lost)}. {lost_snapshots_remedy(lost)}"
    if any(catalog.trusted_keys is None and catalog.ignored for catalog in catalogs):
        return NO_TRUSTED_KEY_REMEDY
    if earliest:
        first = min(earliest, key=lambda e: e.manifest.finished)
        ended = datetime.fromtimestamp(first.manifest.finished, UTC)
        return f"the earliest valid snapshot was complete at {ended:%Y-%m-%d %H:%M:%S} UTC ({first.id})"
    if any(catalog.entries or catalog.ignored for catalog in catalogs):
        listing = format_command("snapshots list")
        return f"`{listing}` shows all snapshots, and why some don't count; give the id of one"
    return "check the stores in the cluster file, and the cluster's name, which is part of the path"


def _by_id(catalogs: Sequence[Catalog], wanted: str, *, damaged: bool) -> CatalogEntry:
    entries = _all(catalogs)
    ids = sorted({entry.id for entry in entries if wanted and entry.id.startswith(wanted)})
    if wanted in ids:
        ids = [wanted]
    if len(ids) > 1:
        raise InputError(
            f"{wanted!r} matches {len(ids)} snapshots: {', '.join(ids[:4])}{', ...' if len(ids) > 4 else ''}",
            remedy="give more characters of the id",
        )
    if not ids:
        raise _unknown(catalogs, wanted)
    found = [entry for entry in entries if entry.id == ids[0]]
    best = _best(found)
    if best.unsound and not damaged:
        remedy = "use another snapshot"
        if not best.problem:  # a later verification may pass
            remedy = f"{remedy}, or check this one again: {format_command('verify-snapshots', '--snapshot', best.id)}"
        raise Refused(f"snapshot {best.id} in {best.store}: {best.unsound}", remedy=remedy)
    return best


def _unknown(catalogs: Sequence[Catalog], wanted: str) -> InputError:
    for catalog in catalogs:
        for one in catalog.ignored:
            if wanted and one.id.startswith(wanted):
                return InputError(
                    f"the manifest of {one.id} in {catalog.store} can't be used: {one.why}",
                    remedy=one.remedy or "use another snapshot, or its manifest in another store",
                )
    for catalog in catalogs:
        for entry in catalog.deleted:
            if wanted and entry.id.startswith(wanted):
                return InputError(
                    f"snapshot {entry.id} was deleted or damaged in {catalog.store}",
                    state="nothing was touched; it can be recovered",
                    remedy=f"run `{lost_snapshots_remedy(catalog)}`",
                )
    shown = wanted[:60]
    return InputError(
        f"no snapshot's id starts with {shown!r} in {', '.join(catalog.store for catalog in catalogs)}",
        remedy=f"`{format_command('snapshots list')}` shows the ids; or use latest, or 'before 2026-11-24T14:30'",
    )


def _all(catalogs: Iterable[Catalog]) -> list[CatalogEntry]:
    return [entry for catalog in catalogs for entry in catalog.entries]


def _best(entries: Sequence[CatalogEntry]) -> CatalogEntry:
    """The best verified copy; of equal ones, that of the first store."""
    return max(entries, key=lambda entry: (not entry.unsound, VERIFICATION_LEVELS.index(entry.level)))
