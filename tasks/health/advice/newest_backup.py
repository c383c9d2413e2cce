"""Reads the backups of a cluster, and describes the newest one for the advice."""

from collections.abc import Sequence
from contextlib import suppress

from tasks.base.config.cluster import Cluster
from tasks.data.copies import assess_newest_backup
from tasks.data.snapshots import Catalog, Repository, open_repository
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
            return summarize_backups(repository)
    except EtcdFlowsError as error:
        return NewestBackup(problems=(error,), stores_missing=True)


def summarize_backups(repository: Repository) -> NewestBackup:
    """Describe the most recent head in the stores, or why there is none."""
    catalogs, (entry, head, problems, unreadable) = repository.catalogs, assess_newest_backup(repository)
    if entry is None or head is None:
        if not repository.failed and all(catalog.state == "empty" for catalog in catalogs):
            return NewestBackup(problems=problems, stores_empty=True)
        return NewestBackup(
            problems=problems,
            unreadable=unreadable,
            stores_missing=all(catalog.state == "missing" for catalog in catalogs),
            has_snapshots=any(catalog.entries or catalog.deleted or catalog.ignored for catalog in catalogs),
        )
    return NewestBackup(
        entry.name,
        entry.as_of,
        entry.verified_at if entry.verified else None,
        (head.timeline, head.revision),
        unreadable=unreadable,
        db_bytes=entry.manifest.db_bytes,
        changes_seconds=entry.as_of - entry.snapshot_time,
        stores=tuple(catalog.store for catalog in catalogs if catalog.entries),
        members=entry.manifest.members,
    )
