"""What a store has to keep for unfinished restores. Pure.

A restore records its source in each data directory that it prepares, so every machine that reaches one of these hosts
knows it. Until its last phase has stored a backup of the new timeline, the restore may have to be run again, and its
source is the only stored copy of that data. A restore that was given up counts until its directories are deleted, a
later restore has finished, or backups show that the previous data has stayed in use for a month.
"""

from collections.abc import Collection, Iterable
from datetime import timedelta

from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.segments.files import ChangeSegment
from tasks.machines.timelines.record import Timeline

_GIVEN_UP_AFTER = timedelta(days=30)


def find_unfinished_sources(catalog: Catalog, timelines: Iterable[Timeline]) -> dict[str, int]:
    """Return the ids of a store's snapshots that unfinished restores start from, each with the revision to restore.

    Args:
        timelines: Those of the data directories on the hosts, also of prepared ones.
    """
    backups = [entry.manifest for entry in catalog.entries if entry.is_regular_backup]
    newest_number = max((backup.timeline.number for backup in backups if backup.timeline), default=0)
    cluster_ids = {backup.etcd_cluster_id for backup in backups}  # a backup that reached no host has no timeline
    valid_ids = {entry.id for entry in catalog.entries if not entry.invalid_reason}
    revisions = dict[str, int]()
    for timeline in timelines:
        snapshot_id = timeline.source.copy_id.snapshot_id
        is_finished = timeline.number <= newest_number or timeline.etcd_id in cluster_ids
        if timeline.source.kind != "snapshot" or snapshot_id not in valid_ids or is_finished:
            continue
        if not backups or backups[0].started_at - timeline.started <= _GIVEN_UP_AFTER:
            revisions[snapshot_id] = max(revisions.get(snapshot_id, 0), timeline.source.revision)
    return revisions


def find_source_segments(catalog: Catalog, timelines: Collection[Timeline]) -> set[ChangeSegment]:
    """Return the stored changes that unfinished restores apply to their snapshots."""
    revisions = find_unfinished_sources(catalog, timelines)
    return {
        segment
        for entry in catalog.entries
        if revisions.get(entry.id, 0) > entry.manifest.revision_min
        for segment in catalog.segments
        if segment.cluster_id == entry.manifest.etcd_cluster_id
        and segment.until >= entry.manifest.revision_min
        and segment.after <= revisions[entry.id]
    }
