"""Whether the newest backup is recent and could be restored, and whether the cluster has all data that counts."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from tasks.advice.evidence import MissingData, NewestBackup
from tasks.advice.live import summarize_backups
from tasks.checks.inspection import HealthInspection
from tasks.checks.restorability import restorability_findings
from tasks.cluster.hashes import build_deep_check_command
from tasks.cluster.inventory import read_running_members, take_inventory
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, Refused, join_reasons, join_remedies
from tasks.findings import Finding
from tasks.install.identity import find_cluster_uuid
from tasks.messages import Command, Message
from tasks.run import task
from tasks.snapshots.capture.comparison import describe_missing_heads, mark_split_snapshots
from tasks.snapshots.catalog.inventory import (
    StoredCopies,
    describe_copies,
    list_stored_copies,
    select_snapshots_to_compare,
)
from tasks.snapshots.catalog.lost_keys import list_reported_lost_keys
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.repository import open_cluster_stores, open_repository
from tasks.snapshots.catalog.retention import max_backup_age_for_cron
from tasks.snapshots.verify.continuation import compare_with_snapshot, find_continued_heads
from tasks.timelines.history import HashReader
from tasks.timelines.inventory import DataCopy


class BackupCheck(NamedTuple):
    """The findings about backups, the newest one (None without a store), and the writes that the cluster lacks."""

    findings: list[Finding]
    newest: NewestBackup | None
    missing: MissingData | None


@task("check-backups")
def check_backups(inspection: HealthInspection, *, deep: bool = False) -> BackupCheck:
    """Compare the newest backup with the schedule, and the cluster with all heads of its inventory.

    Args:
        deep: Compare the newest snapshots by hash at any size, even if they have to be fetched for that.
    """
    cluster = inspection.cluster
    backup, catalogs = _read_backups(inspection)
    findings = [newest_backup_finding(cluster, backup)]
    for lost_keys in list_reported_lost_keys(catalogs):
        findings.append(Finding("warning", "backups", lost_keys.text, None, lost_keys.remedy(cluster)))
    findings += _report_uncompared_members(cluster, catalogs)
    findings += restorability_findings(inspection, catalogs)
    heads, continued_heads, serving, hash_findings = _compare_with_heads(inspection, catalogs, deep=deep)
    findings += hash_findings
    if continued_heads:
        text = f"the cluster was restored without etcd-flows, and has all data of {describe_copies(continued_heads)}"
        remedy = Message("take a backup, which records that: ", Command("snapshot-backup", cluster=cluster))
        findings.insert(0, Finding("warning", "backups", text, None, remedy))
    if heads:
        findings.insert(0, Finding("error", "backups", describe_missing_heads(heads, serving)))
    return BackupCheck(findings, backup, MissingData(tuple(heads), serving) if heads else None)


def _read_backups(inspection: HealthInspection) -> tuple[NewestBackup | None, Sequence[Catalog]]:
    """The newest backup, which is None if the cluster file has no store, and this cluster's catalogs."""
    if not inspection.cluster.snapshots.stores:
        return None, ()
    cluster_uuid = ""
    if inspection.state:
        with suppress(Refused):  # a host belongs to another cluster, as the advice says
            cluster_uuid = find_cluster_uuid(inspection.cluster, inspection.facts)
    try:
        with open_repository(inspection.cluster) as all_snapshots:
            repository = all_snapshots.filter_by_cluster_uuid(cluster_uuid)
    except EtcdFlowsError as error:
        return NewestBackup(problems=(error,), stores_missing=True), ()
    return summarize_backups(repository), repository.catalogs


def _report_uncompared_members(cluster: Cluster, catalogs: Sequence[Catalog]) -> list[Finding]:
    """Warn about the data of rebuilt members that could not be compared, as long as their snapshots are pinned."""
    reasons = {
        entry.id: stored.record.reason
        for catalog in catalogs
        for entry in catalog.entries
        for stored in entry.sidecars
        if stored.record and stored.record.is_for_uncompared_data and stored.record.id in entry.verification.pins
    }
    findings = []
    for snapshot_id, reason in sorted(reasons.items()):
        comparison = Command("restore-keys", "--from", snapshot_id, "--prefix", "", cluster=cluster)
        unpin = Command("snapshots unpin", snapshot_id, cluster=cluster)
        remedy = Message("to see which keys differ: ", comparison, "; if none is needed: ", unpin)
        findings.append(Finding("warning", "backups", f"{reason}, and is pinned as {snapshot_id}", None, remedy))
    return findings


class _HeadComparison(NamedTuple):
    """The heads that the serving cluster lacks, those that it was restored from by hand, and its own data.

    Args:
        findings: What could not be compared by hash, or recorded.
    """

    missing: Sequence[DataCopy] = ()
    continued: Sequence[DataCopy] = ()
    serving: DataCopy | None = None
    findings: Sequence[Finding] = ()


def _compare_with_heads(inspection: HealthInspection, catalogs: Sequence[Catalog], *, deep: bool) -> _HeadComparison:
    """Nothing is compared if no cluster serves, or if a run is changing it."""
    if not inspection.views or inspection.evidence.lock_owner:
        return _HeadComparison()
    cluster = inspection.cluster
    members = read_running_members(cluster, inspection.state, inspection.views)
    serving = members.serving
    if serving is None:
        return _HeadComparison()
    routine_members = replace(members, are_hashes_required=deep)
    inventory = take_inventory(catalogs, routine_members, inspection.state)
    stored, snapshots = list_stored_copies(catalogs), select_snapshots_to_compare(inventory, serving.name)
    read_hash = partial(routine_members.read_hash, serving.host)
    if deep:
        split_ids, findings = _compare_with_snapshots(cluster, stored, snapshots, read_hash)
    else:
        split_ids, findings = [], _name_uncompared_snapshot(cluster, snapshots, read_hash)
    if split_ids:
        findings += _record_split_snapshots(cluster, catalogs, split_ids)
        inventory = take_inventory(catalogs, members, inspection.state, split_names=split_ids)
    heads = inventory.heads_missing_from(serving.name)
    # The advice would be to replace the cluster's data, so a hash is required at any size.
    continued = find_continued_heads(cluster, stored, heads, serving, partial(members.read_hash, serving.host))
    return _HeadComparison([head for head in heads if head not in continued], continued, serving, findings)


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


def newest_backup_finding(cluster: Cluster, backup: NewestBackup | None) -> Finding:
    """Compare the newest backup with the schedule.

    Args:
        backup: None if the cluster file has no store.
    """
    if backup is None:
        remedy: str | Message = "add snapshots.stores to the cluster file"
        return Finding("warning", "backups", "there are none: no store is configured in the cluster file", None, remedy)
    backup_command, list_command = (
        Command("snapshot-backup", cluster=cluster),
        Command("snapshots list", cluster=cluster),
    )
    if backup.stores_empty:
        return Finding("warning", "backups", join_reasons(backup.problems), None, backup_command)
    if backup.problems:
        remedy = _run_after_remedies(backup.problems, list_command)
        remedy += Message("; if no snapshot can be used: ", backup_command)
        return Finding("warning", "backups", join_reasons(backup.problems), None, remedy)
    text = Message(f"the newest is {backup.text}")
    if backup.unreadable:
        text += Message(": ", join_reasons(backup.unreadable))
    schedule = cluster.snapshots.schedule
    if schedule and time.time() - backup.as_of > max_backup_age_for_cron(schedule).total_seconds():
        text += f"; the scheduled backup ({schedule}) is overdue"
        return Finding("warning", "backups", text, None, _run_after_remedies(backup.unreadable, backup_command))
    if backup.unreadable:
        return Finding("warning", "backups", text, None, _run_after_remedies(backup.unreadable, list_command))
    return Finding("ok", "backups", text)


def _run_after_remedies(errors: Sequence[EtcdFlowsError], command: Command) -> Message:
    """Return the remedies of the errors, if they have any, and then the command."""
    remedies = join_remedies(errors)
    return Message(remedies, "; then run: ", command) if remedies else command
