"""Gathers the evidence that a diagnosis needs beyond the state of a cluster; only if something is wrong with it."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

from tasks.advice.diagnoses import diagnose
from tasks.advice.evidence import Evidence, NewestBackup
from tasks.advice.model import HEALTHY, Advice
from tasks.advice.renewal import read_next_rotation_stage
from tasks.cluster.facts import add_lost_host_remedies, raise_host_errors
from tasks.cluster.member_probe import probe_members, try_handshakes
from tasks.cluster.quorum import Quorum
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.hosts.lock import BACKUP_FLOW_NAMES, read_lock_owners
from tasks.parallel import ErrorsByHost
from tasks.preflight.run import blocked_peer_findings
from tasks.run import current_run
from tasks.snapshots.catalog.find import check_nothing_newer_deleted, no_snapshot_error
from tasks.snapshots.catalog.inventory import list_stored_copies, select_newest_backup
from tasks.snapshots.catalog.latest import stale_backup_error
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.repository import SnapshotRepository, open_repository


def diagnose_cluster(state: ClusterState) -> Advice:
    """Return what to do next with a cluster, after a closer look at what does not work."""
    return diagnose(look_closer(Evidence(state)))


def look_closer(evidence: Evidence) -> Evidence:
    """Add the lock, the members that do not serve, the network and the backups, as far as a diagnosis needs them."""
    state = evidence.state
    evidence = add_lock_owner(evidence)
    if evidence.lock_owner or not state.facts:
        return evidence
    if state.facts.keys() - set(state.serving_members):
        evidence = _add_probes(evidence)
    if state.quorum is None:
        rotation_stage = read_next_rotation_stage(state.cluster)
        evidence = replace(evidence, rotation_stage=rotation_stage)
    if evidence.recovery in ("restore", "bring the store back"):
        evidence = replace(evidence, backup=find_newest_backup(state.cluster))
    return evidence


def _add_probes(evidence: Evidence) -> Evidence:
    state, silent_names = evidence.state, evidence.silent_members
    if state.blocking_errors or state.unmounted:  # these come first, whatever else would be found
        return evidence
    probes = probe_members(state, silent_names)
    blocked_connections = tuple(blocked_peer_findings(state.cluster, state.facts))
    # One that serves on any port has a quorum.
    lonely_names = [name for name in silent_names if name in probes and not probes[name].serves_anywhere]
    handshakes = try_handshakes(state, lonely_names) if lonely_names and not blocked_connections else ()
    return replace(evidence, probes=probes, blocked_connections=blocked_connections, handshakes=handshakes)


def add_lock_owner(evidence: Evidence) -> Evidence:
    """Add the other run that is changing the hosts, unless the cluster is healthy anyway."""
    if evidence.lock_owner or diagnose(evidence).is_healthy:
        return evidence
    return replace(evidence, lock_owner=find_lock_owner(evidence.state))


def find_lock_owner(state: ClusterState) -> str:
    """Describe the other run that is changing the hosts; empty if there is none."""
    owners, _ = read_lock_owners(state.cluster.with_only_hosts(state.facts).hosts)
    for owner in owners.values():
        if owner and owner.flow not in BACKUP_FLOW_NAMES and owner.run != current_run().id:
            return owner.description
    return ""


def find_newest_backup(cluster: Cluster) -> NewestBackup | None:
    """The newest backup; None if the cluster file has no store."""
    if not cluster.snapshots.stores:
        return None
    try:
        with open_repository(cluster) as repository:
            return summarize_backups(repository.filter_by_cluster_uuid(""))
    except EtcdFlowsError as error:
        return NewestBackup(problems=(error,), stores_missing=True)


def summarize_backups(repository: SnapshotRepository) -> NewestBackup:
    """Describe the most recent head in the stores, or why there is none."""
    catalogs = repository.catalogs
    store_errors = tuple(repository.failed.values())
    if store_errors and not catalogs:
        return NewestBackup(problems=store_errors, unreadable=store_errors, stores_missing=True)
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
        are_missing = all(catalog.state == "missing" for catalog in catalogs)
        return NewestBackup(problems=problems, unreadable=problems if is_incomplete else (), stores_missing=are_missing)
    return NewestBackup(
        entry.name,
        entry.as_of,
        entry.verified,
        (head.timeline, head.revision),
        unreadable=_find_unreadable_data(repository, entry),
        db_bytes=entry.manifest.db_bytes,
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
    # A restart is what corrects a wrong name.
    if state.quorum is None or diagnose(Evidence(state)).diagnosis not in (HEALTHY, "member-misnamed"):
        raise diagnose_cluster(state).to_error()
    return state.quorum


def host_errors_with_remedies(state: ClusterState) -> ErrorsByHost:
    """The errors of unreachable hosts, each with what to do if the host is permanently lost."""
    return add_lost_host_remedies(state.cluster, state.facts, dict(state.host_errors))
