"""The snapshots to choose from in Prefect's UI. It is read long after it was written, so it has times, and no ages."""

from collections.abc import Iterator, Sequence
from datetime import datetime

from tasks.base.messages import Message
from tasks.base.output.artifacts import format_artifact
from tasks.base.output.blocks import Block, Notes, Table, Text
from tasks.base.output.snapshot_list import SnapshotList
from tasks.base.output.units import format_size, format_time, plural
from tasks.data.snapshots import Repository
from tasks.operations.backup.snapshot_tables import (
    SnapshotCopies,
    count_snapshot_keys,
    describe_snapshot,
    format_revision_range,
    group_snapshot_copies,
    join_by_store,
    summarize_catalog,
)

#: Maximum number of snapshots on the page.
_MAX_PAGE_ROWS = 200
_SAFETY_NOTE = "A safety snapshot has data that was about to be replaced or discarded: it may contain the mistake."


def build_snapshot_list(repository: Repository, observed: datetime) -> SnapshotList:
    """Describe the snapshots in the stores that could be read. Pure.

    Args:
        observed: When the run began to read the stores.
    """
    cluster, snapshots = repository.cluster, group_snapshot_copies(repository.catalogs)
    restorable = [copies for copies in snapshots if not all(copy.invalid_reason for copy in copies)]
    return SnapshotList(
        cluster=cluster.name,
        file_name=cluster.source.stem if cluster.source else cluster.name,
        observed=observed,
        page=format_artifact(_render_page(repository, snapshots, observed)),
        labels={copies[0].id: _format_label(copies) for copies in restorable},
    )


def _format_label(copies: SnapshotCopies) -> str:
    """One line in a form. The id comes last, since a narrow window cuts the line off."""
    entry, key_count = copies[0], count_snapshot_keys(copies)
    keys = "keys not counted" if key_count is None else plural(key_count, "key")
    parts = (format_time(entry.as_of), entry.kind, keys, describe_snapshot(copies), entry.id)
    return " · ".join(part for part in parts if part)


def _render_page(repository: Repository, snapshots: Sequence[SnapshotCopies], observed: datetime) -> Iterator[Block]:
    """Two tables, since no more columns fit next to Prefect's own column."""
    yield Text(f"{plural(len(snapshots), 'snapshot')} as of {format_time(observed)}.")
    yield Notes(
        [Message(f"the snapshots in {name} are unknown: ", error.message) for name, error in repository.failed.items()]
    )

    newest = snapshots[:_MAX_PAGE_ROWS]
    yield Table.of(("snapshot", "time", "kind", "keys", "reason"), map(_build_contents_row, newest))
    if len(snapshots) > len(newest):
        yield Text(f"and {len(snapshots) - len(newest)} older")
    if any(copies[0].kind == "safety" for copies in newest):
        yield Text(_SAFETY_NOTE)
    yield Table.of(("snapshot", "database", "revision", "verified", "stores"), map(_build_storage_row, newest))
    yield Notes([summarize_catalog(catalog) for catalog in repository.catalogs])


def _build_contents_row(copies: SnapshotCopies) -> tuple[object, ...]:
    entry, key_count = copies[0], count_snapshot_keys(copies)
    keys = "-" if key_count is None else key_count
    return entry.id, format_time(entry.as_of), entry.kind, keys, describe_snapshot(copies)


def _build_storage_row(copies: SnapshotCopies) -> tuple[object, ...]:
    manifest = copies[0].manifest
    levels = join_by_store([(copy.store, "-" if copy.invalid_reason else copy.level) for copy in copies])
    stores = ", ".join(copy.store for copy in copies)
    return manifest.id, format_size(manifest.db_bytes), format_revision_range(manifest), levels, stores
