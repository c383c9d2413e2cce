"""What must survive a power cut does, on a disk that loses all unsynced data. ``make interruptions`` has real hosts."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.install.data_dirs import StopAndHoldMember, WriteStateFile
from tasks.machines.pki.authority import create_ca, load_ca
from tasks.machines.plans.model import NoLock, Outcome, RunContext, make_plan
from tasks.machines.ssh.shell import Shell
from tasks.machines.timelines.record import StateFile
from tests.lab.disks import Disk, detach
from tests.support.hosts.local_cluster import make_local_cluster
from tests.support.skips import needs_real_power_cuts
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, only_snapshot

pytestmark = needs_real_power_cuts()

RUNNING = StateFile(20261201000000, "/data/20261201000000", "etcd-01=https://10.0.0.11:2380", "token")
HELD = replace(RUNNING, held=True)
SWITCHED = replace(RUNNING, timeline=20261224000000, data_dir="/data/20261224000000")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path / "image", tmp_path / "disk")
    disk.create(64)
    yield disk
    detach(disk.mount_point)


def test_the_disk_loses_exactly_what_was_not_synced(disk: Disk) -> None:
    for name in ("kept", "changed", "removed"):
        (disk.mount_point / name).write_text("before")
    disk.sync()
    (disk.mount_point / "changed").write_text("after")
    (disk.mount_point / "new").write_text("after")
    (disk.mount_point / "removed").unlink()
    assert disk.list_unsynced_paths() == [Path("changed"), Path("new"), Path("removed")]
    disk.power_cycle()
    contents = {path.name: path.read_text() for path in disk.mount_point.iterdir() if path.is_file()}
    assert contents == dict.fromkeys(("kept", "changed", "removed"), "before")


@pytest.mark.parametrize(
    "action",
    [StopAndHoldMember(HELD, RUNNING.to_bytes().decode()), WriteStateFile(SWITCHED, HELD.to_bytes().decode())],
    ids=["hold", "switch"],
)
def test_a_state_file_survives(disk: Disk, action: WriteStateFile) -> None:
    cluster = make_local_cluster(disk.mount_point)
    host, plan = cluster.hosts[0], make_plan("test", cluster.name, [])
    state_file = Path(host.paths.state_file)
    state_file.parent.mkdir(parents=True)
    state_file.write_text(action.before)
    disk.sync()
    action.apply(Shell(host), host, RunContext(cluster, NoLock(plan), Outcome(plan)))
    disk.power_cycle()
    assert state_file.read_bytes() == action.state.to_bytes()


def test_a_stored_snapshot_survives(disk: Disk) -> None:
    store = DirectoryStore("local", disk.mount_point / "backups", "prod-a")
    manifest = add_stored_snapshot(store)
    assert disk.list_unsynced_paths() == []
    disk.power_cycle()
    assert only_snapshot(store).manifest == manifest


def test_a_new_ca_survives(disk: Disk) -> None:
    settings = make_local_cluster(disk.mount_point).pki
    created_ca = create_ca(settings, "prod-a", NOW)
    disk.power_cycle()
    loaded_ca = load_ca(settings)
    assert loaded_ca is not None
    assert (loaded_ca.cert_pem, loaded_ca.key_pem()) == (created_ca.cert_pem, created_ca.key_pem())
