"""The newest data in the stores: of the highest timeline, the latest backup with all changes after it. Pure.

A restore starts a new timeline, so a backup of an older one is never the newest, whatever its time or revision is.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime

from tasks.errors import Refused
from tasks.snapshots.catalog.find import find_newer_ignored_manifest, find_snapshot, lost_snapshots_remedy
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.recovery_target import extend_entry_to_last_change
from tasks.snapshots.catalog.segment_chains import RecoveryTarget
from tasks.snapshots.format.manifest import parse_snapshot_id_time

#: Untrusted changes count as newer than the latest backup only if they end more than this many seconds after it.
UNTRUSTED_CHANGE_SLACK_SECONDS = 120.0


def map_cluster_ids_to_timelines(catalogs: Iterable[Catalog]) -> dict[str, int]:
    """Map etcd cluster ids to timeline numbers, as far as the manifests record them."""
    entries = (entry for catalog in catalogs for entry in catalog.entries)
    return {timeline.etcd_id: timeline.number for entry in entries if (timeline := entry.manifest.timeline)}


def snapshot_timeline_number(entry: CatalogEntry, timeline_numbers: Mapping[str, int]) -> int:
    """Return the number of a snapshot's timeline; 0 if it is unknown.

    Args:
        timeline_numbers: From :func:`map_cluster_ids_to_timelines`. Needed for a manifest without a timeline, which is
            written when no host is reachable by SSH.
    """
    manifest = entry.manifest
    return manifest.timeline.number if manifest.timeline else timeline_numbers.get(manifest.etcd_cluster_id, 0)


def filter_to_newest_timeline(catalogs: Sequence[Catalog]) -> tuple[Catalog, ...]:
    """Return the catalogs without the regular backups of older timelines."""
    timeline_numbers = map_cluster_ids_to_timelines(catalogs)
    regular = [entry for catalog in catalogs for entry in catalog.entries if entry.is_regular_backup]
    newest_number = max((snapshot_timeline_number(entry, timeline_numbers) for entry in regular), default=0)
    older_ids = {entry.id for entry in regular if snapshot_timeline_number(entry, timeline_numbers) < newest_number}
    return tuple(catalog.without_snapshots(older_ids) for catalog in catalogs)


def find_latest_stored_state(catalogs: Sequence[Catalog], now: datetime | None = None) -> CatalogEntry:
    """Find the newest state: the latest backup with the changes after it, from the store that has the newest ones.

    Raises:
        InputError: There is no valid backup.
        Refused: It is unclear which one is the latest.
    """
    current_catalogs = filter_to_newest_timeline(catalogs)
    latest = find_snapshot(current_catalogs, "latest", now=now)
    states = [
        extend_entry_to_last_change(entry, catalog.segments)
        for catalog in current_catalogs
        for entry in catalog.entries
        if entry.is_regular_backup and entry.manifest.etcd_cluster_id == latest.manifest.etcd_cluster_id != ""
    ]
    newer = [state for state in states if state.segment_chain and state.revision > latest.revision]
    return max(newer, key=lambda state: (state.revision, state.taken_at, state.store == latest.store), default=latest)


def find_stores_without_newest_backup(catalogs: Sequence[Catalog]) -> list[str]:
    """Return the names of the stores that have no valid copy of the newest regular backup."""
    backup_ids_by_store = {
        catalog.store: {entry.id for entry in catalog.entries if entry.is_regular_backup}
        for catalog in filter_to_newest_timeline(catalogs)
    }
    newest_id = max((backup_id for ids in backup_ids_by_store.values() for backup_id in ids), default=None)
    return [store for store, ids in backup_ids_by_store.items() if newest_id and newest_id not in ids]


def find_stored_state(catalogs: Sequence[Catalog], selector: str, now: datetime | None = None) -> CatalogEntry:
    """Like :func:`tasks.snapshots.catalog.find.find_snapshot`, but ``latest`` includes all later changes."""
    return (
        find_latest_stored_state(catalogs, now) if selector == "latest" else find_snapshot(catalogs, selector, now=now)
    )


def stale_backup_error(catalogs: Sequence[Catalog], latest: CatalogEntry, option: str = "--snapshot") -> Refused | None:
    """Return an error if there is, or was, data newer than ``latest`` that can't be used here; else None.

    Args:
        option: The command-line option that selects a snapshot, for the remedy.
    """
    use_older_remedy = f"to restore the older state: {option} {latest.name}"
    if newer := find_newer_ignored_manifest(catalogs, latest):
        return Refused(
            f"{newer.id} in {newer.store} is newer than {latest.name}, but can't be used: {newer.reason}",
            remedy="; ".join(filter(None, (newer.remedy, use_older_remedy))),
        )
    readable_ids = {entry.id for catalog in catalogs for entry in catalog.entries}
    for catalog in catalogs:
        lost = catalog.missing
        if lost and lost.id not in readable_ids and parse_snapshot_id_time(lost.id).timestamp() > latest.as_of:
            return Refused(
                f"{lost.id} is newer than {latest.name}, but is missing; it was in {lost.where}",
                remedy=f"{lost_snapshots_remedy(catalog)}; {use_older_remedy}",
            )
        if catalog.untrusted_changes_until > latest.as_of + UNTRUSTED_CHANGE_SLACK_SECONDS:
            return Refused(
                f"changes after {latest.name} in {catalog.store}, until "
                f"{RecoveryTarget(time=catalog.untrusted_changes_until)}, are "
                "signed by a key that is not trusted here",
                remedy="add the key of the machine that stored them (`snapshots key` prints it there) to "
                f"snapshots.signing.previous_keys in the cluster file; {use_older_remedy}",
            )
    return None
