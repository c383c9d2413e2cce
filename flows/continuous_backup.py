"""continuous-backup: follow a cluster's changes and store them every few seconds.

It holds the cluster's lock only while it takes a snapshot, so that restores and all other flows can run in the
meantime. The changes that two runs store may overlap.
"""

from __future__ import annotations

import contextvars
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Annotated, Any, TypedDict

from flows.declarations.backups import ContinuousBackup
from flows.reports.common import Result
from flows.runtime.cluster_flow import cluster_flow
from tasks.cluster.facts import read_current_timeline
from tasks.cluster.locking import capture_lock
from tasks.cluster.metrics import publish_metrics
from tasks.config.cluster import Cluster
from tasks.config.load import load_cluster
from tasks.errors import EtcdFlowsError, HostError, InputError, StoreError
from tasks.etcd.client import EtcdClient
from tasks.etcd.watch import RevisionCompacted
from tasks.keys.apply import connect_to_members
from tasks.output.artifacts import artifact_key, publish_markdown
from tasks.output.events import publish_event
from tasks.output.outputs import picked
from tasks.output.progress import emit
from tasks.output.units import plural
from tasks.pki.state_dir import cluster_state_dir
from tasks.snapshots.backup.continuous import (
    ChangeWatcher,
    HistoryReplaced,
    RestoredExternally,
    SegmentMergeResult,
    find_outdated_base_snapshot,
    find_resume_point,
    merge_and_verify_segments,
)
from tasks.snapshots.backup.pruning import apply_retention
from tasks.snapshots.backup.run import take_snapshot
from tasks.snapshots.catalog.repository import (
    ensure_backup_signing_key,
    open_cluster_stores,
    open_repository,
    read_repository,
)
from tasks.snapshots.catalog.segments import (
    BACKLOG_UPLOAD_SECONDS,
    SegmentContents,
    SegmentWriter,
    fingerprint_record,
    list_backlog_segments,
    prepare_segment_backlog_dir,
    short_signer_id,
    upload_segment_backlog,
)
from tasks.snapshots.format.age_keys import load_decryption_keys, load_encryption_keys
from tasks.snapshots.format.manifest import Manifest, new_snapshot_id
from tasks.snapshots.format.signing import ensure_signing_key, format_public_key, load_trusted_public_keys
from tasks.snapshots.verify.integrity import hold_local_command_lock

#: Seconds between two segments if the cluster file sets no interval.
DEFAULT_SEGMENT_SECONDS = 10.0
#: Seconds without changes after which an empty segment is stored, as proof that there were none; also the longest
#: interval, since alerts and the event depend on it.
EMPTY_SEGMENT_SECONDS = 60.0
#: Seconds after which the run's artifact and metrics are updated.
REPORT_INTERVAL_SECONDS = 300.0
#: Maximum number of revisions to catch up with. A watcher that lags can block writers (etcd-io/etcd#22264): beyond this
#: number, a snapshot puts less load on the cluster.
MAX_CATCH_UP_REVISIONS = 1_000_000
#: Seconds without stored changes after which an event is sent.
CHANGES_LATE_SECONDS = 300.0
#: The same while stores are still getting earlier changes, as the alert EtcdChangesNotStored.
BACKLOG_LATE_SECONDS = 900.0
_PAUSE = 2.0  # seconds after an error


class ContinuousJson(TypedDict):
    """Output of continuous-backup."""

    cluster: str
    until: Annotated[
        str | None, "The cluster can be restored to any point in time up to this one; null if nothing was stored."
    ]
    revision: Annotated[int, "The newest that is stored."]
    changes: int
    segments: int
    snapshots: Annotated[list[str], "Ids of new snapshots, needed because changes were missing or had accumulated."]
    behind: Annotated[dict[str, str], "For each incomplete store, the reason; missing changes are stored later."]
    problem: Annotated[str, "Why changes could not be read at the end of the run; empty if they could."]


@dataclass
class ContinuousResult(Result):
    """Result of continuous-backup.

    Args:
        until: The cluster can be restored to any point in time up to this one (Unix time); 0 if nothing was stored.
        snapshots: Ids of snapshots that had to be taken.
        behind: Why stores lack changes, by name.
        problem: Why the last attempt to follow the cluster failed; empty if it did not.
        base: Id of the snapshot to continue from; empty to continue from the last stored changes.
        lineage: Of the last stored changes; empty if there are none since this run took a snapshot to continue from.
        shown: When artifact and metrics were last updated, by the monotonic clock.
    """

    shape = ContinuousJson
    cluster: str
    until: float = 0.0
    revision: int = 0
    changes: int = 0
    segments: int = 0
    snapshots: tuple[str, ...] = ()
    behind: Mapping[str, str] = field(default_factory=dict)
    problem: str = ""
    base: str = ""
    lineage: str = ""
    shown: float = -REPORT_INTERVAL_SECONDS

    @property
    def exit_code(self) -> int:
        """1 if changes are not being stored, or a store lacks some."""
        return 1 if self.problem or self.behind or not self.until else 0

    def as_text(self) -> str:
        """Human-readable text."""
        lines = [f"{self.cluster}: no changes were stored"]
        if self.until:
            lines = [
                f"{self.cluster}: can be restored to any point in time up to "
                f"{datetime.fromtimestamp(self.until, UTC):%Y-%m-%d %H:%M:%S} UTC "
                f"(revision {self.revision})",
                f"{plural(self.changes, 'change')} stored in {plural(self.segments, 'file')}",
            ]
        lines += [f"last error: {self.problem}"] if self.problem else []
        lines += [f"new snapshot: {snapshot}" for snapshot in self.snapshots]
        return "\n".join([*lines, *(f"{name} is incomplete: {why}" for name, why in self.behind.items())])

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        until = datetime.fromtimestamp(self.until, UTC).isoformat() if self.until else None
        return picked(ContinuousJson, self, until=until)


@cluster_flow(ContinuousBackup)
def continuous_backup(cluster: Cluster, options: ContinuousBackup) -> ContinuousResult:
    spec = cluster
    end = time.monotonic() + 60 * options.minutes
    result = ContinuousResult(spec.name)
    # If an unscheduled run is still active, wait for its end, so that changes are stored without a gap.
    with hold_local_command_lock(cluster_state_dir(spec), "continuous-backup", 60 * options.minutes):
        late, missing = _Late(spec), ""
        while time.monotonic() < end:
            spec = _read_again(spec)
            try:
                if missing:
                    _begin(spec, result, missing)
                    missing = ""
                _follow(spec, result, late, end)
            except (RevisionCompacted, HistoryReplaced) as error:
                missing = result.problem = error.message
                late.notice(result, missing)
                if isinstance(error, RestoredExternally):
                    publish_event(
                        "changes.replaced", spec.name, {"why": missing, "next": spec.command("check-cluster")}
                    )
            except InputError as error:  # trying again does not help
                late.report(result, error.message)
                raise
            except EtcdFlowsError as error:
                result.problem = _reason(error)
                late.notice(result, result.problem)
                time.sleep(_PAUSE)
    _shorten(spec, result, _tidy(spec))
    return result


def _read_again(spec: Cluster) -> Cluster:
    """Reload the cluster file; if it has errors, keep the previous settings."""
    try:
        return load_cluster(str(spec.source)).cluster
    except InputError as error:
        emit("warning", f"continuing with the previous settings: {error.message}")
        return spec


def _written(spec: Cluster) -> float:
    """Unix time at which the cluster file was last changed; 0 if unknown."""
    with suppress(OSError):
        return spec.source.stat().st_mtime if spec.source else 0.0
    return 0.0


def _reason(error: EtcdFlowsError) -> str:
    """What failed, and what to do."""
    return f"{error.message} (what to do: {error.remedy})" if error.remedy else error.message


class _Late:
    """Reports once that changes are not being stored. A short interruption, such as a restore, is not reported."""

    def __init__(self, spec: Cluster) -> None:
        self._spec, self._since, self._told = spec, time.time(), 0.0

    def notice(self, result: ContinuousResult, why: str, *, backlog: bool = False) -> None:
        """Log a failure, and report it if no changes were stored for :data:`CHANGES_LATE_SECONDS` seconds.

        Args:
            backlog: Whether stores only have to get earlier changes first. That is reported after
                :data:`BACKLOG_LATE_SECONDS`.
        """
        if not backlog:
            emit("warning", f"{why}; trying again")
        if time.time() - (result.until or self._since) > (BACKLOG_LATE_SECONDS if backlog else CHANGES_LATE_SECONDS):
            self.report(result, why)

    def report(self, result: ContinuousResult, why: str) -> None:
        """Send the event, once per interruption."""
        until = result.until or self._since
        if self._told != until:
            self._told = until
            stored = datetime.fromtimestamp(until, UTC).isoformat(timespec="seconds") if result.until else ""
            payload = {"until": stored, "why": why}
            publish_event("changes.late", self._spec.name, payload)


def _follow(spec: Cluster, result: ContinuousResult, late: _Late, end: float) -> None:
    """Store changes until the run ends, an error occurs, or the cluster file changes, which may name other stores."""
    settings, written = spec.snapshots.continuous, _written(spec)
    interval = (
        min(settings.interval.total_seconds(), EMPTY_SEGMENT_SECONDS) if settings.interval else DEFAULT_SEGMENT_SECONDS
    )
    folder = prepare_segment_backlog_dir(spec)
    with ExitStack() as stack:
        stores = stack.enter_context(open_cluster_stores(spec))
        key = ensure_backup_signing_key(spec, stores)
        for store in stores.values():  # even while the cluster is down; the writer uploads the rest
            with suppress(StoreError):
                upload_segment_backlog(store, folder, BACKLOG_UPLOAD_SECONDS)
        members = stack.enter_context(connect_to_members(spec))
        locks = load_encryption_keys(spec.snapshots)
        writer = SegmentWriter(stores, locks, key, folder)
        waiting = list_backlog_segments(folder, stores)  # first, to miss none that a restore is just uploading
        library, cluster_id = read_repository(spec, stores, load_trusted_public_keys(spec)), members.cluster_id
        now, base = datetime.now(UTC), result.base
        point = find_resume_point(library.catalogs, cluster_id, now, snapshot=base, waiting=waiting, locks=locks)
        newest = members.call_with_failover(lambda client: client.newest_revision())
        result.problem = ""
        why = ""
        if point is None:
            why = "there is no snapshot to continue from"
        elif newest - point.after > MAX_CATCH_UP_REVISIONS:
            why = f"{newest - point.after} revisions are missing"
        if point is None or why:
            library.check_any_store_readable()
            _begin(spec, result, why)
            return

        def is_last(record: bytes) -> bool:
            return fingerprint_record(record, key) == point.fingerprint

        def follow(client: EtcdClient) -> None:
            if client.status().cluster_id != cluster_id:
                raise HostError(
                    "the cluster was restored in the meantime",
                    host=client.host,
                    remedy="nothing; the run continues with the restored data",
                )
            emit("info", f"reading the changes after revision {point.after} from {client.host}")
            same_key = point.signer in ("", short_signer_id(format_public_key(key)))
            known = is_last if point.fingerprint and same_key else None
            with ChangeWatcher(client, point.lineage, point.after, point.since, known) as follower:
                while time.monotonic() < end and _written(spec) == written:
                    _store_next(spec, follower, writer, result, late)
                    follower.wait(0.0 if writer.has_backlog else max(0.0, min(interval, end - time.monotonic())))
                _store_next(spec, follower, writer, result, late)

        members.call_with_failover(follow)


def _store_next(
    spec: Cluster, follower: ChangeWatcher, writer: SegmentWriter, result: ContinuousResult, late: _Late
) -> None:
    changes = follower.next_segment(quiet=0.0 if writer.has_backlog else EMPTY_SEGMENT_SECONDS)
    if changes is None:
        return
    failed = writer.write(changes)
    for name, error in failed.items():
        if name not in result.behind:
            emit("warning", f"{name}: {error.message}")
    result.behind = {name: _reason(error) for name, error in failed.items()}
    if len(failed) < len(spec.snapshots.stores):
        result.until, result.revision, result.base = changes.ended, changes.until, ""
        result.lineage = changes.lineage
    else:
        late.notice(
            result, f"no store has all changes: {next(iter(result.behind.values()))}", backlog=writer.has_backlog
        )
    result.changes += len(changes.records)
    result.segments += 1
    if time.monotonic() - result.shown >= REPORT_INTERVAL_SECONDS:
        result.shown = time.monotonic()
        publish_markdown(
            artifact_key("continuous-backup", spec.name), result.as_text(), f"Stored changes of {spec.name}"
        )
        publish_metrics(spec)


def _begin(spec: Cluster, result: ContinuousResult, why: str) -> None:
    """Take a snapshot to continue from, and store the changes made meanwhile."""
    with capture_lock(spec, "continuous-backup"), _following(spec) as found:  # the lock first: it may be refused
        manifest = _take_snapshot(spec, result, why)
    result.base, result.lineage = manifest.id, ""
    if found and found[0][0].after <= manifest.revision_min <= found[-1][0].until:
        result.base = ""
        for changes, stored in found:
            if stored:
                result.until, result.revision = changes.ended, changes.until


@contextmanager
def _following(spec: Cluster) -> Iterator[list[tuple[SegmentContents, bool]]]:
    """Store changes while the block runs: the cluster may compact them before a slow store has the snapshot.

    They start a new lineage, to which the snapshot belongs by its revision and time.

    Returns:
        The changes, without their records, and whether a store has them; the others wait on this machine.
    """
    begun, over, found = threading.Event(), threading.Event(), list[tuple[SegmentContents, bool]]()

    def run() -> None:
        try:
            with open_cluster_stores(spec) as stores, connect_to_members(spec) as members:
                key, folder = ensure_signing_key(spec), prepare_segment_backlog_dir(spec)
                writer = SegmentWriter(stores, load_encryption_keys(spec.snapshots), key, folder)
                members.call_with_failover(lambda client: follow(client, writer))
        except EtcdFlowsError as error:
            emit("warning", f"{error.message}; no changes are stored until the snapshot is complete")
        finally:
            begun.set()

    def follow(client: EtcdClient, writer: SegmentWriter) -> None:
        found.clear()
        lineage = f"{client.status().cluster_id}.{new_snapshot_id(datetime.now(UTC))}"
        with ChangeWatcher(client, lineage, client.newest_revision(), time.time()) as follower:
            begun.set()
            last = False
            while not last or follower.is_behind:
                last = over.wait(0.0 if follower.is_behind or writer.has_backlog else DEFAULT_SEGMENT_SECONDS)
                if changes := follower.next_segment(quiet=0.0 if last or writer.has_backlog else EMPTY_SEGMENT_SECONDS):
                    stored = len(writer.write(changes)) < len(spec.snapshots.stores)
                    found.append((replace(changes, records=()), stored))

    thread = threading.Thread(target=contextvars.copy_context().run, args=(run,), name="changes", daemon=True)
    thread.start()
    begun.wait()
    try:
        yield found
    finally:
        over.set()
        thread.join()


def _take_snapshot(spec: Cluster, result: ContinuousResult, why: str) -> Manifest:
    emit("warning", f"{why}: taking a snapshot")
    with capture_lock(spec, "continuous-backup") as lock:
        reason = f"for continuous-backup: {why}"
        backup = take_snapshot(spec, read_current_timeline(spec, lock), "scheduled", reason, lock, for_changes=True)
    result.snapshots = (*result.snapshots, backup.manifest.id)
    for name, error in backup.failed.items():
        emit("warning", f"{name} lacks snapshot {backup.manifest.id}: {error.message}")
    return backup.manifest


def _tidy(spec: Cluster) -> str:
    """Merge old segments; the next run repeats what fails. Returns why a new snapshot is needed; empty if it is not."""
    writer, damaged = (load_encryption_keys(spec.snapshots), ensure_signing_key(spec)), ""
    with open_repository(spec) as library:
        for catalog in library.catalogs:
            try:
                store, keys = library.stores[catalog.store], load_decryption_keys(spec.snapshots)
                tidied = merge_and_verify_segments(store, catalog, datetime.now(UTC), writer, keys)
            except EtcdFlowsError as error:
                tidied = SegmentMergeResult(problems=(error.message,))
            if tidied.merged:
                emit("info", f"{catalog.store}: {plural(tidied.merged, 'change file')} merged")
            if tidied.problems:
                emit("warning", f"{catalog.store}: some stored changes can't be used: {tidied.problems[0]}")
            if tidied.damaged:
                damaged = f"changes in {catalog.store} are damaged"
    return damaged


def _shorten(spec: Cluster, result: ContinuousResult, damaged: str) -> None:
    """Take a snapshot if restores need one, and remove old ones; if that fails, the next run tries again.

    Args:
        damaged: Which stored changes can't be restored; empty if all can.
    """
    try:
        with open_repository(spec) as library:
            last = find_outdated_base_snapshot(library.catalogs, result.lineage)
            if damaged or last:
                _take_snapshot(spec, result, damaged or f"the changes since {last} are large or cover more than a day")
                apply_retention(spec, library.stores)
    except EtcdFlowsError as error:
        emit("warning", f"could not create a full snapshot, or remove old ones: {error.message}")
