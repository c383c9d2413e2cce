"""Whether the newest backup is recent and could be restored, and whether the cluster has all data that counts."""

import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tasks.base.config.backup_age import max_backup_age_seconds
from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.promises import CAN_BE_RESTORED, HAS_DATA, IS_BACKED_UP
from tasks.base.output.units import format_time
from tasks.base.run import task
from tasks.data.copies import ClusterComparison, LostKeys
from tasks.data.snapshots import Catalog, Keyring
from tasks.errors import EtcdFlowsError, Refused, StoreElsewhere, UnusableNewerData, join_reasons, join_remedies
from tasks.health.advice.evidence import NewestBackup
from tasks.health.advice.live import compare_with_heads
from tasks.health.advice.model import Advice
from tasks.health.advice.newest_backup import read_backups
from tasks.health.advice.steps import list_store_options
from tasks.health.checks.data import compare_members
from tasks.health.model import Check
from tasks.health.observe import Observation, everything, fact, stored_catalogs
from tasks.machines.install.identity import find_cluster_uuid

#: Age of the newest stored change above which a cluster is not backed up, and continuous-backup sends an event.
#: It stores something each minute, also if nothing is written.
CHANGES_LATE_SECONDS = 300.0
#: Seconds after which continuous-backup updates its artifact and metrics; the alert has to allow for that, too.
REPORT_INTERVAL_SECONDS = 300.0


class StoreListing(NamedTuple):
    """The newest backup, which is None if the cluster file has no store; and the catalogs that could be read."""

    newest: NewestBackup | None
    catalogs: Sequence[Catalog]


@fact
@task("read-stores")
def read_stores(observation: Observation) -> StoreListing:
    """List this cluster's snapshots in all stores."""
    backup, catalogs = read_backups(observation.evidence)
    is_usable = backup is not None and bool(backup.name) and not backup.unreadable
    if is_usable and _is_newest_backup_of_other_cluster(observation, catalogs):
        problem = Refused(
            "the backups in the stores are of an earlier cluster with this name",
            remedy=Command("snapshot-backup", cluster=observation.cluster),
        )
        backup = NewestBackup(problems=(problem,), stores_empty=True)
    return StoreListing(backup, catalogs)


@fact
@task("compare-copies")
def compare_with_copies(observation: Observation) -> ClusterComparison:
    """Compare the cluster with all heads of its inventory; in a deep check by hash, if the members agree."""
    do_members_agree = compare_members(observation).do_members_agree
    is_deep, catalogs = observation.is_deep and do_members_agree, read_stores(observation).catalogs
    return compare_with_heads(observation.evidence, catalogs, deep=is_deep, do_members_agree=do_members_agree)


def _comparison_findings(observation: Observation) -> Iterator[Finding]:
    missing, findings, recording_errors = compare_with_copies(observation)
    if missing:
        yield Finding.error(missing.description)
    yield from ClusterComparison.list_pin_reminders(observation.cluster, observation.catalogs)
    yield from findings
    for error in recording_errors:
        yield Finding.from_error("warning", error, "later checks may not notice what this one has seen: ")


def _lost_key_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> list[Finding]:
    return [Finding.warning(report.text, report.remedy(cluster)) for report in LostKeys.list_reported_in(catalogs)]


def _withheld_store_findings(observation: Observation) -> list[Finding]:
    errors = Keyring(observation.cluster).list_withheld_stores(observation.catalogs).values()
    return [Finding.from_error("warning", error) for error in errors]


def _newest_backup(observation: Observation) -> Iterator[tuple[Cluster, NewestBackup | None]]:
    yield observation.cluster, observation.evidence.backup


def _is_described_by_advice(_finding: Finding, _advice: Advice, observation: Observation) -> bool:
    """The advice for a restore describes the newest backup."""
    return not observation.views


def _is_newest_backup_of_other_cluster(observation: Observation, catalogs: Sequence[Catalog]) -> bool:
    """That is so from when a cluster was created again, empty or as a copy, until its first backup."""
    if observation.state is None or not observation.advice.is_healthy:
        return False
    uuid = find_cluster_uuid(observation.cluster, observation.facts)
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
        return Finding.warning("there is no backup: the cluster file has no store", remedy)
    backup_command, list_command = (
        Command("snapshot-backup", cluster=cluster),
        Command("snapshots list", cluster=cluster),
    )
    if backup.stores_empty:
        return Finding.warning(join_reasons(backup.problems), backup_command)
    if backup.problems:
        remedy = _run_after_remedies(backup.problems, list_command)
        remedy += Message("; if no snapshot can be used: ", backup_command)
        return Finding.warning(join_reasons(backup.problems), remedy)
    text = Message(f"the newest is {backup.text}")
    if backup.unreadable:
        text += Message(": ", join_reasons(backup.unreadable))
    if time.time() - backup.taken_at > max_backup_age_seconds(cluster):
        schedule = cluster.snapshots.schedule
        text += f"; the scheduled backup ({schedule}) is overdue" if schedule else "; that is too long ago"
        return Finding.warning(text, _run_after_remedies(backup.unreadable, backup_command))
    if backup.unreadable and all(isinstance(error, UnusableNewerData) for error in backup.unreadable):
        remedy = Message(join_remedies(backup.unreadable), "; a new backup ends this warning: ", backup_command)
        return Finding.warning(text, remedy)
    if list_store_options(backup):
        new_starts = [error.new_start for error in backup.unreadable if isinstance(error, StoreElsewhere)]
        remedy = Message(join_remedies(backup.unreadable), f"; {'; '.join(new_starts)}; then run: ", backup_command)
        return Finding.warning(text, remedy)
    if backup.unreadable:
        return Finding.warning(text, _run_after_remedies(backup.unreadable, list_command))
    return Finding.ok(text)


def _lagging_store_findings(cluster: Cluster, catalogs: Sequence[Catalog]) -> Iterator[Finding]:
    backup_ids_by_store = {
        catalog.store: {entry.id for entry in catalog.entries if entry.is_regular_backup} for catalog in catalogs
    }
    newest_id = max((backup_id for ids in backup_ids_by_store.values() for backup_id in ids), default=None)
    if store_names := [store for store, ids in backup_ids_by_store.items() if newest_id and newest_id not in ids]:
        text = f"the newest backup is not in {', '.join(store_names)}"
        yield Finding.warning(text, Command("snapshot-backup", cluster=cluster))


def _catalogs_now(observation: Observation) -> list[tuple[Cluster, Sequence[Catalog], float]]:
    return [(cluster, catalogs, time.time()) for cluster, catalogs in stored_catalogs(observation)]


def late_change_findings(cluster: Cluster, catalogs: Sequence[Catalog], now: float) -> Iterator[Finding]:
    """Yield the stores that lack recent changes.

    Those are expected if the cluster file asks for them, or if continuous-backup has run within the time for which
    changes are kept: someone may rely on a recorder that was started in another way.

    Args:
        now: Unix time.
    """
    settings = cluster.snapshots.continuous
    last_change_time = max((segment.ended for catalog in catalogs for segment in catalog.segments), default=0.0)
    expected_until = last_change_time + settings.keep.total_seconds()
    if settings.interval is None and now > expected_until:
        return
    for catalog in catalogs:
        if catalog.newest_backup is None:
            continue
        stored_until = catalog.newest_backup.extend_to_last_change(catalog.segments).as_of
        if now - stored_until > CHANGES_LATE_SECONDS:
            text = f"{catalog.store} has no changes after {format_time(stored_until)}"
            remedy = Message("find out why this does not run: ", Command("continuous-backup", cluster=cluster))
            if settings.interval is None:
                remedy = Message(remedy, f"; if that is intended, this warning ends at {format_time(expected_until)}")
            yield Finding.warning(text, remedy)


def _run_after_remedies(errors: Sequence[EtcdFlowsError], command: Command) -> Message:
    """Return the remedies of the errors, if they have any, and then the command."""
    remedies = join_remedies(errors)
    return Message(remedies, "; then run: ", command) if remedies else command


CHECKS = (
    Check(
        "backups/comparison",
        everything,
        _comparison_findings,
        shows=HAS_DATA,
        error_breaks=(HAS_DATA,),
        warning_doubts=(CAN_BE_RESTORED,),  # the operator has yet to decide which data is right
        skip_withdraws=(HAS_DATA,),  # members that were reset together agree, too
    ),
    Check(
        "backups/lost-keys",
        stored_catalogs,
        _lost_key_findings,
        selections=("stores",),
        warning_doubts=(CAN_BE_RESTORED,),
    ),
    # This comes first: the remedy of the next ones is a backup, which would be refused.
    Check(
        "backups/withheld", everything, _withheld_store_findings, selections=("stores",), warning_breaks=(IS_BACKED_UP,)
    ),
    Check(
        "backups/age",
        _newest_backup,
        newest_backup_finding,
        selections=("stores",),
        shows=IS_BACKED_UP,
        warning_breaks=(IS_BACKED_UP,),
        repeats_advice=_is_described_by_advice,
        warns_independently=True,
    ),
    Check(
        "backups/each-store",
        stored_catalogs,
        _lagging_store_findings,
        selections=("stores",),
        warning_breaks=(IS_BACKED_UP,),
    ),
    Check(
        "backups/changes", _catalogs_now, late_change_findings, selections=("stores",), warning_breaks=(IS_BACKED_UP,)
    ),
)
