"""Whether the newest backup is recent, and fits the members' data."""

from __future__ import annotations

from contextlib import suppress

from tasks.checks.inspection import HealthInspection
from tasks.cluster.advice import NewestBackup
from tasks.cluster.inspect import find_newest_backup
from tasks.cluster.member_status import get_member_statuses
from tasks.config.cluster import Cluster
from tasks.errors import Refused
from tasks.etcd.identity import find_cluster_uuid
from tasks.etcd.tasks import get_member_status
from tasks.findings import Finding
from tasks.run import task
from tasks.snapshots.catalog.retention import max_backup_age_for_cron
from tasks.ssh.parallel import collect_task_results


@task("check-backups")
def backup_findings(inspection: HealthInspection) -> list[Finding]:
    """Find the newest backup in the stores, and compare it with the schedule and the members."""
    cluster_uuid = ""
    if inspection.state:
        with suppress(Refused):  # a host belongs to another cluster, as the advice says
            cluster_uuid = find_cluster_uuid(inspection.cluster, inspection.facts)
    backup = find_newest_backup(inspection.cluster, uuid=cluster_uuid)
    # Read after the backup: one that was taken since the inspection would seem newer than the members' data.
    position = _read_data_position(inspection) if backup and not backup.problem else None
    return [newest_backup_finding(inspection.cluster, backup, position)]


def _read_data_position(inspection: HealthInspection) -> tuple[int, int] | None:
    """Timeline and revision of the members now; None if they are unknown."""
    cluster, state = inspection.cluster, inspection.state
    if state is None:
        timeline = 0
        statuses, _ = collect_task_results(
            {name: get_member_status.submit(cluster.member(name)) for name in inspection.views}
        )
    elif state.statuses:
        timeline = state.current_timeline_number
        statuses = get_member_statuses(cluster, state.facts)
    else:
        return None
    return timeline, max((status.revision for status in statuses.values()), default=0)


def newest_backup_finding(cluster: Cluster, backup: NewestBackup | None, position: tuple[int, int] | None) -> Finding:
    """Compare the newest backup with the schedule, and with the members, which may have been reset to older data.

    Args:
        backup: None if the cluster file has no store.
        position: Timeline and revision of the members; None if they are unknown.
    """
    if backup is None:
        remedy = "add snapshots.stores to the cluster file"
        return Finding("warning", "backups", "there are none: no store is configured in the cluster file", None, remedy)
    backup_command, list_command = cluster.command("snapshot-backup"), cluster.command("snapshots list")
    if backup.problem:
        remedy = (
            backup_command if backup.stores_empty else f"{list_command}; if no snapshot can be used: {backup_command}"
        )
        return Finding("warning", "backups", backup.problem, None, remedy)
    text = f"the newest is {backup.text}"
    if position and backup.data_position > position:
        text += "; it has newer data than the members, which may have been reset to an old state"
        restore_hint = "docs/existing-clusters.md shows how to restore it"
        if cluster.hosts:
            restore_hint = cluster.command("disaster-restore", "--snapshot", backup.name, "--plan")
        remedy = f"if that was on purpose: {backup_command}; otherwise: {restore_hint}"
        return Finding("error", "backups", text, None, remedy)
    schedule = cluster.snapshots.schedule
    if schedule and backup.age_seconds > max_backup_age_for_cron(schedule).total_seconds():
        text += f"; the scheduled backup ({schedule}) is overdue"
        return Finding("warning", "backups", text, None, backup_command)
    if backup.unreadable_reason:
        return Finding("warning", "backups", text, None, list_command)
    return Finding("ok", "backups", text)
