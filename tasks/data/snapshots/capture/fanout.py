"""Send a snapshot to several stores in parallel. Each store has its own thread; a store that fails is dropped."""

import threading
from collections.abc import Callable, Collection, Mapping
from contextvars import copy_context
from time import monotonic

from tasks.base.output.progress import emit
from tasks.data.snapshots.capture.spool import SpoolFile
from tasks.data.snapshots.stores.base import ObjectUpload
from tasks.errors import StoreError, StoreUnavailable, UploadWithheld

#: Seconds without progress after which a store is dropped: a hanging network file system would block the run.
UPLOAD_STALL_SECONDS = 600.0
#: The same if a repair is waiting, and another store has the snapshot.
URGENT_STALL_SECONDS = 20.0
#: Seconds without progress after which the log says which store the run is waiting for.
SLOW_STORE_SECONDS = 10.0
_ABORT_TIMEOUT_SECONDS = 60.0


class DeferredUpload(ObjectUpload):
    """An upload that is started by its first bytes, and so in its store's own thread: starting may hang, too.

    Args:
        start: Starts the upload in the store.
    """

    def __init__(self, start: Callable[[], ObjectUpload]) -> None:
        self._start = start
        self._upload: ObjectUpload | None = None

    @property
    def beat(self) -> float:  # type: ignore[override]
        """See :class:`tasks.data.snapshots.stores.base.ObjectUpload`."""
        return self._upload.beat if self._upload else 0.0

    @property
    def sent(self) -> int:  # type: ignore[override]
        """See :class:`tasks.data.snapshots.stores.base.ObjectUpload`."""
        return self._upload.sent if self._upload else 0

    def write(self, data: bytes) -> None:
        """See :class:`tasks.data.snapshots.stores.base.ObjectUpload`."""
        self._ensure_started().write(data)

    def commit(self, sha256: str) -> str:
        """See :class:`tasks.data.snapshots.stores.base.ObjectUpload`."""
        return self._ensure_started().commit(sha256)

    def abort(self) -> None:
        """See :class:`tasks.data.snapshots.stores.base.ObjectUpload`."""
        if self._upload:
            self._upload.abort()

    def _ensure_started(self) -> ObjectUpload:
        if self._upload is None:
            self._upload = self._start()
        return self._upload


class _StoreWriter:
    """Writes one upload, in its own thread."""

    def __init__(self, name: str, upload: ObjectUpload, spool: SpoolFile) -> None:
        self.name = name
        self.proof = ""  # how the store verified the object; empty until then
        self.error: StoreError | None = None
        self.ended = threading.Event()
        self._abort_requested = threading.Event()
        self._last_data_at = monotonic()  # when the store last got data
        self._is_idle = True  # whether there is no data for it yet
        self._upload, self._spool = upload, spool
        threading.Thread(target=copy_context().run, args=(self._run,), name=f"store-{name}", daemon=True).start()

    @property
    def is_running(self) -> bool:
        return not self.ended.is_set()

    @property
    def sent(self) -> int:
        return self._upload.sent

    @property
    def idle_seconds(self) -> float:
        """Seconds since the store last accepted or returned data; 0 while there is no data for it."""
        return 0.0 if self._is_idle else monotonic() - max(self._last_data_at, self._upload.beat)

    def request_abort(self) -> None:
        """Abort the upload as soon as the store's current call returns."""
        self._abort_requested.set()

    def drop(self, error: StoreError) -> None:
        """Continue without this store, even if its thread hangs."""
        self.error = self.error or error
        self.request_abort()
        self.ended.set()

    def _run(self) -> None:
        try:
            for block in self._spool.read(should_continue=lambda: not self._abort_requested.is_set()):
                self._last_data_at, self._is_idle = monotonic(), False
                self._upload.write(block)
                self._is_idle = True
            if not self._abort_requested.is_set():
                self._last_data_at, self._is_idle = monotonic(), False
                self.proof = self._upload.commit(self._spool.sha256)
        except StoreError as error:
            self.error = self.error or error
        except Exception as error:  # noqa: BLE001 - an error in one store must not affect the others
            self.error = self.error or StoreError(
                f"store {self.name}: {type(error).__name__}: {error}",
                remedy="make sure that the store is reachable and writable, then run again",
            )
        finally:
            if not self.proof:
                self._upload.abort()
            self.ended.set()


class ParallelUploads:
    """The uploads of one snapshot to all its stores.

    Args:
        is_urgent: Whether a repair waits for it: a store that hangs is then dropped soon if another has the snapshot.
    """

    def __init__(self, uploads: Mapping[str, ObjectUpload], *, is_urgent: bool = False) -> None:
        self._is_urgent = is_urgent
        self._spool = SpoolFile()
        self._writers = [_StoreWriter(name, upload, self._spool) for name, upload in uploads.items()]
        self._stall_seconds = UPLOAD_STALL_SECONDS
        self._reported_as_slow = set[str]()

    def write(self, block: bytes) -> None:
        """Add a block for all remaining stores.

        Raises:
            StoreError: No store is left.
            SnapshotError: This machine's disk is full.
        """
        if not self._running_writers():
            raise self._all_failed_error()
        self._spool.append(block)

    def finish(self, sha256: str) -> None:
        """Commit the uploads after the last block."""
        self._spool.finish(sha256)

    def abort(self) -> None:
        """Abort all uploads and wait until they have ended, but not for a store that hangs."""
        for writer in self._writers:
            writer.request_abort()
        deadline = monotonic() + min(_ABORT_TIMEOUT_SECONDS, self._stall_seconds)
        for writer in self._writers:
            writer.ended.wait(max(0.0, deadline - monotonic()))
        self._close_spool_if_unused()

    def wait(self, seconds: float) -> bool:
        """Wait for the stores, up to a time limit; returns whether all have ended, with or without an error."""
        deadline = monotonic() + seconds
        for writer in self._writers:
            writer.ended.wait(max(0.0, deadline - monotonic()))
            self._report_if_slow(writer)
            self._drop_if_stalled(writer)
        self._close_spool_if_unused()
        return not self._running_writers()

    def results(self) -> tuple[dict[str, str], dict[str, StoreError]]:
        """How the completed uploads were verified, and the errors of the others, by the store's name.

        Raises:
            StoreError: Nothing was stored, and no store is left.
        """
        have_all_ended = not self._running_writers()  # first: the last one may succeed in between
        stored = {writer.name: writer.proof for writer in self._writers if writer.proof and writer.error is None}
        if not stored and have_all_ended:
            raise self._all_failed_error()
        return stored, self._errors()

    @property
    def sent(self) -> int:
        """Bytes that the slowest remaining store has received."""
        return min((writer.sent for writer in self._writers if writer.error is None), default=0)

    def _running_writers(self) -> list[_StoreWriter]:
        return [writer for writer in self._writers if writer.is_running]

    def _errors(self) -> dict[str, StoreError]:
        return {writer.name: writer.error for writer in self._writers if writer.error is not None}

    def _close_spool_if_unused(self) -> None:
        if not self._running_writers():
            self._spool.close()

    def _report_if_slow(self, writer: _StoreWriter) -> None:
        if writer.is_running and writer.idle_seconds > SLOW_STORE_SECONDS and writer.name not in self._reported_as_slow:
            self._reported_as_slow.add(writer.name)
            emit("warning", f"store {writer.name} has not responded for {writer.idle_seconds:.0f} s; waiting for it")

    def _drop_if_stalled(self, writer: _StoreWriter) -> None:
        stall_seconds = self._stall_seconds
        if self._is_urgent and any(other.proof for other in self._writers):
            stall_seconds = min(stall_seconds, URGENT_STALL_SECONDS)
        if writer.is_running and writer.idle_seconds > stall_seconds:
            writer.drop(
                StoreUnavailable(
                    f"store {writer.name} has accepted no data for {stall_seconds:.0f} seconds: it hangs",
                    state="the other stores are not affected",
                    remedy=f"check the server or network file system of store {writer.name}",
                )
            )

    def _all_failed_error(self) -> StoreError:
        return all_stores_failed_error(self._errors().values())


def all_stores_failed_error(errors: Collection[StoreError]) -> StoreError:
    """The error if no store has the snapshot."""
    if len(errors) == 1:
        (error,) = errors
        error.state = "there is no new snapshot"
        return error
    error_type = StoreUnavailable if errors and all(error.transient for error in errors) else StoreError
    if any(isinstance(error, UploadWithheld) for error in errors):  # that store alone would have been enough
        error_type = UploadWithheld
    return error_type("no store has the snapshot", state="there is no new snapshot").caused_by(*errors)
