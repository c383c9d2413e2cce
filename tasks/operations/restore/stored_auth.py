"""The last status of a cluster's authentication that its stores show, in manifests and stored changes."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import emit
from tasks.data.snapshots.catalog import Catalog, CatalogEntry
from tasks.data.snapshots.database.contents import read_database_auth
from tasks.data.snapshots.format.age_keys import load_decryption_keys
from tasks.data.snapshots.format.manifest import IMPORTED_KINDS
from tasks.data.snapshots.segments.files import read_segment, segment_sort_key
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores
from tasks.errors import EtcdFlowsError, SnapshotDamaged
from tasks.machines.etcd.members import REFUSING_AUTH, AuthStatus
from tasks.operations.restore.auth import AuthPlace, PreviousAuth


def warn_if_file_opens_cluster(owner: Cluster, catalogs: Sequence[Catalog], database: Path) -> None:
    """Warn if the newest stored state has authentication enabled, and a fetched file has not. No member is asked.

    The operator may restore that file with etcd's own tools, which refuse nothing.
    """
    newest = find_newest_snapshot(catalogs)
    stored = newest and select_stored_auth(newest, newest.manifest.auth, read_auth_of_changes(owner, catalogs, newest))
    if not stored or not stored.status.is_enabled:
        return
    with suppress(SnapshotDamaged):  # it may have been fetched to be salvaged
        if not read_database_auth(database).is_enabled:
            emit(
                "warning",
                f"authentication is enabled {stored.where}, but OFF in {database}. If you restore this file, every "
                "client can read and write all keys until you create the users again and run `etcdctl auth enable`",
            )


def find_newest_snapshot(catalogs: Sequence[Catalog]) -> CatalogEntry | None:
    """Return the snapshot with the cluster's newest users, of any kind. Pure."""
    entries = [entry for catalog in catalogs for entry in catalog.entries if entry.kind not in IMPORTED_KINDS]
    entries.sort(key=lambda entry: (entry.snapshot_time, entry.is_selectable), reverse=True)
    return next((entry for entry in entries if not entry.is_outvoted), None)  # even a damaged one has its manifest


def select_stored_auth(
    newest: CatalogEntry, in_snapshot: AuthStatus | None, in_changes: AuthStatus | None
) -> PreviousAuth | None:
    """Return the later one of the statuses in that snapshot and in the changes; None stands for unknown. Pure."""
    timeline = newest.manifest.timeline.number if newest.manifest.timeline else 0
    if in_changes and (in_snapshot is None or _is_later(in_changes, in_snapshot)):
        return PreviousAuth(in_changes, "changes", newest.id, timeline)
    place: AuthPlace = "snapshot" if newest.is_selectable else "damaged-snapshot"
    return PreviousAuth(in_snapshot, place, newest.id, timeline) if in_snapshot else None


def _is_later(in_changes: AuthStatus, in_snapshot: AuthStatus) -> bool:
    if in_changes == REFUSING_AUTH:
        return True
    return (in_changes.revision, in_changes.is_enabled) > (in_snapshot.revision, in_snapshot.is_enabled)


def read_auth_of_changes(owner: Cluster, catalogs: Sequence[Catalog], newest: CatalogEntry) -> AuthStatus | None:
    """Read the last changes of a snapshot's etcd cluster, unless they were stored before the snapshot."""
    last_segments = []
    for catalog in catalogs:
        segments = [segment for segment in catalog.segments if segment.cluster_id == newest.manifest.data_cluster_id]
        last = max(segments, key=lambda segment: (segment.lineage, segment_sort_key(segment)), default=None)
        if last and max(last.ended, last.stored_at) >= newest.snapshot_time:
            last_segments.append(last)
    for segment in sorted(last_segments, key=lambda segment: (segment.ended, segment.began), reverse=True):
        with suppress(EtcdFlowsError), open_cluster_stores(owner, segment.store) as stores:
            return read_segment(segment, stores[segment.store], load_decryption_keys(owner.snapshots)).auth
    return None
