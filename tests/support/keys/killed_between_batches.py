"""Applies a key plan, and kills itself before a chosen batch; for test_restore_keys.py."""

import os
import signal
import sys
from pathlib import Path

from tasks.base.config.load import load_cluster
from tasks.data.cluster.keyspace import open_snapshot_keyspace
from tasks.data.copies import find_snapshot
from tasks.data.snapshots import open_repository
from tasks.machines.etcd.connect import connect_to_members
from tasks.operations.undo.apply import KeyWriteProgress, TransactionLimits, apply_key_plan
from tasks.operations.undo.plan import key_plans_dir, load_key_plan


def main(file: str, digest: str, operations: int, keys: int) -> None:
    """Apply the plan; kill this process once ``keys`` keys are processed, or print the counts at the end."""

    def kill_at_limit(progress: KeyWriteProgress) -> None:
        if progress.processed == keys:
            os.kill(os.getpid(), signal.SIGKILL)

    cluster = load_cluster(file).cluster
    plan = load_key_plan(key_plans_dir(cluster.pki), digest)
    with open_repository(cluster) as library:
        entry = find_snapshot(library.catalogs, plan.header.snapshot)
        with (
            open_snapshot_keyspace(library, entry, Path(file).parent) as snapshot,
            connect_to_members(cluster) as members,
        ):
            progress = apply_key_plan(
                plan, snapshot, members, TransactionLimits(operations=operations), before_each=kill_at_limit
            )
    print(sum(progress.done.values()), progress.already, progress.left)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
