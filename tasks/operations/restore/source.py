"""What a restore has fetched: a verified database file on the worker, and what is known about it.

It is the same for ``--plan`` and for the run.
"""

from dataclasses import dataclass, field
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.data.cluster.data_dir_reader import DataDirCopy
from tasks.data.snapshots.capture.tasks import SavedSnapshot
from tasks.data.snapshots.catalog import Catalog, UnusableNewerData
from tasks.data.snapshots.database.contents import DatabaseContents
from tasks.data.snapshots.format.manifest import ManifestMember
from tasks.machines.timelines.previous_copies import DataComparison, LoggedWrites, UnreadCopy


@dataclass(frozen=True)
class OtherCopies:
    """What was seen of the other copies while the source was fetched.

    Args:
        catalogs: The catalogs of the stores that could be read.
        unread_stores: Names of the others.
        members: The members of the cluster when the newest backup was taken.
        unusable_data: What the stores have beyond that backup, and can't be used here.
        read_dirs: The data directories that were copied to this machine.
        comparison: The comparison with the source, if that was needed to choose it; otherwise None.
        logged: The writes at the ends of the members' logs; None if these were not read.
        unread_logs: The members that run without their logs.
        owner: The cluster whose stores these are; None if none was read.
    """

    catalogs: tuple[Catalog, ...] = field(default=(), repr=False)
    unread_stores: tuple[str, ...] = ()
    members: tuple[ManifestMember, ...] = ()
    unusable_data: tuple[UnusableNewerData, ...] = ()
    read_dirs: tuple[DataDirCopy, ...] = field(default=(), repr=False)
    comparison: DataComparison | None = None
    logged: tuple[LoggedWrites, ...] | None = None
    unread_logs: tuple[UnreadCopy, ...] = ()
    owner: Cluster | None = field(default=None, repr=False)

    @property
    def newest_stored_revision(self) -> int:
        """The newest revision of any snapshot; 0 for none."""
        return max((entry.manifest.revision_max for catalog in self.catalogs for entry in catalog.entries), default=0)


@dataclass(frozen=True)
class RestoreSource:
    """The data to restore.

    Args:
        path: The database, with the last writes of a member's log if they are restored. ``bytes``, ``sha256`` and
            ``contents`` are those of this file.
        has_checksum: Whether the file ends with etcd's own checksum, which was verified.
        revision: The newest one that is known to be committed; other copies are compared up to it.
        taken_at: Unix time of its state; for a file, when it was written.
        version: The version of etcd; empty if unknown.
        cluster: Name of its cluster; empty if unknown.
        uuid: The UUID that etcd-flows has assigned to that cluster; empty if unknown.
        timeline: Number of its timeline; 0 if unknown.
        kubernetes_versions: The versions of Kubernetes, as in a manifest; empty if unknown.
        started_with: The version of etcd that this run has started on this very file; empty for none.
        notes: Notes for the plan.
        unstored: A member's data as it was read, which the restore stores; None for a snapshot or a file.
    """

    name: CopyId
    path: Path
    bytes: int
    sha256: str
    has_checksum: bool
    revision: int
    contents: DatabaseContents = field(repr=False)
    taken_at: float
    version: str = ""
    cluster: str = ""
    uuid: str = ""
    timeline: int = 0
    kubernetes_versions: tuple[str, ...] = ()
    started_with: str = ""
    notes: tuple[str, ...] = ()
    unstored: SavedSnapshot | DataDirCopy | None = field(default=None, repr=False)
    others: OtherCopies = field(default_factory=OtherCopies)

    @property
    def host(self) -> str:
        """Name of the host whose member or directory it was read from; empty if it is from elsewhere."""
        if isinstance(self.unstored, DataDirCopy):
            return self.unstored.data.host
        return self.name.host if self.unstored else ""

    @property
    def applied_logs(self) -> list[LoggedWrites]:
        """The writes from members' logs that it has beyond ``revision``."""
        return [writes for writes in self.others.logged or () if writes.obstacle is None]
