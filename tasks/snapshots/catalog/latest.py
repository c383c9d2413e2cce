"""The newest state in the stores, and signs that there was a newer one which can't be used here. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from tasks.errors import Refused
from tasks.messages import Message
from tasks.snapshots.catalog.find import (
    find_latest_snapshot,
    find_newer_ignored_manifest,
    find_snapshot,
    lost_snapshots_remedy,
)
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.segment_chains import RecoveryTarget
from tasks.snapshots.format.manifest import parse_snapshot_id_time

#: Untrusted changes count as newer than the latest backup only if they end more than this many seconds after it.
UNTRUSTED_CHANGE_SLACK_SECONDS = 120.0


def find_latest_stored_state(catalogs: Sequence[Catalog], now: datetime | None = None) -> CatalogEntry:
    """Find the newest state: the latest backup with the changes after it, from the store that has the newest ones.

    Raises:
        InputError: There is no valid backup.
        Refused: It is unclear which one is the latest.
    """
    return find_latest_snapshot(catalogs, now, with_changes=True)


def find_stores_without_newest_backup(catalogs: Sequence[Catalog]) -> list[str]:
    """Return the names of the stores that have no valid copy of the newest regular backup."""
    backup_ids_by_store = {
        catalog.store: {entry.id for entry in catalog.entries if entry.is_regular_backup} for catalog in catalogs
    }
    newest_id = max((backup_id for ids in backup_ids_by_store.values() for backup_id in ids), default=None)
    return [store for store, ids in backup_ids_by_store.items() if newest_id and newest_id not in ids]


def find_stored_state(catalogs: Sequence[Catalog], selector: str, now: datetime | None = None) -> CatalogEntry:
    """Like :func:`tasks.snapshots.catalog.find.find_snapshot`, but ``latest`` includes all later changes."""
    return (
        find_latest_stored_state(catalogs, now) if selector == "latest" else find_snapshot(catalogs, selector, now=now)
    )


def stale_backup_error(catalogs: Sequence[Catalog], latest: CatalogEntry) -> Refused | None:
    """Return an error if there is, or was, data newer than ``latest`` that can't be used here; else None."""
    if newer := find_newer_ignored_manifest(catalogs, latest):
        return Refused(
            Message(f"{newer.id} in {newer.store} is newer than {latest.name}, but can't be used: ", newer.reason),
            remedy=newer.remedy,
        )
    readable_ids = {entry.id for catalog in catalogs for entry in catalog.entries}
    for catalog in catalogs:
        lost = catalog.missing
        if lost and lost.id not in readable_ids and parse_snapshot_id_time(lost.id).timestamp() > latest.as_of:
            return Refused(
                f"{lost.id} is newer than {latest.name}, but is missing; it was in {lost.where}",
                remedy=lost_snapshots_remedy(catalog),
            )
        if catalog.untrusted_changes_until > latest.as_of + UNTRUSTED_CHANGE_SLACK_SECONDS:
            return Refused(
                f"changes after {latest.name} in {catalog.store}, until "
                f"{RecoveryTarget(time=catalog.untrusted_changes_until)}, are "
                "signed by a key that is not trusted here",
                remedy="add the key of the machine that stored them (`snapshots key` prints it there) to "
                "snapshots.signing.trusted_keys in the cluster file",
            )
    return None
