"""The newest data in the stores: of the highest timeline, the latest backup with all changes after it. Pure.

A restore starts a new timeline, so a backup of an older one is never the newest, whatever its time or revision is.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime

from tasks.errors import Refused
from tasks.snapshots.catalog.find import find_newer_ignored_manifest, find_snapshot, lost_snapshots_remedy
from tasks.snapshots.catalog.listing import Catalog, CatalogEntry
from tasks.snapshots.catalog.recovery_target import RecoveryTarget, extend_entry_to_last_change
from tasks.snapshots.format.manifest import parse_snapshot_id_time

#: Seconds between a snapshot and changes that belong to it.
UNTRUSTED_CHANGE_SLACK_SECONDS = 120.0


def map_cluster_ids_to_timelines(catalogs: Iterable[Catalog]) -> dict[str, int]:
    """Numbers of timelines by the id of their etcd cluster, as far as manifests have them."""
    entries = (entry for catalog in catalogs for entry in catalog.entries)
    return {one.etcd_id: one.number for entry in entries if (one := entry.manifest.timeline)}


def snapshot_timeline_number(entry: CatalogEntry, numbers: Mapping[str, int]) -> int:
    """Number of a snapshot's timeline; 0 if it is unknown.

    Args:
        numbers: From :func:`map_cluster_ids_to_timelines`: no host may have been reachable by SSH when the snapshot was
            taken.
    """
    manifest = entry.manifest
    return manifest.timeline.number if manifest.timeline else numbers.get(manifest.etcd_cluster_id, 0)


def filter_to_newest_timeline(catalogs: Sequence[Catalog]) -> tuple[Catalog, ...]:
    """The catalogs without regular backups of older timelines."""
    numbers = map_cluster_ids_to_timelines(catalogs)
    regular = [entry for catalog in catalogs for entry in catalog.entries if entry.is_regular_backup]
    top = max((snapshot_timeline_number(entry, numbers) for entry in regular), default=0)
    older = {entry.id for entry in regular if snapshot_timeline_number(entry, numbers) < top}
    return tuple(catalog.without_snapshots(older) for catalog in catalogs)


def find_latest_stored_state(catalogs: Sequence[Catalog], now: datetime | None = None) -> CatalogEntry:
    """The newest state, from the store that has the newest changes.

    Raises:
        InputError: There is no valid backup.
        Refused: It is unclear which one is the latest.
    """
    there = filter_to_newest_timeline(catalogs)
    latest = find_snapshot(there, "latest", now=now)
    states = [
        extend_entry_to_last_change(entry, catalog.segments)
        for catalog in there
        for entry in catalog.entries
        if entry.is_regular_backup and entry.manifest.etcd_cluster_id == latest.manifest.etcd_cluster_id != ""
    ]
    newer = [state for state in states if state.segment_chain and state.revision > latest.revision]
    return max(newer, key=lambda one: (one.revision, one.taken_at, one.store == latest.store), default=latest)


def find_stored_state(catalogs: Sequence[Catalog], wanted: str, now: datetime | None = None) -> CatalogEntry:
    """Like :func:`tasks.snapshots.catalog.find.find_snapshot`, but ``latest`` includes all later changes."""
    return find_latest_stored_state(catalogs, now) if wanted == "latest" else find_snapshot(catalogs, wanted, now=now)


def stale_backup_error(catalogs: Sequence[Catalog], latest: CatalogEntry, option: str = "--snapshot") -> Refused | None:
    """Why the latest backup may be outdated: there is, or was, newer data that can't be used here. Pure.

    Args:
        option: Name of the option for a snapshot on the command line.
    """
    older = f"to restore the older state: {option} {latest.name}"
    if newer := find_newer_ignored_manifest(catalogs, latest):
        return Refused(
            f"{newer.id} in {newer.store} is newer than {latest.name}, but can't be used: {newer.why}",
            remedy="; ".join(filter(None, (newer.remedy, older))),
        )
    readable = {entry.id for catalog in catalogs for entry in catalog.entries}
    for catalog in catalogs:
        lost = catalog.missing
        if lost and lost.id not in readable and parse_snapshot_id_time(lost.id).timestamp() > latest.as_of:
            return Refused(
                f"{lost.id} is newer than {latest.name}, but is missing; it was in {lost.where}",
                remedy=f"{lost_snapshots_remedy(catalog)}; {older}",
            )
        if catalog.untrusted_changes_until > latest.as_of + UNTRUSTED_CHANGE_SLACK_SECONDS:
            return Refused(
                f"changes after {latest.name} in {catalog.store}, until "
                f"{RecoveryTarget(time=catalog.untrusted_changes_until)}, are "
                "signed by a key that is not trusted here",
                remedy="add the key of the machine that stored them (`snapshots key` prints it there) to "
                f"snapshots.signing.previous_keys in the cluster file; {older}",
            )
    return None
