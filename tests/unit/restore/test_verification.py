"""The checks around a restore's commit."""

import getpass
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.data.copies import SnapshotChoice
from tasks.data.snapshots.database import MemberFiles
from tasks.data.snapshots.database.bolt_file import BoltEditor
from tasks.data.snapshots.database.contents import append_checksum
from tasks.data.snapshots.database.excerpt import DatabasePatch, write_excerpt
from tasks.errors import CommandFailed, EtcdFlowsError, Refused, SnapshotDamaged
from tasks.machines.etcd.startup import TemporaryMemberFailed
from tasks.machines.plans.executor import run_phase
from tasks.machines.plans.model import HostAction, NoLock, Outcome, RunContext, Step, make_plan
from tasks.machines.plans.phases import HostPhase
from tasks.machines.ssh.shell import Shell, close_all_connections
from tasks.operations.restore import verification
from tasks.operations.restore.model import RestoredData
from tasks.operations.restore.unpack import PushSnapshot, create_data_dir, pushed_snapshot_path
from tasks.operations.restore.verification import CompareRevision
from tests.support.plans.local_hosts import LocalHosts
from tests.support.restore.restores import make_restore, make_state
from tests.support.restore.sources import SNAPSHOT, fetch_choice, make_database, make_restored_data
from tests.support.snapshots.etcd_tools import create_empty_database
from tests.support.snapshots.segments import make_changes
from tests.support.snapshots.store_builder import NOW


@pytest.fixture
def context(tmp_path: Path) -> Iterator[RunContext]:
    """A run whose host ``a`` has two databases: ``db`` at revision 10, and ``damaged``."""
    hosts = LocalHosts(tmp_path)
    paths = hosts.cluster.host("a").paths
    Path(paths.data_dir).mkdir(parents=True)
    Path(paths.data_dir, "damaged").write_bytes(b"not a database")
    with BoltEditor(create_empty_database(Path(paths.data_dir, "db"))) as editor:
        editor.append(b"key", list(make_changes(1, 10, NOW).records))
        editor.replace(b"meta", [])  # etcdutl reads the storage version there
        editor.commit()
    with hosts.lock() as locked:
        yield RunContext(hosts.cluster, locked.lock, Outcome(make_plan("a-flow", "prod-a", ())))
    close_all_connections()


@pytest.mark.parametrize(
    ("file", "restored_revision", "was_running", "error"),
    [
        ("db", 11, True, None),
        ("db", 10, True, None),
        ("db", 9, True, Refused),
        ("db", 9, False, Refused),
        ("damaged", 10, True, SnapshotDamaged),
        ("missing", 10, True, CommandFailed),
        ("missing", 10, False, None),
        ("damaged", 10, False, None),
    ],
)
def test_a_restore_stops_if_a_member_may_have_one_newer_revision(
    context: RunContext, file: str, restored_revision: int, was_running: bool, error: type[EtcdFlowsError] | None
) -> None:
    host = context.cluster.host("a")
    compare = CompareRevision(f"{host.paths.data_dir}/{file}", restored_revision, was_running)
    with pytest.raises(error) if error else nullcontext():
        run_phase(HostPhase("compare", "compare", (Step(host.name, "compare", "compare", compare),)), context)


def prepare_snapshot(context: RunContext, name: str) -> tuple[Path, RestoredData]:
    """Make a snapshot of the database ``db``; returns its file, and the data of a restore of it onto host ``a``."""
    snapshot = Path(context.cluster.host("a").paths.data_dir, "db")
    file = make_database(name, path=snapshot, known_digest=append_checksum(snapshot))
    cluster = context.cluster.with_only_hosts(["a"])
    return snapshot, make_restored_data(cluster, name, file=file)


def apply(context: RunContext, action: HostAction) -> None:
    settings = context.cluster.etcd.replace(user=getpass.getuser())
    context = replace(context, cluster=replace(context.cluster, etcd=settings))
    run_phase(HostPhase("copy", "copy", (Step("a", "copy", "copy", action),)), context)


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_file_that_another_attempt_has_taken_is_sent_again(context: RunContext, *, is_taken: bool) -> None:
    host, (snapshot, data) = context.cluster.host("a"), prepare_snapshot(context, SNAPSHOT)
    apply(context, PushSnapshot(data))
    copy = Path(pushed_snapshot_path(host, data))
    if is_taken:
        copy.unlink()
    create_data_dir(Shell(host), data, MemberFiles(DatabasePatch(data.file.digest.bytes - 32, b"", b""), ()))
    assert Path(data.data_dir(host), "member/snap/db").read_bytes() == snapshot.read_bytes()[:-32]
    assert not copy.parent.exists()


def test_a_named_file_is_restored_as_it_was_verified(context: RunContext, cluster: Cluster, tmp_path: Path) -> None:
    snapshot, data = prepare_snapshot(context, "file:db")
    source = fetch_choice(cluster, SnapshotChoice(file=str(snapshot)), tmp_path / "scratch")
    snapshot.write_bytes(b"another snapshot")
    assert (source.name, append_checksum(source.database.path).sha256) == (data.source.name, data.file.digest.sha256)


def run_trial_start(cluster: Cluster, file: Path, size: int = 20512) -> None:
    restore, plan = make_restore(make_state("stopped", "stopped", "stopped")), make_plan("a-flow", "prod-a", ())
    excerpt = write_excerpt(file, file.parent)
    restore = replace(restore, excerpt=excerpt, data=replace(restore.data, file=make_database(size=size, path=file)))
    verification.run_trial_start(restore, RunContext(cluster, NoLock(plan), Outcome(plan)))


def test_data_that_etcd_cannot_open_stops_the_restore_before_the_outage(cluster: Cluster, tmp_path: Path) -> None:
    file = create_empty_database(tmp_path / "damaged.db")
    with BoltEditor(file) as editor:
        editor.append(b"key", [(revision, b"\xff" * 8) for revision, _ in make_changes(1, 2, NOW).records])
        editor.replace(b"meta", [])
        editor.commit()
    with pytest.raises(TemporaryMemberFailed):
        run_trial_start(cluster, file)


def test_a_trial_start_without_enough_disk_space_is_skipped_with_a_warning(cluster: Cluster, tmp_path: Path) -> None:
    events = list[ProgressEvent]()
    with subscribe_to_progress(events.append):
        run_trial_start(cluster, create_empty_database(tmp_path / "large.db"), size=1 << 60)
    (warning,) = (event.text for event in events if event.kind == "warning")
    assert str(warning).startswith("etcd could not be started on the data here")
    assert "free" in warning
