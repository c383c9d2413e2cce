"""Buffer a snapshot on the worker's disk on its way to the stores.

etcd keeps a read transaction open while a snapshot is read, and can't reuse freed pages meanwhile: a slow store would
make the live database grow. So the member is read as fast as the disk can write, and each store reads the file at its
own speed. The file contains what will be stored, so it is encrypted if encryption is on.

It has no name, so the kernel removes it when the process ends for any reason.
"""

import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from typing import IO

from tasks.base.local.scratch import get_scratch_parent
from tasks.errors import SnapshotError

_READ_BYTES = 1 << 20


class SpoolFile:
    """A file in TMPDIR or /var/tmp that one thread appends to and several read from the start, at their own speed."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._changed = threading.Condition()
        self._length = 0
        self._complete = False
        self.sha256 = ""

    def append(self, block: bytes) -> None:
        """Add bytes.

        Raises:
            SnapshotError: The disk is full or broken.
        """
        directory = get_scratch_parent()
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115 - closed by close()
            view = memoryview(block)
            while view:
                view = view[os.pwrite(self._file.fileno(), view, self._length + len(block) - len(view)) :]
        except OSError as error:
            raise SnapshotError(
                f"the snapshot can't be buffered in {directory} on this machine: {error.strerror}",
                state="there is no new snapshot",
                remedy="free up disk space there, or set TMPDIR to a directory with more; then run again",
            ) from error
        with self._changed:
            self._length += len(block)
            self._changed.notify_all()

    def finish(self, sha256: str = "") -> None:
        """Mark the file as complete."""
        with self._changed:
            self.sha256, self._complete = sha256, True
            self._changed.notify_all()

    def read(self, should_continue: Callable[[], bool]) -> Iterator[bytes]:
        """Yield all bytes, including those that are still to be appended.

        Args:
            should_continue: Called before each piece, and while there is nothing to read; False ends the read.
        """
        position = 0
        while should_continue():
            with self._changed:
                while position == self._length and not self._complete and should_continue():
                    self._changed.wait(0.2)
                available = self._length - position
            if not available or self._file is None:
                return
            data = os.pread(self._file.fileno(), min(_READ_BYTES, available), position)
            position += len(data)
            yield data

    def close(self) -> None:
        """Free the disk space."""
        if self._file is not None:
            self._file.close()
