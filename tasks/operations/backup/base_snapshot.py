"""The snapshot from which stored changes continue, and the lock that it needs."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.cluster.facts import read_majority_timeline
from tasks.data.cluster.locking import capture_lock
from tasks.data.snapshots import Manifest, take_snapshot
from tasks.errors import LockHeld
from tasks.machines.hosts.lock import BACKUP_FLOW_NAMES, ClusterLock
from tasks.operations.backup.earlier_backups import warn_if_backup_lacks_data


@contextmanager
def lock_against_backups(cluster: Cluster) -> Iterator[ClusterLock | None]:
    """Hold the cluster's lock; or, if a flow has it that is no backup, go on without it, and yield None.

    A restore keeps the lock for minutes while clients already write, so the first snapshot of a timeline can't wait.

    Raises:
        LockHeld: Another backup has the lock.
    """
    with ExitStack() as locks:
        lock = None
        try:
            lock = locks.enter_context(capture_lock(cluster, "continuous-backup"))
        except LockHeld as error:
            if error.flow in BACKUP_FLOW_NAMES:
                raise
        yield lock


def take_base_snapshot(cluster: Cluster, reason: str) -> Manifest:
    """Store a snapshot in all stores, for changes to continue from. The caller has decided whether it needs the lock.

    Raises:
        EtcdFlowsError: Another backup is running, no member responds, or no store has taken the snapshot.
    """
    with lock_against_backups(cluster) as lock:
        timeline = read_majority_timeline(cluster, lock.hosts if lock else cluster.hosts)
        backup = take_snapshot(
            cluster, timeline, "scheduled", f"for continuous-backup: {reason}", lock, for_changes=True
        )
        warn_if_backup_lacks_data(cluster, backup)  # it takes the place of a scheduled backup
    for name, error in backup.failed.items():
        emit("warning", Message(f"{name} lacks snapshot {backup.manifest.id}: ", error.message))
    return backup.manifest
