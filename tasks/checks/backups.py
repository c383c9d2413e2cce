"""Whether the newest backup is recent and could be restored, and whether the cluster has all data that counts."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from tasks.advice.evidence import NewestBackup
from tasks.advice.live import compare_with_heads
from tasks.advice.newest_backup import read_backups
from tasks.checks.inspection import HealthInspection
from tasks.checks.restorability import restorability_findings
from tasks.checks.retention import retention_findings
from tasks.config.cluster import Cluster
from tasks.copies.missing_data import MissingData, describe_missing_heads, list_pin_reminders
from tasks.errors import EtcdFlowsError, join_reasons, join_remedies
from tasks.findings import Finding
from tasks.messages import Command, Message
from tasks.run import task
from tasks.snapshots.catalog.backup_age import max_backup_age_for_cron
from tasks.snapshots.catalog.lost_keys import list_reported_lost_keys
from tasks.snapshots.catalog.newer_data import UnusableNewerData


class BackupCheck(NamedTuple):
    """What the stores show.

    Args:
        storage: Whether backups are taken and kept; the finding about the newest one comes first.
        restorability: Whether they could be restored.
        comparison: Whether they have writes that the cluster lacks.
        newest: None if the cluster file has no store.
    """

    storage: list[Finding]
    restorability: list[Finding]
    comparison: list[Finding]
    newest: NewestBackup | None
    missing: MissingData | None

    @property
    def findings(self) -> list[Finding]:
        """All of them; missing data first."""
        return [*self.comparison, *self.storage, *self.restorability]


@task("check-backups")
def check_backups(inspection: HealthInspection, *, deep: bool = False, do_members_agree: bool = False) -> BackupCheck:
    """Compare the newest backup with the schedule, and the cluster with all heads of its inventory.

    Args:
        deep: If the members agree, compare the newest snapshots by hash at any size, even if they have to be fetched.
        do_members_agree: Whether they were just seen to have the same data.
    """
    cluster = inspection.cluster
    backup, catalogs = read_backups(inspection.evidence)
    storage = [newest_backup_finding(cluster, backup), *retention_findings(cluster, catalogs)]
    missing, comparison_findings, recording_errors = compare_with_heads(
        inspection.evidence, catalogs, deep=deep and do_members_agree, do_members_agree=do_members_agree
    )
    comparison = (
        [Finding("error", "backups", describe_missing_heads(missing.heads, missing.serving))] if missing else []
    )
    for lost_keys in list_reported_lost_keys(catalogs):
        comparison.append(Finding("warning", "backups", lost_keys.text, None, lost_keys.remedy(cluster)))
    comparison += [*list_pin_reminders(cluster, catalogs), *comparison_findings]
    for error in recording_errors:
        text = Message("later checks may not notice what this one has seen: ", error.message)
        comparison.append(Finding("warning", "backups", text, None, error.remedy or ""))
    return BackupCheck(storage, restorability_findings(inspection, catalogs), comparison, backup, missing)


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
    if backup.unreadable and all(isinstance(error, UnusableNewerData) for error in backup.unreadable):
        remedy = Message(join_remedies(backup.unreadable), "; a new backup ends this warning: ", backup_command)
        return Finding("warning", "backups", text, None, remedy)
    if backup.unreadable:
        return Finding("warning", "backups", text, None, _run_after_remedies(backup.unreadable, list_command))
    return Finding("ok", "backups", text)


def _run_after_remedies(errors: Sequence[EtcdFlowsError], command: Command) -> Message:
    """Return the remedies of the errors, if they have any, and then the command."""
    remedies = join_remedies(errors)
    return Message(remedies, "; then run: ", command) if remedies else command
