"""Comparing the data to restore with the cluster's other copies (:mod:`tasks.timelines.loss`); changes nothing."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tasks.cluster.inventory import RunningMembers, read_running_members, take_inventory
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, StoreCorrupt
from tasks.etcd.tasks import get_member_status
from tasks.output.progress import ProgressMeter
from tasks.snapshots.catalog.inventory import StoredCopies, list_stored_copies
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.repository import open_cluster_stores
from tasks.snapshots.download.fetch import VerifyingSnapshotReader
from tasks.snapshots.verify.hashes import open_hash_reader, serve_database
from tasks.timelines.history import (
    CommonRevision,
    HashReader,
    group_by_history,
    has_snapshot_data,
    infer_common_revision,
    may_have_branched_off,
    search_common_revision,
)
from tasks.timelines.host_timelines import known_timeline_numbers
from tasks.timelines.inventory import DataCopy, Inventory
from tasks.timelines.loss import ComparedCopy, DataComparison, ServedBackup, UnreadCopy
from tasks.timelines.record import Timeline


@dataclass(frozen=True)
class RestoredState:
    """The data that other copies are compared with.

    Args:
        name: As in the inventory, if that has it.
        database: A file on this machine with its history; None if there is none.
    """

    name: str
    revision: int
    database: Path | None = None


@dataclass(frozen=True)
class SourceComparer:
    """Finds out how much of a copy the restored data has.

    Args:
        read_hash: Of the restored data.
        timelines: The records on the hosts and in the stores, by number.
    """

    source: RestoredState
    read_hash: HashReader
    timelines: Mapping[int, Timeline]

    def search_common_revision(self, copy: DataCopy, read_hash: HashReader) -> CommonRevision | None:
        """Like :meth:`find_common_revision`, but only by hashes; None if they can't be compared."""
        revision = search_common_revision(read_hash, self.read_hash, min(copy.revision, self.source.revision))
        return None if revision is None else CommonRevision(revision)

    def find_common_revision(self, copy: DataCopy, read_hash: HashReader, inventory: Inventory) -> CommonRevision:
        """Return the last revision of the copy whose writes are all in the restored data."""
        return self.search_common_revision(copy, read_hash) or infer_common_revision(
            inventory, self.timelines, (copy.name, copy.revision), (self.source.name, self.source.revision)
        )

    def compare_heads(self, inventory: Inventory, stored: StoredCopies) -> Iterator[ComparedCopy]:
        """Compare the heads that no member has: snapshots, and directories that a restore has prepared."""
        source_copy = inventory.find_state(self.source.name)
        for head in inventory.heads:
            if head.kind in ("member", "directory") or head.name == self.source.name:
                continue
            revision = head.revision
            if head.is_stored:  # under load, a manifest has only a range of revisions
                revision = max(revision, stored.entries[head.name].manifest.revision_max)
            with open_hash_reader(None, head.hash) as read_hash:
                common_revision, is_assumed = self.find_common_revision(head, read_hash, inventory)
            if is_assumed and common_revision < revision and source_copy and may_have_branched_off(source_copy, head):
                common_revision = 0
            copy = ComparedCopy(head.name, "", head.timeline, revision, common_revision, head.name, "", is_assumed)
            # A snapshot is named as the place of writes only if they are lost; it is opened for that.
            yield replace(copy, snapshot=head.name) if head.is_stored and copy.has_lost_writes else copy


@contextmanager
def open_source_comparer(
    state: ClusterState, source: RestoredState, stored: StoredCopies, scratch: Path
) -> Iterator[SourceComparer]:
    """Compare copies with the restored data until the block ends; etcd may be started on it in ``scratch``."""
    records = [entry.manifest.timeline for entry in stored.entries.values()]
    records += map(state.find_timeline, known_timeline_numbers(state.facts.values()))
    timelines = {record.number: record for record in records if record}
    snapshot_id = source.name.partition("@")[0]
    known_hash = next((copy.hash for copy in stored.copies if copy.name == snapshot_id), None)
    serve = partial(serve_database, state.cluster, source.database, scratch) if source.database else None
    with open_hash_reader(serve, known_hash) as read_hash:
        yield SourceComparer(source, read_hash, timelines)


def compare_named_source(
    state: ClusterState, source: RestoredState, catalogs: Sequence[Catalog], scratch: Path
) -> DataComparison:
    """Compare data that the operator has named with the running members and the stores.

    Directories of members that do not run are read only after the restore, which must not depend on them.
    """
    members = read_running_members(state.cluster, state, state.views)
    inventory, stored = take_inventory(catalogs, members, state), list_stored_copies(catalogs)
    readers = members.create_hash_readers()
    if source.database is None and source.name in readers:
        source = _catch_up_with_member(source, members)
    compared = list[ComparedCopy]()
    with open_source_comparer(state, source, stored, scratch) as comparer:
        if source.name in readers:
            comparer = replace(comparer, read_hash=readers[source.name])
        for copies in group_by_history(members.copies.values(), readers):
            common_revision = comparer.find_common_revision(copies[0], readers[copies[0].name], inventory)
            for copy in copies:
                is_verified = copy == copies[0] or _has_hash_of(
                    readers[copies[0].name], readers[copy.name], copy.revision
                )
                own_revision = common_revision if is_verified else common_revision._replace(is_assumed=True)
                compared.append(to_compared_copy(copy, own_revision, copies[0].name))
        other_heads = [head for head in inventory.heads if not _is_on_member(head, readers.values())]
        compared += comparer.compare_heads(replace(inventory, heads=tuple(other_heads)), stored)
    unread = [
        UnreadCopy(copy.name, "not-read")
        for copy in inventory.containers
        if copy.kind == "directory" and copy not in inventory.superseded
    ]
    damaged = [copy for copy in compared if _is_damaged_snapshot(state.cluster, catalogs, source, copy)]
    unread += [UnreadCopy(copy.name, "damaged") for copy in damaged]
    compared = [copy for copy in compared if copy not in damaged]
    backups = []
    for backup in inventory.newest_backups:
        holders = [
            copy.host
            for copy in members.copies.values()
            if has_snapshot_data(copy, readers[copy.name], backup, inventory)
        ]
        backups.append(ServedBackup(backup, frozenset(holders)))
    return _build_comparison(state, compared, sorted(unread, key=lambda copy: copy.name), backups)


def _is_damaged_snapshot(
    cluster: Cluster, catalogs: Sequence[Catalog], source: RestoredState, copy: ComparedCopy
) -> bool:
    """Read a snapshot that the plan would name as the only place of lost writes; whether it is damaged in all stores.

    Its damage is the usual reason to restore an older one. A store that fails shows nothing.
    """
    snapshot_id = copy.snapshot.partition("@")[0]
    if not snapshot_id or snapshot_id == source.name.partition("@")[0]:
        return False
    entries = [entry for catalog in catalogs for entry in catalog.entries if entry.id == snapshot_id]
    for entry in entries:
        try:
            with open_cluster_stores(cluster, entry.store) as stores, ProgressMeter(f"reading {snapshot_id}") as meter:
                VerifyingSnapshotReader(entry.manifest, stores[entry.store], meter).check_against_manifest()
        except StoreCorrupt:
            continue
        except EtcdFlowsError:
            return False
        return False
    return bool(entries)


def _catch_up_with_member(source: RestoredState, members: RunningMembers) -> RestoredState:
    """A plan's source, if it is a running member: the restore will take what that member has by then.

    Members that accept writes are never read at the same moment, so it is asked once more, after all others.
    """
    copy = next(copy for copy in members.copies.values() if copy.name == source.name)
    return replace(source, revision=get_member_status(members.addresses[copy.host]).revision)


def _has_hash_of(read_hash: HashReader, read_other_hash: HashReader, revision: int) -> bool:
    other_hash = read_other_hash(revision)
    return other_hash is not None and other_hash == read_hash(revision)


def _is_on_member(head: DataCopy, readers: Iterable[HashReader]) -> bool:
    """Whether a running member has the data of a snapshot, so that the statement about that member covers it."""
    if head.hash is None or head.hash.revision != head.revision:
        return False
    return any(read_hash(head.revision) == head.hash for read_hash in readers)


def to_compared_copy(copy: DataCopy, common: CommonRevision, history: str) -> ComparedCopy:
    """Describe a member's data; see :class:`~tasks.timelines.loss.ComparedCopy` for the arguments."""
    common_revision = min(common.revision, copy.revision)
    return ComparedCopy(
        copy.name, copy.host, copy.timeline, copy.revision, common_revision, history, is_assumed=common.is_assumed
    )


def compare_only_head(
    state: ClusterState,
    inventory: Inventory,
    head: DataCopy,
    matching_names: Collection[str],
    damaged_dirs: Collection[str],
) -> DataComparison:
    """Describe the restore of the only head, which was compared with all copies that it contains. Pure.

    Args:
        matching_names: The copies whose hashes it has. That it contains the others is an assumption.
        damaged_dirs: The directories that could not be read, as ``HOST:PATH``.
    """
    copies = [copy for copy in inventory.contained_in(head) if copy.kind in ("member", "directory") and copy.revision]
    unread = [UnreadCopy(name, "damaged") for name in damaged_dirs]
    unread += [UnreadCopy(copy.name, "no-log") for copy in copies if copy.lacks_log]
    other_hosts = {copy.host for copy in inventory.containers if copy.is_in_use}
    unread += [UnreadCopy(name, "outdated") for name in sorted(other_hosts - {copy.host for copy in copies})]
    compared = []
    for copy in copies:
        is_assumed = copy != head and copy.name not in matching_names
        history = copy.name if is_assumed else head.name
        compared.append(to_compared_copy(copy, CommonRevision(copy.revision, is_assumed), history))
    for backup in inventory.newest_backups:
        if head.kind != "backup" and backup != head and backup.name not in matching_names:
            compared.append(to_compared_copy(backup, CommonRevision(backup.revision, is_assumed=True), backup.name))
    backups = [
        ServedBackup(backup, frozenset(copy.host for copy in copies if copy.revision >= backup.revision))
        for backup in inventory.newest_backups
    ]
    return _build_comparison(state, compared, unread, backups)


def _build_comparison(
    state: ClusterState,
    compared: Iterable[ComparedCopy],
    unread: Iterable[UnreadCopy],
    backups: Iterable[ServedBackup],
) -> DataComparison:
    """Add to the compared copies which ones there should be. Pure."""
    names = tuple(host.name for host in state.cluster.hosts)
    return DataComparison(
        compared=tuple(compared),
        unread=(*(UnreadCopy(name, "unreachable") for name in names if name not in state.facts), *unread),
        required_hosts=() if state.has_serving_majority else names,
        timeline=state.current_timeline_number,
        backups=tuple(backups),
        tolerated_failures=state.cluster.tolerated_failures,
    )
