"""Files that a command line names belong to the user who typed it, also if the command runs as the service.

The process then has that user's ids as its saved ones. Without :func:`set_invoking_user`, nothing here has an effect.
"""

import ctypes
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tasks.errors import InputError


class InvokingUser(NamedTuple):
    """The user who has started this command, and the directory in which they did."""

    uid: int
    gid: int
    directory: Path


_user: InvokingUser | None = None


def set_invoking_user(user: InvokingUser) -> None:
    """Say that this process runs for another user."""
    global _user
    _user = user


def runs_for_another_user() -> bool:
    """Whether the files on the command line are another user's than this process's."""
    return _user is not None


def get_invoking_directory() -> Path:
    """Return the directory that default names of files are relative to."""
    return _user.directory if _user else Path()


@contextmanager
def as_invoking_user() -> Iterator[None]:
    """Access files as that user while the block runs, only in this thread (setfsuid(2)). Also a decorator."""
    if _user is None:
        yield
        return
    libc = ctypes.CDLL(None)
    previous_gid, previous_uid = libc.setfsgid(_user.gid), libc.setfsuid(_user.uid)
    try:
        yield
    finally:
        libc.setfsuid(previous_uid)
        libc.setfsgid(previous_gid)


def borrow_input_file(path: Path, scratch: Path) -> Path:
    """Return a path at which this process and its programs can read a file of that user: a copy in ``scratch``.

    Raises:
        InputError: The user can't read it, or there is no space for it.
    """
    if _user is None or os.access(path, os.R_OK):
        return path
    try:
        with as_invoking_user():
            original = path.open("rb")
        copy = Path(tempfile.mkdtemp(prefix="input-", dir=scratch), path.name)
        with original, copy.open("wb") as file:
            shutil.copyfileobj(original, file)
            file.flush()
            os.utime(copy, (os.fstat(original.fileno()).st_mtime,) * 2)
    except OSError as error:
        remedy = f"check the path and its permissions, and the free space in {scratch.parent}"
        raise InputError(f"{path} can't be copied for the service: {error.strerror}", remedy=remedy) from error
    return copy
