"""Import a snapshot that etcd-flows did not take: open it, then store it, sign it and mark it as imported.

For a file, the facts that a member reports (cluster, members, raft) are unknown; the contents of the database are known
exactly, since it was opened. The signature confirms that etcd-flows opened it, not where it came from: so it has its
own kind and notes, and neither ``latest`` nor retention treat it as a backup of the cluster itself.

Supported files:

* from ``etcdctl snapshot save`` (3.4 to 3.7): the database and its SHA-256, which is compared;
* a copy of a member's ``member/snap/db``: no checksum, and without changes that were only in the write-ahead log.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Literal

from tasks.errors import InputError, SnapshotDamaged, StoreError
from tasks.snapshots.backup.capture import SnapshotCapture, SnapshotSourceFacts
from tasks.snapshots.backup.take_snapshot import BackupRequest, StoredSnapshot, UploadTarget, store_snapshot
from tasks.snapshots.catalog.sidecars import make_verification_sidecar, write_sidecar
from tasks.snapshots.database.bolt_file import BoltFile
from tasks.snapshots.database.contents import CHECKSUM_TRAILER_BYTES, SECTOR_BYTES, DatabaseDigest, SnapshotHasher
from tasks.snapshots.format.manifest import new_snapshot_id
from tasks.snapshots.verify.temporary_member import SnapshotInspection

_PIECE = 1 << 20
_UNTOUCHED = "nothing was changed"


@dataclass(frozen=True)
class ImportableDatabase:
    """An unencrypted database file, and its origin."""

    path: Path
    source: str
    # `file` with etcd's own checksum at its end, `raw` without (a copy of `member/snap/db`)
    via: Literal["file", "raw"]
    notes: tuple[str, ...]
    written: float = 0.0  # Unix time of the latest write that it may contain; 0 for now


def _pieces(path: Path) -> Iterator[bytes]:
    try:
        with path.open("rb") as file:
            yield from iter(partial(file.read, _PIECE), b"")
    except OSError as error:
        raise InputError(
            f"{path} can't be read: {error.strerror}", remedy="correct the path or the file's permissions"
        ) from error


def _facts(plain: ImportableDatabase, opened: SnapshotInspection) -> SnapshotSourceFacts:
    """The facts that the database contains; all others are unknown."""
    return SnapshotSourceFacts(
        source=plain.source,
        via=plain.via,
        etcd_cluster_id="",
        members=(),
        etcd_version=opened.storage_version,
        raft_term=0,
        raft_index=0,
        revision_min=opened.revision,
        revision_max=opened.revision,
        hashkv=opened.hashkv,
        notes=plain.notes,
        written=plain.written,
    )


def import_database(
    order: BackupRequest, into: UploadTarget, plain: ImportableDatabase, opened: SnapshotInspection
) -> StoredSnapshot:
    """Store a database, and record that it was opened.

    Args:
        order: With the kind ``imported``, unless the cluster is known.

    Raises:
        InputError: The file could not be read.
        StoreError: No store has it.
    """
    began = datetime.now(UTC)  # retention counts the age from the import
    trailer: Literal["required", "optional"] = "required" if plain.via == "file" else "optional"
    capture = SnapshotCapture(_pieces(plain.path), plain.path.stat().st_size, lambda: _facts(plain, opened), trailer)
    kept = store_snapshot(order, into, capture, new_snapshot_id(began), began)
    for name, manifest in kept.manifests.items():
        try:
            mark = make_verification_sidecar(
                manifest, "opened", datetime.now(UTC), contents=opened.contents, seconds=opened.seconds
            )
            write_sidecar(into.stores[name], mark, into.signing_key)
        except StoreError as error:
            kept.failed[name] = error
    return kept


# --- foreign ----------------------------------------------------------------------------------------------------------


_MAGIC = (0xED0CDAED).to_bytes(4, "little")  # bbolt's, in both of its first pages (bbolt/internal/common/meta.go)


def identify_database_file(path: Path) -> ImportableDatabase:
    """Detect the format of a file, and compare its checksum.

    Raises:
        InputError: The file can't be read, or is no database.
        SnapshotDamaged: The file is a damaged snapshot.
    """
    found, written = check_database_file(path), path.stat().st_mtime
    if not found.has_trailer:
        note = (
            "imported: a copy of member/snap/db, without a checksum and without writes that only the member's "
            "write-ahead log had"
        )
        return ImportableDatabase(path, path.name, "raw", (note,), written=written)
    note = "imported: saved by etcdctl; its cluster is unknown"
    return ImportableDatabase(path, path.name, "file", (note,), written=written)


def _damaged(what: str, otherwise: str = "") -> SnapshotDamaged:
    remedy = f"copy it again from its source, or use another snapshot{otherwise}"
    return SnapshotDamaged(what, state=_UNTOUCHED, remedy=remedy)


def check_database_file(path: Path) -> DatabaseDigest:
    """Read a database file once: its size, its SHA-256, and whether it ends with etcd's own checksum.

    Raises:
        InputError: The file can't be read, or is not an etcd database.
        SnapshotDamaged: It is truncated, or does not match its checksum.
    """
    check, first = SnapshotHasher(), next(_pieces(path), b"")
    if _MAGIC not in (first[16:20], first[4112:4116]):
        raise InputError(
            f"{path.name} is not an etcd database",
            remedy="use a file from `etcdctl snapshot save`, or a copy of member/snap/db; decrypt or decompress it "
            "first",
        )
    with BoltFile(path):  # first: a large file that is truncated need not be read
        pass
    for piece in _pieces(path):
        check.feed(piece)
    found = check.finish()
    if found.bytes % SECTOR_BYTES not in (0, CHECKSUM_TRAILER_BYTES):
        pages = found.bytes // SECTOR_BYTES * SECTOR_BYTES
        raise _damaged(
            f"{path.name} is truncated or extended: {found.bytes} bytes is not a valid size for a database",
            f"; if there is none, save a decompressed copy as copy.db, run `truncate -s {pages} copy.db`, and use that",
        )
    if found.has_trailer and not found.trailer_matches:
        raise _damaged(f"{path.name} is damaged: checksum mismatch")
    return found
