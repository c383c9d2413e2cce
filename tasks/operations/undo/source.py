"""Opening both sides of a comparison: the earlier state of the keys, and the running cluster."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RECOVERY_TARGET_PREFIXES
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import emit, report_phase
from tasks.base.output.units import format_size
from tasks.base.run import task
from tasks.data.cluster.keyspace import Keyspace, keyspace_at, open_snapshot_keyspace
from tasks.data.copies import select_stored_state
from tasks.data.snapshots import Catalog, CatalogEntry, Repository, open_repository
from tasks.errors import EtcdFlowsError, InputError
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.failover import MemberClients
from tasks.operations.undo.history import KeyHistory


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
    with open_repository(cluster, source.store, with_backlog=True) as repository:
        entry = _find_source_snapshot(repository, source, future_revision_error)
        scratch_dir = Path(source.scratch) if source.scratch else None
        with connect_to_members(cluster) as members, ExitStack() as stack:
            with report_phase(f"open {entry.id} from {entry.store} ({format_size(entry.manifest.db_bytes)})"):
                opening = open_snapshot_keyspace(repository, entry, scratch_dir, with_leases=source.with_leases)
                snapshot = stack.enter_context(opening)
            emit("detail", f"the snapshot is at revision {snapshot.revision}")
            notes = (*snapshot.notes, *snapshot_expiry_notes(cluster, entry))
            yield ComparedKeyspaces(replace(snapshot, notes=notes), members)


def _find_source_snapshot(
    repository: Repository, source: KeySource, not_found_error: InputError | None
) -> CatalogEntry:
    """Find the source in the stores; ``not_found_error`` replaces the usual error if none has it."""
    if source.is_recovery_target and source.cluster_id:
        repository = replace(repository, catalogs=_drop_other_clusters(repository.catalogs, source.cluster_id))
    try:
        return select_stored_state(repository, source.name, "--from")
    except InputError as error:
        raise not_found_error or error from None


def _drop_other_clusters(catalogs: tuple[Catalog, ...], cluster_id: str) -> tuple[Catalog, ...]:
    entries = [entry for catalog in catalogs for entry in catalog.entries]
    other_ids = {entry.id for entry in entries if entry.manifest.etcd_cluster_id != cluster_id}
    return tuple(catalog.without_snapshots(other_ids) for catalog in catalogs)


#: Each backup that ``history`` compares has to be downloaded. A day has five with the default schedule.
MAX_COMPARED_BACKUPS = 6


def find_older_backups(
    cluster: Cluster, cluster_id: str, history: KeyHistory, since: float, warn: Callable[[Wording], None]
) -> list[CatalogEntry]:
    """Find stored states of the running cluster that are followed by unknown changes.

    Safety snapshots don't count: they are taken because of a mistake, and contain it.

    Args:
        cluster: Its stores are searched.
        cluster_id: etcd's id of the running cluster.
        history: The known changes.
        since: Unix time to look back to.
        warn: Called with a message if the stores can't be read.

    Returns:
        See :func:`select_backups_since`; none if no readable store has one.
    """
    if not cluster.snapshots.stores:
        return []
    try:
        with open_repository(cluster) as repository:
            states = [
                state
                for catalog in repository.catalogs
                for entry in catalog.entries
                if entry.manifest.etcd_cluster_id == cluster_id and not entry.invalid_reason
                if entry.kind != "safety"
                for state in (entry, entry.extend_to_last_change(catalog.segments))
            ]
    except EtcdFlowsError as error:
        warn(Message("backups can't be listed: ", error.message))
        return []
    older_states = [state for state in states if history.find_known_start(state.revision + 1) is None]
    return select_backups_since(older_states, since)


def select_backups_since(states: Iterable[CatalogEntry], since: float) -> list[CatalogEntry]:
    """Return the states after a Unix time and the last one before it, newest first. Pure.

    Of more than :data:`MAX_COMPARED_BACKUPS`, these are the newest, the oldest, and evenly spread ones in between.
    """
    states_by_revision = {state.revision: state for state in sorted(states, key=attrgetter("revision", "as_of"))}
    selected = list[CatalogEntry]()
    for state in reversed(states_by_revision.values()):
        selected.append(state)
        if state.as_of <= since:
            break
    if len(selected) <= MAX_COMPARED_BACKUPS:
        return selected
    step = (len(selected) - 1) / (MAX_COMPARED_BACKUPS - 1)
    return [selected[round(number * step)] for number in range(MAX_COMPARED_BACKUPS)]


def snapshot_expiry_notes(cluster: Cluster, entry: CatalogEntry) -> tuple[Wording, ...]:
    """Return notes for a plan whose snapshot or changes may be removed before the plan is applied."""
    if entry.segments:
        until = datetime.fromtimestamp(entry.as_of, UTC) + cluster.snapshots.continuous.keep
        return (f"apply this plan before {until:%Y-%m-%d %H:%M} UTC: after that, the changes it needs may be removed",)
    if entry.pinned or entry.kind == "safety":
        return ()
    command = Command("snapshots pin", entry.id, "--reason", "for restore-keys", cluster=cluster)
    return (Message("retention may remove the snapshot before this plan is applied; to keep it: ", command),)
