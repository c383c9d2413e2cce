"""Fetch a stored snapshot as a plain database file, and verify all data on the way.

One pass over the data compares the SHA-256 and size of the stored bytes, those of the database, and the trailer that
etcd itself has appended. The file gets its name only if all match, and after it was written to the disk.
"""

import errno
import hashlib
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from tasks.base.config.ownership import is_trusted_user
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.copy_id import CopyId
from tasks.base.local.durable import rename_durably, write_back_early
from tasks.base.local.file_locks import try_lock
from tasks.base.local.incoming_database import IncomingDatabase, announce_database
from tasks.base.local.output_files import check_name_unused
from tasks.base.local.scratch import check_local_disk_space
from tasks.base.messages import Message, Options, offer
from tasks.base.output.progress import ProgressMeter
from tasks.base.output.units import plural, replace_unprintable
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.database.contents import (
    CHECKSUM_TRAILER_BYTES,
    SECTOR_BYTES,
    DatabaseDigest,
    SnapshotHasher,
    append_checksum,
)
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.database.rebuilt_state import RebuiltState
from tasks.data.snapshots.format.age_keys import DecryptionKeys, missing_age_key_remedy
from tasks.data.snapshots.format.codec import decode_snapshot_stream
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.segments.files import ChangeSegment, SegmentContents, read_segment
from tasks.data.snapshots.segments.listing import read_segment_listing
from tasks.data.snapshots.segments.rebuild import replay_changes_to_target, truncate_to_revision
from tasks.data.snapshots.stores.base import PARALLEL_STORE_READS, SnapshotStore
from tasks.data.snapshots.stores.confirmation import FailedReads
from tasks.errors import (
    ChangesUnreadable,
    DecryptionError,
    InputError,
    ManifestError,
    SnapshotDamaged,
    SnapshotError,
    StoreCorrupt,
    StoreError,
    StoreMissing,
    StoreUnavailable,
)
from tasks.machines.parallel import ContextThreadPool

#: Bytes to leave free on the disk, in addition to the database.
_SPARE_DISK_BYTES = 64 << 20
#: Stored bytes of changes to read ahead; decompressed, they need several times as much memory.
_PREFETCH_BYTES = 8 << 20
_OTHER_PATH_REMEDY = "give another path, or move it away"


def download_snapshot(
    entry: CatalogEntry,
    store: SnapshotStore,
    keys: DecryptionKeys | None,
    destination: Path,
    *,
    is_durable: bool = False,
) -> Database:
    """Fetch a snapshot, decrypted and decompressed, to a file that only its owner can read.

    An interruption leaves at most a hidden ``.NAME.part``, which the next fetch overwrites. If the destination already
    is this database, it is unchanged.

    Args:
        entry: The snapshot. If it has a recovery target, the database is rebuilt as of that revision or time.
        keys: The keys that decrypt it; None if there are none.
        destination: The file; its directory must exist.
        is_durable: Whether it has to survive a power cut. A file in a scratch directory need not wait for the disk.

    Raises:
        InputError: The destination can't be written, or has different contents.
        StoreCorrupt: The store has returned, twice, different bytes than were stored there.
        DecryptionError: The key is wrong or missing.
        SnapshotDamaged: The result is not the database that was captured.
        SnapshotError: The disk is full.
        StoreError: The store failed.
        ChangesUnreadable: Stored changes that the recovery target needs can't be read.
        Refused: The snapshot no longer contains the target revision.
    """
    manifest = entry.manifest
    fetched = Database(CopyId(entry.id), destination, entry.as_of, manifest.etcd_version, store=entry.store)
    if entry.recovery_target:  # its checksum is known only afterwards
        if not (destination.is_file() and destination.stat().st_size % SECTOR_BYTES == CHECKSUM_TRAILER_BYTES):
            check_name_unused(destination, _OTHER_PATH_REMEDY)
    elif _is_already_fetched(destination, manifest.db_bytes, manifest.db_sha256, manifest.id):
        digest = DatabaseDigest(manifest.db_bytes, manifest.db_sha256, manifest.has_trailer, manifest.has_trailer)
        return replace(fetched, known_digest=digest)
    partial = _partial_path(destination)
    # An interrupted fetch has left it; it is overwritten.
    leftover_bytes = partial.stat().st_size if partial.is_file() else 0
    try:
        check_local_disk_space(destination.parent, manifest.db_bytes + _SPARE_DISK_BYTES - leftover_bytes)
    except OSError as error:
        raise InputError(
            f"{destination.parent} can't be used: {error.strerror}", remedy="give a path in an existing directory"
        ) from error
    with _open_partial_file(destination) as file, ProgressMeter(f"downloading from {store.name}") as meter:

        def write_database(stream: StoredBytesStream) -> DatabaseDigest:
            with _translate_disk_errors(destination):
                file.seek(0)
                file.truncate()
            announce_database(IncomingDatabase(partial, manifest.db_bytes))
            write = _make_writer(file, is_durable=is_durable)
            return _decode_and_write(manifest, store, keys, write, stream, hashed=not entry.recovery_target)

        fetched = replace(fetched, known_digest=VerifyingSnapshotReader(manifest, store, meter).read(write_database))
        with _translate_disk_errors(destination):
            file.flush()
            if entry.recovery_target:
                fetched = _rebuild_at_target(fetched, partial, entry, entry.recovery_target, store, keys)
            if _is_already_fetched(destination, fetched.digest.bytes, fetched.digest.sha256, fetched.name):
                return fetched
            if is_durable:
                rename_durably(partial, destination, replace=False)
            else:
                partial.rename(destination)
    return fetched


def _rebuild_at_target(
    fetched: Database,
    path: Path,
    entry: CatalogEntry,
    target: RecoveryTarget,
    store: SnapshotStore,
    keys: DecryptionKeys | None,
) -> Database:
    """Rebuild the file as of the recovery target, and append a new checksum."""
    if entry.segments:
        *segments, last = entry.segments
        try:
            (last_contents,) = _read_segments(entry, (last,), store, keys)
        except ChangesUnreadable:
            deque(_read_segments(entry, segments, store, keys), 0)  # raises if an earlier one is unreadable too
            raise
        earlier_contents = _read_segments(entry, segments, store, keys)
        rebuilt = replay_changes_to_target(path, target, earlier_contents, last_contents, entry.snapshot_time)
    else:
        rebuilt = truncate_to_revision(path, target.revision, entry.missing_state_remedy)
    is_unedited = path.stat().st_size % SECTOR_BYTES == CHECKSUM_TRAILER_BYTES  # an edit removes etcd's checksum
    digest = append_checksum(path)
    if is_unedited:
        _check_database_digest(entry.manifest, digest)
    if target.is_latest and digest.sha256 == entry.manifest.db_sha256:
        return fetched
    return replace(
        fetched,
        name=entry.name.at_revision(rebuilt.revision),
        taken_at=rebuilt.time or entry.as_of,
        notes=describe_rebuilt_state(entry, rebuilt),
        known_digest=digest,
        rebuilt=rebuilt,
    )


def _read_segments(
    entry: CatalogEntry, segments: Iterable[ChangeSegment], store: SnapshotStore, keys: DecryptionKeys | None
) -> Iterator[SegmentContents]:
    reached_revision = 0
    for segment, get_result in prefetch_segments(segments, lambda segment: read_segment(segment, store, keys)):
        if segment.until <= reached_revision:  # a larger one had these changes
            continue
        try:
            changes = _prefetched_or_packed_segment(segment, get_result, store, keys)
        except StoreUnavailable:
            raise
        except (SnapshotError, StoreError) as error:
            before = entry.name.at_revision(segment.after) if segment.after > entry.manifest.revision_min else entry.id
            may_be_intact = type(error) is StoreError or isinstance(error, DecryptionError | ManifestError)
            remedy = (error.remedy if may_be_intact else None) or offer("use another store (", Options("--store"), ")")
            raise ChangesUnreadable(
                f"the changes after snapshot {before} can't be used",
                before,
                remedy,
                state="everything before them can be read; nothing was changed",
            ).caused_by(error) from error
        reached_revision = changes.until
        yield changes


def prefetch_segments(
    segments: Iterable[ChangeSegment], read: Callable[[ChangeSegment], SegmentContents]
) -> Iterator[tuple[ChangeSegment, Callable[[], SegmentContents]]]:
    """Read small segments in parallel: those of the last hour are not packed yet, so there are many.

    Yields each segment with a function that returns its changes, or raises what ``read`` has raised.
    """
    queue = deque[tuple[ChangeSegment, Future[SegmentContents]]]()
    with ContextThreadPool(PARALLEL_STORE_READS, thread_name_prefix="changes") as readers:
        for segment in segments:
            while queue and (
                len(queue) == PARALLEL_STORE_READS
                or sum(queued.bytes for queued, _ in queue) + segment.bytes > _PREFETCH_BYTES
            ):
                first, future = queue.popleft()
                yield first, future.result
            queue.append((segment, readers.submit(read, segment)))
        yield from ((queued, future.result) for queued, future in queue)


def _prefetched_or_packed_segment(
    segment: ChangeSegment, get_result: Callable[[], SegmentContents], store: SnapshotStore, keys: DecryptionKeys | None
) -> SegmentContents:
    """The result of reading a segment; if it was packed since the listing, read the pack."""
    try:
        return get_result()
    except StoreMissing:
        for candidate in read_segment_listing(store, segment.trusted).segments:
            if (
                candidate.lineage == segment.lineage
                and candidate.after <= segment.after
                and segment.until <= candidate.until
            ):
                return read_segment(candidate, store, keys)
        raise


class VerifyingSnapshotReader:
    """Reads a snapshot's stored bytes, again if need be: see :mod:`tasks.data.snapshots.stores.confirmation`."""

    def __init__(self, manifest: Manifest, store: SnapshotStore, meter: ProgressMeter) -> None:
        self._manifest, self._store, self._meter = manifest, store, meter

    def read[T](self, use: Callable[[StoredBytesStream], T]) -> T:
        """Pass the bytes to a function that verifies them, and return its result. It is called once for each read.

        Raises:
            StoreCorrupt: Two complete reads have returned the same wrong bytes.
            StoreUnavailable: The store does not respond, or no two complete reads agree.
        """
        failed_reads = FailedReads(self._store, self._manifest.object)
        while True:
            stream = StoredBytesStream(self._manifest, self._store, self._meter)
            try:
                return use(stream)
            except StoreError:
                if stream.is_failure_final(failed_reads):
                    raise

    def verify_against_manifest(self) -> DatabaseDigest:
        """Compare all bytes with the manifest, and return their digest. Raises what :meth:`read` does."""
        return self.read(StoredBytesStream.verify_against_manifest)


class StoredBytesStream:
    """One read of a snapshot's stored bytes, which counts and hashes them."""

    def __init__(self, manifest: Manifest, store: SnapshotStore, meter: ProgressMeter) -> None:
        self._manifest = manifest
        self._store = store
        self._meter = meter
        self._hasher = SnapshotHasher()
        self._read_bytes = 0
        self._chunks = store.read(manifest.object)
        self._error: StoreError | None = None
        self._wrong_digest: DatabaseDigest | None = None

    def __iter__(self) -> Iterator[bytes]:
        try:
            for chunk in self._chunks:
                self._hasher.feed(chunk)
                self._read_bytes += len(chunk)
                self._meter.update(self._read_bytes, self._manifest.object_bytes)
                yield chunk
        except StoreError as error:
            self._error = error
            raise

    def is_failure_final(self, failed_reads: FailedReads) -> bool:
        """After an error: whether another read would change nothing. That includes errors of a copy's target."""
        if self._error:
            return failed_reads.confirm_error(self._error)
        if self._wrong_digest:
            return failed_reads.confirm_content(self._wrong_digest.bytes, self._wrong_digest.sha256)
        return True

    def verify_against_manifest(self) -> DatabaseDigest:
        """Read the rest, and compare all bytes with the manifest; returns their digest.

        Raises:
            StoreCorrupt: They differ.
        """
        for _ in self:
            pass
        if self._error:
            raise self._error
        manifest, digest = self._manifest, self._hasher.finish()
        if (digest.bytes, digest.sha256) == (manifest.object_bytes, manifest.object_sha256):
            return digest
        self._wrong_digest = digest
        damage = "truncated" if self._read_bytes < manifest.object_bytes else "longer than the original"
        if self._read_bytes == manifest.object_bytes:
            damage = "modified, by a failing disk or on purpose"
        raise StoreCorrupt(
            f"the data in {self._store.name} is {damage}: {self._read_bytes} bytes with SHA-256 "
            f"{digest.sha256[:12]}..., expected {manifest.object_bytes} bytes with "
            f"{manifest.object_sha256[:12]}...",
            state="this copy of the snapshot is unusable",
            remedy="use another snapshot, or this one from another store; verify the others in this store",
        )


def _make_writer(file: BinaryIO, *, is_durable: bool) -> Callable[[bytes], None]:
    def write(chunk: bytes) -> None:
        with _translate_disk_errors(Path(file.name)):
            file.write(chunk)
            if is_durable:
                write_back_early(file, len(chunk))

    return write


def _decode_and_write(
    manifest: Manifest,
    store: SnapshotStore,
    keys: DecryptionKeys | None,
    write: Callable[[bytes], None],
    stream: StoredBytesStream,
    *,
    hashed: bool,
) -> DatabaseDigest:
    """Write the database, and compare it with the manifest.

    Args:
        hashed: Whether to compare the database's own SHA-256 too, not only that of the stored bytes. If not, the result
            has the SHA-256 in the manifest. A database that is changed afterwards is hashed then, and hashing takes
            half of the time.
    """
    is_stored_as_it_is = (manifest.compression, manifest.encryption) == ("none", "none")  # then one hash is both
    hasher, written_bytes = SnapshotHasher(), 0
    helper_thread = ContextThreadPool(1, thread_name_prefix="fetch")  # takes a chunk while the next one is decoded
    pending: Future[None] | None = None

    def take_chunk(chunk: bytes) -> None:
        nonlocal written_bytes, pending
        written_bytes += len(chunk)
        if written_bytes > manifest.db_bytes:
            raise SnapshotDamaged(
                f"{manifest.id} decompresses to more than the {manifest.db_bytes} bytes captured",
                remedy=Message("use ", offer("another store (", Options("--store"), "), or "), "another snapshot"),
            )
        if pending:
            pending.result()
        if is_stored_as_it_is or not hashed:
            pending = helper_thread.submit(write, chunk)
        else:
            pending = helper_thread.submit(hasher.feed, chunk)
            write(chunk)

    try:
        with helper_thread:
            decode_snapshot_stream(stream, manifest.compression, manifest.encryption, keys, take_chunk)
        if pending:
            pending.result()
    except SnapshotError as error:
        stream.verify_against_manifest()  # if the stored bytes were changed, this error explains more
        raise _decoding_error(error, manifest, store) from error
    stored_digest = stream.verify_against_manifest()
    if is_stored_as_it_is:
        digest = stored_digest
    elif hashed:
        digest = hasher.finish()
    else:
        digest = DatabaseDigest(written_bytes, manifest.db_sha256, has_trailer=True, trailer_matches=True)
    _check_database_digest(manifest, digest)
    return digest


def _decoding_error(error: SnapshotError, manifest: Manifest, store: SnapshotStore) -> SnapshotError:
    """The error for stored bytes that are unchanged, but can't be decoded."""
    state = f"the bytes in {store.name} are unchanged; no file was written"
    if not isinstance(error, DecryptionError):
        return SnapshotDamaged.from_cause(error, state=state, remedy="use another snapshot")
    return DecryptionError.from_cause(error, state=state, remedy=missing_age_key_remedy(manifest.recipients))


def _check_database_digest(manifest: Manifest, digest: DatabaseDigest) -> None:
    problem = ""
    if (digest.bytes, digest.sha256) != (manifest.db_bytes, manifest.db_sha256):
        problem = (
            f"differs from the database that was captured ({digest.bytes} bytes, expected {manifest.db_bytes}; "
            "checksum mismatch)"
        )
    elif manifest.has_trailer and not digest.trailer_matches:
        problem = "lacks the SHA-256 that etcd appends"
    if problem:
        raise SnapshotDamaged(
            f"the content of snapshot {manifest.id} {problem}",
            state="no file was written",
            remedy="use another snapshot",
        )


def _is_already_fetched(destination: Path, size_bytes: int, sha256: str, name: str) -> bool:
    """Whether the destination is this database; false if it does not exist. Raises ``InputError`` for another file."""
    if not os.path.lexists(destination):
        return False
    with suppress(PermissionError):
        if destination.is_file() and destination.stat().st_size == size_bytes:
            with destination.open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() == sha256:
                    destination.chmod(0o600)
                    return True
    raise InputError(
        f"{destination} already exists and is not snapshot {name}", state="it is unchanged", remedy=_OTHER_PATH_REMEDY
    )


def _partial_path(destination: Path) -> Path:
    return destination.with_name(f".{destination.name}.part")


@contextmanager
def _open_partial_file(destination: Path) -> Iterator[BinaryIO]:
    """A hidden file next to the destination, locked by one process; removed at the end unless it was renamed."""
    path = _partial_path(destination)
    try:
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
            if not is_trusted_user(os.fstat(descriptor).st_uid):  # its owner could read the snapshot
                os.close(descriptor)
                raise PermissionError(errno.EACCES, "it belongs to another user") from None
    except OSError as error:
        raise InputError(f"could not write {path}: {error.strerror}", remedy="give another path") from error
    with open(path, "wb", opener=lambda *_: descriptor) as file:
        if not try_lock(file):
            raise InputError(f"{path} is being written by another process", remedy="wait for it, or give another path")
        try:
            os.fchmod(file.fileno(), 0o600)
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


def describe_rebuilt_state(entry: CatalogEntry, rebuilt: RebuiltState) -> tuple[str, ...]:
    """Return notes for the operator about a state that was rebuilt for a recovery target; none for a plain snapshot."""
    if entry.recovery_target is None:
        return ()
    origin = (
        f"snapshot {entry.id} and the changes after it" if entry.segments else f"the history in snapshot {entry.id}"
    )
    known_until = RecoveryTarget(time=rebuilt.time)
    state = f"the state at {entry.recovery_target}" if rebuilt.is_time_exact else f"the state at {known_until} or later"
    notes = [f"revision {rebuilt.revision}, {state}, from {origin}"]
    if not rebuilt.is_time_exact:
        consequence = "may be missing" if entry.recovery_target.time else "may be included"
        notes.append(f"the time is approximate: changes after {known_until} have no recorded time, and {consequence}")
    elif entry.recovery_target.is_latest:
        notes.append(
            "it has all key changes up to then, including deletions; to restore an earlier state, give its time: "
            "'at 2026-12-01 14:30 UTC'"
        )
    if not (entry.recovery_target.time or rebuilt.time):
        notes.append(f"its time was not recorded; it is from before {RecoveryTarget(time=entry.manifest.started)}")
    if rebuilt.later_changes_by_prefix:
        prefix_counts = [item for item in rebuilt.later_changes_by_prefix.items() if item[0]]
        most_changed = sorted(prefix_counts, key=lambda item: (-item[1], item[0]))[:3]
        prefixes = ", ".join(
            f"{replace_unprintable(prefix.decode(errors='backslashreplace'))} ({count})"
            for prefix, count in most_changed
        )
        prefix_note = f", mostly in {prefixes}" if prefixes else ""
        notes.append(f"{plural(sum(rebuilt.later_changes_by_prefix.values()), 'key')} changed after that{prefix_note}")
    return tuple(notes)
