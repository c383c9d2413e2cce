"""Signs that a store has, or had, a newer cluster file and CA than those of a backup. Pure."""

from collections.abc import Sequence
from datetime import UTC, datetime

from tasks.data.snapshots.backup_age import is_future_dated
from tasks.data.snapshots.catalog import Catalog, CatalogEntry, UnusableNewerData, newer_data_errors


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
