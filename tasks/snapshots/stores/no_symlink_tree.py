"""Files below a directory in which others may write: no symbolic link below it is followed.

Otherwise, whoever can write there could make this process copy, overwrite or delete any file of this machine. Each
directory is opened relative to its parent with ``O_NOFOLLOW`` (openat(2)), so a link can't be put there in between.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath

from tasks.pki.state_dir import fsync_directory_fd

_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class NoSymlinkTree:
    """A directory, and everything below it. Paths are relative to it; all methods raise :class:`OSError`.

    Args:
        top: May be a symbolic link itself.
    """

    def __init__(self, top: Path) -> None:
        self._top = top

    @contextmanager
    def open_directory(self, path: PurePosixPath, *, create: bool = False) -> Iterator[int]:
        """The descriptor of a directory.

        Args:
            create: Create it and its parents, up to the top; each is on the disk before the next one is created.
        """
        with self._named(path):
            descriptor = self._open(path, create=create)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def _open(self, path: PurePosixPath, *, create: bool) -> int:
        if create and not self._top.is_dir():  # its parent must exist: otherwise an unmounted disk would go unnoticed
            with suppress(FileExistsError):
                self._top.mkdir(mode=0o700)
                with self._opened(self._top.parent) as parent, self._opened(self._top) as made:
                    inherit_descriptor_owner(made, parent)
                    fsync_directory_fd(parent)
        descriptor = os.open(self._top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        for part in path.parts:
            parent = descriptor
            try:
                if create:
                    _make(part, parent)
                descriptor = os.open(part, _FOLDER, dir_fd=parent)
            finally:
                os.close(parent)
        return descriptor

    def open(self, path: PurePosixPath) -> int:
        """The descriptor of a regular file, for reading."""
        with self.open_directory(path.parent) as folder, self._named(path):
            # Without O_NONBLOCK, opening a named pipe would wait for its other end.
            descriptor = os.open(path.name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=folder)
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                os.close(descriptor)
                raise FileNotFoundError(errno.ENOENT, "Not a regular file")
            return descriptor

    def stat(self, path: PurePosixPath) -> os.stat_result:
        """The status of a file; that of a link itself."""
        with self.open_directory(path.parent) as folder, self._named(path):
            return os.stat(path.name, dir_fd=folder, follow_symlinks=False)

    def unlink(self, path: PurePosixPath) -> None:
        """Remove a file, and the directories that are empty then."""
        with self.open_directory(path.parent) as folder, self._named(path):
            os.unlink(path.name, dir_fd=folder)
            fsync_directory_fd(folder)
        self.remove_empty_directories(path.parent)

    def remove_empty_directories(self, path: PurePosixPath) -> None:
        """Remove a directory if it is empty, and its parents that are empty then. Never raises."""
        with suppress(OSError):
            while path.parts:
                with suppress(FileNotFoundError), self.open_directory(path.parent) as parent:
                    os.rmdir(path.name, dir_fd=parent)
                path = path.parent

    def walk(
        self, top: PurePosixPath, enter: Callable[[str], bool], optional: Callable[[str], bool]
    ) -> Iterator[tuple[str, os.stat_result]]:
        """All regular files below a directory, by their paths relative to it, in the order of these (by bytes).

        Args:
            enter: Whether to list a directory, or return a file.
            optional: Whether to skip a directory if this user has no permission to read it.
        """
        try:
            with self._named(top):
                folder = self._open(top, create=False)
        except FileNotFoundError:
            return
        yield from self._walk(folder, top, "", enter, optional)

    def _walk(
        self, folder: int, top: PurePosixPath, start: str, enter: Callable[[str], bool], optional: Callable[[str], bool]
    ) -> Iterator[tuple[str, os.stat_result]]:
        try:
            with self._named(top / start), os.scandir(folder) as found:
                entries = sorted((_order(entry), entry.name) for entry in found if enter(start + entry.name))
            for order, name in entries:
                try:
                    if not order.endswith(b"/"):
                        status = os.stat(name, dir_fd=folder, follow_symlinks=False)
                        if stat.S_ISREG(status.st_mode):
                            yield start + name, status
                        continue
                    inner = os.open(name, _FOLDER, dir_fd=folder)
                except (FileNotFoundError, NotADirectoryError):  # removed since
                    continue
                except PermissionError as error:
                    if optional(start + name):
                        continue
                    error.filename = str(self._top / top / start / name)
                    raise
                yield from self._walk(inner, top, f"{start}{name}/", enter, optional)
        finally:
            os.close(folder)

    @contextmanager
    def _named(self, path: PurePosixPath) -> Iterator[None]:
        """Put the whole path into errors: they have only the part that was opened."""
        try:
            yield
        except OSError as error:
            error.filename = str(self._top / path)
            if error.errno == errno.ENOTDIR:
                error.strerror = "Not a directory; symbolic links are not followed"
            raise

    @staticmethod
    @contextmanager
    def _opened(path: Path) -> Iterator[int]:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            yield descriptor
        finally:
            os.close(descriptor)


def inherit_descriptor_owner(made: int, model: int) -> None:
    """As root, give an open file or directory the owner of another one, since the flows may run as that user."""
    if os.geteuid() == 0:
        found = os.fstat(model)
        with suppress(OSError):  # some file systems have no owners
            os.fchown(made, found.st_uid, found.st_gid)


def _make(name: str, parent: int) -> None:
    with suppress(FileExistsError):
        os.mkdir(name, 0o700, dir_fd=parent)
        made = os.open(name, _FOLDER, dir_fd=parent)
        try:
            inherit_descriptor_owner(made, parent)
        finally:
            os.close(made)
        fsync_directory_fd(parent)


def _order(entry: os.DirEntry[str]) -> bytes:
    """Sort key that gives the order of whole paths: a directory's name ends with a slash there."""
    return os.fsencode(entry.name) + (b"/" if entry.is_dir(follow_symlinks=False) else b"")
