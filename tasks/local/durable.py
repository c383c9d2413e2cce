"""Changes of this machine's files that survive a power cut. All functions raise :class:`OSError`."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

_BACKGROUND_SYNC_INTERVAL_SECONDS = 0.5


def rename_durably(source: Path, target: Path) -> None:
    """Rename a file within its directory. After a power cut, the target is what it was before, or all of the source."""
    descriptor = os.open(source, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)  # the directory may be another user's
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    source.rename(target)
    fsync_directory(target.parent)


@contextmanager
def sync_in_background(file: BinaryIO) -> Iterator[Callable[[], None]]:
    """Sync a large file while the block writes it, so that its final sync has little left to wait for.

    Yields:
        A function to call after the block. It raises the error of a sync, which the kernel reports only once.
    """
    has_ended = threading.Event()

    def keep_syncing() -> None:
        while not has_ended.wait(_BACKGROUND_SYNC_INTERVAL_SECONDS):
            os.fsync(file.fileno())

    with ThreadPoolExecutor(1, thread_name_prefix="sync") as pool:
        try:
            yield pool.submit(keep_syncing).result
        finally:
            has_ended.set()


def remove_durably(path: Path) -> None:
    """Remove a file, if it exists, so that no power cut brings it back."""
    try:
        path.unlink()
    except FileNotFoundError:
        return
    fsync_directory(path.parent)


def fsync_directory(path: Path) -> None:
    """Sync a directory's entries to the disk. Does nothing on file systems that don't support this, as some of FUSE."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fsync_directory_fd(descriptor)
    finally:
        os.close(descriptor)


def fsync_directory_fd(directory: int) -> None:
    """Like :func:`fsync_directory`, for the descriptor of an open directory."""
    try:
        os.fsync(directory)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
