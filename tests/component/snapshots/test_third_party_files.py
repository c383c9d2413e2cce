"""Files that others have made: recognised, compared, opened; and what is none of them."""

import json
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tasks.errors import EtcdFlowsError, InputError, SnapshotDamaged
from tasks.etcd.versions import NEWEST_ETCD_VERSIONS
from tasks.snapshots.backup.importing import check_database_file, identify_database_file
from tasks.snapshots.database.bolt_file import create_empty_bolt_file
from tasks.snapshots.database.contents import append_checksum
from tasks.snapshots.verify.temporary_member import inspect_snapshot_file, local_scratch_directory
from tests.support.etcd.debian_etcd import VERSION, binaries_34
from tests.support.etcd.members import binaries
from tests.support.ports import free_ports
from tests.support.snapshots.etcd_tools import tools_of

pytestmark = pytest.mark.component


@dataclass(frozen=True)
class Made:
    """What plain etcdctl and cp made of a cluster with two keys at revision 5."""

    version: str
    saved: Path
    raw: Path
    hash: int


@pytest.fixture(scope="module", params=[VERSION, NEWEST_ETCD_VERSIONS["3.5"], NEWEST_ETCD_VERSIONS["3.6"]])
def made(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Made:
    version: str = request.param
    work = tmp_path_factory.mktemp("foreign")
    folder = binaries_34() if version == VERSION else binaries(version)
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
        done = subprocess.run([*ctl, *words], env=environ, capture_output=True, text=True, check=False, timeout=20)
        assert done.returncode == 0, done.stderr
        return done.stdout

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
        hashed = json.loads(run("endpoint", "hashkv", "-w", "json"))[0]["HashKV"]["hash"]
    finally:
        etcd.terminate()
        etcd.wait()
    return Made(version, work / "my snapshot.db", work / "data/member/snap/db", hashed)


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Path]:
    with local_scratch_directory(tmp_path) as made:
        yield made


def test_what_etcdctl_saved(made: Made, place: Path) -> None:
    plain = identify_database_file(made.saved)
    assert (plain.path, plain.source, plain.via) == (made.saved, "my snapshot.db", "file")
    assert "its cluster is unknown" in plain.notes[0]
    for line in NEWEST_ETCD_VERSIONS.values():  # whoever restores it may have moved on
        with local_scratch_directory(place) as other:
            found = inspect_snapshot_file(plain.path, tools_of(line), other)
        assert (found.revision, found.keys, found.hashkv.hash) == (5, 2, made.hash)


def test_a_raw_copy(made: Made, place: Path) -> None:
    plain = identify_database_file(made.raw)
    assert plain.via == "raw"
    assert "write-ahead log" in plain.notes[0]
    found = inspect_snapshot_file(plain.path, tools_of(NEWEST_ETCD_VERSIONS["3.6"]), place, skip_hash_check=True)
    assert (found.revision, found.keys) == (5, 2)


@pytest.fixture
def content(tmp_path: Path) -> bytes:
    """An empty database as etcdctl saves it, without starting etcd again."""
    path = tmp_path / "content"
    create_empty_bolt_file(path)
    append_checksum(path)
    return path.read_bytes()


def test_damage(content: bytes, tmp_path: Path) -> None:
    flipped = bytearray(content)
    flipped[5000] ^= 1
    bad = {
        "flipped": bytes(flipped),
        "cut": content[:-7],
        "longer": content + b"x",
    }
    for name, data in bad.items():
        (tmp_path / name).write_bytes(data)
        with pytest.raises(SnapshotDamaged) as caught:
            identify_database_file(tmp_path / name)
        assert caught.value.state == "nothing was changed", name


def test_what_an_interrupted_etcdctl_leaves_is_truncated(content: bytes, tmp_path: Path) -> None:
    """It writes whole pages, so the size alone shows nothing."""
    (tmp_path / "my.db.part").write_bytes(content[:8192])
    with pytest.raises(SnapshotDamaged, match=r"my\.db\.part is truncated: 8192 of 12288 bytes"):
        check_database_file(tmp_path / "my.db.part")


def test_a_database_whose_first_page_is_lost(content: bytes, tmp_path: Path) -> None:
    """etcd and we use the second one."""
    (tmp_path / "db").write_bytes(bytes(4096) + content[4096:-32])
    assert not check_database_file(tmp_path / "db").has_trailer


@pytest.mark.parametrize(
    ("name", "data", "said"),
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
def test_what_is_no_snapshot(name: str, data: bytes, said: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(data)
    with pytest.raises(InputError, match=said) as caught:
        identify_database_file(tmp_path / name)
    assert caught.value.remedy


def test_no_file(tmp_path: Path) -> None:
    with pytest.raises(EtcdFlowsError, match="can't be read"):
        identify_database_file(tmp_path / "none")
