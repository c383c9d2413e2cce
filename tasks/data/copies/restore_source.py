"""The data that a restore asks for, and what it gets: a verified database, and what is known about the other copies.

It is the same for ``--plan`` and for the run.
"""

from dataclasses import dataclass, field, replace

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RECOVERY_TARGET_PREFIXES
from tasks.base.copy_id import CopyId
from tasks.data.cluster.fencing import members_outside_cluster_file
from tasks.data.cluster.state import ClusterState
from tasks.data.copies.last_writes import LastWrites
from tasks.data.copies.loss import LoggedWrites, Loss, UnreadCopy, UnreadReason
from tasks.data.copies.restored_data import compare_named_source
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.database import Database, DatabaseContents
from tasks.data.snapshots.format.manifest import SnapshotKind
from tasks.errors import UnusableNewerData
from tasks.machines.etcd.members import ManifestMember
from tasks.machines.timelines.record import TimelineSource
lazy from tasks.data.copies.preserve import preserve_database


@dataclass(frozen=True)
class SnapshotChoice:
    """The data to restore, as the operator specifies it.

    Args:
        snapshot: ``latest``, ``before TIME``, an id or its first characters; empty for the newest data anywhere.
        file: Database file on the worker, instead of a snapshot.
        store: Use only this store; empty for all.
        data_dir: Data directory to use instead of a snapshot: ``HOST:PATH``, or a path on the worker.
        option: Name of the option for a snapshot on the command line.
        is_data_lost: Whether no host has the data in use any more. ``latest`` may then be a safety snapshot.
        is_approved_as_newest: Whether the snapshot was not named, but chosen for a plan that a person has approved.
    """

    snapshot: str = ""
    file: str = ""
    store: str = ""
    data_dir: str = ""
    option: str = "--snapshot"
    is_data_lost: bool = False
    is_approved_as_newest: bool = False

    @property
    def is_explicit(self) -> bool:
        """Whether the operator has named the data."""
        return bool(self.snapshot or self.file or self.data_dir)

    @property
    def is_point_in_time(self) -> bool:
        """Whether the operator has named a time or a revision, so that only the stores show which snapshot is meant."""
        return self.snapshot.startswith(("before ", *RECOVERY_TARGET_PREFIXES))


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

    def compute_loss(self, state: ClusterState, *, creates_cluster: bool = False) -> Loss:
        """Compare it with the other copies, unless that was done to choose it.

        Args:
            creates_cluster: Whether the hosts are new: what they lack says nothing about members on other machines.
        """
        others, source_dir = self.others, self.original if self.original.listing else None
        loss = others.loss or compare_named_source(state, self.in_timeline, self.database, others.catalogs, source_dir)
        if creates_cluster:
            names = [member.name for member in others.members if member.name] or ["the previous members"]
            are_reinstalled = others.members and not members_outside_cluster_file(state.cluster, others.members)
            reason: UnreadReason = "no-data" if are_reinstalled else "not-read"
            loss = replace(loss, required_hosts=(), unread=tuple(UnreadCopy(name, reason) for name in names))
        unread_stores = [UnreadCopy(name, "store") for name in others.unread_stores]
        unread_stores += dict.fromkeys(UnreadCopy(error.store, "unusable") for error in others.unusable_data)
        if self.last_writes:
            unread_logs = list(self.last_writes.unread_logs)
            loss = replace(loss, logged=self.last_writes.logged)
        else:  # only a leader tells a member that its last entries are committed
            copies = [copy for copy in loss.compared if copy.host and copy.host not in state.views]
            unread_logs = [UnreadCopy(copy.name, "log-not-read") for copy in copies if copy.name != self.name]
        return loss.updated_with((), [*unread_logs, *unread_stores])

    def preserve(self, state: ClusterState, superseded_by: int) -> str:
        """Store a member's data as it was read; see :func:`~.preserve.preserve_database`."""
        database = self.original
        if database.listing is None:
            database = replace(database, timeline=state.find_timeline(self.timeline))
        kind: SnapshotKind = "safety" if database.has_whole_log else "imported"
        return preserve_database(state, database, "the data that was restored", kind, superseded_by=superseded_by)
