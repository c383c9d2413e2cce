"""Get the database out of a file that the operator names, whatever its name is.

A file is recognized by its first bytes. It may be compressed (gzip, zstd), encrypted (age), or an archive
(tar, zip) with one snapshot; and several of these in turn, as ``.tar.gz`` and our own ``.zst.age`` are. No name in an
archive is ever used as a path.
"""

import gzip
import os
import tarfile
import tempfile
import zipfile
from collections.abc import Callable, Iterator, Sequence
from compression import zstd
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from io import BufferedIOBase, BytesIO
from itertools import islice
from pathlib import Path
from typing import IO, Any

from tasks.base.config.cluster import Cluster
from tasks.base.local.scratch import check_local_disk_space
from tasks.base.messages import NO_CLUSTER, Command, Message, Options, offer
from tasks.base.output.progress import emit, report_if_slow
from tasks.base.output.units import format_size, replace_unprintable
from tasks.data.snapshots.database.contents import CHECKSUM_TRAILER_BYTES, SECTOR_BYTES
from tasks.data.snapshots.format.age import age_decrypt
from tasks.data.snapshots.format.age_keys import load_decryption_keys
from tasks.errors import DecryptionError, EtcdFlowsError, InputError, SnapshotDamaged, SnapshotError

#: The most that is unpacked from one file: four times the largest database that etcd recommends.
MAX_UNPACKED_BYTES = 32 << 30
MAX_ARCHIVE_ENTRIES = 10_000
#: Formats inside each other; a compressed archive with one of our encrypted objects has four.
MAX_LAYERS = 4

#: Bytes to leave free on the disk, which is checked each time that half as many were written.
_SPARE_DISK_BYTES = 128 << 20
_READ_BYTES = 1 << 20
_START_BYTES = 8192
#: The most that is read into memory from the archives in an archive, to see that they have no further snapshot.
_MAX_SEARCHED_BYTES = 64 << 20
_MAX_LISTED_NAMES = 5
_BOLT_MAGIC = (0xED0CDAED).to_bytes(4, "little")  # bbolt's, in both of its first pages (bbolt/internal/common/meta.go)

#: Format, offset and bytes. The second one of zstd is the frame that pzstd starts with, and of zip, an empty archive.
_SIGNATURES = (
    ("tar", 257, b"ustar"),
    ("gzip", 0, b"\x1f\x8b"),
    ("zstd", 0, b"\x28\xb5\x2f\xfd"),
    ("zstd", 0, b"\x50\x2a\x4d\x18"),
    ("bzip2", 0, b"BZh"),
    ("xz", 0, b"\xfd7zXZ\0"),
    ("zip", 0, b"PK\x03\x04"),
    ("zip", 0, b"PK\x05\x06"),
    ("age", 0, b"age-encryption.org/"),
    ("lz4", 0, b"\x04\x22\x4d\x18"),
    ("7z", 0, b"7z\xbc\xaf\x27\x1c"),
    ("openssl", 0, b"Salted__"),
    ("armored age", 0, b"-----BEGIN AGE ENCRYPTED"),
    ("gpg", 0, b"-----BEGIN PGP MESSAGE"),
    # The packet with the session key: for a passphrase, Curve25519, and RSA with 2048, 3072 and 4096 bits.
    *(("gpg", 0, bytes.fromhex(start)) for start in ("8c0d04", "845e03", "85010c03", "85018c03", "85020c03")),
    # Last, since an archive may have a database's first page where a database has its second.
    ("database", 16, _BOLT_MAGIC),
    ("database", 4112, _BOLT_MAGIC),
)
_DECOMPRESSORS: dict[str, Callable[[Any], BufferedIOBase]] = {
    "gzip": gzip.open,
    # `zstd --long=31` needs a window of up to 2 GiB; above 128 MiB, the default calls a file damaged.
    "zstd": partial(zstd.open, options={zstd.DecompressionParameter.window_log_max: 31}),
}
#: Only recognized, since they may have a snapshot. Python may be built without the libraries for the first two.
_UNSUPPORTED_FORMATS = ("bzip2", "xz", "lz4", "7z", "openssl", "armored age", "gpg")
_UNCHANGED_STATE = "nothing was changed"
_UNPACK_REMEDY = "unpack the snapshot yourself, and give that file"


def detect_file_format(path: Path) -> str:
    """Return ``database``, or the outermost format in which a file is packed; empty if it is neither.

    Raises:
        InputError: It can't be read.
    """
    try:
        with path.open("rb") as file:
            return _detect_format(file.read(_START_BYTES))
    except OSError as error:
        raise InputError(
            f"{path} can't be read: {error.strerror}", remedy="correct the path or the file's permissions"
        ) from error


def is_packed_file(path: Path) -> bool:
    """Whether a path is a regular file that :func:`unpack_snapshot_file` would unpack. Raises as that does."""
    return os.path.isfile(path) and detect_file_format(path) not in ("", "database")  # noqa: PTH113 - never raises


def not_a_database_error(name: str) -> InputError:
    """Return the error for a file that neither is a database, nor has one in a known format."""
    return InputError(
        f"{name} is not an etcd database",
        remedy="use a file from `etcdctl snapshot save`, or a copy of member/snap/db; it may be packed with gzip, "
        "zstd, zip, tar or age",
    )


def unpack_snapshot_file(path: Path, scratch: Path, cluster: Cluster | None, *, keep_damaged: bool = False) -> Path:
    """Return a plain file with the snapshot in a file; the file itself if it is not packed. It is not verified here.

    The result has the same name, and the earliest time of modification that the file or its contents have.

    Args:
        scratch: A private directory, in which the result gets a directory of its own.
        cluster: Its age key decrypts the file; None if there is no cluster file.
        keep_damaged: For a salvage: return what can be decompressed, even if it does not look like a database.

    Raises:
        InputError: The file can't be read, has no snapshot or several, or exceeds a limit.
        SnapshotDamaged: It is truncated or damaged.
        DecryptionError: It is encrypted, and the key is wrong or missing.
        SnapshotError: There is not enough disk space.
    """
    if not is_packed_file(path):
        return path
    unpacker = _Unpacker(path, cluster, keep_damaged, path.stat().st_mtime)
    with _translate_write_errors(scratch), report_if_slow(f"unpacking {path.name}"):
        directory, current = Path(tempfile.mkdtemp(prefix="unpacked-", dir=scratch)), path
        for layer in range(MAX_LAYERS):
            target = directory / f"layer-{layer}"
            unpacker.unpack_layer(current, target)
            if current != path:
                current.unlink()
            current = target
            if not is_packed_file(current):
                os.utime(current, (unpacker.modified_at,) * 2)
                return current.rename(directory / path.name)
    raise InputError(f"{path.name} is packed more than {MAX_LAYERS} times", remedy=_UNPACK_REMEDY)


def _detect_format(start: bytes) -> str:
    return next((name for name, offset, magic in _SIGNATURES if start.startswith(magic, offset)), "")


@dataclass(frozen=True)
class _ArchiveEntry:
    name: str
    bytes: int
    modified_at: float  # Unix time; 0 if unknown
    open: Callable[[], Any]


@dataclass
class _Unpacker:
    """Unpacks the layers of one file, and keeps the earliest time that they name."""

    path: Path
    cluster: Cluster | None
    keep_damaged: bool
    modified_at: float
    searched_bytes: int = 0

    def unpack_layer(self, source: Path, target: Path) -> None:
        file_format = detect_file_format(source)
        if file_format in _UNSUPPORTED_FORMATS:
            raise InputError(f"{self.path.name} is packed with {file_format}, which is not read", remedy=_UNPACK_REMEDY)
        with open(target, "xb", opener=partial(os.open, mode=0o600)) as file:
            write = _LimitedWriter(self.path.name, target.parent, file.write).write
            if file_format == "age":
                self._decrypt(source, write)
                return
            try:
                for piece in self._read_pieces(source, file_format):
                    write(piece)
            except SnapshotDamaged as error:
                if not (self.keep_damaged and file.tell()):
                    raise
                emit("warning", Message(error.message, f"; its first {format_size(file.tell())} are used"))

    def _decrypt(self, source: Path, write: Callable[[bytes], None]) -> None:
        keys = load_decryption_keys(self.cluster.snapshots) if self.cluster else None
        try:
            with source.open("rb") as file:
                age_decrypt(iter(partial(file.read, _READ_BYTES), b""), keys, write)
        except DecryptionError as error:
            remedy = (
                "use a cluster file whose snapshots.encryption.identity has the key, or decrypt the file with "
                "`age -d -i KEY`; if it is damaged, copy it again from its source"
            )
            raise DecryptionError(self.path.name, state=_UNCHANGED_STATE, remedy=remedy).caused_by(error) from error

    def _read_pieces(self, source: Path, file_format: str) -> Iterator[bytes]:
        """Yield what a compressed file or an archive contains."""
        try:
            with ExitStack() as stack:
                if file_format in _DECOMPRESSORS:
                    stream = stack.enter_context(_DECOMPRESSORS[file_format](source))
                else:
                    archive = stack.enter_context(source.open("rb"))
                    entry = self._select_entry(_list_archive(stack, archive, file_format, self.path.name))
                    self._note_time(entry.modified_at)
                    stream = stack.enter_context(entry.open())
                start = stream.read(_START_BYTES)
                if not _detect_format(start) and not self.keep_damaged:
                    raise not_a_database_error(f"the content of {self.path.name}")
                self._note_time(getattr(stream, "mtime", None) or 0)  # gzip's header has it
                yield start
                yield from iter(partial(stream.read1, _READ_BYTES), b"")  # read() would lose data before an error
        except EtcdFlowsError:
            raise
        except RuntimeError as error:  # zipfile: a password is needed, or the method is unknown
            reason = replace_unprintable(str(error))
            raise InputError(f"{self.path.name} can't be unpacked: {reason}", remedy=_UNPACK_REMEDY) from error
        except Exception as error:  # a damaged header makes tarfile and zipfile raise nearly any class
            raise self._damage_error(file_format, error) from error

    def _note_time(self, modified_at: float) -> None:
        if modified_at > 0:
            self.modified_at = min(self.modified_at, modified_at)

    def _damage_error(self, file_format: str, error: Exception) -> SnapshotDamaged:
        problem = "truncated" if isinstance(error, EOFError) else "truncated or damaged"
        remedy = Message("copy it again from its source, or use another snapshot")
        if file_format in _DECOMPRESSORS and not self.keep_damaged:
            salvage = Command("salvage", str(self.path), "salvaged.db", cluster=NO_CLUSTER)
            remedy += Message("; if there is none, ", salvage.in_backticks, " recovers what is left")
        reason = replace_unprintable(str(error)[:200]) or type(error).__name__
        message = f"{self.path.name} is {problem} ({file_format}: {reason})"
        return SnapshotDamaged(message, state=_UNCHANGED_STATE, remedy=remedy)

    def _select_entry(self, entries: Sequence[_ArchiveEntry]) -> _ArchiveEntry:
        """The only entry that is a snapshot, or may contain one."""
        name, candidates = self.path.name, [entry for entry in entries if _detect_entry_format(entry)]
        if len(candidates) > 1:
            candidates = [entry for entry in candidates if self._may_have_snapshot(entry, MAX_LAYERS)]
        if not candidates and self.keep_damaged and len(entries) == 1:
            candidates = list(entries)
        if not candidates:
            contents = f"only {_format_names(entries)}" if entries else "no files"
            raise InputError(f"{name} has no etcd snapshot: it contains {contents}", remedy="give another file")
        if len(candidates) > 1:
            remedy = "unpack the one that you want, and give that file"
            has = "has" if all(_detect_entry_format(entry) == "database" for entry in candidates) else "may have"
            raise InputError(f"{name} {has} several snapshots: {_format_names(candidates)}", remedy=remedy)
        (entry,) = candidates
        has_log = any(other.name.endswith(".wal") for other in entries)
        if has_log and entry.bytes % SECTOR_BYTES != CHECKSUM_TRAILER_BYTES:
            raise _data_directory_error(name)
        if entry.bytes > MAX_UNPACKED_BYTES:
            raise _too_large_error(name)
        return entry

    def _may_have_snapshot(self, entry: _ArchiveEntry, layers: int) -> bool:
        """False only if the entry was seen to have none; one that is encrypted, damaged or too large may have one."""
        with suppress(Exception), ExitStack() as stack:
            file_format = _detect_entry_format(entry)
            if file_format not in ("tar", "zip") or not layers:
                return bool(file_format)
            with _open_decompressed(entry) as stream:
                content = stream.read(max(_MAX_SEARCHED_BYTES - self.searched_bytes, 0) + 1)
            self.searched_bytes += len(content)
            if self.searched_bytes <= _MAX_SEARCHED_BYTES:
                inner_entries = _list_archive(stack, BytesIO(content), file_format, entry.name)
                return any(self._may_have_snapshot(inner, layers - 1) for inner in inner_entries)
        return True


def _list_archive(stack: ExitStack, source: IO[bytes], file_format: str, name: str) -> list[_ArchiveEntry]:
    """List the regular files of an archive, which stays open until the stack is closed."""
    if file_format == "zip":
        zip_file = stack.enter_context(zipfile.ZipFile(source))
        files = zip_file.infolist()
        count = len(files)
        if min((file.header_offset for file in files), default=0):  # zipfile reads only the last of two
            raise zipfile.BadZipFile("a damaged header or a second archive precedes its files")
        entries = [  # their times have no zone, so they are not used
            _ArchiveEntry(file.filename, file.file_size, 0, partial(zip_file.open, file))
            for file in files[:MAX_ARCHIVE_ENTRIES]
            if not file.is_dir()
        ]
    else:
        tar_file = stack.enter_context(tarfile.open(fileobj=source, mode="r:"))  # noqa: SIM115 - the stack closes it
        members = list(islice(tar_file, MAX_ARCHIVE_ENTRIES + 1))
        count = len(members)
        if count <= MAX_ARCHIVE_ENTRIES:
            _check_tar_end(source, tar_file.offset)
        entries = [
            _ArchiveEntry(member.name, member.size, member.mtime, partial(tar_file.extractfile, member))
            for member in members
            if member.isreg()
        ]
    if count > MAX_ARCHIVE_ENTRIES:
        raise InputError(f"{name} has more than {MAX_ARCHIVE_ENTRIES} entries", remedy=_UNPACK_REMEDY)
    return entries


def _check_tar_end(source: IO[bytes], offset: int) -> None:
    """Only zeros follow the last entry. tarfile silently stops at a damaged header, and before an appended archive."""
    source.seek(offset)
    if not source.read(1):
        raise EOFError("it has no end marker")
    source.seek(offset)
    if any(piece.strip(b"\0") for piece in iter(partial(source.read, _READ_BYTES), b"")):
        raise tarfile.ReadError(f"a damaged header or a second archive follows byte {offset}")


def _detect_entry_format(entry: _ArchiveEntry) -> str:
    """The format of an entry; if it is compressed, that of its content, unless that is damaged."""
    with suppress(Exception), _open_decompressed(entry) as stream:
        return _detect_format(stream.read(_START_BYTES))
    with entry.open() as stream:
        return _detect_format(stream.read(_START_BYTES))


@contextmanager
def _open_decompressed(entry: _ArchiveEntry) -> Iterator[BufferedIOBase]:
    with entry.open() as stream:
        decompress = _DECOMPRESSORS.get(_detect_format(stream.read(_START_BYTES)), nullcontext)
        stream.seek(0)
        with decompress(stream) as content:
            yield content


def _format_names(entries: Sequence[_ArchiveEntry]) -> str:
    names = ", ".join(replace_unprintable(entry.name[:200]) for entry in entries[:_MAX_LISTED_NAMES])
    return names if len(entries) <= _MAX_LISTED_NAMES else f"{names} and {len(entries) - _MAX_LISTED_NAMES} more"


def _data_directory_error(name: str) -> InputError:
    return InputError(
        f"{name} has a data directory, whose database lacks the writes that are only in its write-ahead log",
        remedy=Message(
            "unpack it, then ",
            offer("restore the directory with ", Options("--from-data-dir"), ", or "),
            "let `salvage` make a snapshot of it",
        ),
    )


def _too_large_error(name: str) -> InputError:
    return InputError(f"{name} unpacks to more than {format_size(MAX_UNPACKED_BYTES)}", remedy=_UNPACK_REMEDY)


class _LimitedWriter:
    """Stops before the limit is exceeded, or the disk is full."""

    def __init__(self, name: str, directory: Path, write: Callable[[bytes], object]) -> None:
        self._name, self._directory, self._write = name, directory, write
        self._written_bytes = self._next_check_bytes = 0

    def write(self, piece: bytes) -> None:
        self._written_bytes += len(piece)
        if self._written_bytes > MAX_UNPACKED_BYTES:
            raise _too_large_error(self._name)
        if self._written_bytes > self._next_check_bytes:
            check_local_disk_space(self._directory, _SPARE_DISK_BYTES)
            self._next_check_bytes += _SPARE_DISK_BYTES // 2
        self._write(piece)


@contextmanager
def _translate_write_errors(scratch: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SnapshotError(
            f"could not unpack into {scratch}: {error.strerror}",
            state=_UNCHANGED_STATE,
            remedy="free up disk space there, then run again",
        ) from error
