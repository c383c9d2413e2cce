"""Opening both sides of a comparison: the earlier state of the keys, and the running cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from tasks.cluster.keyspace import Keyspace, keyspace_at, open_snapshot_keyspace
from tasks.config.cluster import Cluster
from tasks.copies.latest import find_snapshot
from tasks.errors import EtcdFlowsError, InputError
from tasks.etcd.connect import connect_to_members
from tasks.etcd.failover import MemberClients
from tasks.messages import Command, Message
from tasks.output.progress import emit, report_phase
from tasks.output.units import format_size
from tasks.run import task
from tasks.snapshots.catalog.find import find_skipped_newer_snapshots
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.recovery_target import RECOVERY_TARGET_PREFIXES, extend_entry_to_last_change
from tasks.snapshots.catalog.repository import SnapshotRepository, open_repository


@dataclass(frozen=True)
class KeySource:
    """Where the earlier state of the keys comes from.

    Args:
        name: A snapshot, a revision or a time, as ``--from`` takes it.
        cluster_id: etcd's id of the cluster that a revision belongs to: another one may have the same revision. Empty
            if that is unknown.
        store: Read only this store; empty for all.
        scratch: Directory for the temporary member; empty for the default.
        with_leases: Whether its leases are needed, which only a snapshot shows.
    """

    name: str
    cluster_id: str = ""
    store: str = ""
    scratch: str = ""
    with_leases: bool = False

    @property
    def is_recovery_target(self) -> bool:
        """Whether it names a revision or a time, and not a snapshot."""
        return self.name.startswith(RECOVERY_TARGET_PREFIXES)


class ComparedKeyspaces(NamedTuple):
    """The earlier state of the keys, and connections to the running cluster."""

    snapshot: Keyspace
    live: MemberClients


@task("open-snapshot")
def open_keyspaces(stack: ExitStack, cluster: Cluster, source: KeySource) -> ComparedKeyspaces:
    """Open the snapshot, in a temporary member on this machine, and connect to the running cluster.

    A revision that the cluster has not compacted yet is read from the cluster itself. A revision that the cluster has
    not reached may be in a snapshot from before a rollback.

    Args:
        stack: Closes the connections, and removes the temporary member.

    Raises:
        InputError: Neither the cluster nor a store has that state.
        EtcdFlowsError: No member responds, or the snapshot can't be read.
    """
    return stack.enter_context(_open_keyspaces(cluster, source))


@contextmanager
def _open_keyspaces(cluster: Cluster, source: KeySource) -> Iterator[ComparedKeyspaces]:
    future_revision_error: InputError | None = None
    if source.is_recovery_target and not source.with_leases:
        with connect_to_members(cluster) as members:
            try:
                keyspace = keyspace_at(members, source.name)
            except InputError as error:
                if not cluster.snapshots.stores:
                    raise
                keyspace, future_revision_error = None, error
            if keyspace is not None:
                emit("detail", f"the cluster still has {keyspace.name}")
                yield ComparedKeyspaces(keyspace, members)
                return
    with open_repository(cluster, source.store) as repository:
        entry = _find_source_snapshot(repository, source, future_revision_error)
        store = repository.stores[entry.store]
        scratch_dir = Path(source.scratch) if source.scratch else None
        with connect_to_members(cluster) as members, ExitStack() as stack:
            with report_phase(f"open {entry.id} from {entry.store} ({format_size(entry.manifest.db_bytes)})"):
                opening = open_snapshot_keyspace(cluster, entry, store, scratch_dir, with_leases=source.with_leases)
                snapshot = stack.enter_context(opening)
            emit("detail", f"the snapshot is at revision {snapshot.revision}")
            notes = (*snapshot.notes, *snapshot_expiry_notes(cluster, entry))
            yield ComparedKeyspaces(replace(snapshot, notes=notes), members)


def _find_source_snapshot(
    repository: SnapshotRepository, source: KeySource, not_found_error: InputError | None
) -> CatalogEntry:
    """Find the source in the stores; ``not_found_error`` replaces the usual error if none has it."""
    repository.check_any_store_readable()
    for name, store_error in repository.failed.items():
        emit("warning", Message(f"store {name} is unavailable: ", store_error.message))
    catalogs = repository.catalogs
    if source.is_recovery_target and source.cluster_id:
        catalogs = _drop_other_clusters(catalogs, source.cluster_id)
    try:
        entry = find_snapshot(catalogs, source.name)
    except InputError as error:
        raise not_found_error or error from None
    if source.name == "latest":
        if repository.unavailable_store_error:
            raise repository.unavailable_store_error
        for newer_entry, why in find_skipped_newer_snapshots(repository.catalogs, entry):
            emit("warning", f"skipped: {newer_entry.id} in {newer_entry.store}: {why}")
    return entry


def _drop_other_clusters(catalogs: tuple[Catalog, ...], cluster_id: str) -> tuple[Catalog, ...]:
    entries = [entry for catalog in catalogs for entry in catalog.entries]
    other_ids = {entry.id for entry in entries if entry.manifest.etcd_cluster_id != cluster_id}
    return tuple(catalog.without_snapshots(other_ids) for catalog in catalogs)


def find_older_backup(
    cluster: Cluster, cluster_id: str, revision: int, latest_time: float, warn: Callable[[str | Message], None]
) -> CatalogEntry | None:
    """Find the newest stored state of the running cluster from before its known changes.

    Safety snapshots don't count: they are taken because of a mistake, and contain it.

    Args:
        cluster: Its stores are searched.
        cluster_id: etcd's id of the running cluster.
        revision: All changes after this one are known.
        latest_time: Unix time; later states are ignored too, unless there are only such. Then it is the oldest.
        warn: Called with a message if the stores can't be read.

    Returns:
        None if no readable store has one.
    """
    if not cluster.snapshots.stores:
        return None
    try:
        with open_repository(cluster) as repository:
            states = [
                state
                for catalog in repository.catalogs
                for entry in catalog.entries
                if entry.manifest.etcd_cluster_id == cluster_id and not entry.invalid_reason
                if entry.kind != "safety"
                for state in (entry, extend_entry_to_last_change(entry, catalog.segments))
            ]
    except EtcdFlowsError as error:
        warn(Message("backups can't be listed: ", error.message))
        return None
    older_states = sorted((state for state in states if state.revision < revision), key=attrgetter("revision", "as_of"))
    candidates = [state for state in older_states if state.as_of <= latest_time] or older_states[:1]
    return candidates[-1] if candidates else None


def snapshot_expiry_notes(cluster: Cluster, entry: CatalogEntry) -> tuple[str | Message, ...]:
    """Return notes for a plan whose snapshot or changes may be removed before the plan is applied."""
    if entry.segments:
        until = datetime.fromtimestamp(entry.as_of, UTC) + cluster.snapshots.continuous.keep
        return (f"apply this plan before {until:%Y-%m-%d %H:%M} UTC: after that, the changes it needs may be removed",)
    if entry.pinned or entry.kind == "safety":
        return ()
    command = Command("snapshots pin", entry.id, "--reason", "for restore-keys", cluster=cluster)
    return (Message("retention may remove the snapshot before this plan is applied; to keep it: ", command),)
