"""Runs of a continuous backup with real stores, a scripted member, and a clock that only advances by waiting."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from flows.reports.continuous_backup import ContinuousBackupReport
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import load_cluster
from tasks.base.config.snapshots import StoreSettings
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.data.cluster.locking import host_lock
from tasks.data.snapshots import Catalog, Manifest, SegmentContents
from tasks.data.snapshots.capture import change_watcher, segment_backlog
from tasks.data.snapshots.format.signing import load_trusted_public_keys
from tasks.data.snapshots.segments.files import encode_segment
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import SnapshotError
from tasks.operations.backup import continuous as recording
from tasks.operations.backup.continuous import MAX_CATCH_UP_REVISIONS, ChangeRecorder, ChangeSource, renew_base_snapshot
from tasks.operations.backup.resume_point import find_resume_point
from tests.support.prefect.recording_run import RecordingRun
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.scripted_member import ScriptedMember
from tests.support.snapshots.segments import LINEAGE, add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, TRUSTED, add_stored_snapshot, read_store_catalog
from tests.support.ssh.sshd import local_host

pytestmark = pytest.mark.slow

HOUR_AGO = datetime.now(UTC) - timedelta(hours=1)


class Clock:
    """Replaces the module ``time``."""

    def __init__(self) -> None:
        self.elapsed = 0.0
        self._started = time.time()

    def monotonic(self) -> float:
        return self.elapsed

    def time(self) -> float:
        return self._started + self.elapsed

    def sleep(self, seconds: float) -> None:
        self.elapsed += seconds


class ClockedMember(ScriptedMember):
    """A member whose watch waits on the test's clock."""

    def __init__(self, newest: int, clock: Clock) -> None:
        super().__init__(newest)
        self._clock = clock

    def status(self) -> SimpleNamespace:
        return SimpleNamespace(cluster_id=LINEAGE)

    def now(self) -> float:
        return self._clock.time()

    def wait(self, seconds: float) -> bool:
        self._clock.sleep(seconds)
        return False

    def leases(self) -> tuple[int, ...]:
        return ()


@dataclass
class ScriptedCluster:
    """The changes and snapshots of a scripted member; None stands for a cluster that is down."""

    member: ClockedMember | None
    snapshot_reasons: list[str] = field(default_factory=list)
    during_snapshot: Callable[[], None] = lambda: None

    @contextmanager
    def connect(self, cluster: Cluster) -> Iterator[Any]:
        if self.member is None:
            raise SnapshotError("no member responds", remedy="open the client ports")
        yield SimpleNamespace(cluster_id=LINEAGE, call_with_failover=lambda request: request(self.member))

    def take_snapshot(self, cluster: Cluster, reason: str) -> Manifest:
        assert self.member
        self.snapshot_reasons.append(reason)
        revision, started_at = self.member.newest, datetime.fromtimestamp(self.member.now() + 1, UTC)
        self.during_snapshot()
        return add_stored_snapshot(store_of(cluster), started_at, revision_min=revision, revision_max=revision)

    def make_recorder(self, cluster: Cluster, deadline: float) -> ChangeRecorder:
        return ChangeRecorder(cluster, deadline, ChangeSource(self.connect, self.take_snapshot))


class ClockedRun(RecordingRun):
    """Records the events of a run, and when it has published its status."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock
        self.status_times: list[float] = []

    def publish(self, key: str, data: str | float, description: str) -> None:
        if key == "prod-a-continuous-backup":
            self.status_times.append(round(self._clock.elapsed))


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in (recording, change_watcher):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
def run(clock: Clock) -> Iterator[ClockedRun]:
    with ClockedRun(clock) as recording_run:
        yield recording_run


@pytest.fixture
def slow_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave time for only two segments of a backlog in each attempt."""
    monkeypatch.setattr(segment_backlog, "BACKLOG_UPLOAD_SECONDS", 0.0)


def make_cluster(tmp_path: Path, store_names: tuple[str, ...] = ("local",), **settings: Any) -> Cluster:
    """A cluster without hosts that also trusts what the test helpers sign."""
    for name in ("state", *store_names):
        (tmp_path / name).mkdir(mode=0o700)
    stores = tuple(StoreSettings(name=name, directory=tmp_path / name) for name in store_names)
    return sample_cluster(tmp_path / "state", stores=stores, signing={"trusted_keys": (TRUSTED,)}, **settings)


def store_of(cluster: Cluster, index: int = 0) -> DirectoryStore:
    settings = cluster.snapshots.stores[index]
    assert settings.directory
    return DirectoryStore(settings.name, settings.directory, cluster.name)


def read_first_store(cluster: Cluster) -> Catalog:
    return read_store_catalog(store_of(cluster), load_trusted_public_keys(cluster))


def add_to_backlog(cluster: Cluster, backlog: list[SegmentContents]) -> Path:
    """Let segments wait on this machine for the store ``local``; returns their directory."""
    directory = segment_backlog.prepare_segment_backlog_dir(cluster) / "local"
    directory.mkdir(parents=True)
    for segment in backlog:
        key, data = encode_segment(segment, None, KEY)
        (directory / key.replace("/", "+")).write_bytes(data)
    return directory


def report_of(recorder: ChangeRecorder) -> ContinuousBackupReport:
    return ContinuousBackupReport.from_status(recorder.status)


@pytest.mark.parametrize(
    ("refusing_stores", "revision", "events"), [({"local", "offsite"}, 0, ["changes.late"]), ({"offsite"}, 20, [])]
)
def test_changes_are_late_only_if_no_store_takes_them(
    tmp_path: Path, clock: Clock, run: ClockedRun, refusing_stores: set[str], revision: int, events: list[str]
) -> None:
    """The changes wait on this machine, so there is no error; but they can't be restored."""
    cluster = make_cluster(tmp_path, ("local", "offsite"))
    for index in (0, 1):
        add_base_snapshot(store_of(cluster, index), HOUR_AGO, 10)
    for name in refusing_stores:
        (tmp_path / name / cluster.name / "changes").touch()  # a file in place of the directory; also stops root
    recorder = ScriptedCluster(ClockedMember(20, clock)).make_recorder(cluster, 500.0)
    recorder.record_until_deadline()
    report = report_of(recorder)
    assert (run.events, report.revision, report.exit_code) == (events, revision, 1)
    assert set(report.behind) == refusing_stores
    reason = "offsite is incomplete: changes wait on this machine: store offsite: can't start writing changes/"
    assert reason in str(report)
    assert f" (what to do: create {tmp_path}/offsite, or mount" in str(report)


@pytest.mark.parametrize("stored_until", [0.0, 1.0])
def test_a_run_that_can_not_read_changes_at_its_end_fails_and_says_why(
    tmp_path: Path, clock: Clock, stored_until: float
) -> None:
    """Also if it stored some before: else it would end as completed."""
    recorder = ScriptedCluster(None).make_recorder(make_cluster(tmp_path), 10.0)
    recorder.status.stored_until = stored_until
    recorder.record_until_deadline()
    assert report_of(recorder).exit_code == 1
    assert "last error: no member responds (what to do: open the client ports)" in str(report_of(recorder))


@pytest.mark.usefixtures("slow_backlog")
def test_a_part_of_the_backlog_is_stored_even_while_the_cluster_is_down(tmp_path: Path, clock: Clock) -> None:
    """Otherwise these changes would be missing if the cluster has to be restored.

    Only a part in each attempt: the cluster would compact new changes while nobody reads them.
    """
    cluster = make_cluster(tmp_path)
    add_base_snapshot(store_of(cluster), HOUR_AGO, 10)
    add_to_backlog(cluster, [make_changes(after, after + 10, HOUR_AGO) for after in range(10, 60, 10)])
    ScriptedCluster(None).make_recorder(cluster, 1.0).record_until_deadline()
    assert [segment.until for segment in read_first_store(cluster).segments] == [20, 30]


@pytest.mark.usefixtures("slow_backlog")
def test_a_run_resumes_after_the_last_change_of_the_backlog(tmp_path: Path, clock: Clock) -> None:
    """The cluster may have compacted the changes in it."""
    cluster, events = make_cluster(tmp_path), list[ProgressEvent]()
    add_base_snapshot(store_of(cluster), HOUR_AGO, 10)
    add_to_backlog(cluster, [make_changes(after, after + 10, HOUR_AGO) for after in range(10, 60, 10)])
    with subscribe_to_progress(events.append):
        ScriptedCluster(ClockedMember(60, clock)).make_recorder(cluster, 1.0).record_until_deadline()
    assert "reading the changes after revision 60 from etcd-01" in [event.text for event in events]


def test_the_status_is_published_every_five_minutes(tmp_path: Path, clock: Clock, run: ClockedRun) -> None:
    """Also in a quiet cluster, and with a long interval. Otherwise, an alert says that nothing was stored."""
    cluster = make_cluster(tmp_path, continuous={"interval": timedelta(minutes=15)})
    add_base_snapshot(store_of(cluster), HOUR_AGO, 10)
    ScriptedCluster(ClockedMember(10, clock)).make_recorder(cluster, 1200.0).record_until_deadline()
    assert run.status_times == [0, 300, 600, 900, 1200]


@pytest.mark.usefixtures("slow_backlog")
def test_a_backlog_is_stored_without_a_pause(tmp_path: Path, clock: Clock) -> None:
    """Until then, the newest changes are only on this machine; also in a quiet cluster."""
    cluster, events = make_cluster(tmp_path), list[ProgressEvent]()
    add_base_snapshot(store_of(cluster), HOUR_AGO, 10)
    backlog_dir = add_to_backlog(cluster, [make_changes(10, 10, HOUR_AGO + timedelta(minutes=n)) for n in range(9)])
    recorder = ScriptedCluster(ClockedMember(10, clock)).make_recorder(
        cluster, 1.0
    )  # one pause would last until the deadline
    with subscribe_to_progress(events.append):
        recorder.record_until_deadline()
    assert not list(backlog_dir.iterdir())
    assert recorder.status.segment_count > 2
    assert not [event for event in events if "trying again" in event.text], "the store works"


@pytest.mark.usefixtures("slow_backlog")
@pytest.mark.parametrize("has_backlog", [False, True])
def test_changes_are_stored_while_a_slow_store_gets_the_snapshot(
    tmp_path: Path, clock: Clock, has_backlog: bool
) -> None:
    """Meanwhile, Kubernetes has compacted them. Without them, the next run would begin with a snapshot again.

    Behind a backlog, they wait on this machine.
    """
    cluster, member = make_cluster(tmp_path), ClockedMember(100, clock)
    scripted = ScriptedCluster(member)
    recorder = scripted.make_recorder(cluster, 1.0)

    def write_and_compact() -> None:
        clock.sleep(60)
        member.newest = 5000

    scripted.during_snapshot = write_and_compact
    if has_backlog:  # far more than can be stored during the snapshot
        add_to_backlog(cluster, [make_changes(10, 10, HOUR_AGO + timedelta(seconds=n)) for n in range(500)])
    recorder.record_until_deadline()
    assert scripted.snapshot_reasons == ["there is no snapshot to continue from"]
    backlog = segment_backlog.list_backlog_segments(segment_backlog.prepare_segment_backlog_dir(cluster), ["local"])
    now = datetime.fromtimestamp(clock.time(), UTC)
    point = find_resume_point([read_first_store(cluster)], LINEAGE, now, backlog=backlog)
    assert point
    assert (point.after, recorder.status.revision) == (5000, 0 if has_backlog else 5000)


@pytest.mark.parametrize(
    ("lock_holder", "is_first", "waits"),
    [("continuous-backup", True, True), ("disaster-restore", True, False), ("disaster-restore", False, True)],
)
def test_only_the_first_snapshot_of_a_timeline_does_not_wait_for_a_restore(
    tmp_path: Path, clock: Clock, lock_holder: str, is_first: bool, waits: bool
) -> None:
    """While it waits, it stores nothing: each attempt, every few seconds, would leave a segment."""
    cluster = replace(make_cluster(tmp_path), hosts=(local_host(str(tmp_path / "etcd-01")),))
    if not is_first:
        add_base_snapshot(store_of(cluster), HOUR_AGO, 10)
    scripted = ScriptedCluster(ClockedMember(2 * MAX_CATCH_UP_REVISIONS, clock))
    recorder = scripted.make_recorder(cluster, 5.0)
    with host_lock(cluster.hosts, cluster.name, lock_holder):
        Context().run(recorder.record_until_deadline)  # as another run, which does not share this lock
    assert (lock_holder in recorder.status.last_error) == waits
    assert bool(scripted.snapshot_reasons) == bool(read_first_store(cluster).segments) == (not waits)


def test_a_run_that_continued_a_long_chain_of_changes_ends_with_a_snapshot(tmp_path: Path, clock: Clock) -> None:
    """Not if it stored none: until stores get what follows that snapshot, each run would take another one."""
    cluster, two_days_ago = make_cluster(tmp_path), HOUR_AGO - timedelta(days=2)
    base_id = add_base_snapshot(store_of(cluster), two_days_ago, 10)
    add_segments(store_of(cluster), make_changes(10, 20, two_days_ago, ended=HOUR_AGO.timestamp()))
    scripted = ScriptedCluster(ClockedMember(30, clock))
    recorder = scripted.make_recorder(cluster, 1.0)
    renew_base_snapshot(recorder, damage="")
    assert scripted.snapshot_reasons == []

    recorder.record_until_deadline()
    events = list[ProgressEvent]()
    with subscribe_to_progress(events.append):
        renew_base_snapshot(recorder, damage="")
    assert scripted.snapshot_reasons == [f"the changes since {base_id} are large or cover more than a day"]
    assert any("old snapshots are removed by the next scheduled backup" in event.text for event in events)


def test_members_that_were_rolled_back_are_reported(tmp_path: Path, clock: Clock, run: ClockedRun) -> None:
    """A few seconds later, the new history is followed as if nothing had happened."""
    cluster = make_cluster(tmp_path)
    add_base_snapshot(store_of(cluster), HOUR_AGO, 900)
    scripted = ScriptedCluster(ClockedMember(301, clock))
    recorder = scripted.make_recorder(cluster, 1.0)
    scripted.during_snapshot = lambda: clock.sleep(60)
    recorder.record_until_deadline()
    assert run.events == ["changes.replaced"]
    (reason,) = scripted.snapshot_reasons
    assert reason.startswith("revision 900 is stored, but the cluster is only at revision 301")


def write_cluster_file(path: Path, store_name: str | None) -> None:
    text = f"name: prod-a\nhosts: [{{name: etcd-01, address: 192.0.2.11}}]\npki: {{state_dir: {path.parent}/state}}\n"
    if store_name:
        text += f"snapshots: {{stores: [{{name: {store_name}, directory: {path.parent}/{store_name}}}]}}\n"
    path.write_text(text)


def test_each_attempt_uses_the_current_cluster_file(tmp_path: Path, clock: Clock) -> None:
    """Otherwise changes would only be stored in a store that was replaced."""
    path = tmp_path / "prod-a.yaml"
    write_cluster_file(path, "local")
    recorder = ScriptedCluster(None).make_recorder(load_cluster(str(path)).cluster, 1.0)
    write_cluster_file(path, "nas")
    recorder.record_until_deadline()
    assert [store.name for store in recorder.cluster.snapshots.stores] == ["nas"]
