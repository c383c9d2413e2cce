"""What a restore has fetched: a verified database on the worker, and what is known about the other copies.

It is the same for ``--plan`` and for the run.
"""

from dataclasses import dataclass, field

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.data.copies import LoggedWrites, Loss
from tasks.data.copies.last_writes import LastWrites
from tasks.data.snapshots.catalog import Catalog, UnusableNewerData
from tasks.data.snapshots.database import Database, DatabaseContents
from tasks.data.snapshots.format.manifest import ManifestMember
from tasks.machines.timelines.record import TimelineSource


@dataclass(frozen=True)
class OtherCopies:
    """What was seen of the other copies while the source was fetched.

    Args:
        catalogs: The catalogs of the stores that could be read.
        unread_stores: Names of the others.
        members: The members of the cluster when the newest backup was taken.
        unusable_data: What the stores have beyond that backup, and can't be used here.
        read_dirs: The data directories that were copied to this machine.
        loss: What the source lacks of them, if they were compared to choose it; otherwise None.
        owner: The cluster whose stores these are; None if none was read.
    """

    catalogs: tuple[Catalog, ...] = field(default=(), repr=False)
    unread_stores: tuple[str, ...] = ()
    members: tuple[ManifestMember, ...] = ()
    unusable_data: tuple[UnusableNewerData, ...] = ()
    read_dirs: tuple[Database, ...] = field(default=(), repr=False)
    loss: Loss | None = None
    owner: Cluster | None = field(default=None, repr=False)

    @property
    def newest_stored_revision(self) -> int:
        """The newest revision of any snapshot; 0 for none."""
        return max((entry.manifest.revision_max for catalog in self.catalogs for entry in catalog.entries), default=0)


@dataclass(frozen=True)
class RestoreSource:
    """The data to restore.

    Args:
        original: As it was read, and verified. The restore stores it if it is a member's data.
        cluster: Name of its cluster; empty if unknown.
        uuid: The UUID that etcd-flows has assigned to that cluster; empty if unknown.
        timeline: Number of its timeline; 0 if unknown.
        kubernetes_versions: The versions of Kubernetes, as in a manifest; empty if unknown.
        notes: Notes for the plan.
        last_writes: What the ends of the members' logs add; None if these were not read.
    """

    original: Database
    cluster: str = ""
    uuid: str = ""
    timeline: int = 0
    kubernetes_versions: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    last_writes: LastWrites | None = None
    others: OtherCopies = field(default_factory=OtherCopies)

    @property
    def name(self) -> CopyId:
        """The name of the copy that it is from."""
        return self.original.name

    @property
    def database(self) -> Database:
        """The data with all writes that are restored."""
        return (self.last_writes and self.last_writes.database) or self.original

    @property
    def contents(self) -> DatabaseContents:
        """What is restored, before leases and users are edited."""
        return self.database.contents

    @property
    def revision(self) -> int:
        """The newest revision that is known to be committed; other copies are compared up to it."""
        return self.original.contents.last_record

    @property
    def in_timeline(self) -> TimelineSource:
        """The source as a timeline records it."""
        name = self.name
        return TimelineSource(name.kind, name.in_timeline, self.timeline, self.revision, bool(self.applied_logs))

    @property
    def applied_logs(self) -> list[LoggedWrites]:
        """The writes from members' logs that it has beyond ``revision``."""
        logged = self.last_writes.logged if self.last_writes else ()
        return [writes for writes in logged if writes.obstacle is None]
