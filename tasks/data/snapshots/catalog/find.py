"""Find the snapshot that the operator asks for. Pure."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime

from tasks.base.config.recovery_target import (
    RECOVERY_TARGET_PREFIXES,
    RecoveryTarget,
    parse_recovery_target,
)
from tasks.base.config.times import parse_past_time
from tasks.base.copy_id import CopyId, check_name_unambiguous, is_name_of_snapshot, parse_snapshot_id_time
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.units import format_time, plural
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.data.snapshots.catalog.recovery_target import find_snapshot_for_target, last_stored_time_before
from tasks.data.snapshots.format.marks import VERIFICATION_LEVELS
from tasks.errors import InputError, Refused


def find_named_snapshot(catalogs: Sequence[Catalog], selector: str, *, damaged: bool = False) -> CatalogEntry:
    """Find the snapshot that a selector names: its best verified copy, or of equal ones that in the first store.

    ``at`` names a recovery target (:mod:`.recovery_target`): the result includes the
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
    name = CopyId(selector)
    entry, revision = _find_by_id(catalogs, name.snapshot_id, damaged=damaged), name.revision_text
    return _select_revision(catalogs, entry, parse_recovery_target(f"revision {revision}")) if revision else entry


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
        if extended := copy.extend_to_target(segments[copy.store], target):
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
    reached_revision = newest.extend_to_last_change(segments).revision
    for catalog in catalogs:
        for entry in catalog.deleted:
            in_time = until is None or entry.manifest.finished <= until.timestamp()
            if entry.is_regular_backup and in_time and _time_sort_key(entry) > _time_sort_key(newest):
                raise Refused(
                    f"a newer snapshot than {newest.id} was deleted or damaged in {catalog.store}: {entry.id}",
                    state="nothing was touched; it can be recovered",
                    remedy=Message("run `", catalog.lost_snapshots_remedy, "`; to use the older one, give its id"),
                )
        if until is None and catalog.deleted_changes:
            last = catalog.deleted_changes[-1]
            if last.cluster_id == newest.manifest.etcd_cluster_id and last.until > reached_revision:
                raise Refused(
                    f"changes after {newest.id}, until {RecoveryTarget(time=last.ended)}, were deleted in "
                    f"{catalog.store}",
                    state="nothing was touched; they can be recovered",
                    remedy=Message(
                        "run `", catalog.lost_snapshots_remedy, "`; to use the snapshot without them, give its id"
                    ),
                )


def _time_sort_key(entry: CatalogEntry) -> tuple[datetime, str]:
    return entry.taken_at, entry.id


def _no_snapshot_remedy(catalogs: Sequence[Catalog], later_backups: Sequence[CatalogEntry]) -> Wording:
    for lost in catalogs:
        if lost.state == "deleted" or (lost.missing and not lost.is_newest_only_ignored):
            return Message(f"{lost.store}: ", lost.lost_snapshots_text, ". ", lost.lost_snapshots_remedy)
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
        if best.list_problems("failed-verification"):  # a later verification may pass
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
                    remedy=Message("run `", catalog.lost_snapshots_remedy, "`"),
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
