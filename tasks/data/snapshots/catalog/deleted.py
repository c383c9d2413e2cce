"""Snapshots and changes that a store has lost, and whether it can recover them from earlier versions."""

from collections.abc import Iterable

from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.data.snapshots.segments.files import SEGMENT_KEY_PREFIX, ChangeSegment, parse_segment_listing
from tasks.data.snapshots.segments.listing import verify_segment_names
from tasks.data.snapshots.stores.base import ObjectInfo, VersionHistory, collect_listing
from tasks.data.snapshots.stores.manifests import parse_manifest_id


def find_recoverable_snapshots(
    catalog: Catalog, originals: Catalog, *, older: bool = False
) -> tuple[CatalogEntry, ...]:
    """Return the snapshots that were deleted or damaged in a store, and whose first versions still exist.

    Args:
        originals: The catalog of the store's first versions.
        older: Include those that retention may have deleted: older than the newest valid one that is listed.
    """
    intact = {entry.id for entry in catalog.entries if not entry.list_problems("missing-data")}
    damaged = {entry.id for entry in catalog.entries} | {ignored.id for ignored in catalog.ignored}
    newest = newest_backup_sort_key(catalog)
    return tuple(
        entry
        for entry in originals.entries
        if not entry.invalid_reason
        and entry.id not in intact
        and (older or entry.id in damaged or _upload_sort_key(entry.id, originals.objects.get(entry.id, ())) > newest)
    )


def find_deleted_changes(catalog: Catalog, originals: VersionHistory) -> tuple[ChangeSegment, ...]:
    """Return the deleted segments that would extend the newest snapshot further than the listed ones do.

    This excludes changes that were packed, or removed because they were old.
    """
    newest, listed = catalog.newest_backup, {segment.key: segment for segment in catalog.segments}
    if newest is None:
        return ()
    cluster_id, state = newest.manifest.etcd_cluster_id, newest.extend_to_last_change(catalog.segments)
    # There may be many versions: list only those after the last change that can be restored.
    restorable_keys = (
        segment.key
        for segment in catalog.segments
        if segment.cluster_id == cluster_id and segment.after <= state.revision
    )
    versions = originals.list(f"{SEGMENT_KEY_PREFIX}{cluster_id}", max(restorable_keys, default=""))
    unlisted = [
        segment
        for segment in parse_segment_listing(catalog.store, versions, catalog.trusted_keys)
        if segment.key not in listed and segment.until >= state.revision
    ]
    if all(segment.until == state.revision for segment in unlisted):
        return ()
    first_versions = verify_segment_names(originals, unlisted).segments
    recovered = newest.extend_to_last_change((*catalog.segments, *first_versions))
    if recovered.revision <= state.revision:
        return ()
    return tuple(segment for segment in recovered.segments if segment.key not in listed)


def may_have_lost_snapshots(catalog: Catalog, originals: VersionHistory) -> bool:
    """Whether the listings suggest that something was deleted or damaged; otherwise nothing more is read."""
    if catalog.ignored or any(entry.list_problems("missing-data") for entry in catalog.entries):
        return True
    listed_ids, newest = {entry.id for entry in catalog.entries}, newest_backup_sort_key(catalog)
    # No id is lower than its sort key, so the versions of older manifests don't matter.
    versions = collect_listing(originals.list("manifests/", f"manifests/{newest}" if newest else ""))
    version_by_id = {parse_manifest_id(entry.key): entry for entry in versions}
    return any(
        snapshot_id and _upload_sort_key(snapshot_id, [version_by_id[snapshot_id]]) > newest
        for snapshot_id in version_by_id.keys() - listed_ids
    )


def newest_backup_sort_key(catalog: Catalog) -> str:
    """Sort key (:func:`_upload_sort_key`) of the newest backup."""
    regular = (entry.id for entry in catalog.entries if entry.is_regular_backup)
    return max((_upload_sort_key(snapshot, catalog.objects.get(snapshot, ())) for snapshot in regular), default="")


def _upload_sort_key(snapshot_id: str, objects: Iterable[ObjectInfo]) -> str:
    """Sort key of a snapshot by time: its id, or the time of its upload if a wrong clock put the id in the future.

    Otherwise a snapshot that was removed for that reason would be reported as deleted until then.
    """
    return min([snapshot_id, *(f"{info.modified:%Y%m%dT%H%M%SZ}" for info in objects)])
