"""A stored snapshot is fetched completely, or no file is written."""

import hashlib
import os
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pyrage
import pytest

from tasks.base.config.secrets import Secret
from tasks.data.snapshots.download.fetch import download_snapshot
from tasks.data.snapshots.format.age_keys import DecryptionKeys
from tasks.data.snapshots.format.codec import SnapshotCodec
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import (
    DecryptionError,
    EtcdFlowsError,
    InputError,
    SnapshotDamaged,
    SnapshotError,
    StoreCorrupt,
    StoreUnavailable,
)
from tests.support.cli.transfers import record_transfers
from tests.support.snapshots.encryption import CODECS, KEYS, RECIPIENT, make_encoder
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, fake_database, only_snapshot

LARGE_PAGE_COUNT = 4000  # pages: 2 MB, several pieces


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "store", "prod-a")


@pytest.fixture(autouse=True)
def _base(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()


def store_database(store: DirectoryStore, codec: SnapshotCodec = CODECS["clear"], **changes: Any) -> bytes:
    """Store one snapshot, and return its database."""
    settings = {"compression": codec.compression, "encryption": codec.encryption, "recipients": codec.recipients}
    add_stored_snapshot(store, encode=make_encoder(codec), pages=LARGE_PAGE_COUNT, **settings, **changes)  # type: ignore[arg-type]
    return fake_database(f"{NOW}0", LARGE_PAGE_COUNT)


@pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS)
def test_a_fetched_file_equals_the_stored_database(store: DirectoryStore, tmp_path: Path, codec: SnapshotCodec) -> None:
    data = store_database(store, codec)
    target = tmp_path / "back.db"
    with record_transfers() as transfers:
        fetched = download_snapshot(only_snapshot(store), store, KEYS, target)
    assert target.read_bytes() == data
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    assert (fetched.path, fetched.digest.bytes, fetched.digest.has_trailer) == (target, len(data), True)
    assert fetched.digest.sha256 == hashlib.sha256(data).hexdigest()
    assert transfers == {f"downloading from {store.name}": (only_snapshot(store).manifest.object_bytes,) * 2}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["back.db", "store"]


@pytest.mark.parametrize("is_durable", [False, True])
def test_only_a_durable_file_waits_for_the_disk(
    store: DirectoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_durable: bool
) -> None:
    store_database(store)
    entry, target, synced_inodes = only_snapshot(store), tmp_path / "back.db", set[int]()
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced_inodes.add(os.fstat(descriptor).st_ino))
    download_snapshot(entry, store, KEYS, target, is_durable=is_durable)
    assert synced_inodes == ({target.stat().st_ino, tmp_path.stat().st_ino} if is_durable else set())


CHANGES: dict[str, Callable[[bytes], bytes]] = {
    "a byte in the middle": lambda data: (
        data[: len(data) // 2] + bytes([data[len(data) // 2] ^ 1]) + data[len(data) // 2 + 1 :]
    ),
    "the first byte": lambda data: bytes([data[0] ^ 1]) + data[1:],
    "the last byte": lambda data: data[:-1] + bytes([data[-1] ^ 1]),
    "cut": lambda data: data[:-700],
    "empty": lambda data: b"",
    "appended": lambda data: data + b"x",
    "two blocks swapped": lambda data: data[65536:131072] + data[:65536] + data[131072:],
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS)
def test_changed_bytes_are_refused_and_leave_no_file(
    store: DirectoryStore, tmp_path: Path, codec: SnapshotCodec, change: Callable[[bytes], bytes]
) -> None:
    store_database(store, codec)
    entry = only_snapshot(store)
    store.put(entry.manifest.object, change(b"".join(store.read(entry.manifest.object))))
    with pytest.raises(StoreCorrupt) as excinfo:
        download_snapshot(entry, store, KEYS, tmp_path / "back.db")
    assert "use another snapshot" in str(excinfo.value)
    assert [path.name for path in tmp_path.iterdir()] == ["store"]


def test_a_wrong_key_is_distinguished_from_changed_bytes(store: DirectoryStore, tmp_path: Path) -> None:
    store_database(store, CODECS["zstd and age"])
    wrong_keys = DecryptionKeys(identity=Secret(str(pyrage.x25519.Identity.generate())))
    with pytest.raises(DecryptionError) as excinfo:
        download_snapshot(only_snapshot(store), store, wrong_keys, tmp_path / "back.db")
    assert "the bytes in local are unchanged" in str(excinfo.value)
    assert f"add the secret key of {RECIPIENT}" in str(excinfo.value)
    with pytest.raises(EtcdFlowsError):
        download_snapshot(only_snapshot(store), store, None, tmp_path / "back.db")
    assert [path.name for path in tmp_path.iterdir()] == ["store"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"db_sha256": "0" * 64}, "differs from the database that was captured"),
        ({"db_bytes": 2048}, "decompresses to more than the"),
        ({"db_bytes": 9_000_000}, "differs from the database that was captured"),
    ],
)
def test_a_database_that_differs_from_the_manifest_is_refused(
    store: DirectoryStore, tmp_path: Path, changes: dict[str, Any], message: str
) -> None:
    store_database(store, CODECS["zstd"], **changes)
    with pytest.raises(SnapshotDamaged, match=message):
        download_snapshot(only_snapshot(store), store, None, tmp_path / "back.db")


def test_the_checksum_trailer_is_required_except_for_raw_copies(store: DirectoryStore, tmp_path: Path) -> None:
    raw = fake_database("x")[:-32]
    sha = hashlib.sha256(raw).hexdigest()
    add_stored_snapshot(store, encode=lambda _: raw, db_sha256=sha, db_bytes=len(raw), via="stream")
    with pytest.raises(SnapshotError, match="lacks the SHA-256 that etcd appends"):
        download_snapshot(only_snapshot(store), store, None, tmp_path / "back.db")
    raw_store = DirectoryStore("other", tmp_path / "store", "prod-b")
    add_stored_snapshot(raw_store, encode=lambda _: raw, db_sha256=sha, db_bytes=len(raw), via="raw")
    assert not download_snapshot(only_snapshot(raw_store), raw_store, None, tmp_path / "back.db").digest.has_trailer


def test_an_existing_file_is_kept_and_accepted_only_if_it_is_this_database(
    store: DirectoryStore, tmp_path: Path
) -> None:
    data = store_database(store)
    target = tmp_path / "back.db"
    target.write_bytes(data[:-1] + b"!")
    with pytest.raises(InputError, match="already exists"):
        download_snapshot(only_snapshot(store), store, None, target)
    assert target.read_bytes() == data[:-1] + b"!"
    target.write_bytes(data)
    store.delete(only_snapshot(store).manifest.object)  # nothing is read a second time
    assert download_snapshot(only_snapshot(store), store, None, target).digest.bytes == len(data)
    assert stat.S_IMODE(target.stat().st_mode) == 0o600


def test_a_killed_fetch_starts_again_from_scratch(store: DirectoryStore, tmp_path: Path) -> None:
    data = store_database(store)
    target = tmp_path / "back.db"
    partial = tmp_path / ".back.db.part"
    script = f"""
import os, signal
from pathlib import Path
from tasks.data.snapshots.download.fetch import download_snapshot as fetch
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.snapshots.store_builder import only_snapshot
class KillingStore(DirectoryStore):
    def read(self, key):
        for number, chunk in enumerate(super().read(key)):
            yield chunk
            if number:
                os.kill(os.getpid(), signal.SIGKILL)
root = Path({str(tmp_path / "store")!r})
entry = only_snapshot(DirectoryStore("local", root, "prod-a"))
fetch(entry, KillingStore("local", root, "prod-a"), None, Path({str(target)!r}))
"""
    killed_run = subprocess.run([sys.executable, "-c", script], cwd=Path(__file__).parents[3], check=False, timeout=60)
    assert killed_run.returncode == -9
    assert partial.exists()
    assert not target.exists()
    download_snapshot(only_snapshot(store), store, None, target)
    assert target.read_bytes() == data
    assert not partial.exists()


def test_two_fetches_do_not_write_one_file(store: DirectoryStore, tmp_path: Path) -> None:
    store_database(store)
    target = tmp_path / "back.db"

    class StoreWithSecondFetch(DirectoryStore):
        def read(self, *args: Any, **kwargs: Any) -> Iterator[bytes]:
            with pytest.raises(InputError, match="another process"):
                download_snapshot(only_snapshot(store), store, None, target)
            yield from super().read(*args, **kwargs)

    download_snapshot(only_snapshot(store), StoreWithSecondFetch("local", tmp_path / "store", "prod-a"), None, target)
    assert target.exists()


def test_a_symbolic_link_as_partial_file_is_not_followed(store: DirectoryStore, tmp_path: Path) -> None:
    store_database(store)
    (tmp_path / ".back.db.part").symlink_to(tmp_path / "victim")
    with pytest.raises(InputError, match="could not write"):
        download_snapshot(only_snapshot(store), store, None, tmp_path / "back.db")
    assert not (tmp_path / "victim").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_no_snapshot_is_written_into_a_partial_file_of_another_user(store: DirectoryStore, tmp_path: Path) -> None:
    store_database(store)
    (tmp_path / ".back.db.part").touch()
    os.chown(tmp_path / ".back.db.part", 1234, 1234)
    with pytest.raises(InputError, match="belongs to another user"):
        download_snapshot(only_snapshot(store), store, None, tmp_path / "back.db")


def test_a_full_disk_or_missing_directory_is_reported_before_the_download(
    store: DirectoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store_database(store)
    with pytest.raises(InputError, match=r"can't be used"):
        download_snapshot(only_snapshot(store), store, None, tmp_path / "nowhere" / "back.db")
    usage = os.statvfs(tmp_path)
    monkeypatch.setattr("shutil.disk_usage", lambda _path: type("Usage", (), {"free": 1000, "total": usage.f_blocks}))
    with pytest.raises(SnapshotError, match="1000 B free"):
        download_snapshot(only_snapshot(store), store, None, tmp_path / "back.db")


class FailingStore(DirectoryStore):
    """A store that dies while it is read."""

    def read(self, key: str, start: int = 0) -> Iterator[bytes]:
        yield next(super().read(key, start))
        raise StoreUnavailable("gone")


def test_a_store_that_dies_leaves_no_file(store: DirectoryStore, tmp_path: Path) -> None:
    store_database(store)
    with pytest.raises(StoreUnavailable):
        download_snapshot(
            only_snapshot(store), FailingStore("local", tmp_path / "store", "prod-a"), None, tmp_path / "back.db"
        )
    assert [path.name for path in tmp_path.iterdir()] == ["store"]
