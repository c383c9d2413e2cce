"""Transfer a snapshot with limited memory: member -> hash -> zstd -> age -> hash -> stores.

The caller's thread only reads from the source, since Python's gRPC is the slowest part. Two threads process blocks of
about 256 KiB, so that hashlib and zstd run without Python's lock: one hashes and compresses, the other encrypts,
hashes the result and writes it to a file that the stores read. A few blocks wait between the threads.
"""

from __future__ import annotations

import hashlib
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from time import monotonic
from typing import Generic, Literal, TypeVar

from tasks.errors import SnapshotError, StoreError
from tasks.snapshots.backup.fanout import ParallelUploads
from tasks.snapshots.database.contents import DatabaseDigest, SnapshotHasher
from tasks.snapshots.format.age import age_encrypt
from tasks.snapshots.format.codec import SnapshotCodec, make_compressor
from tasks.snapshots.stores.base import ObjectUpload

PIPELINE_BLOCK_BYTES = 256 * 1024
_BETWEEN = 3  # maximum blocks between two threads
_TELL_EVERY = 0.5  # seconds, while waiting


T = TypeVar("T")


class AbortableQueue(Generic[T]):
    """A bounded queue with one producer and one consumer. Either can end it with an error, which both then get.

    Args:
        size: Maximum number of waiting items.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._items: deque[T] = deque()
        self._changed = threading.Condition()
        self._error: BaseException | None = None

    def put(self, item: T, wait: float | None = None) -> bool:
        """Add an item; returns whether there was space within ``wait`` seconds (None: no limit)."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._error or len(self._items) < self._size, wait):
                return False
            if self._error is not None:
                raise self._error
            self._items.append(item)
            self._changed.notify_all()
            return True

    def get(self) -> T:
        """Wait for the next item and take it."""
        with self._changed:
            self._changed.wait_for(lambda: self._items or self._error)
            if self._error is not None:
                raise self._error
            item = self._items.popleft()
            self._changed.notify_all()
            return item

    def fail(self, error: BaseException) -> None:
        """End the queue for both sides; only the first error counts."""
        with self._changed:
            self._error = self._error or error
            self._items.clear()
            self._changed.notify_all()


@dataclass(frozen=True)
class UploadProgress:
    """The progress of a transfer."""

    captured: int  # bytes read from the source
    expected: int | None  # bytes that the source probably has, None if unknown
    sent: int  # encoded bytes that the slowest store has received
    encoded: int
    seconds: float
    capture_finished: bool  # whether the source was read completely, so that the member is free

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
    stored: dict[str, str]  # how each store verified it, see Upload.commit
    failed: dict[str, StoreError]
    held_seconds: float  # how long the source was read
    seconds: float


def stream_snapshot_to_stores(
    pieces: Iterator[bytes],
    codec: SnapshotCodec,
    uploads: Mapping[str, ObjectUpload],
    *,
    progress: Callable[[UploadProgress], None] = lambda _: None,
    stored: Callable[[TransferStats], None] | None = None,
    expected: int | None = None,
    trailer: Literal["required", "optional"] = "required",
) -> TransferStats:
    """Transfer a snapshot to stores.

    Args:
        pieces: The snapshot, in pieces of any size; read in this thread.
        uploads: By the store's name; each is committed or aborted at the end.
        progress: Called in this thread, often: after each block, and while it waits.
        stored: Called in this thread while slow stores are still busy, with the results of the others.
        expected: Bytes to expect, for the progress only.
        trailer: ``required``: a snapshot with a wrong or missing trailer is refused before anything is committed;
            ``optional`` for a copy of a raw database, which has none.

    Raises:
        SnapshotError: The stream ended too early; all uploads were aborted.
        StoreError: Every store failed.
        Exception: Any exception of the source, unchanged; all uploads were aborted.
    """
    run = _Run(codec, uploads, trailer)
    try:
        for block in _blocks(pieces):
            while not run.first.put(block, _TELL_EVERY):
                progress(run.progress(expected))
            run.captured += len(block)
            progress(run.progress(expected))
        released = monotonic()
        run.first.put(None)
        while not run.wait(_TELL_EVERY):
            progress(run.progress(expected))
            if stored and run.encoded_all:
                stored(run.transferred(released))
        progress(run.progress(expected))
        return run.transferred(released)
    except BaseException:
        run.abort()
        raise


class _Run:
    """The threads of one :func:`stream_snapshot_to_stores`."""

    def __init__(
        self, codec: SnapshotCodec, uploads: Mapping[str, ObjectUpload], trailer: Literal["required", "optional"]
    ) -> None:
        self.began = monotonic()
        self.first: AbortableQueue[bytes | None] = AbortableQueue(_BETWEEN)
        self.captured, self.encoded, self.encoded_all = 0, 0, False
        self.fan = ParallelUploads(uploads)
        self._second: AbortableQueue[bytes | None] = AbortableQueue(_BETWEEN)
        self._codec, self._trailer = codec, trailer
        self._digest: DatabaseDigest | None = None
        self._object = hashlib.sha256()
        self._error: BaseException | None = None
        self._threads = [
            threading.Thread(target=self._guarded, args=(work,), name=f"snapshot-{name}", daemon=True)
            for name, work in (("hash", self._hash_and_compress), ("encrypt", self._encrypt_and_store))
        ]
        for thread in self._threads:
            thread.start()

    def wait(self, seconds: float) -> bool:
        """Wait, up to a time limit; returns whether all uploads have ended."""
        self._threads[1].join(seconds)
        if self._error is not None:
            raise self._error
        return not self._threads[1].is_alive() and self.fan.wait(seconds)

    def progress(self, expected: int | None) -> UploadProgress:
        return UploadProgress(
            captured=self.captured,
            expected=expected,
            sent=self.fan.sent,
            encoded=self.encoded,
            seconds=monotonic() - self.began,
            capture_finished=self._digest is not None,
        )

    def transferred(self, released: float) -> TransferStats:
        digest = self._digest
        if digest is None:
            raise SnapshotError("the snapshot was not hashed to its end")
        stored, failed = self.fan.results()
        return TransferStats(
            db_bytes=digest.bytes,
            db_sha256=digest.sha256,
            object_bytes=self.encoded,
            object_sha256=self._sha256(),
            stored=stored,
            failed=failed,
            held_seconds=released - self.began,
            seconds=monotonic() - self.began,
        )

    def abort(self) -> None:
        self._stop(SnapshotError("the backup was interrupted"))
        for thread in self._threads:
            thread.join()
        self.fan.abort()

    def _stop(self, error: BaseException) -> None:
        self.first.fail(error)
        self._second.fail(error)

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised in the thread that waits for this one
            self._error = self._error or error
            self._stop(error)

    def _hash_and_compress(self) -> None:
        check, compressor = SnapshotHasher(), make_compressor(self._codec)
        while (block := self.first.get()) is not None:
            check.feed(block)
            self._second.put(compressor.compress(block) if compressor else block)
        digest = check.finish()
        if not digest.trailer_matches and (self._trailer == "required" or digest.has_trailer):
            raise _cut_off(digest)
        self._digest = digest
        self._second.put(compressor.flush() if compressor else b"")
        self._second.put(None)

    def _encrypt_and_store(self) -> None:
        pieces = iter(self._second.get, None)
        if self._codec.encryption_keys:
            age_encrypt(pieces, self._codec.encryption_keys, self._store)
        else:
            for piece in pieces:
                self._store(piece)
        self.fan.finish(self._sha256())
        self.encoded_all = True

    def _sha256(self) -> str:
        """SHA-256 of the stored data. If the snapshot is stored unchanged, it is hashed only once."""
        return self._digest.sha256 if self._codec.is_passthrough and self._digest else self._object.hexdigest()

    def _store(self, data: bytes) -> None:
        if data:
            if not self._codec.is_passthrough:
                self._object.update(data)
            self.encoded += len(data)
            self.fan.write(data)


def _blocks(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Join pieces of any size into blocks of about 256 KiB."""
    kept: list[bytes] = []
    size = 0
    for piece in pieces:
        kept.append(piece)
        size += len(piece)
        if size >= PIPELINE_BLOCK_BYTES:
            yield kept[0] if len(kept) == 1 else b"".join(kept)
            kept, size = [], 0
    if kept:
        yield b"".join(kept)


def _cut_off(digest: DatabaseDigest) -> SnapshotError:
    why = (
        "checksum mismatch: data was lost or modified in transfer"
        if digest.has_trailer
        else "the stream ended before etcd's checksum"
    )
    return SnapshotError(
        f"the snapshot of {digest.bytes:,} bytes is incomplete: {why}",
        state="no store kept any of it",
        remedy="run the backup again; if it happens again, see the member's log",
    )
