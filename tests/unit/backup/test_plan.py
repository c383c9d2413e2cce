"""The phases of a backup, and the state after each of them has failed. The stores are real; only etcd is missing."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from flows.reports.backup import BackupReport, PlannedBackupReport
from flows.snapshot_backup import plan_backup
from tasks.base.config.cluster import MemberEndpoint
from tasks.base.config.snapshots import RetentionSettings, SnapshotSettings, StoreSettings
from tasks.base.run import TaskCall
from tasks.data.snapshots import CatalogEntry, Repository
from tasks.data.snapshots.capture import upload
from tasks.data.snapshots.capture.member import SnapshotCapture
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.format.signing import ensure_signing_key, load_trusted_public_keys
from tasks.data.snapshots.stores.base import ObjectInfo, ObjectUpload
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.verify import integrity
from tasks.errors import LockHeld, SnapshotDamaged, SnapshotError, StoreError
from tasks.machines.etcd.connect import MemberAddress
from tasks.machines.hosts.lock import ClusterLock, new_lock_owner
from tasks.operations.backup.phases import Backup
from tasks.operations.backup.run import BackupPublisher, backup_lock
from tests.lab.system import wait_until
from tests.support.config import etcd_specs
from tests.support.plans.examples import plan_example_backup
from tests.support.plans.outline import list_task_names
from tests.support.prefect.recording_run import RecordingRun
from tests.support.snapshots.samples import DATABASE_CONTENTS, FACTS, make_reachable_members, member_status
from tests.support.snapshots.store_builder import add_stored_snapshot, fake_database

pytestmark = pytest.mark.slow

KEEP_TWO = RetentionSettings(last=2, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1)


class FaultyStore(DirectoryStore):
    """A directory in which one operation fails, or hangs: ``upload``, ``put``, ``list`` or ``delete``."""

    failing_operation = ""
    hanging_operation = ""
    hangs_until: Callable[[], bool]

    def _check(self, operation: str) -> None:
        if operation == self.hanging_operation:
            wait_until("the other store has the snapshot", self.hangs_until, 30)
        if operation == self.failing_operation:
            raise StoreError(f"store {self.name}: {operation}: Input/output error")

    def upload(self, *args: Any, **kwargs: Any) -> ObjectUpload:
        self._check("upload")
        return super().upload(*args, **kwargs)

    def put(self, *args: Any, **kwargs: Any) -> None:
        self._check("put")
        super().put(*args, **kwargs)

    def list(self, *args: Any, **kwargs: Any) -> Iterator[ObjectInfo]:
        self._check("list")
        return super().list(*args, **kwargs)

    def delete(self, *args: Any, **kwargs: Any) -> None:
        self._check("delete")
        super().delete(*args, **kwargs)


class BackupWithoutEtcd(Backup):
    """Its members send bytes that end like a snapshot."""

    faulty_stores: Mapping[str, FaultyStore]
    dying_members: tuple[str, ...] = ()

    @contextmanager
    def open_capture(self, address: MemberAddress) -> Iterator[SnapshotCapture]:
        member_name = address.name
        data = fake_database(member_name, pages=4000)

        def stream() -> Iterator[bytes]:
            yield data[:-1000]
            if member_name in self.dying_members:
                raise SnapshotError("the connection was reset", host=member_name)
            yield data[-1000:]

        facts = replace(
            FACTS, source=member_name, revision_min=DATABASE_CONTENTS.revision, revision_max=DATABASE_CONTENTS.revision
        )
        yield SnapshotCapture(stream(), len(data), lambda: facts)


@pytest.fixture(autouse=True)
def etcd_tools(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stands in for etcd's tools, which would not accept those bytes."""
    tools = Mock(return_value=DATABASE_CONTENTS)
    monkeypatch.setattr(integrity, "inspect_with_etcd", tools)
    return tools


class GraphRecordingRun(RecordingRun):
    """Records the events of a run, and which nodes of its graph have succeeded."""

    def __init__(self) -> None:
        super().__init__()
        self.succeeded_by_label: dict[str, bool] = {}

    def _recorded[T](self, call: TaskCall[T]) -> TaskCall[T]:
        def work() -> T:
            self.succeeded_by_label[call.label] = False
            result = call.function()
            self.succeeded_by_label[call.label] = True
            return result

        return replace(call, function=work)

    def submit_node[T](self, call: TaskCall[T]) -> Any:
        return super().submit_node(self._recorded(call))

    def run_node[T](self, call: TaskCall[T]) -> T:
        return super().run_node(self._recorded(call))

    @property
    def failed_labels(self) -> set[str]:
        return {label for label, succeeded in self.succeeded_by_label.items() if not succeeded}


@pytest.fixture
def run() -> Iterator[GraphRecordingRun]:
    with GraphRecordingRun() as recording_run:
        yield recording_run
    recording_run.close()


@pytest.fixture
def backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BackupWithoutEtcd:
    """A scheduled backup to two stores. Each has two snapshots, and retention keeps two."""
    cluster = etcd_specs.make_cluster()
    settings = SnapshotSettings(schedule="0 * * * *", verify="opened", retention=KEEP_TWO)
    cluster = replace(cluster, hosts=(), pki=cluster.pki.replace(state_dir=tmp_path / "state"), snapshots=settings)
    stores = {name: FaultyStore(name, tmp_path / name, cluster.name) for name in ("local", "offsite")}
    now = datetime.now(UTC)
    for store in stores.values():
        for days in (2, 1):
            same_data: dict[str, Any] = {"etcd_cluster_id": "c", "revision_min": 1, "revision_max": 1}
            add_stored_snapshot(store, now - timedelta(days=days), key=ensure_signing_key(cluster), **same_data)
    statuses = (member_status("a"), member_status("b"))  # a is the leader
    sources = make_reachable_members(*statuses)
    backup = BackupWithoutEtcd(cluster, Repository(cluster, stores), sources, "scheduled")
    backup.faulty_stores = stores
    monkeypatch.setattr(upload, "open_snapshot_capture", lambda _cluster, address: backup.open_capture(address))
    return backup


def apply_backup(backup: Backup) -> BackupReport:
    """Do what the flow does after it has ranked the members."""
    plan = plan_backup(backup)
    with BackupPublisher(backup.cluster) as publisher:
        with backup_lock(backup):
            backup.apply(plan)
        return BackupReport.from_backup(plan, backup, publisher.publish_result(backup))


def stored_entries(backup: BackupWithoutEtcd, store_name: str) -> tuple[CatalogEntry, ...]:
    """The snapshots in a store, newest first."""
    store = backup.faulty_stores[store_name]
    store.failing_operation = ""
    return read_catalog(store, backup.cluster.name, load_trusted_public_keys(backup.cluster)).entries


def stored_ages(backup: BackupWithoutEtcd) -> dict[str, list[int]]:
    """The age in days of each snapshot, by store."""
    now = datetime.now(UTC)
    return {
        name: [(now - entry.taken_at).days for entry in stored_entries(backup, name)] for name in backup.faulty_stores
    }


def test_a_backup_captures_and_uploads_then_verifies_then_prunes() -> None:
    plan = plan_example_backup()
    assert [(phase.task, phase.labels) for phase in plan.phases] == [
        ("capture-snapshot", ("capture snapshot",)),
        ("upload-snapshot", ("upload snapshot local", "upload snapshot offsite")),
        ("verify-copies", ("verify copies",)),
        ("compare-backups", ("compare backups",)),
        ("review-retention", ("review retention",)),
        ("prune-store", ("prune local", "prune offsite")),
    ]
    assert plan.phases[0].meanwhile is plan.phases[1]


def test_the_plan_names_the_source_and_changes_nothing(backup: BackupWithoutEtcd) -> None:
    plan = plan_backup(backup)
    text = str(PlannedBackupReport.from_plan(plan, backup))
    assert "read from b (a follower, up to date), streamed over gRPC; if that fails: a" in text
    assert "NOT encrypted" in text
    assert stored_ages(backup) == {"local": [1, 2], "offsite": [1, 2]}, "planning changes nothing"


def test_copies_are_not_opened_unless_the_cluster_file_says_so(backup: BackupWithoutEtcd) -> None:
    backup.cluster = replace(backup.cluster, snapshots=backup.cluster.snapshots.replace(verify="stored"))
    assert "verify-copies" not in list_task_names(plan_backup(backup))


def test_all_stores_get_a_verified_snapshot_and_lose_the_oldest(
    backup: BackupWithoutEtcd, run: GraphRecordingRun
) -> None:
    report = apply_backup(backup)
    assert (report.exit_code, report.level, run.events) == (0, "opened", ["snapshot.completed"])
    assert stored_ages(backup) == {"local": [0, 1], "offsite": [0, 1]}
    assert [stored_entries(backup, name)[0].level for name in backup.faulty_stores] == ["opened", "opened"]
    assert {name: len(ids) for name, ids in report.removed.items()} == {"local": 1, "offsite": 1}
    planned_labels = {label for phase in plan_backup(backup).phases for label in phase.labels}
    assert run.succeeded_by_label == dict.fromkeys(planned_labels | {"read timeline", "publish result"}, True)
    assert report.to_json()["stores"]["local"]["id"] == report.snapshot


def test_each_store_keeps_what_its_own_retention_says(backup: BackupWithoutEtcd) -> None:
    """The keys that a store does not set are the cluster's: with their defaults, no snapshot would be removed."""
    stores = tuple(
        StoreSettings(name=name, directory=Path(name), retention=retention)
        for name, retention in (("local", RetentionSettings(min_verified=1)), ("offsite", RetentionSettings(last=3)))
    )
    backup.cluster = replace(backup.cluster, snapshots=backup.cluster.snapshots.replace(stores=stores))
    apply_backup(backup)
    assert stored_ages(backup) == {"local": [0, 1], "offsite": [0, 1, 2]}


@pytest.mark.parametrize("operation", ["list", "upload", "put"])
def test_a_store_that_hangs_does_not_delay_the_snapshot_in_the_other(backup: BackupWithoutEtcd, operation: str) -> None:
    previous_id = stored_entries(backup, "offsite")[0].id
    backup.faulty_stores["local"].hanging_operation = operation
    backup.faulty_stores["local"].hangs_until = lambda: stored_entries(backup, "offsite")[0].id != previous_id
    assert apply_backup(backup).exit_code == 0


def test_a_manual_backup_removes_nothing_if_there_are_scheduled_ones(backup: BackupWithoutEtcd) -> None:
    backup.kind = "manual"
    assert apply_backup(backup).exit_code == 0
    assert stored_ages(backup) == {"local": [0, 1, 2], "offsite": [0, 1, 2]}


def test_the_later_phases_run_after_the_capture_has_released_the_lock(backup: BackupWithoutEtcd) -> None:
    backup.lock = ClusterLock((), new_lock_owner("run", "snapshot-backup", backup.cluster.name))
    backup.repository.apply(plan_backup(backup))
    assert backup.lock.closed.is_set()
    assert stored_ages(backup) == {"local": [0, 1], "offsite": [0, 1]}


def test_a_second_backup_is_skipped_and_changes_nothing(backup: BackupWithoutEtcd, run: GraphRecordingRun) -> None:
    with backup_lock(backup), pytest.raises(LockHeld):
        apply_backup(backup)
    assert run.events == ["snapshot.skipped"]
    assert stored_ages(backup) == {"local": [1, 2], "offsite": [1, 2]}


def test_no_task_fails_if_the_next_member_can_be_read(backup: BackupWithoutEtcd, run: GraphRecordingRun) -> None:
    backup.dying_members = ("b",)
    report = apply_backup(backup)
    assert (report.exit_code, report.stores["local"].source, run.failed_labels) == (0, "a", set())


def test_a_failed_capture_stores_and_removes_nothing(backup: BackupWithoutEtcd, run: GraphRecordingRun) -> None:
    backup.dying_members = ("a", "b")
    with pytest.raises(SnapshotError, match="none of b, a could be read completely") as excinfo:
        apply_backup(backup)
    assert excinfo.value.state == "no snapshot was made; the members were only read"
    assert run.failed_labels == {"capture snapshot", "upload snapshot local", "upload snapshot offsite"}
    assert "review retention" not in run.succeeded_by_label
    assert run.events == ["snapshot.failed"]
    assert stored_ages(backup) == {"local": [1, 2], "offsite": [1, 2]}


@pytest.mark.parametrize("operation", ["upload", "put"])
def test_a_store_whose_upload_fails_keeps_its_old_snapshots_and_the_other_continues(
    backup: BackupWithoutEtcd, run: GraphRecordingRun, operation: str
) -> None:
    backup.faulty_stores["offsite"].failing_operation = operation
    report = apply_backup(backup)
    assert (report.exit_code, report.partial, list(report.failed)) == (1, True, ["offsite"])
    assert report.failed_afterwards == []
    assert (run.failed_labels, run.events) == ({"upload snapshot offsite"}, ["snapshot.failed"])
    assert "prune offsite" not in run.succeeded_by_label
    assert stored_ages(backup) == {"local": [0, 1], "offsite": [1, 2]}


def test_the_run_ends_with_an_error_if_all_uploads_fail(backup: BackupWithoutEtcd, run: GraphRecordingRun) -> None:
    for store in backup.faulty_stores.values():
        store.failing_operation = "upload"
    with pytest.raises(StoreError, match="no store has the snapshot") as excinfo:
        apply_backup(backup)
    assert (excinfo.value.state, run.events) == ("there is no new snapshot", ["snapshot.failed"])
    assert stored_ages(backup) == {"local": [1, 2], "offsite": [1, 2]}


def test_a_copy_that_fails_verification_is_kept_and_replaces_no_valid_one(
    backup: BackupWithoutEtcd, run: GraphRecordingRun, etcd_tools: Mock
) -> None:
    etcd_tools.side_effect = SnapshotDamaged("page 7 is broken")
    report = apply_backup(backup)
    assert (report.exit_code, report.partial, report.level) == (1, False, "stored")
    assert "FAILED: local: the snapshot could not be opened: page 7 is broken" in str(report)
    assert (run.failed_labels, run.events) == ({"verify copies"}, ["snapshot.failed"])
    assert stored_ages(backup) == {"local": [0, 1, 2], "offsite": [0, 1, 2]}
    assert "page 7" in stored_entries(backup, "local")[0].invalid_reason


@pytest.mark.parametrize("operation", ["list", "delete"])
def test_a_store_whose_retention_fails_keeps_all_snapshots_and_the_other_is_pruned(
    backup: BackupWithoutEtcd, run: GraphRecordingRun, operation: str
) -> None:
    backup.cluster = replace(backup.cluster, snapshots=backup.cluster.snapshots.replace(verify="stored"))
    backup.faulty_stores["offsite"].failing_operation = operation
    report = apply_backup(backup)
    assert (report.exit_code, report.partial) == (1, False)
    (failure,) = report.failed_afterwards
    assert str(failure).startswith(f"offsite: old snapshots were not removed: store offsite: {operation}: Input/output")
    assert (run.failed_labels, run.events) == ({"prune offsite"}, ["snapshot.failed"])
    assert stored_ages(backup) == {"local": [0, 1], "offsite": [0, 1, 2]}


@pytest.mark.parametrize(
    ("third", "is_minority", "is_named"),
    [
        ({}, False, False),
        ({"leader_id": "0"}, False, False),  # it is cut off, and behind
        ({"leader_id": "0", "revision": 9}, False, True),
        ({"leader_id": "c"}, False, True),
        ({"member_id": "a"}, True, True),  # restored without a member list, as the first one was
    ],
)
def test_a_backup_names_members_with_other_writes_and_fails_if_it_is_of_a_minority(
    backup: BackupWithoutEtcd, third: dict[str, Any], is_minority: bool, is_named: bool
) -> None:
    backup.cluster = replace(
        backup.cluster, endpoints=tuple(MemberEndpoint(f"http://{name}", None, "") for name in "abc")
    )
    backup.sources = make_reachable_members(member_status("a"), member_status("b"), member_status("c", **third))
    report = apply_backup(backup)
    messages = report.failed_afterwards if is_minority else report.warnings
    assert (report.exit_code, any("not one cluster" in message for message in messages)) == (is_minority, is_named)
