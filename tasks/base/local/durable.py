"""Changes of this machine's files that survive a power cut. All functions raise :class:`OSError`."""

import errno
import os
from pathlib import Path
from typing import BinaryIO

_WRITE_BACK_BYTES = 32 << 20


def rename_durably(source: Path, target: Path, *, replace: bool = True) -> None:
    """Rename a file within its directory. After a power cut, the target is what it was before, or all of the source.

    Args:
        replace: If false, an existing target is kept, and :class:`FileExistsError` is raised.
    """
    descriptor = os.open(source, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)  # the directory may be another user's
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    # Not link(2), which some file systems lack, and after which a kill would leave one file with both names.
    if not replace and os.path.lexists(target):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target))
    source.rename(target)
    fsync_directory(target.parent)


def write_back_early(file: BinaryIO, appended_bytes: int) -> None:
    """Let the kernel start writing a growing file to the disk, so that its final sync has little left to wait for.

    Args:
        appended_bytes: How much was appended since the last call.
    """
    size = file.tell()
    previous_size = size - appended_bytes
    block_start = previous_size - previous_size % _WRITE_BACK_BYTES
    if size - block_start >= _WRITE_BACK_BYTES:
        # For pages that are not on the disk yet, this only starts writing them (mm/fadvise.c) and does not wait.
        os.posix_fadvise(file.fileno(), block_start, size - block_start, os.POSIX_FADV_DONTNEED)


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
