"""Import a snapshot that etcd-flows did not take: open it, then store it, sign it and mark it as imported.

For a file, the facts that a member reports (cluster, members, raft) are unknown; the contents of the database are known
exactly, since it was opened. The signature confirms that etcd-flows opened it, not where it came from: so it has its
own kind and notes, and neither ``latest`` nor retention treat it as a backup of the cluster itself.

Supported files, after :mod:`tasks.data.snapshots.database.unpacking`:

* from ``etcdctl snapshot save`` (3.4 to 3.7): the database and its SHA-256, which is compared;
* a copy of a member's ``member/snap/db``: no checksum, and without changes that were only in the write-ahead log;
* from ``salvage``, which marks its files: they get the kind ``salvaged``.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Literal

from tasks.data.snapshots.capture.member import SnapshotCapture, SnapshotSourceFacts
from tasks.data.snapshots.capture.upload import BackupRequest, StoredSnapshot, UploadTarget, store_snapshot
from tasks.data.snapshots.database.bolt_file import BoltFile
from tasks.data.snapshots.database.contents import (
    CHECKSUM_TRAILER_BYTES,
    SECTOR_BYTES,
    DatabaseDigest,
    SnapshotHasher,
    describe_salvage,
    read_salvage_mark,
)
from tasks.data.snapshots.database.unpacking import detect_file_format, not_a_database_error
from tasks.data.snapshots.format.manifest import SnapshotKind, new_snapshot_id
from tasks.data.snapshots.format.marks import make_verification_mark, write_mark
from tasks.data.snapshots.verify.temporary_member import SnapshotInspection
from tasks.errors import InputError, SnapshotDamaged, StoreError

_READ_BYTES = 1 << 20
_UNCHANGED_STATE = "nothing was changed"


@dataclass(frozen=True)
class ImportableDatabase:
    """An unencrypted database file, and its origin."""

    path: Path
    source: str
    # `file` with etcd's own checksum at its end, `raw` without (a copy of `member/snap/db`)
    via: Literal["file", "raw"]
    notes: tuple[str, ...]
    written: float = 0.0  # Unix time of the latest write that it may contain; 0 for now
    kind: SnapshotKind = "imported"


def read_file_pieces(path: Path) -> Iterator[bytes]:
    """Yield the content of a file.

    Raises:
        InputError: It can't be read.
    """
    try:
        with path.open("rb") as file:
            yield from iter(partial(file.read, _READ_BYTES), b"")
    except OSError as error:
        raise InputError(
            f"{path} can't be read: {error.strerror}", remedy="correct the path or the file's permissions"
        ) from error


def _build_facts(database: ImportableDatabase, inspection: SnapshotInspection) -> SnapshotSourceFacts:
    """The facts that the database contains; all others are unknown."""
    return SnapshotSourceFacts(
        source=database.source,
        via=database.via,
        etcd_cluster_id="",
        members=(),
        etcd_version=inspection.storage_version,
        raft_term=0,
        raft_index=0,
        revision_min=inspection.revision,
        revision_max=inspection.revision,
        hashkv=inspection.hashkv,
        notes=database.notes,
        written=database.written,
    )


def import_database(
    request: BackupRequest, target: UploadTarget, database: ImportableDatabase, inspection: SnapshotInspection
) -> StoredSnapshot:
    """Store a database, and record that it was opened.

    Args:
        request: What the manifest says about the import, such as its kind.

    Raises:
        InputError: The file could not be read.
        StoreError: No store has it.
    """
    started_at = datetime.now(UTC)  # retention counts the age from the import
    trailer: Literal["required", "optional"] = "required" if database.via == "file" else "optional"
    capture = SnapshotCapture(
        read_file_pieces(database.path),
        database.path.stat().st_size,
        lambda: _build_facts(database, inspection),
        trailer,
    )
    stored = store_snapshot(request, target, capture, new_snapshot_id(started_at), started_at)
    for name, manifest in stored.manifests.items():
        try:
            mark = make_verification_mark(
                manifest, "opened", datetime.now(UTC), contents=inspection.contents, seconds=inspection.seconds
            )
            write_mark(target.stores[name], mark, target.signing_key)
        except StoreError as error:
            stored.failed[name] = error
    return stored


def identify_database_file(path: Path) -> ImportableDatabase:
    """Detect the origin of a plain file, and compare its checksum.

    Raises:
        InputError: The file can't be read, or is no database.
        SnapshotDamaged: The file is a damaged snapshot.
    """
    digest, modified_at = verify_database_file(path), path.stat().st_mtime
    if not digest.has_trailer:
        note = (
            "imported: a copy of member/snap/db, without a checksum and without writes that only the member's "
            "write-ahead log had"
        )
        return ImportableDatabase(path, path.name, "raw", (note,), written=modified_at)
    with BoltFile(path) as file:
        verdict = read_salvage_mark(file)
    if verdict:
        return ImportableDatabase(path, path.name, "file", (describe_salvage(verdict),), modified_at, "salvaged")
    note = "imported: saved by etcdctl; its cluster is unknown"
    return ImportableDatabase(path, path.name, "file", (note,), written=modified_at)


def _damaged_error(message: str, alternative: str = "") -> SnapshotDamaged:
    remedy = f"copy it again from its source, or use another snapshot{alternative}"
    return SnapshotDamaged(message, state=_UNCHANGED_STATE, remedy=remedy)


def verify_database_file(path: Path) -> DatabaseDigest:
    """Read a database file once: its size, its SHA-256, and whether it ends with etcd's own checksum.

    Raises:
        InputError: The file can't be read, or is not an etcd database.
        SnapshotDamaged: It is truncated, or does not match its checksum.
    """
    if detect_file_format(path) != "database":
        raise not_a_database_error(path.name)
    hasher = SnapshotHasher()
    with BoltFile(path):  # first: a large file that is truncated need not be read
        pass
    for piece in read_file_pieces(path):
        hasher.feed(piece)
    digest = hasher.finish()
    if digest.bytes % SECTOR_BYTES not in (0, CHECKSUM_TRAILER_BYTES):
        pages = digest.bytes // SECTOR_BYTES * SECTOR_BYTES
        raise _damaged_error(
            f"{path.name} is truncated or extended: {digest.bytes} bytes is not a valid size for a database",
            f"; if there is none, save a decompressed copy as copy.db, run `truncate -s {pages} copy.db`, and use that",
        )
    if digest.has_trailer and not digest.trailer_matches:
        raise _damaged_error(f"{path.name} is damaged: checksum mismatch")
    return digest
