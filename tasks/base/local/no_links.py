"""Use a directory that may be another user's, such as node_exporter's or a store, without following that user's links.

Otherwise, that user could have this process read, empty, create or delete any file of this machine. Each directory is
opened relative to its parent with ``O_NOFOLLOW`` (openat(2)), so a link can't be put there in between.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import BinaryIO

from tasks.base.config.ownership import is_trusted_user
from tasks.base.local.durable import fsync_directory_fd

_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class ForeignLinkError(PermissionError):
    """Root was to follow a link of another user to a directory that is not theirs."""


@contextmanager
def pin_directory(directory: Path) -> Iterator[Path]:
    """Yield a path that leads to the same directory until the block ends, whatever is renamed meanwhile.

    Raises:
        ForeignLinkError: This is root, and another user's link leads to a directory that is not theirs.
        OSError: It can't be opened.
    """
    if os.geteuid() != 0:
        yield directory
        return
    os.close(os.open(directory, os.O_PATH | os.O_DIRECTORY))  # fails for a file, and for links that form a loop
    descriptor = _open_directory(directory.absolute())
    try:
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def _open_directory(directory: Path) -> int:
    flags, name = os.O_PATH | os.O_DIRECTORY, directory.name
    if not name:
        return os.open(directory, flags)
    parent = _open_directory(directory.parent)
    try:
        with suppress(NotADirectoryError):
            return os.open(name, flags | os.O_NOFOLLOW, dir_fd=parent)
        link = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
        try:
            owner, target = os.fstat(link).st_uid, os.readlink("", dir_fd=link)
        finally:
            os.close(link)
        if is_trusted_user(owner):
            return _open_directory(directory.parent / target)
        descriptor = os.open(name, flags, dir_fd=parent)
        if os.fstat(descriptor).st_uid == owner:
            return descriptor
        os.close(descriptor)
        raise ForeignLinkError(errno.EACCES, f"{directory} is a link of another user (uid {owner})")
    finally:
        os.close(parent)


def open_regular_file(path: Path, *, create_mode: int | None = None) -> BinaryIO:
    """Open a file without changing it; never through a link at its name, and without waiting for a FIFO.

    Args:
        create_mode: Open it for writing, too, as a lock needs. If it is missing, create it with this mode and, as root,
            with the owner of its directory.

    Raises:
        OSError: It can't be opened, or is not a regular file.
    """
    flags = (os.O_RDONLY if create_mode is None else os.O_RDWR) | os.O_NOFOLLOW | os.O_NONBLOCK
    with pin_directory(path.parent) as directory:
        if create_mode is not None:
            with suppress(FileExistsError):
                descriptor = os.open(directory / path.name, flags | os.O_CREAT | os.O_EXCL, create_mode)
                inherit_owner(descriptor, directory.stat())
                return os.fdopen(descriptor, "rb")
        descriptor = os.open(directory / path.name, flags)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, f"{path.name} is not a regular file")
    return os.fdopen(descriptor, "rb")


def inherit_owner(descriptor: int, source: os.stat_result) -> None:
    """As root, give a new file or directory the owner of another one, since the flows may run as that user."""
    if os.geteuid() == 0:
        with suppress(OSError):  # some file systems have no owners
            os.fchown(descriptor, source.st_uid, source.st_gid)


class NoSymlinkTree:
    """A directory, and everything below it. Paths are relative to it; all methods raise :class:`OSError`.

    Args:
        top: Links that lead to it are followed as by :func:`pin_directory`; links below it are never followed.
    """

    def __init__(self, top: Path) -> None:
        self._top = top

    @contextmanager
    def open_directory(self, path: PurePosixPath, *, create: bool = False) -> Iterator[int]:
        """Open a directory, yield its descriptor, and close it afterwards.

        Args:
            create: Create it and its parents, up to the top; each is on the disk before the next one is created.
        """
        with self._with_full_path_in_errors(path):
            descriptor = self._descend_to(path, create=create)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def _descend_to(self, path: PurePosixPath, *, create: bool) -> int:
        if create and not self._top.is_dir():  # its parent must exist: otherwise an unmounted disk would go unnoticed
            with NoSymlinkTree(self._top.parent).open_directory(PurePosixPath()) as parent_fd:
                _make_subdirectory(self._top.name, parent_fd)
        with pin_directory(self._top) as top:
            descriptor = os.open(top, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        for part in path.parts:
            parent_fd = descriptor
            try:
                if create:
                    _make_subdirectory(part, parent_fd)
                descriptor = os.open(part, _DIRECTORY_FLAGS, dir_fd=parent_fd)
            finally:
                os.close(parent_fd)
        return descriptor

    def open(self, path: PurePosixPath) -> int:
        """Open a regular file for reading and return its descriptor, which the caller must close."""
        with self.open_directory(path.parent) as directory_fd, self._with_full_path_in_errors(path):
            # Without O_NONBLOCK, opening a named pipe would wait for its other end.
            descriptor = os.open(
                path.name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=directory_fd
            )
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                os.close(descriptor)
                raise FileNotFoundError(errno.ENOENT, "Not a regular file")
            return descriptor

    def stat(self, path: PurePosixPath) -> os.stat_result:
        """Return the status of a file; for a symbolic link, that of the link itself."""
        with self.open_directory(path.parent) as directory_fd, self._with_full_path_in_errors(path):
            return os.stat(path.name, dir_fd=directory_fd, follow_symlinks=False)

    def unlink(self, path: PurePosixPath) -> None:
        """Remove a file, and the directories that this leaves empty."""
        with self.open_directory(path.parent) as directory_fd, self._with_full_path_in_errors(path):
            os.unlink(path.name, dir_fd=directory_fd)
            fsync_directory_fd(directory_fd)
        self.remove_empty_directories(path.parent)

    def remove_empty_directories(self, path: PurePosixPath) -> None:
        """Remove a directory if it is empty, and the parents that this leaves empty. Never raises."""
        with suppress(OSError):
            while path.parts:
                with suppress(FileNotFoundError), self.open_directory(path.parent) as parent_fd:
                    os.rmdir(path.name, dir_fd=parent_fd)
                path = path.parent

    def walk(
        self, top: PurePosixPath, should_visit: Callable[[str], bool], may_skip: Callable[[str], bool]
    ) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the relative path and the status of each regular file below ``top``, sorted bytewise by path.

        Args:
            should_visit: Called with a relative path; whether to descend into that directory, or yield that file.
            may_skip: Whether to skip a directory if this user has no permission to read it.
        """
        try:
            with self._with_full_path_in_errors(top):
                directory_fd = self._descend_to(top, create=False)
        except FileNotFoundError:
            return
        yield from self._walk(directory_fd, top, "", should_visit, may_skip)

    def _walk(
        self,
        directory_fd: int,
        top: PurePosixPath,
        prefix: str,
        should_visit: Callable[[str], bool],
        may_skip: Callable[[str], bool],
    ) -> Iterator[tuple[str, os.stat_result]]:
        try:
            with self._with_full_path_in_errors(top / prefix), os.scandir(directory_fd) as scanned:
                entries = sorted(
                    (_path_sort_key(entry), entry.name) for entry in scanned if should_visit(prefix + entry.name)
                )
            for sort_key, name in entries:
                try:
                    if not sort_key.endswith(b"/"):
                        status = os.stat(name, dir_fd=directory_fd, follow_symlinks=False)
                        if stat.S_ISREG(status.st_mode):
                            yield prefix + name, status
                        continue
                    subdirectory_fd = os.open(name, _DIRECTORY_FLAGS, dir_fd=directory_fd)
                except FileNotFoundError, NotADirectoryError:  # removed since
                    continue
                except PermissionError as error:
                    if may_skip(prefix + name):
                        continue
                    error.filename = str(self._top / top / prefix / name)
                    raise
                yield from self._walk(subdirectory_fd, top, f"{prefix}{name}/", should_visit, may_skip)
        finally:
            os.close(directory_fd)

    @contextmanager
    def _with_full_path_in_errors(self, path: PurePosixPath) -> Iterator[None]:
        """Put the whole path into errors: they have only the part that was opened."""
        try:
            yield
        except OSError as error:
            error.filename = str(self._top / path)
            if error.errno == errno.ENOTDIR:
                error.strerror = "Not a directory; symbolic links are not followed"
            raise


def _make_subdirectory(name: str, parent_fd: int) -> None:
    with suppress(FileExistsError):
        os.mkdir(name, 0o700, dir_fd=parent_fd)
        new_fd = os.open(name, _DIRECTORY_FLAGS, dir_fd=parent_fd)
        try:
            inherit_owner(new_fd, os.fstat(parent_fd))
        finally:
            os.close(new_fd)
        fsync_directory_fd(parent_fd)


def _path_sort_key(entry: os.DirEntry[str]) -> bytes:
    """Sort key that gives the order of whole paths: a directory's name ends with a slash there."""
    return os.fsencode(entry.name) + (b"/" if entry.is_dir(follow_symlinks=False) else b"")
