"""Fetch a stored snapshot as a plain database file, or copy it to another store; all data is verified meanwhile.

One pass over the data compares the SHA-256 and size of the stored bytes, those of the database, and the trailer that
etcd itself has appended. The file gets its name only if all match, and after it was written to the disk.

A copy is identical byte for byte, including the signed manifest: copying needs no private key, and the copy can be
trusted like the original. Only what a trusted key signed is copied. The manifest does not show how the *target* store
verified the data: that is recorded in a mark, if the signing key is available. So the copy of an opened snapshot counts
as opened.

Each store has its own retention: the next prune there removes a copy that no rule keeps, unless it is pinned. Active
pins are copied too.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

from tasks.config.commands import format_command
from tasks.errors import (
    ChangesUnreadable,
    DecryptionError,
    InputError,
    ManifestError,
    SnapshotDamaged,
    SnapshotError,
    StoreConflict,
    StoreCorrupt,
    StoreError,
    StoreMissing,
    StoreUnavailable,
)
from tasks.pki.state_dir import fsync_directory
from tasks.snapshots.catalog.listing import PARALLEL_STORE_READS, Catalog, CatalogEntry
from tasks.snapshots.catalog.recovery_bundle import MAX_BUNDLE_BYTES, check_bundle_checksum, recovery_bundle_key
from tasks.snapshots.catalog.recovery_target import RebuiltState, RecoveryTarget
from tasks.snapshots.catalog.segments import MAX_SEGMENT_BYTES as SEGMENT_BYTES
from tasks.snapshots.catalog.segments import ChangeSegment, SegmentContents, list_segments, read_segment
from tasks.snapshots.catalog.sidecars import (
    VERIFICATION_LEVELS,
    VerificationLevel,
    make_verification_sidecar,
    sidecar_key,
    write_sidecar,
)
from tasks.snapshots.database.contents import DatabaseDigest, SnapshotHasher, append_checksum, check_local_disk_space
from tasks.snapshots.download.rebuild import replay_changes_to_target, truncate_to_revision
from tasks.snapshots.format.age_keys import DecryptionKeys, missing_age_key_remedy
from tasks.snapshots.format.codec import decode_snapshot_stream
from tasks.snapshots.format.manifest import Manifest, manifest_from_json, manifest_key
from tasks.snapshots.format.signing import SigningKey, verify_signed_json, verify_signed_object
from tasks.snapshots.stores.base import SnapshotStore

#: Called with the number of stored bytes that were read so far, and the total.
DownloadProgressCallback = Callable[[int, int], None]

#: Bytes to leave free on the disk, in addition to the database.
_SPARE = 64 << 20
#: Stored bytes of changes to read ahead; decompressed, they need several times as much memory.
_AHEAD = 8 << 20


@dataclass(frozen=True)
class FetchedSnapshot:
    """A verified database file."""

    path: Path
    bytes: int
    sha256: str
    has_trailer: bool  # whether it ends with etcd's own SHA-256; false for a copy of `member/snap/db`
    name: str  # the snapshot's id; `ID@REVISION` for a state other than its own
    # Details of that other state; None for the snapshot's own, also if nothing has changed since
    rebuilt: RebuiltState | None = None


def download_snapshot(
    entry: CatalogEntry,
    store: SnapshotStore,
    keys: DecryptionKeys | None,
    destination: Path,
    progress: DownloadProgressCallback | None = None,
) -> FetchedSnapshot:
    """Fetch a snapshot, decrypted and decompressed, to a file that only its owner can read.

    An interruption leaves at most a hidden ``.NAME.part``, which the next fetch overwrites. If the destination already
    is this database, it is unchanged.

    Args:
        destination: The file; its directory must exist.

    Raises:
        InputError: The destination can't be written, or has different contents.
        StoreCorrupt: The store returned different bytes than were stored there.
        DecryptionError: The key is wrong or missing.
        SnapshotDamaged: The result is not the database that was captured.
        SnapshotError: The disk is full.
        StoreError: The store failed.
    """
    manifest = entry.manifest
    present = _present(entry, destination)
    if present:
        return present
    part = _part_path(destination)
    left = part.stat().st_size if part.is_file() else 0  # by an interrupted fetch; it is overwritten
    try:
        check_local_disk_space(destination.parent, manifest.db_bytes + _SPARE - left)
    except OSError as error:
        raise InputError(
            f"{destination.parent} can't be used: {error.strerror}", remedy="give a path in an existing directory"
        ) from error
    with _part(destination) as file:
        found = _decoded(manifest, store, keys, file, progress, hashed=not entry.recovery_target)
        fetched = FetchedSnapshot(destination, found.bytes, found.sha256, found.has_trailer, manifest.id)
        with _translate_disk_errors(destination):
            file.flush()
            if entry.recovery_target:
                fetched = _at_moment(fetched, _part_path(destination), entry, entry.recovery_target, store, keys)
            os.fsync(file.fileno())
            _part_path(destination).replace(destination)
            fsync_directory(destination.parent)
    return fetched


def _at_moment(
    fetched: FetchedSnapshot,
    path: Path,
    entry: CatalogEntry,
    moment: RecoveryTarget,
    store: SnapshotStore,
    keys: DecryptionKeys | None,
) -> FetchedSnapshot:
    """Rebuild the file as of another moment, with a new checksum."""
    if entry.segments:
        *segments, last = entry.segments
        try:
            (newest,) = _changes(entry, (last,), store, keys)
        except ChangesUnreadable:
            deque(_changes(entry, segments, store, keys), 0)  # raises if an earlier one is unreadable too
            raise
        rebuilt = replay_changes_to_target(path, moment, _changes(entry, segments, store, keys), newest)
    else:
        rebuilt = truncate_to_revision(path, moment.revision, entry.missing_state_remedy)
    sealed = append_checksum(path)
    if moment.is_latest and sealed.sha256 == entry.manifest.db_sha256:
        return fetched
    name = f"{entry.id}@{rebuilt.revision}"
    return FetchedSnapshot(fetched.path, sealed.bytes, sealed.sha256, True, name, rebuilt)


def _changes(
    entry: CatalogEntry, segments: Iterable[ChangeSegment], store: SnapshotStore, keys: DecryptionKeys | None
) -> Iterator[SegmentContents]:
    reached = 0
    for segment, result in prefetch_segments(segments, lambda one: read_segment(one, store, keys)):
        if segment.until <= reached:  # a larger one had these changes
            continue
        try:
            changes = _read_changes(segment, result, store, keys)
        except StoreUnavailable:
            raise
        except (SnapshotError, StoreError) as error:
            before = f"{entry.id}@{segment.after}" if segment.after > entry.manifest.revision_min else entry.id
            intact = type(error) is StoreError or isinstance(error, DecryptionError | ManifestError)
            other = (error.remedy if intact else None) or "use another store (--store)"
            raise ChangesUnreadable(
                f"the changes after snapshot {before} can't be used: {error.message}",
                before,
                other,
                state="everything before them can be read; nothing was changed",
            ) from error
        reached = changes.until
        yield changes


def prefetch_segments(
    segments: Iterable[ChangeSegment], read: Callable[[ChangeSegment], SegmentContents]
) -> Iterator[tuple[ChangeSegment, Callable[[], SegmentContents]]]:
    """Read small segments in parallel: on a worker without the secret key they are never merged, so there are many.

    Yields each segment with a function that returns its changes, or raises what ``read`` has raised.
    """
    ahead = deque[tuple[ChangeSegment, Future[SegmentContents]]]()
    with ThreadPoolExecutor(PARALLEL_STORE_READS, thread_name_prefix="changes") as readers:
        for segment in segments:
            while ahead and (
                len(ahead) == PARALLEL_STORE_READS or sum(one.bytes for one, _ in ahead) + segment.bytes > _AHEAD
            ):
                first, future = ahead.popleft()
                yield first, future.result
            ahead.append((segment, readers.submit(read, segment)))
        yield from ((one, future.result) for one, future in ahead)


def _read_changes(
    segment: ChangeSegment, result: Callable[[], SegmentContents], store: SnapshotStore, keys: DecryptionKeys | None
) -> SegmentContents:
    """The result of reading a segment; if it was merged into a larger one since the listing, read that one."""
    try:
        return result()
    except StoreMissing:
        for one in list_segments(store, segment.trusted):
            if (
                not one.is_untrusted
                and one.lineage == segment.lineage
                and one.after <= segment.after
                and segment.until <= one.until
            ):
                return read_segment(one, store, keys)
        raise


class VerifyingSnapshotReader:
    """Reads a snapshot's stored bytes, and counts and hashes them."""

    def __init__(self, manifest: Manifest, store: SnapshotStore, progress: DownloadProgressCallback | None) -> None:
        self._manifest = manifest
        self._store = store
        self._progress = progress
        self._hash = hashlib.sha256()
        self._bytes = 0
        self._pieces = store.read(manifest.object)

    def __iter__(self) -> Iterator[bytes]:
        for piece in self._pieces:
            self._hash.update(piece)
            self._bytes += len(piece)
            if self._progress:
                self._progress(self._bytes, self._manifest.object_bytes)
            yield piece

    def check_against_manifest(self) -> None:
        """Read the rest, and compare all bytes with the manifest.

        Raises:
            StoreCorrupt: They differ.
        """
        for _ in self:
            pass
        manifest = self._manifest
        if (self._bytes, self._hash.hexdigest()) == (manifest.object_bytes, manifest.object_sha256):
            return
        what = "truncated" if self._bytes < manifest.object_bytes else "longer than the original"
        if self._bytes == manifest.object_bytes:
            what = "modified, by a failing disk or on purpose"
        raise StoreCorrupt(
            f"the data in {self._store.name} is {what}: {self._bytes} bytes with SHA-256 "
            f"{self._hash.hexdigest()[:12]}..., expected {manifest.object_bytes} bytes with "
            f"{manifest.object_sha256[:12]}...",
            state="this copy of the snapshot is unusable",
            remedy="use another snapshot, or this one from another store; verify the others in this store",
        )


def _decoded(
    manifest: Manifest,
    store: SnapshotStore,
    keys: DecryptionKeys | None,
    file: BinaryIO,
    progress: DownloadProgressCallback | None,
    *,
    hashed: bool,
) -> DatabaseDigest:
    """Write the database to the file, and compare it with the manifest.

    Args:
        hashed: Whether to compare the database's own SHA-256 too, not only that of the stored bytes. If not, the result
            has the SHA-256 in the manifest. A database that is changed afterwards is hashed then, and hashing takes
            half of the time.
    """
    pieces = VerifyingSnapshotReader(manifest, store, progress)
    check, count = SnapshotHasher(), 0

    def write(piece: bytes) -> None:
        nonlocal count
        count += len(piece)
        if count > manifest.db_bytes:
            raise SnapshotDamaged(
                f"{manifest.id} decompresses to more than the {manifest.db_bytes} bytes captured",
                remedy="use another copy (--store) or another snapshot",
            )
        if hashed:
            check.feed(piece)
        with _translate_disk_errors(Path(file.name)):
            file.write(piece)

    try:
        decode_snapshot_stream(pieces, manifest.compression, manifest.encryption, keys, write)
    except SnapshotError as error:
        pieces.check_against_manifest()  # if the stored bytes were changed, this error explains more
        raise _explained(error, manifest, store) from error
    pieces.check_against_manifest()
    found = (
        check.finish() if hashed else DatabaseDigest(count, manifest.db_sha256, has_trailer=True, trailer_matches=True)
    )
    return _judged(manifest, found)


def _explained(error: SnapshotError, manifest: Manifest, store: SnapshotStore) -> SnapshotError:
    """The error for stored bytes that are unchanged, but can't be decoded."""
    state = f"the bytes in {store.name} are unchanged; no file was written"
    if not isinstance(error, DecryptionError):
        return SnapshotDamaged(error.message, state=state, remedy="use another snapshot")
    return DecryptionError(error.message, state=state, remedy=missing_age_key_remedy(manifest.recipients))


def _judged(manifest: Manifest, found: DatabaseDigest) -> DatabaseDigest:
    wrong = ""
    if (found.bytes, found.sha256) != (manifest.db_bytes, manifest.db_sha256):
        wrong = (
            f"differs from the database that was captured ({found.bytes} bytes, expected {manifest.db_bytes}; "
            "checksum mismatch)"
        )
    elif manifest.via != "raw" and not found.trailer_matches:
        wrong = "lacks the SHA-256 that etcd appends"
    if wrong:
        raise SnapshotDamaged(
            f"the content of snapshot {manifest.id} {wrong}", state="no file was written", remedy="use another snapshot"
        )
    return found


def _present(entry: CatalogEntry, destination: Path) -> FetchedSnapshot | None:
    """The destination, if it already is this database; None if it does not exist."""
    manifest = entry.manifest
    if not destination.exists() and not destination.is_symlink():
        return None
    if not entry.recovery_target and destination.is_file() and destination.stat().st_size == manifest.db_bytes:
        with destination.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        if sha256 == manifest.db_sha256:
            destination.chmod(0o600)
            return FetchedSnapshot(destination, manifest.db_bytes, sha256, manifest.via != "raw", manifest.id)
    raise InputError(
        f"{destination} already exists and is not snapshot {manifest.id}",
        state="it is unchanged",
        remedy="give another path, or move it away",
    )


def _part_path(destination: Path) -> Path:
    return destination.with_name(f".{destination.name}.part")


@contextmanager
def _part(destination: Path) -> Iterator[BinaryIO]:
    """A hidden file next to the destination, locked by one process; removed at the end unless it was renamed."""
    path = _part_path(destination)
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise InputError(f"could not write {path}: {error.strerror}", remedy="give another path") from error
    with open(path, "wb", opener=lambda *_: descriptor) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise InputError(
                f"{path} is being written by another process", remedy="wait for it, or give another path"
            ) from None
        try:
            os.fchmod(file.fileno(), 0o600)
            file.truncate(0)
            yield file
        finally:
            path.unlink(missing_ok=True)


@contextmanager
def _translate_disk_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SnapshotError(
            f"could not write {path}: {error.strerror}",
            state="no file was written",
            remedy="check the disk, then fetch again",
        ) from error


# --- copy -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class CopiedSnapshot:
    """The result of copying a snapshot to another store."""

    snapshot: str
    source: str
    target: str
    bytes: int
    proof: str  # how the target verified the data; empty if it already had the snapshot

    @property
    def there_before(self) -> bool:
        """Whether the target already had the snapshot."""
        return not self.proof


def find_snapshots_to_copy(source: Catalog, target: Catalog) -> list[CatalogEntry]:
    """The valid snapshots that one store has and the other lacks, the oldest first."""
    there = {entry.id for entry in target.entries if not entry.unsound}
    return [entry for entry in reversed(source.entries) if not entry.unsound and entry.id not in there]


def copy_snapshot(
    entry: CatalogEntry,
    source: SnapshotStore,
    target: SnapshotStore,
    there: Catalog,
    key: SigningKey | None,
    now: Callable[[], datetime],
    progress: DownloadProgressCallback | None = None,
) -> CopiedSnapshot:
    """Copy one snapshot, or repair a copy that is known to be damaged.

    The manifest is written last, so an interruption leaves no incomplete snapshot.

    Args:
        key: The key that signs the mark; None if it is not available.

    Raises:
        StoreConflict: The target has a different snapshot with that id.
        StoreCorrupt: The data in the source differs from its manifest, or the data in the target from what was sent.
    """
    manifest, trusted = entry.manifest, there.trusted_keys
    present = _present_copy(entry, there)
    if present and not present.unsound:
        return CopiedSnapshot(entry.id, source.name, target.name, 0, "")
    document = source.get(manifest_key(entry.id))
    if manifest_from_json(verify_signed_json(manifest_key(entry.id), document, trusted)) != manifest:
        raise ManifestError(
            f"the manifest of {entry.id} in {source.name} was replaced since it was read",
            state="nothing was copied",
            remedy="find out what else writes there",
        )
    reading = VerifyingSnapshotReader(manifest, source, progress)
    with target.upload(manifest.object, size_hint=manifest.object_bytes) as upload:
        for piece in reading:
            upload.write(piece)
        reading.check_against_manifest()
        proof = upload.commit(manifest.object_sha256)
    if entry.bundle:
        bundle = source.get(recovery_bundle_key(entry.id), MAX_BUNDLE_BYTES)
        check_bundle_checksum(bundle, manifest.bundle_sha256)
        target.put(recovery_bundle_key(entry.id), bundle)
    for name in entry.verification.pins:  # before the manifest: retention could remove a snapshot without its pins
        where = sidecar_key(entry.id, name)
        with suppress(ManifestError):  # one that no trusted key signed stays where it is
            signed = source.get(where)
            verify_signed_object(where, signed, trusted)
            target.put(where, signed)
    if not present:
        with suppress(StoreConflict):  # ids are unique, so another run has stored it in the meantime
            target.put(manifest_key(entry.id), document, only_new=True)
    if key is not None:
        level: VerificationLevel = max("stored", entry.level, key=VERIFICATION_LEVELS.index)
        mark = make_verification_sidecar(manifest, level, now())
        write_sidecar(
            target, replace(mark, reason=f"copied from {source.name} ({entry.level}), all bytes compared"), key
        )
    return CopiedSnapshot(entry.id, source.name, target.name, manifest.object_bytes, proof)


def copy_signed_objects(source: SnapshotStore, target: SnapshotStore, folder: str, trusted: str | None) -> int:
    """Copy small objects that the target lacks, and count them; only those that a trusted key signed.

    Their names are unique (design rule 49).
    """
    copied = 0
    for _ in range(2):  # continuous-backup may merge some at the same time
        there = {found.key for found in target.list(folder)}
        for found in source.list(folder):
            if found.key not in there:
                with suppress(StoreMissing, ManifestError):
                    data = source.get(found.key, SEGMENT_BYTES)
                    verify_signed_object(found.key, data, trusted)
                    target.put(found.key, data)
                    copied += 1
    return copied


def _present_copy(entry: CatalogEntry, there: Catalog) -> CatalogEntry | None:
    """The same snapshot in the target. Manifests of a backup to both stores differ in notes, end and proof only."""
    found = next((other for other in there.entries if other.id == entry.id), None)
    unreadable = any(one.id == entry.id for one in there.ignored)
    if found is not None:
        ours = entry.manifest
        same = replace(found.manifest, proof=ours.proof, finished=ours.finished, notes=ours.notes) == ours
        if same:
            return found
    if found is None and not unreadable:
        return None
    raise StoreConflict(
        f"store {there.store} has another manifest of {entry.id}",
        state="nothing was copied",
        remedy=f"one of the two is wrong: `{format_command('snapshots show', entry.id)}` shows both; "
        "find out who wrote "
        "them",
    )
