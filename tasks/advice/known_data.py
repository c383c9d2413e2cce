"""Reads the backups of a cluster, and asks whether the members that serve have all data that is known."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from tasks.advice.evidence import Evidence, MissingData, NewestBackup
from tasks.cluster.hashes import build_deep_check_command
from tasks.cluster.inventory import RunningMembers, read_running_members, take_inventory
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, Refused
from tasks.etcd.ranking import group_by_cluster
from tasks.findings import Finding
from tasks.install.identity import find_cluster_uuid
from tasks.messages import Message
from tasks.snapshots.capture.comparison import mark_split_snapshots
from tasks.snapshots.catalog.find import check_nothing_newer_deleted, no_snapshot_error
from tasks.snapshots.catalog.inventory import (
    StoredCopies,
    list_stored_copies,
    select_newest_backup,
    select_snapshots_to_compare,
)
from tasks.snapshots.catalog.latest import stale_backup_error
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.repository import SnapshotRepository, open_cluster_stores, open_repository
from tasks.snapshots.verify.continuation import compare_with_snapshot, find_continued_heads
from tasks.timelines.history import HashReader
from tasks.timelines.inventory import DataCopy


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


class HeadComparison(NamedTuple):
    """The heads that the serving cluster lacks, and those that it was restored from by hand.

    Args:
        findings: What could not be compared by hash, or recorded.
    """

    missing: MissingData | None = None
    continued: Sequence[DataCopy] = ()
    findings: Sequence[Finding] = ()


def compare_with_heads(evidence: Evidence, catalogs: Sequence[Catalog], *, deep: bool = False) -> HeadComparison:
    """Compare the serving cluster with all heads of its inventory; not if none serves, or if a run is changing it.

    Args:
        catalogs: From :func:`read_backups`.
        deep: Compare the newest snapshots by hash at any size, even if they have to be fetched for that.
    """
    cluster, views = evidence.cluster, evidence.state.views
    if not views or evidence.lock_owner:
        return HeadComparison()
    state = evidence.state if evidence.has_hosts else None
    members = read_running_members(cluster, state, views)
    serving = members.serving
    if serving is None:
        return HeadComparison()
    routine_members = replace(members, are_hashes_required=deep)
    inventory = take_inventory(catalogs, routine_members, state)
    stored, snapshots = list_stored_copies(catalogs), select_snapshots_to_compare(inventory, serving.name)
    read_hash = partial(routine_members.read_hash, serving.host)
    if deep:
        split_ids, findings = _compare_with_snapshots(cluster, stored, snapshots, read_hash)
    else:
        split_ids, findings = [], _name_uncompared_snapshot(cluster, snapshots, read_hash)
    if split_ids:
        findings += _record_split_snapshots(cluster, catalogs, split_ids)
        inventory = take_inventory(catalogs, members, state, split_names=split_ids)
    heads = [head for head in inventory.heads_missing_from(serving.name) if not _follows(members, head, serving)]
    # The advice would be to replace the cluster's data, so a hash is required at any size.
    continued = find_continued_heads(cluster, stored, heads, serving, partial(members.read_hash, serving.host))
    missing_heads = tuple(head for head in heads if head not in continued)
    missing = MissingData(missing_heads, serving, tuple(members.copies)) if missing_heads else None
    return HeadComparison(missing, continued, findings)


def _follows(members: RunningMembers, copy: DataCopy, serving: DataCopy) -> bool:
    """Whether a member, such as a learner, has the leader of the others. Under writes, it may have answered later."""
    if copy.kind != "member":
        return False
    return len(group_by_cluster([members.statuses[copy.host], members.statuses[serving.host]])) == 1


def _name_uncompared_snapshot(cluster: Cluster, snapshots: Sequence[DataCopy], read_hash: HashReader) -> list[Finding]:
    """Say so if only revisions show that the cluster has the writes of the newest snapshot."""
    if not snapshots:
        return []
    newest = snapshots[0]
    if newest.hash and newest.hash == read_hash(newest.hash.revision):
        return []
    text = f"the cluster was compared with snapshot {newest.name} only by revision, not by hash"
    return [Finding("skipped", "backups", text, None, build_deep_check_command(cluster))]


def _compare_with_snapshots(
    cluster: Cluster, stored: StoredCopies, snapshots: Sequence[DataCopy], read_hash: HashReader
) -> tuple[list[str], list[Finding]]:
    """Return the ids of the snapshots whose writes the cluster lacks, and a finding if the newest was not compared."""
    split_ids, findings = list[str](), list[Finding]()
    for snapshot in snapshots:
        reason: str | Message = "its revision is compacted"
        try:
            verdict = compare_with_snapshot(cluster, stored.entries[snapshot.name], snapshot, read_hash)
        except EtcdFlowsError as error:
            verdict, reason = "not-compared", error.message
        if verdict == "different":
            split_ids.append(snapshot.name)
        elif verdict == "not-compared" and snapshot == snapshots[0]:
            text = Message(f"the cluster was compared with snapshot {snapshot.name} only by revision: ", reason)
            findings.append(Finding("skipped", "backups", text))
    return split_ids, findings


def _record_split_snapshots(cluster: Cluster, catalogs: Sequence[Catalog], split_ids: Sequence[str]) -> list[Finding]:
    """Mark them in the stores: hourly checks and backups don't see the difference, and a compaction hides it."""
    try:
        with open_cluster_stores(cluster) as stores:
            mark_split_snapshots(cluster, stores, catalogs, split_ids)
    except EtcdFlowsError as error:
        text = Message(
            f"later checks may not notice that the cluster lacks writes of {', '.join(split_ids)}: ", error.message
        )
        return [Finding("warning", "backups", text, None, error.remedy or "")]
    return []
