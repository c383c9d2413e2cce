"""What a backup does around its phases: it ranks the members, locks the cluster, and publishes its result."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from types import TracebackType
from typing import NamedTuple, Self

from tasks.base.config.cluster import Cluster
from tasks.base.local.state_dir import cluster_state_dir, hold_local_command_lock
from tasks.base.messages import Command, Message, Wording, join_messages
from tasks.base.output.events import (
    describe_cause,
    make_fault,
    publish_error,
    publish_event,
    publish_fault,
    publish_passed,
)
from tasks.base.output.incidents import CheckResults, Fault
from tasks.base.output.progress import report_phase
from tasks.base.polling import poll_for
from tasks.base.run import current_run, is_mistake_in_form, task
from tasks.data.cluster.facts import read_current_timeline
from tasks.data.cluster.locking import capture_lock
from tasks.data.snapshots import Keyring, Repository, judge_cluster_file
from tasks.errors import EtcdFlowsError, InputError, LockHeld, join_remedies
from tasks.machines.etcd.connect import ReachableMembers, find_reachable_members
from tasks.machines.etcd.ranking import find_members_with_other_writes
from tasks.machines.hosts.history_file import read_host_histories
from tasks.operations.backup.phases import Backup
from tasks.operations.monitoring.flow_metrics import run_result_metrics
from tasks.operations.monitoring.publishing import publish_metrics

#: For so long, members that name different leaders may only be in an election.
_ELECTION_SECONDS = 3

_read_timeline = task("read-timeline")(read_current_timeline)


def check_backup_needs(repository: Repository) -> None:
    """Check that this machine can take a regular backup.

    Raises:
        EtcdFlowsError: A key is missing or unusable, or no store can be written.
    """
    keyring = Keyring(repository.cluster)
    keyring.check_can_upload(is_regular=True)
    keyring.check_can_store()
    repository.check_any_store_writable()


@contextmanager
def backup_lock(backup: Backup) -> Iterator[None]:
    """Keep other backups and restores from running, and give the backup its ``lock``, and what the hosts know.

    The capture releases the lock on the hosts as soon as one store has the snapshot. A second lock, on this machine,
    lasts until the block ends. A backup also runs if either can't be acquired, as long as no other run holds it.

    Raises:
        LockHeld: Another run holds one of the locks; nothing was read or written.
    """
    with ExitStack() as locks:
        with suppress(InputError):  # the state directory can't be written
            locks.enter_context(hold_local_command_lock(cluster_state_dir(backup.cluster), "snapshot-backup"))
        silent_names = backup.sources.silent_names
        backup.lock = locks.enter_context(capture_lock(backup.cluster, "snapshot-backup", silent_names))
        backup.timeline = _read_timeline(backup.cluster, backup.lock, silent_names)
        histories = read_host_histories(backup.cluster, backup.lock.hosts if backup.lock else ())
        backup.cluster = replace(backup.cluster, file_status=judge_cluster_file(backup.cluster, *histories))
        yield


class PublishedBackup(NamedTuple):
    """How long a backup took, in seconds, and why its metrics could not be written (empty if they were)."""

    seconds: float
    metrics_error: Wording


class BackupPublisher:
    """Publishes the events and metrics of a backup: the error that ends the ``with`` block, or the result.

    Args:
        plan_only: Whether the run only shows its plan; then an error is not a failed backup.
    """

    def __init__(self, cluster: Cluster, *, plan_only: bool = False) -> None:
        self._cluster = cluster
        self._plan_only = plan_only
        self._started = time.monotonic()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: TracebackType | None) -> None:
        cluster = self._cluster
        if isinstance(error, LockHeld):
            publish_event("snapshot.skipped", cluster.name, {"why": error.message})
        elif isinstance(error, EtcdFlowsError) and not self._plan_only and not is_mistake_in_form(error):
            store_names = sorted(store.name for store in cluster.snapshots.stores)
            publish_error("snapshot.failed", cluster, error, {"failed": store_names})
            publish_metrics(cluster, run_result_metrics("backup", datetime.now(UTC), None))

    def publish_result(self, backup: Backup) -> PublishedBackup:
        """Publish a backup that at least one store has."""
        seconds = time.monotonic() - self._started
        return PublishedBackup(seconds, _publish_result(backup, seconds))


@task("publish-result")
def _publish_result(backup: Backup, seconds: float) -> Wording:
    cluster, manifest = backup.cluster, backup.snapshot.manifest
    metrics = run_result_metrics("backup", datetime.now(UTC), None if backup.has_failed else seconds)
    metrics_error = publish_metrics(
        cluster, metrics, repository=backup.repository, known_catalogs=backup.current_catalogs
    )
    payload = {
        "snapshot": manifest.id,
        "stores": sorted(backup.snapshot.manifests),
        "failed": sorted(backup.snapshot.failed),
        "failed_afterwards": backup.later_failures,
        "revision": manifest.revision_max,
        "bytes": manifest.db_bytes,
        "seconds": round(seconds, 1),
    }
    if backup.has_failed:
        store_errors = backup.snapshot.failed
        reasons = [Message(f"{name} lacks it: ", error.message) for name, error in store_errors.items()]
        why = Message(
            f"snapshot {manifest.id} is stored, but ", join_messages("; ", [*reasons, *backup.later_failures])
        )
        next_step = join_remedies(store_errors.values()) or Command("check-cluster", cluster=cluster)
        passed = [
            ("snapshot.failed", "run"),
            *(("snapshot.failed", "store", name) for name in backup.snapshot.manifests),
        ]
        results = CheckResults(cluster.name, _list_faults(backup), [*passed, ("snapshot.failed", "later steps")])
        publish_fault("snapshot.failed", cluster.name, why, next_step, results=results, details=payload)
    else:
        publish_event("snapshot.completed", cluster.name, payload)
        publish_passed(cluster.name, ("snapshot.failed",))
    return metrics_error


def _list_faults(backup: Backup) -> list[Fault]:
    """One for each store that lacks a stored snapshot, and one for what has failed afterwards."""
    stored, check = (
        f"snapshot {backup.snapshot.manifest.id} is stored, but ",
        Command("check-cluster", cluster=backup.cluster),
    )
    faults = []
    for name, error in backup.snapshot.failed.items():
        why, cause = Message(f"{stored}{name} lacks it: ", error.message), describe_cause(error)
        faults.append(
            make_fault("snapshot.failed", why, error.remedy or check, check="store", subject=name, cause=cause)
        )
    if backup.later_failures:
        why = Message(stored, join_messages("; ", backup.later_failures))
        faults.append(make_fault("snapshot.failed", why, check, check="later steps"))
    return faults


@task("rank-members")
@report_phase("check the members")
def rank_members(cluster: Cluster) -> ReachableMembers:
    """Find the members that a snapshot can be read from, best first.

    Raises:
        SnapshotError: No member can be read.
    """
    for _ in poll_for(_ELECTION_SECONDS, interval=1):
        members = find_reachable_members(cluster, waits_for_minority=False)
        if not find_members_with_other_writes(members.statuses):
            break
    has_all = not members.member_errors and all(status.has_leader for status in members.statuses)
    current_run().saw_all_members_serve = has_all
    return members
