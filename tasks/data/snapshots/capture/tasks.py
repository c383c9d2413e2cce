"""Taking a snapshot as one task of another flow, for example before a restore replaces the data."""

from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import report_phase
from tasks.base.run import task
from tasks.data.snapshots.capture.upload import BackupRequest, CompletedBackup
from tasks.data.snapshots.format.manifest import SnapshotKind
from tasks.data.snapshots.repository import Repository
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

    def release_lock(*_results: object) -> None:
        if lock:
            lock.release()

    request = BackupRequest(
        cluster, timeline, kind, reason=reason, for_changes=for_changes, superseded_by=superseded_by
    )
    with Repository.connect(cluster) as repository:
        sources = find_reachable_members(cluster)
        with report_phase(f"take a snapshot and write it to {', '.join(repository.stores)}"):
            return repository.save(request, sources, release_lock)
