"""A snapshot is found in a file by its content."""

import gzip
import io
import lzma
import os
import random
import tarfile
import zipfile
from collections.abc import Callable, Mapping
from compression import zstd
from pathlib import Path

import pytest

from tasks.data.snapshots.database import unpacking
from tasks.data.snapshots.database.bolt_file import create_empty_bolt_file
from tasks.data.snapshots.database.contents import append_checksum
from tasks.data.snapshots.database.unpacking import unpack_snapshot_file
from tasks.errors import DecryptionError, EtcdFlowsError, InputError, SnapshotDamaged
from tests.support.snapshots.encryption import KEYS, encrypt_bytes
from tests.support.snapshots.samples import sample_cluster

SAVED_AT = 1_700_000_000
Packer = Callable[[bytes], bytes]


def make_tar(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mtime = len(content), SAVED_AT
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def make_zip(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return buffer.getvalue()


def compress_with_long_window(data: bytes) -> bytes:
    """As from a pipe: with a known size, zstd would shrink the window."""
    compressor = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 30})
    return compressor.compress(data) + compressor.flush()


PACKERS: dict[str, Packer] = {
    "gzip": gzip.compress,
    "gzip in two parts": lambda data: gzip.compress(data[:5000]) + gzip.compress(data[5000:]),
    "zstd": zstd.compress,
    "zstd --long=30": compress_with_long_window,
    "pzstd": lambda data: b"\x50\x2a\x4d\x18\x04\0\0\0size" + zstd.compress(data),
    "zip": lambda data: make_zip({"etcd-snapshot-node-1700000000": data}),
    "zip from macOS": lambda data: make_zip({"b/": b"", "b/s.db": data, "__MACOSX/b/._s.db": b"\0\5\26\7"}),
    "tar": lambda data: make_tar({"../../s.db": data}),
    "tar with the data at 4096": lambda data: make_tar({"notes": bytes(3072), "s.db": data}),
    "tar.gz": lambda data: gzip.compress(make_tar({"s.db": data, "pki.tgz": gzip.compress(make_tar({"ca": b"x"}))})),
    "gzip in tar": lambda data: make_tar({"s.db.gz": gzip.compress(data), "log.gz": gzip.compress(b"saved")}),
    "zip in tar": lambda data: make_tar({"s.zip": make_zip({"s": data})}),
    "ours": lambda data: encrypt_bytes(zstd.compress(data)),
    "ours in tar.gz": lambda data: gzip.compress(make_tar({"s.db.zst.age": encrypt_bytes(zstd.compress(data))})),
}


@pytest.fixture
def database(tmp_path: Path) -> bytes:
    path = tmp_path / "database"
    create_empty_bolt_file(path)
    path.write_bytes(path.read_bytes() + random.Random(1).randbytes(8 * 4096))
    append_checksum(path)
    return path.read_bytes()


@pytest.fixture
def unpack(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Path]:
    monkeypatch.setenv("AGE_KEY", KEYS.identity.reveal())
    cluster = sample_cluster(tmp_path / "state", encryption={"identity": "env:AGE_KEY"})
    (tmp_path / "scratch").mkdir()

    def unpack_content(content: bytes, *, keep_damaged: bool = False) -> Path:
        (tmp_path / "backup.txt").write_bytes(content)
        return unpack_snapshot_file(tmp_path / "backup.txt", tmp_path / "scratch", cluster, keep_damaged=keep_damaged)

    return unpack_content


@pytest.mark.parametrize("packing", PACKERS)
def test_a_packed_snapshot_gives_one_private_file(unpack: Callable[..., Path], database: bytes, packing: str) -> None:
    path = unpack(PACKERS[packing](database))
    assert (path.name, path.read_bytes(), path.stat().st_mode & 0o777) == ("backup.txt", database, 0o600)
    assert list(path.parent.iterdir()) == [path]


def test_a_plain_file_is_not_copied(unpack: Callable[..., Path], database: bytes, tmp_path: Path) -> None:
    assert unpack(database) == tmp_path / "backup.txt"


@pytest.mark.parametrize("pack", [PACKERS["tar"], lambda data: gzip.compress(data, mtime=SAVED_AT)])
def test_the_data_is_as_old_as_the_file_that_was_packed(
    unpack: Callable[..., Path], database: bytes, pack: Packer
) -> None:
    assert unpack(pack(database)).stat().st_mtime == SAVED_AT


@pytest.mark.parametrize("packing", PACKERS)
def test_a_truncated_file_is_named_as_such(unpack: Callable[..., Path], database: bytes, packing: str) -> None:
    packed = PACKERS[packing](database)
    with pytest.raises((SnapshotDamaged, DecryptionError), match=r"backup\.txt.*truncated"):
        unpack(packed[: len(packed) // 2])


@pytest.mark.parametrize("packing", PACKERS)
def test_a_changed_byte_never_causes_an_unexpected_error(
    unpack: Callable[..., Path], database: bytes, packing: str
) -> None:
    packed, rng, refusals = PACKERS[packing](database), random.Random(packing), 0
    for _ in range(40):
        changed = bytearray(packed)
        changed[rng.choice((rng.randrange(160), -rng.randrange(1, 160)))] ^= 1 << rng.randrange(8)
        try:
            unpack(bytes(changed))
        except EtcdFlowsError:
            refusals += 1
    assert refusals


@pytest.mark.parametrize(
    ("pack", "message"),
    [
        (lambda data: gzip.compress(bytes(1 << 20)), "the content of backup.txt is not an etcd database"),
        (lzma.compress, "backup.txt is packed with xz"),
        (lambda data: make_zip({}), "has no etcd snapshot: it contains no files"),
        (lambda data: make_tar({"a\x1b[2J.db": b"text"}), r"has no etcd snapshot: it contains only a.\[2J.db"),
        (lambda data: make_zip({"a": data, "b": data}), "has several snapshots: a, b"),
        (lambda data: make_tar({"a": data, "b.gz": gzip.compress(data)}), "has several snapshots: a, b.gz"),
        (lambda data: make_tar({"a": data, "b.age": encrypt_bytes(data)}), "may have several snapshots: a, b.age"),
        (lambda data: make_tar({"a": data, "b.xz": lzma.compress(data)}), "several snapshots: a, b.xz"),
        (lambda data: make_tar({"a": data, "b.enc": b"Salted__" + data[::-1]}), "several snapshots: a, b.enc"),
        (lambda data: make_tar({"a": data, "b.gpg": b"\x8c\x0d\x04\x09" + data[::-1]}), "several snapshots: a, b.gpg"),
        (lambda data: make_tar({"a": data, "b.gz": gzip.compress(data)[:50]}), "several snapshots: a, b.gz"),
        (lambda data: make_tar({"a": data, "b.zip": PACKERS["zip"](data)}), "several snapshots: a, b.zip"),
        (lambda data: make_zip({"a": data, "b.tgz": PACKERS["ours in tar.gz"](data)}), "several snapshots: a, b.tgz"),
        (lambda data: make_tar({"member/snap/db": data[:-32], "member/wal/0-0.wal": b"x"}), "has a data directory"),
        (lambda data: zstd.compress(zstd.compress(PACKERS["tar.gz"](PACKERS["gzip"](data)))), "more than 4 times"),
    ],
)
def test_a_file_without_exactly_one_snapshot_is_refused(
    unpack: Callable[..., Path], database: bytes, pack: Packer, message: str
) -> None:
    with pytest.raises(InputError, match=message):
        unpack(pack(database))


def test_an_inner_archive_that_is_too_large_to_search_may_have_a_snapshot(
    unpack: Callable[..., Path], database: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpacking, "_MAX_SEARCHED_BYTES", 5000)
    with pytest.raises(InputError, match="may have several snapshots"):
        unpack(PACKERS["tar.gz"](database))


def test_no_snapshot_is_overlooked_behind_what_looks_like_the_end(unpack: Callable[..., Path], database: bytes) -> None:
    both = make_tar({"monday": database, "friday": database})
    appended = make_tar({"monday": database}) + make_tar({"friday": database})
    for content in (appended, both.replace(b"friday", b"fridaz"), both[: both.index(b"friday") + 100]):
        with pytest.raises(SnapshotDamaged, match="a damaged header or a second archive"):
            unpack(content)
    with pytest.raises(SnapshotDamaged, match="a second archive"):
        unpack(make_zip({"friday": database}) + make_zip({"monday": database}))
    with pytest.raises(SnapshotDamaged, match="is truncated"):
        unpack(both[: both.index(b"friday")])


def make_tar_with_header(kind: bytes, size: int, content: bytes) -> bytes:
    header = tarfile.TarInfo("header")
    header.type, header.size = kind, size
    return header.tobuf(tarfile.GNU_FORMAT) + content.ljust(512, b"\0") + make_tar({"s.db": b"x"})


def make_zip_with_damaged_lzma(data: bytes) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_LZMA) as archive:
        archive.writestr("s.db", data)
    return buffer.getvalue()[:60] + bytes(20) + buffer.getvalue()[80:]


@pytest.mark.parametrize(
    "pack",
    [
        make_zip_with_damaged_lzma,
        lambda data: make_tar_with_header(tarfile.GNUTYPE_LONGNAME, 1 << 70, b"name"),
        lambda data: make_tar_with_header(tarfile.XHDTYPE, 20, b"20 GNU.sparse.map=x\n"),
    ],
)
def test_any_error_of_a_decoder_is_damage(unpack: Callable[..., Path], database: bytes, pack: Packer) -> None:
    with pytest.raises(SnapshotDamaged, match=r"backup\.txt is truncated or damaged"):
        unpack(pack(database))


@pytest.mark.parametrize("packing", ["gzip", "zip", "tar", "ours"])
def test_no_more_than_the_limit_is_written(
    unpack: Callable[..., Path], database: bytes, packing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpacking, "MAX_UNPACKED_BYTES", 20_000)
    with pytest.raises(InputError, match="unpacks to more than"):
        unpack(PACKERS[packing](database))
    assert sum(map(os.path.getsize, (tmp_path / "scratch").glob("*/*"))) <= 20_000


@pytest.mark.parametrize("pack", [make_tar, make_zip])
def test_an_archive_with_too_many_entries_is_refused(
    unpack: Callable[..., Path], pack: Callable[[Mapping[str, bytes]], bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpacking, "MAX_ARCHIVE_ENTRIES", 2)
    with pytest.raises(InputError, match="more than 2 entries"):
        unpack(pack(dict.fromkeys("abc", b"")))


def test_an_encrypted_file_needs_a_key(database: bytes, tmp_path: Path) -> None:
    (tmp_path / "s").write_bytes(encrypt_bytes(database))
    with pytest.raises(DecryptionError, match="is encrypted, and no key was given"):
        unpack_snapshot_file(tmp_path / "s", tmp_path, None)


def test_a_salvage_gets_what_is_left_of_a_truncated_file(unpack: Callable[..., Path], database: bytes) -> None:
    damaged = bytes(8192) + database[8192:]
    rest = unpack(gzip.compress(damaged)[:-1000], keep_damaged=True).read_bytes()
    assert damaged.startswith(rest)
    assert len(rest) > len(damaged) - 2000
