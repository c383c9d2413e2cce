"""A directory as a store: on the worker's disk, or on a file system mounted there.

Stored files survive a power failure: a file gets its name only when its bytes are on the disk, and no operation reports
success before the name is on the disk (rename(2), fsync(2)). A file being written has a hidden name in the same
directory.
Files are 0600, directories 0700: snapshots contain every secret of the cluster. No symbolic link inside the
store is followed (see :mod:`tasks.base.local.no_links`).
"""

import errno
import hashlib
import os
import secrets
import shlex
import stat
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from datetime import UTC, datetime
from functools import wraps
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Concatenate

from tasks.base.local.durable import fsync_directory_fd, write_back_early
from tasks.base.local.no_links import ForeignLinkError, NoSymlinkTree, inherit_owner
from tasks.base.local.state_dir import may_create_files_in
from tasks.base.messages import Command, Message, Wording
from tasks.data.snapshots.stores.backend import ObjectInfo, ObjectUpload, StoreBackend
from tasks.data.snapshots.stores.base import SnapshotStore, is_valid_object_key
from tasks.data.snapshots.stores.retries import ReadPosition
from tasks.errors import StoreConflict, StoreCorrupt, StoreError, StoreMissing, StoreUnavailable

_DISK_FULL_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_NOT_FOUND_ERRNOS = {errno.ENOENT, errno.ENOTDIR}
_PERMISSION_ERRNOS = {errno.EACCES, errno.EPERM}
_TRANSIENT_ERRNOS = {
    errno.ESTALE,
    errno.ETIMEDOUT,
    errno.EHOSTDOWN,
    errno.ENOTCONN,
    errno.EAGAIN,
    errno.EBUSY,
    errno.EINTR,
}


def _disk_full_remedy(error_number: int | None, root: Path) -> Wording:
    if error_number == errno.EFBIG:
        return f"raise the limit of this process (ulimit -f), or use a file system for {root} that allows larger files"
    remedy = "free up space, or enlarge the file system"
    if error_number == errno.EDQUOT:
        remedy = "raise the disk quota of the user that runs etcd-flows"
    return Message(
        f"{remedy}; ", Command("prune-snapshots").in_backticks, " removes what the retention rules no longer keep"
    )


def _describe_free_space(root: Path) -> str:
    with suppress(OSError):
        space = os.statvfs(root)
        free, inodes = space.f_bavail * space.f_frsize, space.f_favail
        return f"{free / 1e6:.0f} MB free" + (", no inodes" if space.f_files and not inodes else "")
    return "the free space is unknown"


FILE_CHUNK_BYTES = 1 << 20
#: Bytes after which to wait for the disk: otherwise a hanging file server is noticed only at the end.
_SYNC_INTERVAL_BYTES = 256 << 20


class DirectoryUpload(ObjectUpload):
    """An upload into a directory store: a hidden partial file that is renamed when it is committed.

    The file is verified by reading it back. Before that its pages are dropped from the kernel's cache (posix_fadvise(2)
    drops those that fsync(2) has written), so that the hash is that of the data on the disk or the file server, not in
    memory. A file system with its own cache (ZFS) may still answer from that.
    """

    def __init__(
        self, store: DirectoryBackend, key: str, directory_fd: int, partial_name: str, descriptor: int
    ) -> None:
        self._store = store
        self._key = key
        self._directory_fd = directory_fd
        self._partial_name = partial_name
        self._file = os.fdopen(descriptor, "wb", buffering=0)

    def write(self, data: bytes) -> None:
        """Append bytes to the partial file."""
        try:
            view = memoryview(data)
            while view:
                view = view[self._file.write(view) :]
            write_back_early(self._file, len(data))
            if (self.sent + len(data)) // _SYNC_INTERVAL_BYTES > self.sent // _SYNC_INTERVAL_BYTES:
                os.fdatasync(self._file.fileno())
        except OSError as error:
            raise self._store.to_store_error(f"write {self._key} after {self.sent} bytes", error) from error
        self.sent += len(data)

    def commit(self, sha256: str) -> str:
        """Flush the file to the disk, verify it by reading it back, and give it its final name."""
        with self._store.translate_errors(f"complete {self._key}"):
            os.fsync(self._file.fileno())
            self._file.close()
            self._verify_by_reading_back(sha256)
            name = self._key.rpartition("/")[2]
            os.replace(self._partial_name, name, src_dir_fd=self._directory_fd, dst_dir_fd=self._directory_fd)
            fsync_directory_fd(self._directory_fd)
        return "read back"

    def abort(self) -> None:
        """Remove the partial file."""
        with suppress(OSError):  # the file is removed anyway
            self._file.close()
        with suppress(OSError):
            os.unlink(self._partial_name, dir_fd=self._directory_fd)
        os.close(self._directory_fd)
        self._store.remove_empty_parents(self._key)

    def _verify_by_reading_back(self, expected_sha256: str) -> None:
        descriptor = os.open(self._partial_name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self._directory_fd)
        with os.fdopen(descriptor, "rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_SEQUENTIAL)
            hasher = hashlib.sha256()
            while chunk := file.read(FILE_CHUNK_BYTES):
                hasher.update(chunk)
                self.progress()
            stored_sha256, size = hasher.hexdigest(), file.tell()
        if (size, stored_sha256) != (self.sent, expected_sha256):
            raise StoreCorrupt(
                f"store {self._store.name}: {self._key} was read back with changed content: {size} bytes with SHA-256 "
                f"{stored_sha256[:12]}..., not {self.sent} bytes with {expected_sha256[:12]}...",
                state="it was removed; older snapshots are on the same disk",
                remedy="check dmesg and the disk's health; verify the other snapshots in this store",
            )


_PARTIAL_SUFFIX = ".part"
_CREATE_ATTEMPTS = 5

#: Seconds for the file system to respond. A call to a network file system whose server is gone may never return, and
#: can't be interrupted, so each call has its own thread.
FILESYSTEM_TIMEOUT_SECONDS = 60.0
#: Calls that have not returned yet, by directory; until they do, further calls fail immediately.
_hung_calls: dict[Path, threading.Thread] = {}
_LISTING_BATCH_SIZE = 1000  # listed by one call


class _FilesystemThread(threading.Thread):
    """The thread of a call to the file system; nested calls run in the same thread."""


def _with_timeout[**P, T](
    method: Callable[Concatenate[DirectoryBackend, P], T],
) -> Callable[Concatenate[DirectoryBackend, P], T]:
    """Make a method of the store run through :meth:`DirectoryBackend.in_time`."""

    @wraps(method)
    def call(store: DirectoryBackend, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return store.in_time(lambda: method(store, *args, **kwargs))

    return call


def _resolve_future[T](future: Future[T], work: Callable[[], T]) -> None:
    try:
        future.set_result(work())
    except BaseException as error:  # noqa: BLE001 - raised where the result is awaited
        future.set_exception(error)


class DirectoryStore(SnapshotStore):
    """A store that keeps objects as files below ``base/folder``.

    Args:
        base: The store's path in the cluster file; created with the first object. Its parent must exist.
        folder: The cluster's subdirectory.
    """

    def __init__(self, name: str, base: Path, folder: str, record_file: Path | None = None) -> None:
        backend = DirectoryBackend(name, base, folder, lambda: self.record.check_directory_mounted())
        super().__init__(name, backend, record_file)


class DirectoryBackend(StoreBackend):
    """The calls of a :class:`DirectoryStore` to the file system.

    Args:
        check_mounted: Raises if the directory is not the one that this machine has seen before.
    """

    has_server = False

    def __init__(self, name: str, base: Path, folder: str, check_mounted: Callable[[], None]) -> None:
        self.name = name
        self._base, self._check_mounted = base, check_mounted
        self._tree, self._cluster_dir = NoSymlinkTree(base), PurePosixPath(folder)
        self.where = str(base / folder)

    @contextmanager
    def translate_errors(self, action: str) -> Iterator[None]:
        """Turn an :class:`OSError` into a :class:`tasks.errors.StoreError`.

        Args:
            action: The operation, as in "can't ACTION".
        """
        try:
            yield
        except OSError as error:
            raise self.to_store_error(action, error) from error

    def in_time[T](self, work: Callable[[], T]) -> T:
        """Run work on the file system in its own thread and return the result.

        Raises:
            StoreUnavailable: The work takes longer than :data:`FILESYSTEM_TIMEOUT_SECONDS`, or earlier work has not
                returned yet.
        """
        if isinstance(threading.current_thread(), _FilesystemThread):
            return work()
        hung_thread = _hung_calls.get(self._base)
        if hung_thread is None or not hung_thread.is_alive():
            result = Future[T]()
            thread = _FilesystemThread(
                target=copy_context().run, args=(_resolve_future, result, work), name=f"store-{self.name}", daemon=True
            )
            thread.start()
            thread.join(FILESYSTEM_TIMEOUT_SECONDS)
            if result.done():
                return result.result()
            _hung_calls[self._base] = thread
        raise StoreUnavailable(
            f"store {self.name}: {self._base} does not respond (a call has not returned within "
            f"{FILESYSTEM_TIMEOUT_SECONDS:.0f} s)",
            remedy=f"check the file server or mount of {self._base}, then run again",
        )

    def _iterate_with_timeout[T](self, items: Iterator[T], batch_size: int) -> Iterator[T]:
        while batch := self.in_time(lambda: tuple(islice(items, batch_size))):
            yield from batch

    @_with_timeout
    def check_can_write(self) -> None:
        """Check that the directory is mounted, and that this user may write to it."""
        with self.translate_errors(f"write to {self.where}"):
            self._base.parent.stat()
            self._check_mounted()
            if not may_create_files_in(Path(self.where)):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    @_with_timeout
    def upload(self, key: str, size_hint: int | None) -> DirectoryUpload:
        """Start writing a file."""
        path = self._object_path(key)
        with self.translate_errors(f"start writing {key}"):
            return DirectoryUpload(self, key, *self._open_partial_file(path))

    @_with_timeout
    def put(self, key: str, content: bytes) -> None:
        """Write a small file."""
        with self.upload(key, len(content)) as upload:
            upload.write(content)
            upload.commit(hashlib.sha256(content).hexdigest())

    def read(self, key: str, position: ReadPosition) -> Iterator[bytes]:
        """Yield a file's content in chunks."""
        return self._iterate_with_timeout(self._read_chunks(key, self._object_path(key), position.offset), 1)

    def _read_chunks(self, key: str, path: PurePosixPath, start: int) -> Iterator[bytes]:
        with self.translate_errors(f"read {key}"):
            try:
                descriptor = self._tree.open(path)
            except OSError as error:
                if error.errno not in (*_NOT_FOUND_ERRNOS, errno.ELOOP):
                    raise
                raise StoreMissing(f"store {self.name}: there is no {key}") from None
            with os.fdopen(descriptor, "rb") as file:
                remaining_bytes = os.fstat(file.fileno()).st_size - start
                file.seek(start)
                while remaining_bytes > 0:
                    chunk = file.read(min(FILE_CHUNK_BYTES, remaining_bytes))
                    if not chunk:
                        raise StoreConflict(
                            f"store {self.name}: {key} became shorter while it was read (missing bytes: "
                            f"{remaining_bytes})",
                            state="none of it is used",
                            remedy="find out what else writes there, then run again",
                        )
                    remaining_bytes -= len(chunk)
                    yield chunk

    @_with_timeout
    def drop_cached(self, key: str) -> None:
        """Drop a file's pages from the kernel's cache."""
        with suppress(OSError), os.fdopen(self._tree.open(self._object_path(key)), "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    @_with_timeout
    def head(self, key: str) -> ObjectInfo | None:
        """Return a file's size and time, or None if it does not exist."""
        path = self._object_path(key)
        with self.translate_errors(f"check {key}"), suppress(FileNotFoundError, NotADirectoryError):
            status = self._tree.stat(path)
            return _make_object_info(key, status) if stat.S_ISREG(status.st_mode) else None
        return None

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield all files whose key starts with the prefix."""
        return self._iterate_with_timeout(self._walk_files(prefix), _LISTING_BATCH_SIZE)

    def _walk_files(self, prefix: str) -> Iterator[ObjectInfo]:
        with self.translate_errors(f"list {self.where}"):
            self._check_mounted()
            self._base.parent.stat()  # without a record, an unmounted file system would look like an empty store

            def should_visit(key: str) -> bool:
                return (key.startswith(prefix) or prefix.startswith(f"{key}/")) and is_valid_object_key(key)

            # The data of a snapshot that another user took may be unreadable. Its manifest is, too, and is reported.
            for key, status in self._tree.walk(self._cluster_dir, should_visit, lambda key: key.startswith("data/")):
                yield _make_object_info(key, status)

    @_with_timeout
    def delete(self, key: str) -> None:
        """Remove a file, and the directories that this leaves empty."""
        path = self._object_path(key)
        with self.translate_errors(f"remove {key}"), suppress(FileNotFoundError, NotADirectoryError):
            self._tree.unlink(path)

    @_with_timeout
    def sweep(self, older_than: datetime) -> tuple[str, ...]:
        """Remove partial files and empty directories not modified since ``older_than``; return the files' names."""
        cutoff, removed_names = older_than.timestamp(), list[str]()
        ignore_missing = suppress(FileNotFoundError, NotADirectoryError)
        with (
            self.translate_errors(f"clean up {self.where}"),
            ignore_missing,
            self._tree.open_directory(self._cluster_dir) as top_fd,
        ):
            for name, _, files, directory_fd in os.fwalk(topdown=False, onerror=_raise_unless_missing, dir_fd=top_fd):
                subdirectory = PurePosixPath(name)
                is_stale = os.fstat(directory_fd).st_mtime < cutoff
                for file in files:
                    if (
                        file.startswith(".")
                        and file.endswith(_PARTIAL_SUFFIX)
                        and _is_modified_before(file, directory_fd, cutoff)
                    ):
                        with suppress(FileNotFoundError):
                            os.unlink(file, dir_fd=directory_fd)
                        removed_names.append(str(subdirectory / file))
                if is_stale:
                    self._tree.remove_empty_directories(self._cluster_dir / subdirectory)
        return tuple(removed_names)

    def to_store_error(self, action: str, error: OSError) -> StoreError:
        """Translate an error of the operating system, with a remedy."""
        root, message = self._base, f"store {self.name}: can't {action}: {error.strerror or error}"
        if error.errno in _DISK_FULL_ERRNOS:
            state = "complete snapshots are unchanged, and partial files were removed"
            return StoreError(
                f"{message} ({_describe_free_space(root)})", state=state, remedy=_disk_full_remedy(error.errno, root)
            )
        if error.errno in _NOT_FOUND_ERRNOS:
            return StoreMissing(message, state="nothing was written", remedy=f"create {root}, or mount its file system")
        if isinstance(error, ForeignLinkError):
            remedy = "if the snapshots belong where that link leads, put that path into the cluster file"
            return StoreError(message, state="root does not follow it", remedy=remedy)
        if error.errno in _PERMISSION_ERRNOS:
            (blocking_path, owner), user = _find_blocking_path(Path(error.filename or root)), os.geteuid()
            remedy = "run all commands as one user, and give that user all files, as root: "
            remedy += shlex.join(["chown", "-R", str(user), str(root)])
            if user != 0 and owner not in (0, user):  # with chown, the owner would lose their backups
                remedy = f"run this as user {owner}; their `service install` hands the backups to the service"
            if user == 0:
                remedy = "if a file server does not accept root (root_squash), run all commands as another user, and "
                remedy += "give that user all files, on the server; else check CAP_DAC_OVERRIDE, SELinux and lsattr"
            message = f"{message}: {blocking_path} belongs to user {owner}; this process runs as user {user}"
            return StoreError(message, remedy=remedy)
        if error.errno == errno.EIO:  # also from a network mount whose server does not respond (nfs(5): soft)
            return StoreError(
                message,
                state="the disk is failing, or the file server did not respond",
                remedy=f"check dmesg and the disk or file server of {root}, then run again; until it works, use "
                "another store",
            )
        if error.errno in _TRANSIENT_ERRNOS:
            remedy = f"check the file server or mount of {root}, then run again"
            return StoreUnavailable(message, remedy=remedy)
        remedy = f"check {root} and dmesg on the worker"
        if error.errno == errno.EROFS:
            remedy = f"mount the file system of {root} read-write; if the kernel made it read-only, check dmesg first"
        return StoreError(message, remedy=remedy)

    def remove_empty_parents(self, key: str) -> None:
        """Remove the directories of a key that are empty. Never raises."""
        self._tree.remove_empty_directories(self._object_path(key).parent)

    def _object_path(self, key: str) -> PurePosixPath:
        return self._cluster_dir / key

    def _open_partial_file(self, path: PurePosixPath) -> tuple[int, str, int]:
        """Create the partial file of an upload; return its directory's descriptor, its name, and its descriptor."""
        partial_name = f".{path.name}.{secrets.token_hex(6)}{_PARTIAL_SUFFIX}"
        self._check_mounted()
        for _ in range(_CREATE_ATTEMPTS):
            with suppress(FileNotFoundError):  # another process removed the directory as empty in between
                return self._create_partial_file(path.parent, partial_name)
        return self._create_partial_file(path.parent, partial_name)

    def _create_partial_file(self, folder: PurePosixPath, partial_name: str) -> tuple[int, str, int]:
        with self._tree.open_directory(folder, create=True) as directory_fd:
            descriptor = os.open(
                partial_name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory_fd
            )
            inherit_owner(descriptor, os.fstat(directory_fd))
            return os.dup(directory_fd), partial_name, descriptor


def _find_blocking_path(path: Path) -> tuple[Path, int | str]:
    """Return the path or its nearest parent that this user can stat, and the user id of its owner."""
    for candidate in (path, *path.parents):
        with suppress(OSError):
            return candidate, candidate.stat().st_uid
    return path, "unknown"


def _make_object_info(key: str, status: os.stat_result) -> ObjectInfo:
    written_at = max(status.st_mtime, status.st_ctime)  # `rsync -a`, `cp -a` and `mv` keep the mtime of old files
    return ObjectInfo(key, status.st_size, datetime.fromtimestamp(written_at, UTC))


def _is_modified_before(file: str, directory_fd: int, cutoff: float) -> bool:
    with suppress(FileNotFoundError):
        return os.stat(file, dir_fd=directory_fd, follow_symlinks=False).st_mtime < cutoff
    return False


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, (FileNotFoundError, NotADirectoryError)):
        raise error
