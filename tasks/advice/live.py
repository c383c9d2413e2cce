"""The advice for a cluster as it is now: also reads the lock, the network and the stores, if it depends on them."""

from __future__ import annotations

from datetime import UTC, datetime

from tasks.advice.model import Advice
from tasks.advice.next_step import advise_next_step
from tasks.advice.prerequisites import advise_on_blocked_connections, with_blocked_connections, with_separated_clusters
from tasks.advice.restore import NewestBackup
from tasks.cluster.facts import add_lost_host_remedies, raise_host_errors
from tasks.cluster.faults import find_separate_members
from tasks.cluster.quorum import Quorum
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.hosts.lock import BACKUP_FLOW_NAMES, UNTIL_LOCK_IS_FREE, read_lock_owners
from tasks.next_steps import NextStep
from tasks.parallel import ErrorsByHost
from tasks.preflight.run import blocked_peer_findings
from tasks.run import current_run
from tasks.snapshots.catalog.find import check_nothing_newer_deleted, no_snapshot_error
from tasks.snapshots.catalog.inventory import list_stored_copies, select_newest_backup
from tasks.snapshots.catalog.latest import stale_backup_error
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.repository import SnapshotRepository, open_repository


def advise_from_live_state(state: ClusterState, store: str = "") -> Advice:
    """What to do next with this cluster. Lock, network and stores are checked only if the advice depends on them.

    Args:
        store: Consider only backups in this store; empty for all stores.
    """
    advice = advise_next_step(state)
    if advice.action != "none" and (advice_to_wait := advise_if_locked(state)):
        return advice_to_wait
    may_give_up_hosts = advice.action == "respond" and "disaster-restore" in advice.flows
    needs_network = may_give_up_hosts or advice.action in ("start", "repair", "replace", "restore", "choose")
    if needs_network and (blocked := blocked_peer_findings(state.cluster, state.facts)):
        if find_separate_members(state):
            return with_separated_clusters(advice, blocked)
        if advice.action in ("start", "respond"):
            return with_blocked_connections(advice, blocked)
        return advise_on_blocked_connections(state, blocked)
    if advice.action in ("restore", "bootstrap"):
        return advise_next_step(state, find_newest_backup(state.cluster, store))
    return advice


def advise_if_locked(state: ClusterState) -> Advice | None:
    """Advice to wait if another run is changing the hosts: what they report is then true only for a moment."""
    owners, _ = read_lock_owners(state.cluster.with_only_hosts(state.facts).hosts)
    for owner in owners.values():
        if owner and owner.flow not in BACKUP_FLOW_NAMES and owner.run != current_run().id:
            step = NextStep("wait", f"Wait {UNTIL_LOCK_IS_FREE}")
            return Advice("wait", f"The cluster is locked by {owner.description}.", (step,))
    return None


def find_newest_backup(cluster: Cluster, store: str = "", uuid: str = "") -> NewestBackup | None:
    """The newest backup; None if the cluster file has no store.

    Args:
        store: Consider only this store; empty for all.
        uuid: Identity of the cluster; empty if no host knows it.
    """
    if not cluster.snapshots.stores:
        return None
    try:
        with open_repository(cluster, store) as repository:
            return summarize_backups(repository.filter_by_cluster_uuid(uuid))
    except EtcdFlowsError as error:
        return NewestBackup(problems=(error,))


def summarize_backups(repository: SnapshotRepository) -> NewestBackup:
    """Describe the most recent head in the stores, or why there is none."""
    catalogs = repository.catalogs
    store_errors = tuple(repository.failed.values())
    if store_errors and not catalogs:
        return NewestBackup(problems=store_errors, unreadable=store_errors)
    stored = list_stored_copies(catalogs)
    inventory = stored.take_inventory(datetime.now(UTC))
    try:
        if not inventory.heads:
            raise no_snapshot_error(catalogs)
        head = inventory.heads[0]
        entry = stored.entries[select_newest_backup(inventory, head).name]
        check_nothing_newer_deleted(catalogs, entry)
    except EtcdFlowsError as error:
        if not store_errors and all(catalog.state == "empty" for catalog in catalogs):
            return NewestBackup(problems=(error,), stores_empty=True)
        problems = (error, *store_errors)
        is_incomplete = bool(store_errors) or any(catalog.state in ("deleted", "missing") for catalog in catalogs)
        return NewestBackup(problems=problems, unreadable=problems if is_incomplete else ())
    return NewestBackup(
        entry.name,
        entry.as_of,
        entry.verified,
        (head.timeline, head.revision),
        unreadable=_find_unreadable_data(repository, entry),
        db_bytes=entry.manifest.db_bytes,
        head_name=head.name,
    )


def _find_unreadable_data(repository: SnapshotRepository, newest: CatalogEntry) -> tuple[EtcdFlowsError, ...]:
    """Return the errors about data that may be newer than this backup, and can't be used here."""
    if store_error := repository.unavailable_store_error:
        return store_error.causes
    stale_error = stale_backup_error(repository.catalogs, newest)
    return (stale_error,) if stale_error else ()


def require_healthy_cluster(state: ClusterState) -> Quorum:
    """The quorum of a cluster whose members may be restarted.

    Raises:
        EtcdFlowsError: A host is unreachable, or the cluster needs a repair first; the error says which.
    """
    raise_host_errors(host_errors_with_remedies(state))
    if state.quorum is None or advise_next_step(state).action != "none":
        raise advise_from_live_state(state).to_error()
    return state.quorum


def host_errors_with_remedies(state: ClusterState) -> ErrorsByHost:
    """The errors of unreachable hosts, each with what to do if the host is permanently lost."""
    return add_lost_host_remedies(state.cluster, state.facts, dict(state.host_errors))
