"""Whether the newest backup is recent and could be restored, and whether the cluster has all data that counts."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.units import format_time
from tasks.base.run import task
from tasks.data.copies.lost_keys import list_reported_lost_keys
from tasks.data.copies.missing_data import MissingData, describe_missing_heads, list_pin_reminders
from tasks.data.snapshots.capture.withheld_uploads import list_withheld_stores
from tasks.data.snapshots.catalog import Catalog, UnusableNewerData, extend_entry_to_last_change
from tasks.data.snapshots.verify.findings import stored_backup_findings
from tasks.errors import EtcdFlowsError, Refused, StoreElsewhere, join_reasons, join_remedies
from tasks.health.advice.evidence import NewestBackup
from tasks.health.advice.live import compare_with_heads
from tasks.health.advice.newest_backup import read_backups
from tasks.health.advice.steps import list_store_options
from tasks.health.checks.inspection import HealthInspection
from tasks.health.checks.restorability import restorability_findings
from tasks.health.checks.retention import retention_findings
from tasks.machines.install.identity import find_cluster_uuid
from tasks.operations.monitoring.flow_metrics import max_backup_age_seconds

#: Age of the newest stored change above which a cluster is not backed up, as for the alert EtcdChangesNotStored.
#: continuous-backup stores something each minute, also if nothing is written.
MAX_CHANGES_AGE_SECONDS = 900.0


class StoreCheck(NamedTuple):
    """What the stores show, without a look at hosts or members.

    Args:
        newest: None if the cluster file has no store.
        storage: Whether backups are taken and kept; if they are, the finding about the newest one comes first.
        restorability: What is known against the backups.
        lost_keys: Deletions of many keys, about which the operator has not decided.
        catalogs: The catalogs of the stores that could be read.
    """

    newest: NewestBackup | None
    storage: Sequence[Finding]
    restorability: Sequence[Finding] = ()
    lost_keys: Sequence[Finding] = ()
    catalogs: Sequence[Catalog] = ()

    @property
    def findings(self) -> list[Finding]:
        """All of them."""
        return [*self.lost_keys, *self.storage, *self.restorability]


class BackupCheck(NamedTuple):
    """What the stores show, and what that means for this cluster.

    Args:
        restorability: Whether this machine and the hosts have what a restore needs.
        comparison: Whether any copy has writes that the cluster lacks.
    """

    stores: StoreCheck
    restorability: Sequence[Finding] = ()
    comparison: Sequence[Finding] = ()
    missing: MissingData | None = None

    @property
    def findings(self) -> list[Finding]:
        """All of them; missing data first."""
        return [*self.comparison, *self.stores.findings, *self.restorability]


def assess_stores(cluster: Cluster, backup: NewestBackup | None, catalogs: Sequence[Catalog]) -> StoreCheck:
    """Judge the listings of the stores.

    Args:
        backup: The newest one; None if the cluster file has no store.
        catalogs: The catalogs of the stores that could be read.
    """
    withheld_errors = dict.fromkeys(list_withheld_stores(cluster, catalogs).values())
    storage = [
        # These come first: the advice of the others is a backup, which would be refused.
        *(Finding("warning", "backups", error.message, None, error.remedy or "") for error in withheld_errors),
        newest_backup_finding(cluster, backup),
        *store_lag_findings(cluster, catalogs, time.time()),
        *retention_findings(cluster, catalogs),
    ]
    lost_keys = [
        Finding("warning", "backups", report.text, None, report.remedy(cluster))
        for report in list_reported_lost_keys(catalogs)
    ]
    return StoreCheck(backup, storage, list(stored_backup_findings(cluster, catalogs)), lost_keys, catalogs)


@task("check-backups")
def assess_backups(inspection: HealthInspection, *, deep: bool = False, do_members_agree: bool = False) -> BackupCheck:
    """Compare the newest backup with the schedule, and the cluster with all heads of its inventory.

    Args:
        deep: If the members agree, compare the newest snapshots by hash at any size, even if they have to be fetched.
        do_members_agree: Whether they were just seen to have the same data.
    """
    cluster = inspection.cluster
    backup, catalogs = read_backups(inspection.evidence)
    is_usable = backup is not None and bool(backup.name) and not backup.unreadable
    if is_usable and _is_newest_backup_of_other_cluster(inspection, catalogs):
        problem = Refused(
            "the backups in the stores are of an earlier cluster with this name",
            remedy=Command("snapshot-backup", cluster=cluster),
        )
        backup = NewestBackup(problems=(problem,), stores_empty=True)
    stores = assess_stores(cluster, backup, catalogs)
    missing, comparison_findings, recording_errors = compare_with_heads(
        inspection.evidence, catalogs, deep=deep and do_members_agree, do_members_agree=do_members_agree
    )
    comparison = (
        [Finding("error", "backups", describe_missing_heads(missing.heads, missing.serving))] if missing else []
    )
    comparison += [*list_pin_reminders(cluster, catalogs), *comparison_findings]
    for error in recording_errors:
        text = Message("later checks may not notice what this one has seen: ", error.message)
        comparison.append(Finding("warning", "backups", text, None, error.remedy or ""))
    return BackupCheck(stores, restorability_findings(inspection, catalogs), comparison, missing)


def _is_newest_backup_of_other_cluster(inspection: HealthInspection, catalogs: Sequence[Catalog]) -> bool:
    """That is so from when a cluster was created again, empty or as a copy, until its first backup."""
    if inspection.state is None or not inspection.advice.is_healthy:
        return False
    uuid = find_cluster_uuid(inspection.cluster, inspection.facts)
    # Without a backup, the safety snapshot of destroy-cluster would count.
    newest_entries = [catalog.newest_backup or catalog.entries[0] for catalog in catalogs if catalog.entries]
    backup_uuids = {entry.manifest.cluster_uuid for entry in newest_entries}
    return bool(uuid and backup_uuids) and backup_uuids.isdisjoint({uuid, ""})


def newest_backup_finding(cluster: Cluster, backup: NewestBackup | None) -> Finding:
    """Compare the newest backup with the schedule.

    Args:
        backup: None if the cluster file has no store.
    """
    if backup is None:
        remedy: Wording = "add snapshots.stores to the cluster file"
        return Finding("warning", "backups", "there is no backup: the cluster file has no store", None, remedy)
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
    if time.time() - backup.taken_at > max_backup_age_seconds(cluster):
        schedule = cluster.snapshots.schedule
        text += f"; the scheduled backup ({schedule}) is overdue" if schedule else "; that is too long ago"
        return Finding("warning", "backups", text, None, _run_after_remedies(backup.unreadable, backup_command))
    if backup.unreadable and all(isinstance(error, UnusableNewerData) for error in backup.unreadable):
        remedy = Message(join_remedies(backup.unreadable), "; a new backup ends this warning: ", backup_command)
        return Finding("warning", "backups", text, None, remedy)
    if list_store_options(backup):
        new_starts = [error.new_start for error in backup.unreadable if isinstance(error, StoreElsewhere)]
        remedy = Message(join_remedies(backup.unreadable), f"; {'; '.join(new_starts)}; then run: ", backup_command)
        return Finding("warning", "backups", text, None, remedy)
    if backup.unreadable:
        return Finding("warning", "backups", text, None, _run_after_remedies(backup.unreadable, list_command))
    return Finding("ok", "backups", text)


def store_lag_findings(cluster: Cluster, catalogs: Sequence[Catalog], now: float) -> Iterator[Finding]:
    """Yield the stores that lack the newest backup, or recent changes.

    Those are expected if the cluster file asks for them, or if continuous-backup has run within the time for which
    changes are kept: someone may rely on a recorder that was started in another way.

    Args:
        now: Unix time.
    """
    backup_ids_by_store = {
        catalog.store: {entry.id for entry in catalog.entries if entry.is_regular_backup} for catalog in catalogs
    }
    newest_id = max((backup_id for ids in backup_ids_by_store.values() for backup_id in ids), default=None)
    if store_names := [store for store, ids in backup_ids_by_store.items() if newest_id and newest_id not in ids]:
        text = f"the newest backup is not in {', '.join(store_names)}"
        yield Finding("warning", "backups", text, None, Command("snapshot-backup", cluster=cluster))
    settings = cluster.snapshots.continuous
    last_change_time = max((segment.ended for catalog in catalogs for segment in catalog.segments), default=0.0)
    expected_until = last_change_time + settings.keep.total_seconds()
    if settings.interval is None and now > expected_until:
        return
    for catalog in catalogs:
        if catalog.newest_backup is None:
            continue
        stored_until = extend_entry_to_last_change(catalog.newest_backup, catalog.segments).as_of
        if now - stored_until > MAX_CHANGES_AGE_SECONDS:
            text = f"{catalog.store} has no changes after {format_time(stored_until)}"
            remedy = Message("find out why this does not run: ", Command("continuous-backup", cluster=cluster))
            if settings.interval is None:
                remedy = Message(remedy, f"; if that is intended, this warning ends at {format_time(expected_until)}")
            yield Finding("warning", "backups", text, None, remedy)


def _run_after_remedies(errors: Sequence[EtcdFlowsError], command: Command) -> Message:
    """Return the remedies of the errors, if they have any, and then the command."""
    remedies = join_remedies(errors)
    return Message(remedies, "; then run: ", command) if remedies else command
