"""Locks between the processes of this machine. The kernel releases one when its file is closed, or its process ends."""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from tasks.base.local.no_links import open_regular_file
from tasks.base.polling import poll_for


def wait_for_lock(file: BinaryIO) -> None:
    """Lock an open file, however long another process holds it."""
    fcntl.flock(file, fcntl.LOCK_EX)


def try_lock(file: BinaryIO, seconds: float = 0, *, is_shared: bool = False) -> bool:
    """Lock an open file; returns False if another process still holds it after this time."""
    for _ in poll_for(seconds, interval=0.05):
        try:
            fcntl.flock(file, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            continue
        return True
    return False


@contextmanager
def hold_lock_file(path: Path) -> Iterator[None]:
    """Wait for the lock of a file, and hold it during the block. A missing file is created, and stays.

    Raises:
        OSError: It can't be created or opened.
    """
    with open_regular_file(path, create_mode=0o600) as file:
        wait_for_lock(file)
        yield
