"""Taking a snapshot as one task of another flow, for example before a restore replaces the data."""

from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import report_phase
from tasks.base.run import task
from tasks.data.snapshots.capture.importing import read_file_pieces
from tasks.data.snapshots.capture.member import SnapshotCapture, SnapshotSourceFacts, open_snapshot_capture
from tasks.data.snapshots.capture.upload import (
    BackupRequest,
    CompletedBackup,
    StoredSnapshot,
    UploadTarget,
    build_backup_request,
    capture_to_stores,
    store_snapshot,
)
from tasks.data.snapshots.database.contents import DatabaseDigest
from tasks.data.snapshots.format.manifest import SnapshotKind, new_snapshot_id
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores
from tasks.errors import HostError, SnapshotError
from tasks.machines.etcd.connect import find_reachable_members
from tasks.machines.hosts.lock import ClusterLock
from tasks.machines.timelines.record import Timeline


@task("take-snapshot")
def take_snapshot(
    cluster: Cluster,
    timeline: Timeline | None,
    kind: SnapshotKind,
    reason: str,
    lock: ClusterLock | None = None,
    *,
    for_changes: bool = False,
    superseded_by: int = 0,
) -> CompletedBackup:
    """Store the members' current data in all stores, as one task of a flow that holds the cluster's lock.

    Args:
        lock: Released as soon as one store has the snapshot, since others may take hours longer. Before that, a restore
            would use an older snapshot. None to keep the lock.
        for_changes: Whether continuous-backup takes it, as the start of the changes that it stores.
        superseded_by: Number of the timeline that is about to replace this data; 0 if there is none.

    Raises:
        InputError: The cluster file has no store, or a key can't be used.
        SnapshotError: No member could be read completely.
        StoreError: No store has the snapshot.
    """

    def release_lock(_snapshot: StoredSnapshot) -> None:
        if lock:
            lock.release()

    request = build_backup_request(cluster, timeline, kind, reason)
    request = replace(request, for_changes=for_changes, superseded_by=superseded_by)
    with open_cluster_stores(cluster) as stores:
        sources = find_reachable_members(cluster)
        with report_phase(f"take a snapshot and write it to {', '.join(stores)}"):
            return capture_to_stores(request, stores, sources, partial(open_snapshot_capture, cluster), release_lock)


@dataclass(frozen=True)
class SavedSnapshot:
    """A snapshot of a member that is only in a file on this machine."""

    path: Path
    facts: SnapshotSourceFacts
    started_at: datetime
    digest: DatabaseDigest

    def store(self, request: BackupRequest, target: UploadTarget) -> str:
        """Write it to the stores; returns its id.

        Raises:
            StoreError: No store has accepted it.
        """
        capture = SnapshotCapture(read_file_pieces(self.path), self.path.stat().st_size, lambda: self.facts)
        return store_snapshot(request, target, capture, new_snapshot_id(self.started_at), self.started_at).manifest.id


@task("take-snapshot")
def save_snapshot(cluster: Cluster, path: Path) -> SavedSnapshot:
    """Write a snapshot of the best member to a file in a private directory, instead of the stores.

    Raises:
        SnapshotError: The member could not be read completely, or the file could not be written.
    """
    address, started_at = find_reachable_members(cluster).best_address, datetime.now(UTC)
    try:
        with open_snapshot_capture(cluster, address) as capture:
            digest = capture.save(path)
            return SavedSnapshot(path, capture.facts(), started_at, digest)
    except HostError as error:  # as from take_snapshot
        raise SnapshotError.from_cause(error, state="the member was only read") from error
