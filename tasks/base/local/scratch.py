"""The one place for temporary files that may be as large as a database.

A shell removes a scratch directory if this process is killed. In case both end, the directory has a lock that the
kernel then releases, and the next run removes it.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tasks.base.local.file_locks import hold_lock_file, try_lock
from tasks.base.messages import Message, Options, offer
from tasks.base.output.units import format_size
from tasks.errors import InputError, SnapshotError

_SCRATCH_DIR_PREFIX = "etcd-flows-scratch-"
#: Removes a directory when its input ends. Programs that are being killed may still create files there.
_REMOVE_AT_END_OF_INPUT = 'read -r _; for _ in 1 2 3; do rm -rf -- "$1" && break; sleep 1; done'


def get_scratch_parent() -> Path:
    """Return ``$TMPDIR``, or else /var/tmp. Python's default, /tmp, is in memory on many systems."""
    return Path(os.environ.get("TMPDIR") or "/var/tmp").absolute()  # noqa: S108 - all that is made there is private


@contextlib.contextmanager
def local_scratch_directory(parent: Path | None = None, *, needed: int = 0) -> Iterator[Path]:
    """Create a private directory (0700), which is removed when the block ends.

    Args:
        parent: The parent directory; None for :func:`get_scratch_parent`.
        needed: Bytes that must be free there.

    Raises:
        SnapshotError: The directory can't be created, or there is not enough disk space.
    """
    parent_dir = parent or get_scratch_parent()
    try:
        parent_dir.mkdir(parents=True, exist_ok=True)
        remove_abandoned_scratch_dirs(parent_dir)
        scratch_dir = Path(tempfile.mkdtemp(prefix=_SCRATCH_DIR_PREFIX, dir=parent_dir))
    except OSError as error:
        raise SnapshotError(
            f"no directory can be created in {parent_dir}: {error.strerror or error}",
            remedy=Message("set TMPDIR to another directory", offer(", or use ", Options("--scratch"))),
        ) from error
    try:
        with hold_lock_file(scratch_dir / ".lock"):
            check_local_disk_space(parent_dir, needed)
            with _remove_if_killed(scratch_dir):
                yield scratch_dir
    finally:
        shutil.rmtree(scratch_dir, ignore_errors=True)


def check_scratch_option(directory: str) -> None:
    """Refuse a value of ``--scratch`` in which no directory can be created; later, that would look like a failed run.

    Raises:
        InputError: None can be created.
    """
    if not directory:
        return
    try:
        with local_scratch_directory(Path(directory)):
            pass
    except SnapshotError as error:
        raise InputError(
            error.message, remedy=Message("correct ", Options("--scratch"), ", or leave it out")
        ) from error


@contextlib.contextmanager
def _remove_if_killed(directory: Path) -> Iterator[None]:
    """Have a shell remove a directory if this process, or its process group, is killed during the block."""
    with subprocess.Popen(  # noqa: S603 - the script is a constant
        ["/bin/sh", "-c", _REMOVE_AT_END_OF_INPUT, "etcd-flows-cleanup", str(directory.absolute())],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as shell:
        try:
            yield
        finally:
            shell.kill()


def is_in_scratch_directory(file: Path) -> bool:
    """Whether a file is below one of these directories, and so is not the user's own."""
    return any(parent.name.startswith(_SCRATCH_DIR_PREFIX) for parent in file.resolve().parents)


def remove_abandoned_scratch_dirs(parent_dir: Path) -> list[Path]:
    """Remove this user's directories whose process has ended; returns them."""
    removed_dirs = []
    for scratch_dir in parent_dir.glob(f"{_SCRATCH_DIR_PREFIX}*"):
        with contextlib.suppress(OSError, RecursionError):  # an exploited etcd may have left a very deep tree
            if scratch_dir.lstat().st_uid != os.geteuid():
                continue
            with (scratch_dir / ".lock").open("r+b") as lock:
                if try_lock(lock):
                    shutil.rmtree(scratch_dir, ignore_errors=True)
                    removed_dirs.append(scratch_dir)
    return removed_dirs


def check_local_disk_space(directory: Path, needed_bytes: int) -> None:
    """Check that a directory's disk has ``needed_bytes`` bytes free.

    Raises:
        SnapshotError: It has less.
    """
    free = shutil.disk_usage(directory).free
    if free < needed_bytes:
        raise SnapshotError(
            f"{directory} on this machine has {format_size(free)} free, {format_size(needed_bytes)} is needed",
            state="nothing was written there",
            remedy=Message(
                "free up disk space there, or choose a directory on another disk with TMPDIR",
                offer(" or ", Options("--scratch")),
            ),
        )


@contextlib.contextmanager
def translate_write_errors(directory: Path) -> Iterator[None]:
    """Raise a ``SnapshotError`` if the block fails to write a copy of some data in a directory of this machine."""
    try:
        yield
    except OSError as error:
        raise SnapshotError(
            f"could not write a copy of the data in {directory}: {error.strerror}",
            state="the data was only read",
            remedy="free up disk space there, then run again",
        ) from error
