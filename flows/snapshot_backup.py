"""snapshot-backup: take a snapshot, write it to all stores, verify it, and remove old snapshots.

By hand, this is: pick a healthy follower (``etcdctl endpoint status``), run ``etcdctl snapshot save``, pipe the result
through ``zstd`` and ``age``, copy it to each store, compare the checksums, and delete old snapshots.

To follow a backup through the source:

1. :mod:`tasks.operations.backup.run`: the lock, and the events and metrics of the result.
2. :mod:`tasks.operations.backup.phases`: what each phase of :func:`plan_backup` does.
3. :mod:`tasks.machines.etcd.connect`: which members respond, and how each is reached.
4. :mod:`tasks.data.snapshots.capture.upload`: one member after the other; first the data, then the signed manifest.
5. :mod:`tasks.data.snapshots.capture.member`: reading the snapshot from one member.
6. :mod:`tasks.data.snapshots.capture.pipeline`: through zstd and age to a temporary file, which all stores read.
7. :mod:`tasks.data.retention.pruning`: removing old snapshots.

Prefect entrypoint: ``flows.snapshot_backup.snapshot_backup``
In a checkout, also: ``flows/snapshot_backup.py:snapshot_backup``
"""

from dataclasses import replace

from flows.declarations.backups import SnapshotBackup
from flows.reports.backup import BackupReport, PlannedBackupReport
from flows.runtime.cluster_flow import cluster_flow
from flows.runtime.requester import name_requester
from tasks.base.config.cluster import Cluster
from tasks.base.overrides import Override
from tasks.data.cluster.authority import recover_ca_if_missing
from tasks.data.cluster.outdated_file import read_store_histories, warn_if_outdated
from tasks.data.snapshots import Repository, judge_cluster_file
from tasks.health.checks.next_backup import note_refused_backup
from tasks.machines.hosts.history_file import read_host_histories
from tasks.machines.plans.model import Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.backup.phases import (
    KEEP_SNAPSHOT_AND_CONTINUE,
    Backup,
    format_backup_notes,
    plan_capture_and_upload,
    plan_comparison,
    plan_retention_review,
    plan_snapshot_pruning,
    plan_verification,
)
from tasks.operations.backup.run import BackupPublisher, backup_lock, check_backup_needs, rank_members


@cluster_flow(SnapshotBackup)
def snapshot_backup(cluster: Cluster, options: SnapshotBackup) -> PlannedBackupReport | BackupReport:
    with BackupPublisher(cluster, plan_only=options.plan_only) as publisher, Repository.connect(cluster) as repository:
        check_backup_needs(repository)  # keys, and credentials for at least one store
        sources = rank_members(cluster)  # an up-to-date follower first, then the leader
        is_confirmed = Override.CURRENT_DATA in options.accept
        requester = name_requester(options.requested_by)
        responding = cluster.with_only_hosts(sources.addresses)
        if not options.plan_only:
            recover_ca_if_missing(responding)  # so that this backup has it, too
        elif Override.EARLIER_SETTINGS not in options.accept:  # a backup learns this from the stores that it writes to
            histories = (*read_store_histories(cluster), *read_host_histories(cluster, responding.hosts))
            cluster = replace(cluster, file_status=judge_cluster_file(cluster, *histories))
            warn_if_outdated(cluster)
        backup = Backup(
            cluster, repository, sources, options.kind, options.reason, requester, is_confirmed, options.accept
        )
        plan = plan_backup(backup)
        publish_plan(plan, "store")
        if options.plan_only:
            return PlannedBackupReport.from_plan(plan, backup)

        # The hosts are unlocked as soon as one store has the snapshot.
        with backup_lock(backup), note_refused_backup(cluster):
            backup.apply(plan)
        published = publisher.publish_result(backup)
    return BackupReport.from_backup(plan, backup, published)


def plan_backup(backup: Backup) -> Plan:
    """List the phases of a backup. Pure. If a store fails, it is left out of later phases, and the others continue."""
    stages = [
        Stage(plan_capture_and_upload(backup)),  # fails only if no store gets the snapshot
        Stage(plan_verification(backup), on_failure=KEEP_SNAPSHOT_AND_CONTINUE),
        Stage(plan_comparison(backup)),  # does it lack data that earlier snapshots have?
        Stage(plan_retention_review(backup), plan_snapshot_pruning(backup)),
    ]
    return make_plan("snapshot-backup", backup.cluster.name, stages, format_backup_notes(backup.sources))
