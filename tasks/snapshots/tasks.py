"""Tasks that work on stores. They get the live objects, since stores keep connections open.

Prefect inspects the dataclasses among parameters. Stores are not dataclasses, since they have credentials.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import datetime

from tasks.config.cluster import Cluster
from tasks.config.snapshots import RetentionSettings
from tasks.errors import StoreError
from tasks.pki.client import ClientCertPaths
from tasks.plans.model import Step
from tasks.run import task
from tasks.snapshots.backup.source_member import SnapshotSources, find_snapshot_sources
from tasks.snapshots.backup.take_snapshot import BackupRequest, CompletedBackup, UploadTarget, take_and_store_snapshot
from tasks.snapshots.catalog import prune
from tasks.snapshots.catalog.listing import read_catalog
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.prune import MAX_CAPTURE_DURATION, RetentionReview, review_retention
from tasks.snapshots.stores.base import SnapshotStore


def is_transient_store_error(error: BaseException) -> bool:
    """Whether the store may respond the next time; the stores themselves retry single requests."""
    return isinstance(error, StoreError) and error.transient


@task("find-sources", "ask-members")
def query_snapshot_sources(cluster: Cluster, files: ClientCertPaths) -> SnapshotSources:
    """Find the members that a snapshot can be read from."""
    return find_snapshot_sources(cluster, files)


@task("capture-snapshot", "capture-{order.cluster.name}")
def capture_snapshot(
    order: BackupRequest,
    into: UploadTarget,
    sources: SnapshotSources,
    files: ClientCertPaths,
    tell: Callable[[str], None],
) -> CompletedBackup:
    """Take one backup and write it to all stores; if a member fails, the next one is used automatically."""
    return take_and_store_snapshot(order, into, sources, files, tell)


@task("read-catalog", "catalog-{store.name}", is_transient_store_error)
def read_store_catalog(store: SnapshotStore, cluster: Cluster, trusted: str | None) -> Catalog:
    """Read the catalog of one store."""
    return read_catalog(store, cluster.name, trusted)


@task("review-store", "review-{catalog.store}", is_transient_store_error)
def review_store_retention(
    catalog: Catalog, store: SnapshotStore, settings: RetentionSettings, now: datetime, named: Collection[str]
) -> RetentionReview:
    """Decide which snapshots of one store to remove."""
    return review_retention(store, catalog, settings, now, named)


@task("prune-store", "prune-{store.name}", is_transient_store_error)
def prune_store(store: SnapshotStore, steps: tuple[Step, ...]) -> list[str]:
    """Remove snapshots from one store, one by one; returns their ids. A retry repeats all steps, which is harmless."""
    return [step.name for step in steps if prune.apply_prune_step(store, step)]


@task("sweep-store", "sweep-{store.name}", is_transient_store_error)
def remove_abandoned_uploads(store: SnapshotStore, now: datetime) -> tuple[str, ...]:
    """Remove uploads that were started before any capture could still be running."""
    return store.sweep(now - MAX_CAPTURE_DURATION)
