"""Database files from etcdctl or cp are recognized and opened; other files are refused."""

import json
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tasks.base.local.scratch import local_scratch_directory
from tasks.data.snapshots.database import Database
from tasks.data.snapshots.database.bolt_file import create_empty_bolt_file
from tasks.data.snapshots.database.contents import append_checksum
from tasks.data.snapshots.verify.temporary_member import inspect_snapshot_file
from tasks.errors import EtcdFlowsError, InputError, SnapshotDamaged
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.support.etcd.debian_etcd import VERSION, require_etcd_34
from tests.support.etcd.members import require_binaries
from tests.support.ports import free_ports
from tests.support.snapshots.etcd_tools import etcd_tools

pytestmark = pytest.mark.component


@dataclass(frozen=True)
class ThirdPartyFiles:
    """The files that plain etcdctl and cp made of a cluster with two keys at revision 5."""

    version: str
    saved: Path
    raw: Path
    hash: int


@pytest.fixture(scope="module", params=[VERSION, NEWEST_ETCD_VERSIONS["3.5"], NEWEST_ETCD_VERSIONS["3.6"]])
def files(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> ThirdPartyFiles:
    version: str = request.param
    work = tmp_path_factory.mktemp("foreign")
    folder = require_etcd_34() if version == VERSION else require_binaries(version)
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    argv: list[str | Path] = [
        folder / "etcd",
        "--data-dir",
        work / "data",
        "--listen-client-urls",
        client,
        "--advertise-client-urls",
    ]
    argv += [client, "--listen-peer-urls", peer]
    ctl: list[str | Path] = [folder / "etcdctl", f"--endpoints={client}"]
    environ = {"PATH": "/usr/bin:/bin", "HOME": str(work)} | ({"ETCDCTL_API": "3"} if version == VERSION else {})

    def run(*words: str) -> str:
        process = subprocess.run([*ctl, *words], env=environ, capture_output=True, text=True, check=False, timeout=20)
        assert process.returncode == 0, process.stderr
        return process.stdout

    with (work / "log").open("w") as log:
        etcd = subprocess.Popen(argv, stdout=log, stderr=log)
    try:
        end = time.monotonic() + 20
        while "ready to serve client requests" not in (work / "log").read_text():
            assert etcd.poll() is None, (work / "log").read_text()[-2000:]
            assert time.monotonic() < end
            time.sleep(0.05)
        for number in (1, 2, 3):
            run("put", f"k{number}", f"v{number}")
        run("del", "k2")
        run("snapshot", "save", str(work / "my snapshot.db"))
        hash_output = json.loads(run("endpoint", "hashkv", "-w", "json"))[0]["HashKV"]["hash"]
    finally:
        etcd.terminate()
        etcd.wait()
    return ThirdPartyFiles(version, work / "my snapshot.db", work / "data/member/snap/db", hash_output)


@pytest.fixture
def scratch(tmp_path: Path) -> Iterator[Path]:
    with local_scratch_directory(tmp_path) as directory:
        yield directory


def test_a_file_saved_by_etcdctl_opens_with_every_supported_version(files: ThirdPartyFiles, scratch: Path) -> None:
    database = Database.from_file(files.saved)
    assert (database.name, database.digest.trailer_matches) == ("file:my snapshot.db", True)
    for version in NEWEST_ETCD_VERSIONS.values():  # the restoring cluster may have a newer version
        with local_scratch_directory(scratch) as directory:
            inspection = inspect_snapshot_file(database.path, etcd_tools(version), directory)
        assert (inspection.revision, inspection.keys, inspection.hashkv.hash) == (5, 2, files.hash)


def test_a_raw_copy_is_recognized_and_opened(files: ThirdPartyFiles, scratch: Path) -> None:
    database = Database.from_file(files.raw)
    assert not database.digest.has_trailer
    inspection = inspect_snapshot_file(
        database.path, etcd_tools(NEWEST_ETCD_VERSIONS["3.6"]), scratch, skip_hash_check=True
    )
    assert (inspection.revision, inspection.keys) == (5, 2)


@pytest.fixture
def content(tmp_path: Path) -> bytes:
    """An empty database as etcdctl saves it, without starting etcd again."""
    path = tmp_path / "content"
    create_empty_bolt_file(path)
    append_checksum(path)
    return path.read_bytes()


def test_a_damaged_file_is_refused(content: bytes, tmp_path: Path) -> None:
    flipped_bytes = bytearray(content)
    flipped_bytes[5000] ^= 1
    damaged_files = {
        "flipped": bytes(flipped_bytes),
        "cut": content[:-7],
        "longer": content + b"x",
    }
    for name, data in damaged_files.items():
        (tmp_path / name).write_bytes(data)
        with pytest.raises(SnapshotDamaged) as excinfo:
            _ = Database.from_file(tmp_path / name).digest
        assert excinfo.value.state == "nothing was changed", name


def test_the_file_of_an_interrupted_etcdctl_is_reported_as_truncated(content: bytes, tmp_path: Path) -> None:
    """It writes whole pages, so the size alone shows nothing."""
    (tmp_path / "my.db.part").write_bytes(content[:8192])
    with pytest.raises(SnapshotDamaged, match=r"my\.db\.part is truncated: 8192 of 12288 bytes"):
        _ = Database.from_file(tmp_path / "my.db.part").digest


def test_a_database_whose_first_meta_page_is_lost_is_accepted(content: bytes, tmp_path: Path) -> None:
    """etcd and we use the second one."""
    (tmp_path / "db").write_bytes(bytes(4096) + content[4096:-32])
    assert not Database.from_file(tmp_path / "db").digest.has_trailer


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.gz", b"\x1f\x8bxx", "not an etcd database"),
        ("a.age", b"age-encryption.org/v1\n", "not an etcd database"),
        ("a.zst", b"\x28\xb5\x2f\xfd1234", "not an etcd database"),
        ("state.db", b"SQLite format 3\0" + bytes(496), "not an etcd database"),
        ("manifest.json", b'{"manifest": {}}', "not an etcd database"),
        ("empty", b"", "not an etcd database"),
        ("text", b"hello" * 1000, "not an etcd database"),
    ],
)
def test_a_file_that_is_not_a_database_is_refused(name: str, data: bytes, message: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(data)
    with pytest.raises(InputError, match=message) as excinfo:
        Database.from_file(tmp_path / name)
    assert excinfo.value.remedy


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(EtcdFlowsError, match="can't be read"):
        Database.from_file(tmp_path / "none")
