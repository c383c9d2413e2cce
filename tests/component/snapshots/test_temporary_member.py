"""Valid and damaged snapshots, opened by etcd's own tools."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.base.local.scratch import local_scratch_directory, remove_abandoned_scratch_dirs
from tasks.base.local.unprivileged import UNPRIVILEGED_ID
from tasks.data.snapshots.verify.temporary_member import (
    inspect_snapshot_file,
    restore_temporary_data_dir,
    serve_snapshot_temporarily,
)
from tasks.errors import SnapshotError
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tests.lab.system import wait_until
from tests.support.etcd.members import Member, raw_client
from tests.support.processes import processes_using
from tests.support.skips import NOT_RUN
from tests.support.snapshots.etcd_tools import etcd_tools, save_snapshot, wait_for_storage_version

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


def write_sample_keys(client: EtcdClient) -> None:
    """Write keys, overwrite some, and delete some."""
    for number in range(20):
        client.put(b"/keys/%d" % (number % 8), os.urandom(20_000))
    raw_client(client).delete(b"/keys/3")


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_an_inspection_reports_the_revision_and_hash_of_the_member(
    version: str, make_members: Make, tmp_path: Path
) -> None:
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        wait_for_storage_version(client, version)
        write_sample_keys(client)
        earlier = client.hash_kv()
        client.put(b"/more", b"x")
        live = client.hash_kv()
        db = save_snapshot(client, tmp_path / "whole.db")
        before = db.read_bytes()
        with local_scratch_directory(tmp_path) as scratch_dir:
            inspection = inspect_snapshot_file(db, etcd_tools(version), scratch_dir, at=earlier.revision)
        assert not list(tmp_path.glob("etcd-flows-scratch-*"))
        assert db.read_bytes() == before
        assert (inspection.revision, inspection.keys) == (live.revision, client.count_keys()) == (23, 8)
        assert vars(inspection.hashkv) == vars(live)
        assert inspection.hashkv_at is not None
        assert vars(inspection.hashkv_at) == vars(earlier)
        assert inspection.storage_version == ("" if version.startswith("3.5") else f"{version[:3]}.0")

        assert member.etcdctl("compact", "22").returncode == 0
        raw_client(client).delete_prefix(b"/")
        assert member.etcdctl("compact", str(client.status().revision), "--physical").returncode == 0
        empty = save_snapshot(client, tmp_path / "empty.db")
        with local_scratch_directory(tmp_path) as scratch_dir:
            inspection = inspect_snapshot_file(empty, etcd_tools(version), scratch_dir, at=22)
        assert (inspection.revision, inspection.keys, inspection.hashkv_at) == (client.status().revision, 0, None)


def test_damage_is_noticed(make_members: Make, tmp_path: Path) -> None:
    (member,) = make_members()
    member.start()
    with member.client() as client:
        write_sample_keys(client)
        snapshot = save_snapshot(client, tmp_path / "whole.db").read_bytes()
    tools, db = etcd_tools(DEFAULT_ETCD_VERSION), tmp_path / "damaged.db"
    damaged_bytes = bytearray(snapshot)
    damaged_bytes[len(snapshot) // 2] ^= 1
    for content in (
        bytes(damaged_bytes),
        snapshot[:-1],
        snapshot[: len(snapshot) // 3],
        snapshot + b"x",
        b"",
        b"no database" * 1000,
    ):
        db.write_bytes(content)
        with local_scratch_directory(tmp_path) as scratch_dir, pytest.raises(SnapshotError) as excinfo:
            inspect_snapshot_file(db, tools, scratch_dir)
        assert "use another" in str(excinfo.value.remedy)


def test_a_raw_copy_without_checksum_can_be_opened(make_members: Make, tmp_path: Path) -> None:
    (member,) = make_members()
    member.start()
    with member.client() as client:
        write_sample_keys(client)
        keys = client.count_keys()
    assert member.process is not None
    member.process.terminate()
    member.process.wait()
    raw = Path(member.host.paths.data_dir) / "member" / "snap" / "db"
    with local_scratch_directory(tmp_path) as scratch_dir, pytest.raises(SnapshotError, match="hash"):
        inspect_snapshot_file(raw, etcd_tools(DEFAULT_ETCD_VERSION), scratch_dir)
    with local_scratch_directory(tmp_path) as scratch_dir:
        assert (
            inspect_snapshot_file(raw, etcd_tools(DEFAULT_ETCD_VERSION), scratch_dir, skip_hash_check=True).keys == keys
        )


HELD = """
import sys, time
from pathlib import Path
from tasks.data.snapshots.verify.temporary_member import local_scratch_directory, serve_snapshot_temporarily
from tests.support.snapshots.etcd_tools import etcd_tools
with local_scratch_directory(Path(sys.argv[2])) as scratch:
  with serve_snapshot_temporarily(Path(sys.argv[1]), etcd_tools(sys.argv[3]), scratch) as client:
    print(client.count_keys(), flush=True)
    time.sleep(60)
"""


def test_nothing_stays_when_the_worker_is_killed(make_members: Make, tmp_path: Path) -> None:
    (member,) = make_members()
    member.start()
    with member.client() as client:
        write_sample_keys(client)
        db = save_snapshot(client, tmp_path / "whole.db")
    argv = [sys.executable, "-c", HELD, str(db), str(tmp_path), DEFAULT_ETCD_VERSION]
    worker = subprocess.Popen(argv, stdout=subprocess.PIPE, cwd=Path(__file__).parents[3])
    assert worker.stdout is not None
    assert worker.stdout.readline() == b"7\n"
    (scratch_dir,) = tmp_path.glob("etcd-flows-scratch-*")
    assert scratch_dir.stat().st_mode & 0o777 == 0o700
    assert remove_abandoned_scratch_dirs(tmp_path) == []
    assert len(processes_using(scratch_dir)) > 1
    worker.send_signal(signal.SIGKILL)
    worker.wait()
    wait_until("etcd has ended with its worker", lambda: not processes_using(scratch_dir), 60)
    assert not scratch_dir.exists()


def test_a_directory_from_before_a_power_cut_is_removed_by_the_next_run(tmp_path: Path) -> None:
    scratch_dir = tmp_path / "etcd-flows-scratch-old"
    scratch_dir.mkdir()
    (scratch_dir / ".lock").touch()
    with local_scratch_directory(tmp_path):
        assert not scratch_dir.exists()


#: Replaces etcdutl: it prints its user, and plants a link for the next user of the data directory.
HOSTILE_ETCDUTL = """#!/bin/sh
for data_dir; do :; done
ln -s /etc/passwd "$data_dir/link"
echo "Error: I am $(id -u):$(id -G), I read $(cat "$3"), and know the key '$AWS_SECRET_ACCESS_KEY'" >&2
exit 1
"""


@pytest.mark.skipif(os.geteuid() != 0, reason=f"{NOT_RUN}it is about root")
def test_root_runs_no_program_of_etcd_itself(
    make_members: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tmp_path.chmod(0o700)
    (member,) = make_members()
    member.start()
    with member.client() as client:
        db = save_snapshot(client, tmp_path / "whole.db")
    db.chmod(0o600)
    tools = etcd_tools(DEFAULT_ETCD_VERSION)
    with local_scratch_directory(tmp_path) as scratch_dir, serve_snapshot_temporarily(db, tools, scratch_dir):
        assert set(processes_using(scratch_dir / "member").values()) == {UNPRIVILEGED_ID}
    assert db.stat().st_mode & 0o777 == 0o600

    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hunter2")
    hostile = LocalEtcdBinaries(tools.version, tmp_path / "bin")
    hostile.directory.mkdir(mode=0o700)
    hostile.etcdutl.write_text(HOSTILE_ETCDUTL)
    hostile.etcdutl.chmod(0o755)
    db.write_text("data")
    with pytest.raises(SnapshotError, match="I am 65529:65529, I read data, and know the key ''"):
        restore_temporary_data_dir(db, hostile, tmp_path / "data")
    assert list((tmp_path / "data").iterdir()) == []


def test_a_scratch_directory_is_refused_without_enough_disk_space(tmp_path: Path) -> None:
    with pytest.raises(SnapshotError, match="is needed"), local_scratch_directory(tmp_path, needed=1 << 60):
        raise AssertionError("not reached")
    assert list(tmp_path.iterdir()) == []
