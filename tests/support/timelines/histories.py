"""A model cluster that tracks the writes in each snapshot, as the reference for tests of the inventory."""

import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import count
from typing import Any, NamedTuple

from tasks.base.config.snapshots import RetentionSettings
from tasks.base.copy_id import CopyId
from tasks.base.run import Run
from tasks.data.copies import ClusterComparison, CopySurvey, DataCopy, MissingData
from tasks.data.copies.host_copies import RunningMembers
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.new_backup import compare_backup_with_earlier_ones
from tasks.data.copies.retention import assess_snapshots
from tasks.data.copies.retention_rules import decide_retention
from tasks.data.copies.stored_copies import StoredCopies, list_stored_copies
from tasks.data.copies.witnesses import list_witnesses
from tasks.data.snapshots import Catalog, CatalogEntry
from tasks.data.snapshots.catalog.status import BackupStatus
from tasks.machines.etcd.members import HashKV, MemberStatus
from tasks.machines.timelines.record import Timeline, TimelineSource, new_timeline
from tests.support.config import etcd_specs
from tests.support.snapshots.store_builder import NOW, make_manifest

#: Stands for revision 1, which a cluster has without any write.
CREATION = -1
_CLUSTER = etcd_specs.make_cluster()


class Data(NamedTuple):
    """The data of the members. Each write has a unique number; the revision is the number of writes."""

    timeline: Timeline
    cluster_id: str
    writes: tuple[int, ...]
    leases: frozenset[str] = frozenset()

    def hash_at(self, revision: int) -> int:
        """Stands for etcd's hash."""
        return zlib.crc32(repr(self.writes[:revision]).encode())


@dataclass(frozen=True, kw_only=True)
class _ModelMembers(RunningMembers):
    """Members that answer from a history."""

    history: TimelineHistory

    def read_hash(self, name: str, revision: int) -> HashKV | None:
        return self.history.read_hash(revision)

    def read_cluster_revision(self) -> int:
        return self.history.revision

    def has_witness(self, lease_id: str) -> bool:
        return lease_id in self.history.data.leases


class _ModelSurvey(CopySurvey):
    """No other run changes its store."""

    def read_stores_again(self) -> StoredCopies:
        return self.stored


@dataclass
class TimelineHistory:
    """A cluster with one store; its methods are the events of a history.

    Args:
        has_hashes: Whether hashes can be compared; they can't if the cluster is compacted between two backups.
        has_leases: Whether backups get a witness.

    Attributes:
        required_writes: The writes that have been in a snapshot, and that no restore and no confirmation has given up.
    """

    has_hashes: bool = True
    has_leases: bool = False
    now: datetime = NOW
    entries: dict[str, CatalogEntry] = field(default_factory=dict)
    contents: dict[str, Data] = field(default_factory=dict)
    images: list[Data] = field(default_factory=list)
    required_writes: set[int] = field(default_factory=set)
    numbers: count[int] = field(default_factory=lambda: count(1))

    def __post_init__(self) -> None:
        timeline = self._new_timeline()
        self.data = Data(timeline, timeline.etcd_id, (CREATION, 0))
        self.save_image()
        self.back_up()

    @property
    def catalog(self) -> Catalog:
        """The catalog of the store."""
        return Catalog("local", "", "prod-a", None, tuple(reversed(self.entries.values())))

    @property
    def inventory(self) -> Inventory:
        """The inventory of the store."""
        return list_stored_copies([self.catalog]).take_inventory(self.now)

    @property
    def revision(self) -> int:
        """The cluster's revision."""
        return len(self.data.writes)

    def read_hash(self, revision: int) -> HashKV | None:
        """Return the cluster's hash at a revision; None if it has none."""
        has_hash = self.has_hashes and revision <= self.revision
        return HashKV(revision, -1, self.data.hash_at(revision)) if has_hash else None

    def check(self) -> MissingData | None:
        """Compare the cluster with the store as check-cluster does; returns what it lacks."""
        self.now += timedelta(minutes=1)
        cluster_id, revision, time = self.data.cluster_id, self.revision, self.now.timestamp()
        copy = DataCopy(CopyId("a"), "member", cluster_id, 0, revision, time, cluster_revision=revision, host="a")
        status = MemberStatus("a", "", "1", "1", cluster_id, "3.7.4", 1, 1, None, 1, 1, 1, False, revision, ())
        with self._survey(_ModelMembers(statuses={"a": status}, copies={"a": copy}, history=self)) as survey:
            return ClusterComparison.compare(survey).missing

    def write(self, amount: int) -> None:
        """Apply ``amount`` writes of clients."""
        new_writes = (next(self.numbers) for _ in range(amount))
        self.data = self.data._replace(writes=(*self.data.writes, *new_writes))

    def save_image(self) -> None:
        """Save disk images of all machines."""
        self.images.append(self.data)

    def reset(self, choice: int) -> None:
        """Reset all machines to earlier images."""
        self.data = self.images[choice % len(self.images)]

    def restore_by_hand(self, choice: int) -> None:
        """Restore older data with etcdutl and another cluster token."""
        writes = self.images[choice % len(self.images)].writes
        self.data = self.data._replace(cluster_id=f"{next(self.numbers):x}", writes=writes)

    def back_up(self, *, is_confirmed: bool = False) -> str:
        """Take a backup, and compare it as snapshot-backup does; returns its id."""
        if is_confirmed:
            self.required_writes.clear()
        lease_id = f"{next(self.numbers):x}" if self.has_leases else None
        new_id = self._store(self.data, keys=1, is_confirmed=is_confirmed, witness_lease=lease_id)
        leases = self.data.leases.union(filter(None, [lease_id]))
        self.required_writes.update(self.data.writes[1:])
        with self._survey(RunningMembers()) as survey:
            compare_backup_with_earlier_ones(survey, new_id, self.read_hash, lambda: self.revision, leases.__contains__)
            inventory = survey.take_inventory()
            witnesses = list_witnesses(inventory, survey.stored, inventory.get(new_id))
        self.data = self.data._replace(leases=leases.intersection(witness.lease_id for witness in witnesses))
        return new_id

    def back_up_without_quorum(self, lag: int) -> None:
        """Take a backup of a partitioned member, which lacks writes that the previous backup has."""
        self.back_up()
        self._store(self.data._replace(writes=self.data.writes[: -1 - lag] or (CREATION,)))

    def restore(self, choice: int) -> None:
        """Restore a snapshot as disaster-restore does; clients write until the members are stopped."""
        source = self.contents[list(self.entries)[choice % len(self.entries)]]
        timeline = self._new_timeline()
        self.write(1)
        self._store(self.data, kind="safety", keys=1, superseded_by=timeline.number)
        self.data = Data(timeline, timeline.etcd_id, source.writes)
        self.required_writes.clear()
        self.back_up()

    def prune(self, keep_every: int) -> None:
        """Prune with the default retention, and name all but every n-th snapshot for removal; protected ones stay."""
        named_ids = [snapshot_id for index, snapshot_id in enumerate(self.entries, 1) if index % keep_every]
        candidates = assess_snapshots(self.catalog, (), RetentionSettings(), self.now, named_ids)
        for snapshot_id in decide_retention(candidates, RetentionSettings(), self.now, named_ids).ids_to_remove:
            del self.entries[snapshot_id]

    def writes_in(self, snapshot_ids: Collection[str]) -> set[int]:
        """Return the writes that any of these snapshots contains."""
        return {write for snapshot_id in snapshot_ids for write in self.contents[snapshot_id].writes}

    @contextmanager
    def _survey(self, members: RunningMembers) -> Iterator[CopySurvey]:
        """A plan has its marks only in its catalog; they are taken from there."""
        with Run() as run:
            run.is_plan_only = True
            survey = _ModelSurvey(_CLUSTER, [self.catalog], members)
            yield survey
        self.entries |= {entry.id: entry for entry in survey.catalogs[0].entries}

    def _new_timeline(self) -> Timeline:
        self.now += timedelta(minutes=1)
        number = int(f"{self.now:%Y%m%d%H%M%S}")
        return new_timeline(_CLUSTER, number, "uuid", f"token-{number}", TimelineSource("snapshot"))

    def _store(self, data: Data, **fields: Any) -> str:
        self.now += timedelta(minutes=1)
        revision = len(data.writes)
        manifest = make_manifest(
            self.now,
            b"",
            etcd_cluster_id=data.cluster_id,
            timeline=data.timeline,
            revision_min=revision,
            revision_max=revision,
            hashkv=HashKV(revision, -1, data.hash_at(revision)) if self.has_hashes else None,
            **fields,
        )
        self.entries[manifest.id] = CatalogEntry("local", manifest, (), BackupStatus("stored"))
        self.contents[manifest.id] = data
        return manifest.id
