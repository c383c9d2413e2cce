"""restore-drill: restore a stored snapshot in a scratch directory, verify it, and report how long that took.

Only the store and the keys are used, not the hosts of the cluster. By hand, this is: download and decrypt a snapshot,
run ``etcdutl snapshot restore``, start ``etcd`` on the result, compare ``etcdctl endpoint hashkv`` with the manifest,
read and write a key, and note the time that it took.

Prefect entrypoint: ``flows.restore_drill.restore_drill``
In a checkout, also: ``flows/restore_drill.py:restore_drill``
"""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

from flows.declarations.backups import RestoreDrill
from flows.reports.drill import DrillReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.base.run import current_run, task
from tasks.data.copies import LostKeys
from tasks.data.kubernetes.stored_keys import expects_stored_keys, verify_stored_keys
from tasks.data.snapshots import Repository
from tasks.data.snapshots.verify import Drill, DrillOutcome, DrillRecord
from tasks.errors import DecryptionError, SnapshotDamaged, StoreCorrupt
from tasks.operations.backup.drill import choose_drill_state, publish_drill_errors, publish_drill_result
from tasks.operations.backup.verification import read_stores

_download_snapshot = task("download-snapshot")(Drill.download)
_restore_snapshot = task("restore-snapshot")(Drill.restore)
_start_temporary_member = task("start-temporary-member")(Drill.start_member)
_verify_data = task("verify-data")(Drill.verify_data)
_record_result = task("record-result")(Drill.record)


@cluster_flow(RestoreDrill)
def restore_drill(cluster: Cluster, options: RestoreDrill) -> DrillReport:
    scratch_parent = Path(options.scratch) if options.scratch else None
    with publish_drill_errors(cluster), Repository.connect(cluster, options.store) as unread:
        repository = read_stores(unread, options.trust_signers)
        drill, outcome = drill_selected_state(repository, options.snapshot, scratch_parent)
        # Records decide what retention keeps, so what is trusted only for this run must not lead to one.
        recorded = not options.trust_signers and _record_result(drill, outcome)
    earlier_drills = DrillRecord.list_in(repository.catalogs)
    metrics_error = publish_drill_result(cluster, drill.entry, outcome, earlier_drills)
    lost_keys = LostKeys.list_reported_in(repository.catalogs)
    return DrillReport.from_outcome(
        cluster, outcome, earlier_drills, recorded=recorded, metrics_error=metrics_error, lost_keys=lost_keys
    )


def drill_selected_state(
    repository: Repository, selector: str, scratch_parent: Path | None = None
) -> tuple[Drill, DrillOutcome]:
    """Run a drill with the state that ``--snapshot`` selects; with the newest one if a random one needs an old key."""
    entry = choose_drill_state(repository, selector)
    is_only_data = bool(current_run().trusted_signers)  # such a signer's keys of Kubernetes are not used
    has_keys = expects_stored_keys(repository) and not is_only_data
    verify_keys = partial(verify_stored_keys, repository, entry.as_of) if has_keys else None
    drill = Drill(repository, entry, scratch_parent)
    try:
        with nullcontext() if is_only_data else drill.record_errors():
            return drill, run_drill(drill, verify_keys)
    except DecryptionError as error:
        if selector != "random":
            raise
        emit(
            "warning", Message(error.message, ": perhaps the key was changed since; restoring the newest state instead")
        )
        return drill_selected_state(repository, "latest", scratch_parent)


def run_drill(drill: Drill, verify_keys: Callable[[Path], str] | None = None) -> DrillOutcome:
    """Run the steps of a drill, each as a task. A damaged snapshot is a result of the drill, not an error.

    Args:
        verify_keys: Verifies that the stored keys of Kubernetes fit a database, and says what it has verified.

    Raises:
        DecryptionError, InputError: The key is wrong or missing, which says nothing about the snapshot.
        StoreError: The store failed.
        SnapshotError: There is not enough disk space or memory, or etcd does not start for another reason; or the
            keys of Kubernetes do not fit. The snapshot stays valid, since they may be on the nodes.
    """
    evidence = ""
    try:
        with drill:
            _download_snapshot(drill)
            _restore_snapshot(drill)
            _start_temporary_member(drill)
            _verify_data(drill)
            if verify_keys:
                evidence = task("verify-keys")(verify_keys)(drill.database)
    except (StoreCorrupt, SnapshotDamaged) as damage:
        return drill.outcome(damage)
    return replace(drill.outcome(), kubernetes_keys=evidence)
