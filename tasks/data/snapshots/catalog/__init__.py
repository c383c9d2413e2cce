"""What the stores have: their snapshots and changes, the status of each backup, and which state a selector names.

Other code imports only the names below; ``make lint`` checks that. A ``Repository`` (:mod:`~.snapshots.repository`)
has a :class:`Catalog` for each store, and a :class:`CatalogEntry` for each snapshot in it.
"""

from tasks.data.snapshots.catalog.deleted import find_deleted_changes, find_recoverable_snapshots
from tasks.data.snapshots.catalog.find import (
    check_nothing_newer_deleted,
    check_snapshot_listed,
    find_named_snapshot,
    no_snapshot_error,
)
from tasks.data.snapshots.catalog.listing import read_catalog, read_original_catalog
from tasks.data.snapshots.catalog.missing_keys import list_copies_without_key_evidence, note_missing_keys
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry, CatalogState, IgnoredManifest
from tasks.data.snapshots.catalog.newer_data import newer_bundle_errors, newer_data_errors
from tasks.data.snapshots.catalog.status import StoredMark

__all__ = [
    "Catalog",
    "CatalogEntry",
    "CatalogState",
    "IgnoredManifest",
    "StoredMark",
    "check_nothing_newer_deleted",
    "check_snapshot_listed",
    "find_deleted_changes",
    "find_named_snapshot",
    "find_recoverable_snapshots",
    "list_copies_without_key_evidence",
    "newer_bundle_errors",
    "newer_data_errors",
    "no_snapshot_error",
    "note_missing_keys",
    "read_catalog",
    "read_original_catalog",
]
