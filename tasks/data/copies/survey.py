"""Taking the inventory of a real cluster: listing its copies, reading hashes, and recording what they prove.

Hashes are expensive, since a member serves no client while it computes one. So a cluster is compared only with its
newest snapshots, which contain the earlier ones, and with those whose writes it seems to lack.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import Self

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.base.output.progress import emit
from tasks.data.cluster.state import ClusterState
from tasks.data.copies.containment import Containment, are_comparable, compare_copies
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.hash_readers import HashReader, read_comparable_hash
from tasks.data.copies.host_copies import (
    RunningMembers,
    add_directory_contents,
    describe_data_dirs,
    list_host_decisions,
    read_running_members,
)
from tasks.data.copies.inventory import ClusterRevision, Inventory
from tasks.data.copies.marks import (
    add_marks,
    list_equality_marks,
    list_hash_marks,
    list_missed_marks,
    list_revision_marks,
    write_marks,
)
from tasks.data.copies.stored_copies import StoredCopies, list_stored_copies
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.format.marks import Mark
from tasks.data.snapshots.repository import Repository, open_repository
from tasks.errors import EtcdFlowsError, StoreError
from tasks.machines.etcd.members import HashKV

#: Number of snapshots whose hashes are compared with a member's: the newest may be a safety snapshot that never was.
_COMPARED_SNAPSHOTS = 2


def select_snapshots_to_compare(inventory: Inventory, name: str) -> list[DataCopy]:
    """Return the newest snapshots that a member or a new snapshot seems to contain, without their stored changes. Pure.

    If machines were reset and then got enough writes, revisions show nothing: only hashes do. Once a snapshot is known
    to differ, those before it are left out: each run would make two more heads of the same history.
    """
    current = inventory.find(name)
    if current is None:
        return []
    different = [copy for copy in inventory.heads if copy.difference and copy.difference.kind in ("hash", "lease")]
    newest_different_time = max((copy.time for copy in different if copy.is_stored), default=0.0)
    snapshots = [
        copy
        for copy in inventory.contained_in(inventory.containers[current])
        if copy.is_stored and not copy.is_replayed and copy.name != name and copy.cluster_id == current.cluster_id
    ]
    earlier = [copy for copy in snapshots if copy.revision <= current.revision and copy.time > newest_different_time]
    return earlier[:_COMPARED_SNAPSHOTS]


def may_have_been_restored_from(current: DataCopy, head: DataCopy) -> bool:
    """Whether the cluster's data may have been restored from a head without etcd-flows. Pure."""
    return head.is_stored and head.cluster_id != current.cluster_id and head.revision <= current.revision


@dataclass
class CopySurvey:
    """What one run knows about the copies of a cluster's data.

    Args:
        catalogs: The catalogs of the stores that could be read, with only this cluster's snapshots. They get the new
            marks.
        members: Asked after the stores were read.
        state: None if the hosts are not known, or not looked at.
        repository: The stores, if they stay open meanwhile; otherwise, they are opened for each write.

    Attributes:
        read_dirs: The directories that were copied to this machine; None for the damaged ones.
        recording_errors: Why something that this run has seen is not recorded in all stores.
    """

    cluster: Cluster
    catalogs: Sequence[Catalog]
    members: RunningMembers = field(default_factory=RunningMembers)
    state: ClusterState | None = None
    repository: Repository | None = None

    read_dirs: dict[CopyId, Database | None] = field(default_factory=dict, init=False)
    recording_errors: list[EtcdFlowsError] = field(default_factory=list, init=False)
    stored: StoredCopies = field(init=False)
    _hashes: dict[str, set[HashKV]] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        self.stored = list_stored_copies(self.catalogs)

    @classmethod
    def start(cls, state: ClusterState, catalogs: Sequence[Catalog] = (), *, has_hosts: bool = True) -> Self:
        """Ask the members, after these catalogs were read.

        Args:
            has_hosts: False if the cluster file has only endpoints.
        """
        host_state = state if has_hosts else None
        return cls(state.cluster, catalogs, read_running_members(state.cluster, host_state, state.views), host_state)

    def find_heads_on_hosts(self) -> list[DataCopy]:
        """Return the data directories that have writes which no other copy has, and which count."""
        self.compare_members_with_stores()
        self.warn_about_recording_errors()
        return [head for head in self.take_inventory().heads if head.kind in ("directory", "prepared")]

    def take_inventory(self) -> Inventory:
        """Return the inventory of all copies, with all that was read of them so far. It reads nothing."""
        stored = replace(self.stored, copies=tuple(map(self._with_read_hashes, self.stored.copies)))
        host_copies = map(self._with_read_hashes, self._list_host_copies())
        return stored.take_inventory(
            datetime.now(UTC), host_copies, list_host_decisions(self.state) if self.state else ()
        )

    def read_stores_again(self) -> StoredCopies:
        """Return what the stores have by now. The survey keeps its catalogs, which its members were asked after."""
        with open_repository(self.cluster) as repository:
            return list_stored_copies(repository.catalogs)

    def add_hash(self, name: str, hashkv: HashKV | None) -> None:
        """Remember a hash of the copy with this name; None stands for one that could not be read."""
        if hashkv:
            self._hashes.setdefault(name, set()).add(hashkv)

    def compare_members_with_stores(self) -> None:
        """Compare the members with the hashes in the newest manifests and with their revisions, and record the results.

        One member stands for each etcd cluster, except for the serving one, where a majority does.
        """
        members = self.members
        lowest_first = sorted(members.copies.values(), key=lambda copy: (copy.is_serving, copy.revision))
        for copy in {copy.cluster_id: copy for copy in lowest_first}.values():
            read_hash = members.read_cluster_hash if copy.is_serving else partial(members.read_hash, copy.host)
            self.read_hashes_of_newest_manifests(copy.name, read_hash)
        if members.serving:
            self.record_lower_revision(members.serving, members.read_cluster_revision)
        self.record_hashes(members.serving)

    def read_hashes_of_newest_manifests(self, name: str, read_hash: HashReader) -> None:
        """Read the hashes of a copy that can be compared with those in the manifests of the newest snapshots in it."""
        inventory = self.take_inventory()
        for snapshot in select_snapshots_to_compare(inventory, name):
            if snapshot.hash:
                self.read_hash_like(inventory.get(name), read_hash, snapshot.hash)

    def read_hash_like(self, copy: DataCopy, read_hash: HashReader, other_hash: HashKV) -> None:
        """Read a copy's hash at the revision of another one, unless it is known, or known not to be comparable."""
        own_hash = copy.hash
        if own_hash and (
            own_hash.compact_revision != other_hash.compact_revision or are_comparable(own_hash, other_hash)
        ):
            return
        self.add_hash(copy.name, read_comparable_hash(read_hash, other_hash.revision, other_hash))

    def compare_with_snapshot(self, current: DataCopy, read_hash: HashReader, snapshot: DataCopy) -> Containment:
        """Compare a copy with a snapshot by hash, unless that revision is compacted; the snapshot may be fetched.

        Args:
            read_hash: Reads the hashes of ``current``.

        Raises:
            EtcdFlowsError: The snapshot is needed, but can't be fetched, decrypted or opened.
        """
        current_hash = read_comparable_hash(read_hash, snapshot.revision, snapshot.hash)
        self.add_hash(current.name, current_hash)
        if current_hash and not are_comparable(current_hash, snapshot.hash):
            with Repository.open_database(self.cluster, self.catalogs, self.stored.entries[snapshot.name]) as database:
                self.add_hash(snapshot.name, database.compute_hash_like(self.cluster, current_hash))
        return compare_copies(self._with_read_hashes(current), self._with_read_hashes(snapshot))

    def look_for_restore_by_hand(self, name: str, read_hash: HashReader) -> None:
        """Compare a copy with the heads of other etcd clusters, from which it may have been restored."""
        inventory = self.take_inventory()
        current = inventory.get(name)
        for head in inventory.heads:
            if may_have_been_restored_from(current, head):
                self.compare_with_possible_origin(current, read_hash, head)

    def compare_with_possible_origin(self, current: DataCopy, read_hash: HashReader, snapshot: DataCopy) -> Containment:
        """Like :meth:`compare_with_snapshot`, after a possible restore by hand; a failure proves nothing."""
        with suppress(EtcdFlowsError):
            result = self.compare_with_snapshot(current, read_hash, snapshot)
            if result in (Containment.UNKNOWN, Containment.PRESUMABLY_CONTAINS):
                self._compare_with_bumped_snapshot(current, read_hash, snapshot)
        return compare_copies(self._with_read_hashes(current), self._with_read_hashes(snapshot))

    def _compare_with_bumped_snapshot(self, current: DataCopy, read_hash: HashReader, snapshot: DataCopy) -> None:
        """With --bump-revision and --mark-compacted, the history is gone: do the same to the snapshot, and compare."""
        newest_hash = current.hash or read_hash(current.revision)
        if newest_hash is None or newest_hash.compact_revision <= snapshot.revision:
            return
        first_hash = read_hash(newest_hash.compact_revision)
        # After a real compaction, the member answers with the hash from before it; then no bump would give the same.
        if first_hash is None or first_hash.compact_revision != first_hash.revision:
            return
        with (
            Repository.open_database(self.cluster, self.catalogs, self.stored.entries[snapshot.name]) as database,
            database.serve(self.cluster, bump=first_hash.revision - database.contents.last_record) as client,
        ):
            own_hash = client.hash_kv(first_hash.revision)
        if own_hash == first_hash:
            self.add_hash(current.name, first_hash)
            self.add_hash(snapshot.name, first_hash)

    def record_hashes(self, current: DataCopy | None = None) -> None:
        """Record the snapshots whose hashes differ, and those that ``current`` was shown to contain.

        Args:
            current: The serving cluster, or a new backup; None if there is neither.
        """
        inventory, now = self.take_inventory(), datetime.now(UTC)
        marks = [
            *list_missed_marks(self.catalogs, inventory, self.stored),
            *list_hash_marks(inventory, self.stored, now),
        ]
        if current:
            marks += list_equality_marks(inventory, self.stored, inventory.get(current.name), now)
        self.record(marks)

    def record_lower_revision(self, current: DataCopy, read_cluster_revision: Callable[[], int]) -> None:
        """If a cluster with a quorum seems to be behind a snapshot, ask it again, and record that.

        Args:
            read_cluster_revision: Makes a linearizable read.
        """
        now = datetime.now(UTC)
        reported_revision = ClusterRevision(current.cluster_id, current.time, current.revision)
        if not list_revision_marks(self.catalogs, reported_revision, now):
            return
        try:
            revision = read_cluster_revision()
        except EtcdFlowsError as error:
            title = f"the cluster's revision, {current.revision}, could not be confirmed, and is not recorded"
            self.recording_errors.append(StoreError(title).caused_by(error))
            return
        self.record(list_revision_marks(self.catalogs, reported_revision._replace(revision=revision), now))

    def record_cluster_revision(self, cluster_id: str, revision: int, asked_at: datetime) -> None:
        """Record that a linearizable read, made after the stores were read, gave a lower revision than a snapshot's."""
        cluster_revision = ClusterRevision(cluster_id, asked_at.timestamp(), revision)
        self.record(list_revision_marks(self.catalogs, cluster_revision, asked_at))

    def record(self, marks: Sequence[Mark]) -> None:
        """Write marks to the stores. They count for the rest of this run, even if that fails."""
        if not marks:
            return
        try:
            write_marks(self.cluster, self.catalogs, marks, self.repository)
        except StoreError as error:
            self.recording_errors.append(error)
        self.catalogs = add_marks(self.catalogs, marks)
        self.stored = list_stored_copies(self.catalogs)

    def warn_about_recording_errors(self) -> None:
        """Show the errors so far as warnings, for a flow that continues nevertheless."""
        while self.recording_errors:
            emit("warning", self.recording_errors.pop(0).message)

    def _with_read_hashes(self, copy: DataCopy) -> DataCopy:
        return copy.with_hashes(*self._hashes[copy.name]) if copy.name in self._hashes else copy

    def _list_host_copies(self) -> Iterator[DataCopy]:
        yield from self.members.copies.values()
        if self.state is None:
            return
        for copy in describe_data_dirs(self.state, self.members.copies, self.stored.copies):
            if copy.name not in self.read_dirs:
                yield copy
            elif read_dir := self.read_dirs[copy.name]:
                yield add_directory_contents(copy, read_dir)
