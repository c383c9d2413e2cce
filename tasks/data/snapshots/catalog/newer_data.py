"""Signs in the stores that there is, or was, newer data than the newest that can be used here. Pure.

Names that are not verified choose nothing, but none that may be newer is passed over in silence. All these signs end
with the next backup, so nothing has to be deleted for that, which a store with object lock may refuse.
"""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta

from tasks.base.config.backup_age import is_future_dated
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.copy_id import parse_snapshot_id_time
from tasks.base.messages import Command, Message
from tasks.base.output.units import plural
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.data.snapshots.segments.files import ChangeSegment
from tasks.data.snapshots.stores.base import MAX_LISTED_OBJECTS
from tasks.errors import UnusableNewerData

#: Seconds by which the changes in one store may be ahead, since stores are not written or listed at the same moment.
_OTHER_STORE_LEAD_SECONDS = 120.0
#: For so long, data without a manifest may belong to a backup that is still running.
_MANIFEST_DELAY = timedelta(minutes=10)


def newer_data_errors(catalogs: Sequence[Catalog], latest: CatalogEntry | None) -> list[UnusableNewerData]:
    """Return an error for each kind of data in each store that may be newer than a state, and can't be used here.

    Args:
        latest: The newest state that can be used; None if there is none.
    """
    errors = []
    for catalog in catalogs:
        for describe in (
            _describe_ignored_manifests,
            _describe_missing_manifests,
            _describe_ignored_segments,
            _describe_unrestorable_changes,
        ):
            errors += [error.in_store(catalog.store) for error in describe(catalog, catalogs, latest)]
    return errors


def newer_bundle_errors(catalogs: Sequence[Catalog], newest: CatalogEntry) -> list[UnusableNewerData]:
    """Like :func:`newer_data_errors`, for the signs of a backup with a newer cluster file and CA."""
    now, errors = datetime.now(UTC), newer_data_errors(catalogs, newest)
    # If all are dated in the future, it is this machine's clock that is wrong.
    is_clock_plausible = not is_future_dated(newest.taken_at, now)
    usable_ids = {entry.id for catalog in catalogs for entry in catalog.entries}
    for catalog in catalogs:
        for entry in catalog.deleted:
            if entry.id not in usable_ids and entry.taken_at > newest.taken_at:
                text = f"{entry.id} in {catalog.store} is newer than {newest.id}, but was deleted or damaged"
                errors.append(UnusableNewerData(text, remedy="with a cluster file, `snapshots undelete` recovers it"))
        for entry in catalog.entries:
            if is_clock_plausible and is_future_dated(entry.taken_at, now):
                text = f"{entry.id} in {catalog.store} may be newer than {newest.id}: it is dated in the future"
                errors.append(UnusableNewerData(text, remedy="find out when it was taken"))
    return errors


def _list_usable_ids(catalogs: Sequence[Catalog]) -> set[str]:
    return {entry.id for catalog in catalogs for entry in catalog.entries}


def _is_after(time: float, latest: CatalogEntry | None) -> bool:
    return latest is None or time > latest.as_of


def _estimate_snapshot_time(catalog: Catalog, snapshot_id: str, stored_at: datetime) -> float:
    return catalog.estimate_object_time(parse_snapshot_id_time(snapshot_id).timestamp(), stored_at.timestamp())


def _may_have_later_changes(
    catalog: Catalog, segment: ChangeSegment, latest: CatalogEntry | None, lead: float = 0.0
) -> bool:
    if latest and segment.cluster_id == latest.manifest.etcd_cluster_id and segment.until <= latest.revision:
        return False
    return _is_after(catalog.estimate_object_time(segment.ended, segment.stored_at or segment.ended) - lead, latest)


def _name_state(latest: CatalogEntry | None) -> str:
    return latest.name if latest else "any usable backup"


def _describe_ignored_manifests(
    catalog: Catalog, catalogs: Sequence[Catalog], latest: CatalogEntry | None
) -> Iterator[UnusableNewerData]:
    usable_ids = _list_usable_ids(catalogs)
    manifests = [
        manifest
        for manifest in catalog.ignored
        if manifest.id
        and manifest.id not in usable_ids
        and _is_after(_estimate_snapshot_time(catalog, manifest.id, manifest.modified), latest)
    ]
    if not manifests:
        return
    newest = max(manifests, key=lambda manifest: manifest.id)
    text = f"{newest.id} in {catalog.store} is newer than {_name_state(latest)}, but can't be used: "
    if len(manifests) > 1:
        text = (
            f"{plural(len(manifests), 'backup')} in {catalog.store}, up to {newest.id}, are newer than "
            f"{_name_state(latest)}, but can't be used: "
        )
    yield UnusableNewerData(Message(text, newest.reason), remedy=newest.remedy or "find out who wrote there")


def _describe_missing_manifests(
    catalog: Catalog, catalogs: Sequence[Catalog], latest: CatalogEntry | None
) -> Iterator[UnusableNewerData]:
    """A machine remembers the newest snapshot. On any machine, the other objects of a snapshot are a trace of it."""
    usable_ids, lost = _list_usable_ids(catalogs), catalog.missing
    if lost and lost.id not in usable_ids and _is_after(parse_snapshot_id_time(lost.id).timestamp(), latest):
        yield UnusableNewerData(
            f"{lost.id} is newer than {_name_state(latest)}, but is missing; it was in {lost.where}",
            remedy=catalog.lost_snapshots_remedy,
        )
        return
    for snapshot_id, objects in sorted(catalog.orphans.items(), reverse=True):
        stored_at = min(info.modified for info in objects)
        has_marks = any(info.key.startswith("marks/") for info in objects)  # they are written after the manifest
        is_running = not has_marks and abs(datetime.now(UTC) - stored_at) < _MANIFEST_DELAY
        is_newer = _is_after(_estimate_snapshot_time(catalog, snapshot_id, stored_at), latest)
        if is_newer and not is_running and snapshot_id not in usable_ids:
            yield UnusableNewerData(
                f"{snapshot_id} in {catalog.store} is newer than {_name_state(latest)}, but has no manifest",
                remedy="unless that backup was interrupted, find out who removed its manifest",
            )
            return


def _describe_ignored_segments(
    catalog: Catalog, _catalogs: Sequence[Catalog], latest: CatalogEntry | None
) -> Iterator[UnusableNewerData]:
    later = [
        ignored for ignored in catalog.ignored_segments if _may_have_later_changes(catalog, ignored.segment, latest)
    ]
    if later:
        newest = max(later, key=lambda ignored: ignored.segment.ended)
        until = RecoveryTarget(time=newest.segment.ended)
        text = f"changes after {_name_state(latest)} in {catalog.store}, until {until}, can't be used: "
        yield UnusableNewerData(Message(text, newest.reason), remedy=newest.remedy or "find out who wrote there")


def _describe_unrestorable_changes(
    catalog: Catalog, _catalogs: Sequence[Catalog], latest: CatalogEntry | None
) -> Iterator[UnusableNewerData]:
    if not catalog.has_all_segments:
        yield UnusableNewerData(
            f"{catalog.store} has more than {MAX_LISTED_OBJECTS} files with changes, so its newest ones are unknown",
            remedy=Message(
                "each run of ",
                Command("continuous-backup").in_backticks,
                " packs some of them; if that does not help, find out what else writes there",
            ),
        )
        return
    lead = 0.0 if latest and latest.store == catalog.store else _OTHER_STORE_LEAD_SECONDS
    later = [
        chain.last
        for chain, followed_snapshots in catalog.chains
        if not followed_snapshots and _may_have_later_changes(catalog, chain.last, latest, lead)
    ]
    if later:
        until = RecoveryTarget(time=max(segment.ended for segment in later))
        yield UnusableNewerData(
            f"changes after {_name_state(latest)} in {catalog.store}, until {until}, can't be used: their snapshot, or "
            "changes before them, are missing or damaged",
            remedy="unless a backup is still running, find out what happened to these files",
        )
