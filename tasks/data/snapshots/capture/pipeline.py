"""Transfer a snapshot with limited memory: member -> hash -> zstd -> age -> hash -> stores.

The caller's thread only reads from the source, since Python's gRPC is the slowest part. Two threads process blocks of
about 1 MiB, so that hashlib and zstd run without Python's lock: one hashes and compresses, the other encrypts,
hashes the result and writes it to a file that the stores read. A few blocks wait between the threads.
"""

import hashlib
import threading
from collections.abc import Callable, Iterator, Mapping
from contextvars import copy_context
from dataclasses import dataclass
from queue import Full, Queue, ShutDown
from time import monotonic
from typing import Literal

from tasks.base.output.progress import ProgressMeter
from tasks.data.snapshots.capture.fanout import ParallelUploads
from tasks.data.snapshots.database.contents import DatabaseDigest, SnapshotHasher
from tasks.data.snapshots.format.age import age_encrypt
from tasks.data.snapshots.format.codec import SnapshotCodec, make_compressor
from tasks.data.snapshots.stores.base import ObjectUpload
from tasks.errors import SnapshotError, StoreError

#: After each block, a thread waits for Python's lock again; with 256 KiB, a backup takes 6 % longer.
PIPELINE_BLOCK_BYTES = 1024 * 1024
_QUEUE_BLOCKS = 3  # maximum blocks between two threads
_PROGRESS_INTERVAL_SECONDS = 0.5  # seconds, while waiting


@dataclass(frozen=True)
class UploadProgress:
    """The progress of a transfer, ``seconds`` after its start."""

    captured: int  # bytes read from the source
    expected: int | None  # bytes that the source probably has, None if unknown
    sent: int  # encoded bytes that the slowest store has received
    encoded: int  # bytes after compression and encryption
    seconds: float
    capture_finished: bool  # whether the source was read completely, so that the member is free

    @property
    def stored_bytes(self) -> int:
        """Estimated bytes of the source that all stores have."""
        return int(self.captured * min(1.0, self.sent / self.encoded)) if self.encoded else 0

    @property
    def bytes_per_second(self) -> float:
        """Bytes per second from the source, on average."""
        return self.captured / self.seconds if self.seconds else 0.0

    @property
    def remaining_seconds(self) -> float | None:
        """Estimated seconds until the source is read completely, None if unknown."""
        if self.capture_finished:
            return 0.0
        if not self.expected or self.bytes_per_second <= 0:
            return None
        return max(0, self.expected - self.captured) / self.bytes_per_second


@dataclass(frozen=True)
class TransferStats:
    """The result of a transfer. Without a manifest, the stored data is not a snapshot yet."""

    db_bytes: int
    db_sha256: str
    object_bytes: int
    object_sha256: str
    stored: dict[str, str]  # how each store has verified it, by its name; see ObjectUpload.commit
    failed: dict[str, StoreError]
    held_seconds: float  # how long the source was read; the member can't free pages meanwhile
    seconds: float


def stream_snapshot_to_stores(
    pieces: Iterator[bytes],
    codec: SnapshotCodec,
    uploads: Mapping[str, ObjectUpload],
    *,
    on_progress: Callable[[UploadProgress], None] = lambda _: None,
    on_stored: Callable[[TransferStats], None] | None = None,
    expected_bytes: int | None = None,
    trailer: Literal["required", "optional"] = "required",
    is_urgent: bool = False,
) -> TransferStats:
    """Transfer a snapshot to stores.

    Args:
        pieces: The snapshot, in pieces of any size; read in this thread.
        uploads: The uploads, by the store's name; each is committed or aborted at the end.
        on_progress: Called in this thread, often: after each block, and while it waits.
        on_stored: Called in this thread while slow stores are still busy, with the results of the others.
        expected_bytes: Bytes to expect, for the progress only.
        trailer: ``required``: a snapshot with a wrong or missing trailer is refused before anything is committed;
            ``optional`` for a copy of a raw database, which has none.
        is_urgent: See :class:`tasks.data.snapshots.capture.fanout.ParallelUploads`.

    Raises:
        SnapshotError: The stream ended too early; all uploads were aborted.
        StoreError: Every store failed.
        Exception: Any exception of the source, unchanged; all uploads were aborted.
    """
    transfer = _Transfer(codec, ParallelUploads(uploads, is_urgent=is_urgent), trailer)
    meter = ProgressMeter("uploading snapshot")

    def report_progress() -> None:
        progress = transfer.progress(expected_bytes)
        meter.update(progress.stored_bytes, progress.captured if progress.capture_finished else progress.expected)
        on_progress(progress)

    try:
        for block in _join_into_blocks(pieces):
            transfer.add(block, report_progress)
            transfer.captured += len(block)
            report_progress()
        released_at = monotonic()
        transfer.add(None, report_progress)
        while not transfer.wait(_PROGRESS_INTERVAL_SECONDS):
            report_progress()
            if on_stored and transfer.is_encoded:
                on_stored(transfer.transferred(released_at))
        report_progress()
        return transfer.transferred(released_at)
    except BaseException:
        transfer.abort()
        raise
    finally:
        meter.close()


class _Transfer:
    """The threads of one :func:`stream_snapshot_to_stores`."""

    def __init__(
        self, codec: SnapshotCodec, uploads: ParallelUploads, trailer: Literal["required", "optional"]
    ) -> None:
        self.started = monotonic()
        self._raw_blocks = Queue[bytes | None](_QUEUE_BLOCKS)
        self.captured, self.encoded, self.is_encoded = 0, 0, False
        self.uploads = uploads
        self._compressed_blocks = Queue[bytes | None](_QUEUE_BLOCKS)
        self._codec, self._trailer = codec, trailer
        self._digest: DatabaseDigest | None = None
        self._object_hash = hashlib.sha256()
        self._error: BaseException | None = None
        self._threads = [
            threading.Thread(
                target=copy_context().run, args=(self._run_or_stop_all, work), name=f"snapshot-{name}", daemon=True
            )
            for name, work in (("hash", self._hash_and_compress), ("encrypt", self._encrypt_and_store))
        ]
        for thread in self._threads:
            thread.start()

    def add(self, block: bytes | None, while_waiting: Callable[[], None]) -> None:
        """Pass on a block, or None after the last; raises the error of a thread that has failed."""
        while self._error is None:
            try:
                return self._raw_blocks.put(block, timeout=_PROGRESS_INTERVAL_SECONDS)
            except Full, ShutDown:
                while_waiting()
        raise self._error

    def wait(self, seconds: float) -> bool:
        """Wait, up to a time limit; returns whether all uploads have ended."""
        self._threads[1].join(seconds)
        if self._error is not None:
            raise self._error
        return not self._threads[1].is_alive() and self.uploads.wait(seconds)

    def progress(self, expected: int | None) -> UploadProgress:
        return UploadProgress(
            captured=self.captured,
            expected=expected,
            sent=self.uploads.sent,
            encoded=self.encoded,
            seconds=monotonic() - self.started,
            capture_finished=self._digest is not None,
        )

    def transferred(self, released_at: float) -> TransferStats:
        digest = self._digest
        if digest is None:
            raise SnapshotError("the snapshot was not hashed to its end")
        stored, failed = self.uploads.results()
        return TransferStats(
            db_bytes=digest.bytes,
            db_sha256=digest.sha256,
            object_bytes=self.encoded,
            object_sha256=self._object_sha256(),
            stored=stored,
            failed=failed,
            held_seconds=released_at - self.started,
            seconds=monotonic() - self.started,
        )

    def abort(self) -> None:
        self._stop(SnapshotError("the backup was interrupted"))
        for thread in self._threads:
            thread.join()
        self.uploads.abort()

    def _stop(self, error: BaseException) -> None:
        self._error = self._error or error  # first: the other threads then fail with ShutDown
        self._raw_blocks.shutdown(immediate=True)
        self._compressed_blocks.shutdown(immediate=True)

    def _run_or_stop_all(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised in the thread that waits for this one
            self._stop(error)

    def _hash_and_compress(self) -> None:
        hasher, compressor = SnapshotHasher(), make_compressor(self._codec)
        while (block := self._raw_blocks.get()) is not None:
            hasher.feed(block)
            self._compressed_blocks.put(compressor.compress(block) if compressor else block)
        digest = hasher.finish()
        if not digest.trailer_matches and (self._trailer == "required" or digest.has_trailer):
            raise incomplete_snapshot_error(digest)
        self._digest = digest
        self._compressed_blocks.put(compressor.flush() if compressor else b"")
        self._compressed_blocks.put(None)

    def _encrypt_and_store(self) -> None:
        pieces = iter(self._compressed_blocks.get, None)
        if self._codec.encryption_keys:
            age_encrypt(pieces, self._codec.encryption_keys, self._store)
        else:
            for piece in pieces:
                self._store(piece)
        self.uploads.finish(self._object_sha256())
        self.is_encoded = True

    def _object_sha256(self) -> str:
        """SHA-256 of the stored data. If the snapshot is stored unchanged, it is hashed only once."""
        return self._digest.sha256 if self._codec.is_passthrough and self._digest else self._object_hash.hexdigest()

    def _store(self, data: bytes) -> None:
        if data:
            if not self._codec.is_passthrough:
                self._object_hash.update(data)
            self.encoded += len(data)
            self.uploads.write(data)


def _join_into_blocks(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Join pieces of any size into blocks of about 1 MiB."""
    buffered: list[bytes] = []
    size = 0
    for piece in pieces:
        buffered.append(piece)
        size += len(piece)
        if size >= PIPELINE_BLOCK_BYTES:
            yield buffered[0] if len(buffered) == 1 else b"".join(buffered)
            buffered, size = [], 0
    if buffered:
        yield b"".join(buffered)


def incomplete_snapshot_error(digest: DatabaseDigest) -> SnapshotError:
    """The error for a snapshot from a member that lacks etcd's checksum, or does not match it."""
    reason = (
        "checksum mismatch: data was lost or modified in transfer"
        if digest.has_trailer
        else "the stream ended before etcd's checksum"
    )
    return SnapshotError(
        f"the snapshot of {digest.bytes:,} bytes is incomplete: {reason}",
        state="no store kept any of it",
        remedy="run again; if it happens again, see the member's log",
    )
