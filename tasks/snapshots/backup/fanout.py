"""Send a snapshot to several stores in parallel. Each store has its own thread; a store that fails is dropped."""

from __future__ import annotations

import threading
from collections.abc import Collection, Mapping
from time import monotonic

from tasks.errors import StoreError, StoreUnavailable
from tasks.snapshots.backup.spool import SpoolFile
from tasks.snapshots.stores.base import ObjectUpload

#: Seconds without progress after which a store is dropped: a hanging network file system would block the run.
UPLOAD_STALL_SECONDS = 600.0
_ABORT = 60.0


class _Feeder:
    """Writes one upload, in its own thread."""

    def __init__(self, name: str, upload: ObjectUpload, file: SpoolFile) -> None:
        self.name = name
        self.proof = ""  # how the store verified the object; empty until then
        self.error: StoreError | None = None
        self.over = threading.Event()
        self._unwanted = threading.Event()
        self._beat = monotonic()  # when the store last got data
        self._idle = True  # whether there is no data for it yet
        self._upload, self._file = upload, file
        threading.Thread(target=self._run, name=f"store-{name}", daemon=True).start()

    @property
    def live(self) -> bool:
        return not self.over.is_set()

    @property
    def sent(self) -> int:
        return self._upload.sent

    @property
    def silent(self) -> float:
        """Seconds since the store last accepted or returned data; 0 while there is no data for it."""
        return 0.0 if self._idle else monotonic() - max(self._beat, self._upload.beat)

    def end(self) -> None:
        """Abort the upload as soon as the store's current call returns."""
        self._unwanted.set()

    def drop(self, error: StoreError) -> None:
        """Continue without this store, even if its thread hangs."""
        self.error = self.error or error
        self.end()
        self.over.set()

    def _run(self) -> None:
        try:
            for block in self._file.read(going_on=lambda: not self._unwanted.is_set()):
                self._beat, self._idle = monotonic(), False
                self._upload.write(block)
                self._idle = True
            if not self._unwanted.is_set():
                self._beat, self._idle = monotonic(), False
                self.proof = self._upload.commit(self._file.sha256)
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
            self.over.set()


class ParallelUploads:
    """The uploads of one snapshot to all its stores."""

    def __init__(self, uploads: Mapping[str, ObjectUpload]) -> None:
        self._file = SpoolFile()
        self._feeders = [_Feeder(name, upload, self._file) for name, upload in uploads.items()]
        self._stalled = UPLOAD_STALL_SECONDS

    def write(self, block: bytes) -> None:
        """Add a block for all remaining stores.

        Raises:
            StoreError: No store is left.
            SnapshotError: This machine's disk is full.
        """
        if not self._live():
            raise self._all_failed()
        self._file.append(block)

    def finish(self, sha256: str) -> None:
        """Commit the uploads after the last block."""
        self._file.finish(sha256)

    def abort(self) -> None:
        """Abort all uploads and wait until they have ended, but not for a store that hangs."""
        for feeder in self._feeders:
            feeder.end()
        deadline = monotonic() + min(_ABORT, self._stalled)
        for feeder in self._feeders:
            feeder.over.wait(max(0.0, deadline - monotonic()))
        self._close_file()

    def wait(self, seconds: float) -> bool:
        """Wait for the stores, up to a time limit; returns whether all have ended, with or without an error."""
        deadline = monotonic() + seconds
        for feeder in self._feeders:
            feeder.over.wait(max(0.0, deadline - monotonic()))
            self._drop_if_stalled(feeder)
        self._close_file()
        return not self._live()

    def results(self) -> tuple[dict[str, str], dict[str, StoreError]]:
        """How the completed uploads were verified, and the errors of the others, by the store's name.

        Raises:
            StoreError: Nothing was stored, and no store is left.
        """
        stored = {feeder.name: feeder.proof for feeder in self._feeders if feeder.proof and feeder.error is None}
        if not stored and not self._live():
            raise self._all_failed()
        return stored, self._failed()

    @property
    def sent(self) -> int:
        """Bytes that the slowest remaining store has received."""
        return min((feeder.sent for feeder in self._feeders if feeder.error is None), default=0)

    def _live(self) -> list[_Feeder]:
        return [feeder for feeder in self._feeders if feeder.live]

    def _failed(self) -> dict[str, StoreError]:
        return {feeder.name: feeder.error for feeder in self._feeders if feeder.error is not None}

    def _close_file(self) -> None:
        if not self._live():
            self._file.close()

    def _drop_if_stalled(self, feeder: _Feeder) -> None:
        if feeder.live and feeder.silent > self._stalled:
            feeder.drop(
                StoreUnavailable(
                    f"store {feeder.name} has accepted no data for {self._stalled:.0f} seconds: it hangs",
                    state="the other stores are not affected",
                    remedy=f"check the server or network file system of store {feeder.name}",
                )
            )

    def _all_failed(self) -> StoreError:
        return all_stores_failed_error(self._failed().values())


def all_stores_failed_error(failed: Collection[StoreError]) -> StoreError:
    """The error if no store has the snapshot."""
    if len(failed) == 1:
        (error,) = failed
        error.state = "there is no new snapshot"
        return error
    kind = StoreUnavailable if failed and all(error.transient for error in failed) else StoreError
    told = "; ".join(error.message for error in failed)
    remedy = "; ".join(dict.fromkeys(error.remedy for error in failed if error.remedy))
    return kind(f"no store has the snapshot: {told}", state="there is no new snapshot", remedy=remedy)
