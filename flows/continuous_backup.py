"""continuous-backup: follow a cluster's changes and store them every few seconds.

By hand, this is: take a snapshot, run ``etcdctl watch --prefix "" --rev N`` from its revision on, and copy what that
prints to all stores every few seconds; take another snapshot whenever there is a gap.

It holds the cluster's lock only while it takes a snapshot, so that restores and all other flows can run in the
meantime; and it records a restored cluster before the restore has ended. The changes that two runs store may overlap.

Prefect entrypoint: ``flows.continuous_backup.continuous_backup``
In a checkout, also: ``flows/continuous_backup.py:continuous_backup``
"""

import time

from flows.declarations.backups import ContinuousBackup
from flows.reports.continuous_backup import ContinuousBackupReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.data.snapshots import pack_changes
from tasks.operations.backup.continuous import ChangeRecorder, renew_base_snapshot, store_changes


@cluster_flow(ContinuousBackup)
def continuous_backup(cluster: Cluster, options: ContinuousBackup) -> ContinuousBackupReport:
    recorder = ChangeRecorder(cluster, deadline=time.monotonic() + 60 * options.minutes)
    store_changes(recorder)  # until the deadline; it takes a snapshot whenever there is none to continue from
    damage = pack_changes(recorder.cluster)
    renew_base_snapshot(recorder, damage)
    return ContinuousBackupReport.from_status(recorder.status)
