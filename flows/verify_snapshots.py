"""verify-snapshots: open the stored snapshots that have not been verified yet, and read kept backups again in rotation.

A backup is only checked against the checksum of its store (level ``stored``). This flow reads the snapshot back and
opens its database (level ``opened``). Only then does retention count it as verified (design.md#verification). Later
runs compare its bytes, its bundle and the changes after it with what was signed; a machine without the age key does
only that. The flow has its own schedule, so that backups stay fast, and limits, so that a run does not overlap the next
one.

By hand, this is, for each new copy: download and decrypt it, run ``etcdutl snapshot status`` and ``snapshot restore``,
start ``etcd`` on the result, and compare its revision and hash with the manifest. For older ones: ``sha256sum``.

Prefect entrypoint: ``flows.verify_snapshots.verify_snapshots``
In a checkout, also: ``flows/verify_snapshots.py:verify_snapshots``
"""

import time
from pathlib import Path

from flows.declarations.backups import VerifySnapshots
from flows.reports.verification import VerificationReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.local.state_dir import cluster_state_dir, hold_local_command_lock
from tasks.base.run import task
from tasks.data.copies import find_snapshot
from tasks.data.snapshots import Repository
from tasks.data.snapshots.verify import VerificationRun
from tasks.operations.backup.verification import (
    add_known_damage,
    publish_verification_errors,
    publish_verification_event,
    read_stores,
)

_verify_copies = task("verify-copies")(VerificationRun.apply)


@cluster_flow(VerifySnapshots)
def verify_snapshots(cluster: Cluster, options: VerifySnapshots) -> VerificationReport:
    deadline = time.monotonic() + 60 * options.minutes
    with (
        publish_verification_errors(cluster, plan_only=options.plan_only),
        hold_local_command_lock(cluster_state_dir(cluster), "verify-snapshots"),
        Repository.connect(cluster, options.store) as unread,
    ):
        repository = read_stores(unread)
        snapshot_ids = {find_snapshot(repository.catalogs, name, damaged=True).id for name in options.snapshots}
        verification = VerificationRun.plan(repository, snapshot_ids)
        if options.plan_only:
            return VerificationReport.from_run(cluster.name, verification, applied=False)

        if verification.queue.chosen:
            scratch_parent = Path(options.scratch) if options.scratch else None
            verification = _verify_copies(verification, repository, deadline, scratch_parent)
        verification = add_known_damage(repository, verification, only_chosen=bool(options.snapshots))
    publish_verification_event(cluster, verification, is_partial=bool(options.snapshots or options.store))
    return VerificationReport.from_run(cluster.name, verification, applied=True)
