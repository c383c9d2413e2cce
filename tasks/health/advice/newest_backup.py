"""Reads the backups of a cluster, and describes the newest one for the advice."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.data.copies.latest import select_newest_backup
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.snapshots.catalog import (
    Catalog,
    CatalogEntry,
    check_nothing_newer_deleted,
    newer_data_errors,
    no_snapshot_error,
)
from tasks.data.snapshots.repository import Repository, open_repository
from tasks.errors import EtcdFlowsError, Refused
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.machines.install.identity import find_cluster_uuid


def read_backups(evidence: Evidence) -> tuple[NewestBackup | None, Sequence[Catalog]]:
    """The newest backup, which is None if the cluster file has no store, and this cluster's catalogs."""
    if not evidence.cluster.snapshots.stores:
        return None, ()
    cluster_uuid = ""
    if evidence.has_hosts:
        with suppress(Refused):  # a host belongs to another cluster, as the advice says
            cluster_uuid = find_cluster_uuid(evidence.cluster, evidence.state.facts)
    try:
        with open_repository(evidence.cluster) as all_snapshots:
            repository = all_snapshots.filter_by_cluster_uuid(cluster_uuid)
    except EtcdFlowsError as error:
        return NewestBackup(problems=(error,), stores_missing=True), ()
    return summarize_backups(repository), repository.catalogs


def find_newest_backup(cluster: Cluster) -> NewestBackup | None:
    """The newest backup; None if the cluster file has no store."""
    if not cluster.snapshots.stores:
        return None
    try:
        with open_repository(cluster) as repository:
            return summarize_backups(repository.filter_by_cluster_uuid(""))
    except EtcdFlowsError as error:
        return NewestBackup(problems=(error,), stores_missing=True)


def summarize_backups(repository: Repository) -> NewestBackup:
    """Describe the most recent head in the stores, or why there is none."""
    catalogs = repository.catalogs
    store_errors = tuple(repository.failed.values())
    if store_errors and not catalogs:
        return NewestBackup(problems=store_errors, unreadable=store_errors, stores_missing=True)
    stored = list_stored_copies(catalogs)
    inventory = stored.take_inventory(datetime.now(UTC))
    try:
        if not inventory.heads and not inventory.outvoted:
            raise no_snapshot_error(catalogs)
        head = (inventory.heads or inventory.outvoted)[0]
        entry = stored.entries[select_newest_backup(inventory, head).name]
        check_nothing_newer_deleted(catalogs, entry)
    except EtcdFlowsError as error:
        if not store_errors and all(catalog.state == "empty" for catalog in catalogs):
            return NewestBackup(problems=(error,), stores_empty=True)
        problems = (error, *store_errors)
        is_incomplete = bool(store_errors) or any(catalog.state in ("deleted", "missing") for catalog in catalogs)
        are_missing = all(catalog.state == "missing" for catalog in catalogs)
        return NewestBackup(
            problems=problems,
            unreadable=problems if is_incomplete else (),
            stores_missing=are_missing,
            has_snapshots=any(catalog.entries or catalog.deleted or catalog.ignored for catalog in catalogs),
        )
    return NewestBackup(
        entry.name,
        entry.as_of,
        entry.verified_at if entry.verified else None,
        (head.timeline, head.revision),
        unreadable=_find_unreadable_data(repository, entry),
        db_bytes=entry.manifest.db_bytes,
        changes_seconds=entry.as_of - entry.snapshot_time,
        stores=tuple(catalog.store for catalog in catalogs if catalog.entries),
        members=entry.manifest.members,
    )


def _find_unreadable_data(repository: Repository, newest: CatalogEntry) -> tuple[EtcdFlowsError, ...]:
    """Return the errors about data that may be newer than this backup, and can't be used here."""
    store_error = repository.unavailable_store_error
    return (*(store_error.causes if store_error else ()), *newer_data_errors(repository.catalogs, newest))
