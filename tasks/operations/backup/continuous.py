"""One run of a continuous backup: follow a member, store its changes, and recover from errors and gaps.

Resuming is in :mod:`.resume_point`,
the snapshots to continue from in :mod:`.base_snapshot`, and those for users and roles in :mod:`.auth_snapshots`.
"""

import contextvars
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.load import load_cluster
from tasks.base.copy_id import new_snapshot_id
from tasks.base.local.state_dir import cluster_state_dir, hold_local_command_lock
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.artifacts import publish_blocks
from tasks.base.output.events import QUORUM_INCIDENT, make_fault, publish_fault, publish_passed
from tasks.base.output.incidents import CheckResults
from tasks.base.output.progress import emit
from tasks.base.run import current_run, task
from tasks.data.cluster.locking import capture_lock
from tasks.data.copies import CopySurvey
from tasks.data.retention import PruneReview
from tasks.data.snapshots import (
    ChangeWatcher,
    Keyring,
    Manifest,
    Repository,
    SegmentContents,
    SegmentWriter,
    open_repository,
)
from tasks.errors import EtcdFlowsError, HostError, InputError, UploadWithheld
from tasks.health.checks.backups import CHANGES_LATE_SECONDS, REPORT_INTERVAL_SECONDS
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.watch import HistoryReplaced, RestoredExternally, RevisionCompacted
from tasks.machines.parallel import start_in_daemon_thread
from tasks.operations.backup.auth_snapshots import AuthSnapshots, find_stored_auth
from tasks.operations.backup.base_snapshot import lock_against_backups, take_base_snapshot
from tasks.operations.backup.recording_status import RecordingStatus
from tasks.operations.backup.resume_point import ResumePoint, find_outdated_base_snapshot, find_resume_point
from tasks.operations.monitoring.publishing import publish_metrics

#: Seconds between two segments if the cluster file sets no interval.
DEFAULT_SEGMENT_SECONDS = 10.0
#: Seconds without changes after which an empty segment is stored, to record that there were none; also the longest
#: interval, since alerts and the event depend on it.
EMPTY_SEGMENT_SECONDS = 60.0
#: Maximum number of revisions to catch up with. A watcher that lags can block writers (etcd-io/etcd#22264): beyond this
#: number, a snapshot puts less load on the cluster.
MAX_CATCH_UP_REVISIONS = 1_000_000
#: Seconds without stored changes after which an event is sent while stores are still getting earlier changes.
BACKLOG_LATE_SECONDS = 900.0
_RETRY_PAUSE_SECONDS = 2.0
#: Seconds for which the recorder waits for a store after another one has responded.
_STORE_PATIENCE_SECONDS = 10.0


class _WrittenSegment(NamedTuple):
    """A segment without its records, and whether a store has it; otherwise it waits on this machine."""

    segment: SegmentContents
    is_stored: bool


@dataclass(frozen=True)
class ChangeSource:
    """Where a recorder gets changes and snapshots from.

    Args:
        connect: Connects to the members that respond.
        take_snapshot: Stores a snapshot; its second argument is the reason.
    """

    connect: Callable[[Cluster], AbstractContextManager[MemberClients]]
    take_snapshot: Callable[[Cluster, str], Manifest]


LIVE_MEMBERS = ChangeSource(connect_to_members, take_base_snapshot)


class ChangeRecorder:
    """Stores the changes of a cluster until a deadline, or until a newer run takes over.

    Args:
        deadline: The time at which it stops, by the monotonic clock.

    Attributes:
        cluster: The cluster as its file described it when it was last read.
        lineage: The lineage of the last stored changes; empty if there are none since this run took a snapshot to
            continue from.
    """

    def __init__(self, cluster: Cluster, deadline: float, source: ChangeSource = LIVE_MEMBERS) -> None:
        self.cluster = cluster
        self._source = source
        self.status = RecordingStatus(cluster.name)
        self.lineage = ""
        self._deadline = deadline
        self._started_at = time.time()
        self._base_snapshot_id = ""  # the snapshot to continue from; empty to continue from the last stored changes
        self._resumed_point: ResumePoint | None = None  # the point of the last attempt
        # The point of the last attempt that has found its changes compacted.
        self._compacted_point: ResumePoint | None = None
        self._published_at = -REPORT_INTERVAL_SECONDS  # artifact and metrics, by the monotonic clock
        self._reported_late_since = 0.0
        self._may_have_incident = True  # also from an earlier run
        self._metrics_update: Future[Wording] | None = None
        self._auth_snapshots = AuthSnapshots(self._add_auth_snapshot)

    def add_snapshot(self, reason: Wording) -> Manifest:
        """Announce a snapshot, take it, and add it to the status."""
        emit("warning", Message(reason, ": taking a snapshot"))
        manifest = self._source.take_snapshot(self.cluster, str(reason))
        self.status.snapshot_ids.append(manifest.id)
        return manifest

    def _add_auth_snapshot(self, reason: str) -> Manifest:
        cluster = self.cluster
        with (
            hold_local_command_lock(cluster_state_dir(cluster), "continuous-backup"),
            capture_lock(cluster, "continuous-backup"),
        ):
            return self.add_snapshot(reason)

    def record_until_deadline(self) -> None:
        """Follow the cluster; start again after each error, and with a new snapshot after a gap in the changes.

        Raises:
            InputError: Trying again would not help, for example without a key.
        """
        gap: Wording = ""
        while self._has_time_left():
            self._reload_cluster_file()
            try:
                with use_cluster(self.cluster):  # with the stores and retries that its file has now
                    if gap:
                        self._start_from_new_snapshot(gap)
                        gap = ""
                    self._resume()
            except RevisionCompacted as error:  # no gap if another run has stored those changes
                self._compacted_point = self._resumed_point
                self._record_failure(error.message)
            except HistoryReplaced as error:
                gap = error.message
                self._record_failure(gap)
                if isinstance(error, RestoredExternally):
                    next_step = Command("check-cluster", cluster=self.cluster)
                    publish_fault("changes.replaced", self.cluster.name, gap, next_step)
            except InputError as error:
                self._publish_late_event(error.message, error.remedy)
                raise
            except EtcdFlowsError as error:
                self._record_failure(_describe_with_remedy(error), error)
                time.sleep(_RETRY_PAUSE_SECONDS)
        self.status.is_superseded = current_run().superseded.is_set()
        self._auth_snapshots.finish()
        if self._metrics_update:
            self._metrics_update.result()

    def _has_time_left(self) -> bool:
        return time.monotonic() < self._deadline and not current_run().superseded.is_set()

    def _reload_cluster_file(self) -> None:
        if self.cluster.source is None:
            return
        try:
            self.cluster = load_cluster(str(self.cluster.source)).cluster
        except InputError as error:
            emit("warning", Message("continuing with the previous settings: ", error.message))

    def _resume(self) -> None:
        """Store changes until the deadline, an error, or a change of the cluster file, which may name other stores."""
        cluster = self.cluster
        file_version = _modification_time(cluster)
        try:
            Keyring(cluster).check_can_upload(is_regular=True)
        except UploadWithheld as error:  # waiting does not help
            raise InputError.from_cause(error) from error
        with Repository.connect(cluster) as repository:
            Keyring(cluster).ensure_public_key(warns_if_unlisted=True)
            # This is done even while the cluster is down. The writer uploads the rest, and reports the stores that
            # fail.
            repository.upload_backlog(patience=_STORE_PATIENCE_SECONDS)
            with self._source.connect(cluster) as members:
                point = self._resumed_point = self._find_resume_point(repository, members)
                if point is None:
                    return
                writer = repository.create_segment_writer()
                follow = partial(self._follow_member, members.cluster_id, point, writer, file_version)
                members.call_with_failover(follow)

    def _find_resume_point(self, repository: Repository, members: MemberClients) -> ResumePoint | None:
        """Find the last stored change. If there is none to continue from, take a snapshot and return None."""
        cluster = self.cluster
        # The backlog is listed before the stores are read, to miss none that a restore is just uploading.
        backlog = repository.list_backlog()
        repository = repository.read(patience=_STORE_PATIENCE_SECONDS)
        point = find_resume_point(
            repository.catalogs,
            members.cluster_id,
            datetime.now(UTC),
            snapshot_id=self._base_snapshot_id,
            backlog=backlog,
            recipients=Keyring(cluster).require_recipients(),
        )
        asked_at = datetime.now(UTC)
        newest_revision = members.call_with_failover(lambda client: client.newest_revision())
        if point and newest_revision < point.after:  # by the time that a new snapshot is stored, it may have passed it
            survey = CopySurvey(cluster, repository.catalogs)
            survey.record_cluster_revision(members.cluster_id, newest_revision, asked_at)
            survey.warn_about_recording_errors()
        self.status.last_error = ""
        self._auth_snapshots.stored = find_stored_auth(repository.catalogs, members.cluster_id)
        if point is None:
            reason = "there is no snapshot to continue from"
        elif point == self._compacted_point:
            reason = f"the cluster has compacted the changes after revision {point.after}"
        elif newest_revision - point.after > MAX_CATCH_UP_REVISIONS:
            reason = f"{newest_revision - point.after} revisions are missing"
        else:
            return point
        repository.check_any_store_readable()
        self._start_from_new_snapshot(reason, is_first=point is None)
        return None

    def _follow_member(
        self, cluster_id: str, point: ResumePoint, writer: SegmentWriter, file_version: float, client: EtcdClient
    ) -> None:
        if client.status().cluster_id != cluster_id:
            raise HostError(
                "the cluster was restored in the meantime",
                host=client.host,
                remedy="nothing; the run continues with the restored data",
            )
        emit("info", f"reading the changes after revision {point.after} from {client.host}")
        interval, is_last = _segment_interval(self.cluster), writer.make_record_matcher(point.fingerprint, point.signer)
        with ChangeWatcher(
            client, point.lineage, point.after, point.since, is_last, behind_since=point.behind_since
        ) as watcher:
            while self._has_time_left() and _modification_time(self.cluster) == file_version:
                self._store_next_segment(watcher, writer)
                self._auth_snapshots.observe(watcher.auth)
                remaining_seconds = max(0.0, self._deadline - time.monotonic())
                watcher.wait(0.0 if writer.has_backlog else min(interval, remaining_seconds))
            self._store_next_segment(watcher, writer)
            self._auth_snapshots.observe(watcher.auth)

    def _store_next_segment(self, watcher: ChangeWatcher, writer: SegmentWriter) -> None:
        segment = watcher.next_segment(quiet=0.0 if writer.has_backlog else EMPTY_SEGMENT_SECONDS)
        if segment is None:
            return
        status, errors = self.status, writer.write(segment)
        for name, error in errors.items():
            if name not in status.incomplete_stores:
                emit("warning", Message(f"{name}: ", error.message))
        status.incomplete_stores = {name: _describe_with_remedy(error) for name, error in errors.items()}
        if len(errors) < len(self.cluster.snapshots.stores):
            status.stored_until, status.revision = segment.complete_until, segment.until
            self._base_snapshot_id, self.lineage = "", segment.lineage
            if self._may_have_incident:
                self._may_have_incident = False
                publish_passed(self.cluster.name, ("changes.late",))
        else:
            reason = Message("no store has all changes: ", next(iter(status.incomplete_stores.values())))
            if not writer.has_backlog:  # otherwise the stores work; they only have to get earlier changes first
                emit("warning", Message(reason, "; trying again"))
            error, limit = (
                next(iter(errors.values())),
                BACKLOG_LATE_SECONDS if writer.has_backlog else CHANGES_LATE_SECONDS,
            )
            self._publish_if_late(Message("no store has all changes: ", error.message), limit, error.remedy)
        status.change_count += len(segment.records)
        status.segment_count += 1
        if time.monotonic() - self._published_at >= REPORT_INTERVAL_SECONDS:
            self._published_at = time.monotonic()
            name = self.cluster.name
            publish_blocks("continuous-backup", name, status.render(), f"Stored changes of {name}")
            if self._metrics_update is None or self._metrics_update.done():  # it reads all stores, and one may hang
                self._metrics_update = start_in_daemon_thread(partial(publish_metrics, self.cluster), "metrics")

    def _start_from_new_snapshot(self, reason: Wording, *, is_first: bool = False) -> None:
        """Take a snapshot to continue from, and store the changes made meanwhile.

        Args:
            is_first: Whether a quorum serves a timeline that has no snapshot yet. Any other one waits for a restore,
                which may be about to replace that data.
        """
        cluster = self.cluster
        # The locks first: they may be refused. A recorder that is refused then continues from the other one's snapshot.
        with (
            hold_local_command_lock(cluster_state_dir(cluster), "continuous-backup"),
            lock_against_backups(cluster) if is_first else capture_lock(cluster, "continuous-backup"),
            self._record_in_background() as written,
        ):
            manifest = self.add_snapshot(reason)
        self._base_snapshot_id, self.lineage = manifest.id, ""
        if written and written[0].segment.after <= manifest.revision_min <= written[-1].segment.until:
            self._base_snapshot_id = ""
            for segment, is_stored in written:
                if is_stored:
                    self.status.stored_until, self.status.revision = segment.complete_until, segment.until

    @contextmanager
    def _record_in_background(self) -> Iterator[list[_WrittenSegment]]:
        """Store changes while the block runs: the cluster may compact them before a slow store has the snapshot.

        They start a new lineage, to which the snapshot belongs by its revision and time. The list that this yields is
        complete when the block has ended.
        """
        cluster, written = self.cluster, list[_WrittenSegment]()
        watching, block_ended = threading.Event(), threading.Event()

        def record() -> None:
            try:
                with Repository.connect(cluster) as repository, self._source.connect(cluster) as members:
                    writer = repository.create_segment_writer()
                    members.call_with_failover(partial(follow, writer))
            except EtcdFlowsError as error:
                emit("warning", Message(error.message, "; no changes are stored until the snapshot is complete"))
            finally:
                watching.set()

        def follow(writer: SegmentWriter, client: EtcdClient) -> None:
            written.clear()
            lineage = f"{client.status().cluster_id}.{new_snapshot_id(datetime.now(UTC))}"
            since = time.time()
            with ChangeWatcher(client, lineage, client.newest_revision(), since) as watcher:
                watching.set()
                is_last = False
                while not is_last or watcher.is_behind:
                    has_work = watcher.is_behind or writer.has_backlog
                    is_last = block_ended.wait(0.0 if has_work else DEFAULT_SEGMENT_SECONDS)
                    quiet_seconds = 0.0 if is_last or writer.has_backlog else EMPTY_SEGMENT_SECONDS
                    if segment := watcher.next_segment(quiet=quiet_seconds):
                        is_stored = len(writer.write(segment)) < len(cluster.snapshots.stores)
                        written.append(_WrittenSegment(replace(segment, records=()), is_stored))

        thread = threading.Thread(target=contextvars.copy_context().run, args=(record,), name="changes", daemon=True)
        thread.start()
        watching.wait()
        try:
            yield written
        finally:
            block_ended.set()
            thread.join()

    def _record_failure(self, reason: Wording, error: EtcdFlowsError | None = None) -> None:
        self.status.last_error = reason
        emit("warning", Message(reason, "; trying again"))
        self._publish_if_late(error.message if error else reason, CHANGES_LATE_SECONDS, error.remedy if error else None)

    def _publish_if_late(self, reason: Wording, limit_seconds: float, remedy: Wording | None) -> None:
        """Publish the event if nothing was stored for so long. A short interruption, such as a restore, has none."""
        if time.time() - (self.status.stored_until or self._started_at) > limit_seconds:
            self._publish_late_event(reason, remedy)

    def _publish_late_event(self, reason: Wording, remedy: Wording | None) -> None:
        """Publish ``changes.late``, once per interruption."""
        late_since = self.status.stored_until or self._started_at
        if self._reported_late_since == late_since:
            return
        self._reported_late_since, self._may_have_incident = late_since, True
        until = (
            datetime.fromtimestamp(late_since, UTC).isoformat(timespec="seconds") if self.status.stored_until else ""
        )
        name, next_step = self.cluster.name, remedy or Command("check-cluster", cluster=self.cluster)
        results = CheckResults(name, [make_fault("changes.late", reason, next_step, symptom_of=[QUORUM_INCIDENT])])
        publish_fault("changes.late", name, reason, next_step, results=results, details={"until": until})


def _segment_interval(cluster: Cluster) -> float:
    """Seconds between two segments."""
    interval = cluster.snapshots.continuous.interval
    return min(interval.total_seconds(), EMPTY_SEGMENT_SECONDS) if interval else DEFAULT_SEGMENT_SECONDS


def _modification_time(cluster: Cluster) -> float:
    """Unix time at which the cluster file was last changed; 0 if unknown."""
    with suppress(OSError):
        return cluster.source.stat().st_mtime if cluster.source else 0.0
    return 0.0


def _describe_with_remedy(error: EtcdFlowsError) -> Wording:
    return Message(error.message, " (what to do: ", error.remedy, ")") if error.remedy else error.message


@task("store-changes")
def store_changes(recorder: ChangeRecorder) -> None:
    """Run :meth:`ChangeRecorder.record_until_deadline` as one task."""
    recorder.record_until_deadline()


@task("renew-base-snapshot")
def renew_base_snapshot(recorder: ChangeRecorder, damage: str) -> None:
    """Take a snapshot if restores need one, and remove old ones. An error is a warning: the next run tries again.

    Args:
        damage: The result of :func:`pack_changes`.
    """
    try:
        with open_repository(recorder.cluster) as repository:
            outdated_id = find_outdated_base_snapshot(repository.catalogs, recorder.lineage)
            if damage or outdated_id:
                reason = damage or f"the changes since {outdated_id} are large or cover more than a day"
                with capture_lock(recorder.cluster, "continuous-backup"):
                    recorder.add_snapshot(reason)
                PruneReview.of_stores(repository, is_manual=True).apply()
    except EtcdFlowsError as error:
        emit("warning", Message("could not create a full snapshot, or remove old ones: ", error.message))
