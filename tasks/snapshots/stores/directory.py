"""A directory as a store: on the worker's disk, or on a file system mounted there.

Stored files survive a power failure: a file gets its name only when its bytes are on the disk, and no operation reports
success before the name is on the disk (rename(2), fsync(2)). A file being written has a hidden name in the same
directory.
Files are 0600, directories 0700: snapshots contain every secret of the cluster. No symbolic link is followed (see
:mod:`.tree`).
"""

from __future__ import annotations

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
from typing import Concatenate, ParamSpec, TypeVar

from tasks.config.commands import format_command
from tasks.errors import StoreConflict, StoreCorrupt, StoreError, StoreMissing, StoreUnavailable
from tasks.pki.state_dir import fsync_directory_fd
from tasks.snapshots.stores.base import (
    MAX_SMALL_OBJECT_BYTES,
    LastSeenRecord,
    ObjectInfo,
    ObjectUpload,
    check_object_key,
    is_valid_object_key,
    join_object_chunks,
)
from tasks.snapshots.stores.no_symlink_tree import NoSymlinkTree, inherit_descriptor_owner

_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_ABSENT = {errno.ENOENT, errno.ENOTDIR}
_DENIED = {errno.EACCES, errno.EPERM}
_PASSING = {errno.ESTALE, errno.ETIMEDOUT, errno.EHOSTDOWN, errno.ENOTCONN, errno.EAGAIN, errno.EBUSY, errno.EINTR}


def _full_remedy(code: int | None, root: Path) -> str:
    if code == errno.EFBIG:
        return f"raise the limit of this process (ulimit -f), or use a file system for {root} that allows larger files"
    what = "free up space, or enlarge the file system"
    if code == errno.EDQUOT:
        what = "raise the disk quota of the user that runs etcd-flows"
    return f"{what}; `{format_command('prune-snapshots')}` removes what the retention rules no longer keep"


def _room(root: Path) -> str:
    with suppress(OSError):
        space = os.statvfs(root)
        free, inodes = space.f_bavail * space.f_frsize, space.f_favail
        return f"{free / 1e6:.0f} MB free" + (", no inodes" if space.f_files and not inodes else "")
    return "the free space is unknown"


FILE_CHUNK_BYTES = 1 << 20
_WRITE_BACK = 32 << 20  # bytes after which the kernel starts writing them: otherwise the last fsync writes everything
_SYNC = 256 << 20  # bytes after which to wait for the disk: otherwise a hanging file server is noticed only at the end


class DirectoryUpload(ObjectUpload):
    """See :class:`tasks.snapshots.stores.base.ObjectUpload`.

    The file is verified by reading it back. Before that its pages are dropped from the kernel's cache (posix_fadvise(2)
    drops those that fsync(2) has written), so that the hash is that of the data on the disk or the file server, not in
    memory. A file system with its own cache (ZFS) may still answer from that.
    """

    def __init__(self, store: DirectoryStore, key: str, folder: int, part: str, descriptor: int) -> None:
        self._store = store
        self._key = key
        self._folder = folder  # the descriptor of its directory
        self._part = part
        self._file = os.fdopen(descriptor, "wb", buffering=0)
        self._flushed = 0
        self._done = False

    def write(self, data: bytes) -> None:
        """Add bytes."""
        if self._done:
            raise StoreError(f"store {self._store.name}: the upload of {self._key} has already ended")
        try:
            view = memoryview(data)
            while view:
                view = view[self._file.write(view) :]
            if (self.sent + len(data)) // _SYNC > self.sent // _SYNC:
                os.fdatasync(self._file.fileno())
        except OSError as error:
            self.abort()
            raise self._store.to_store_error(f"write {self._key} after {self.sent} bytes", error) from error
        self.sent += len(data)
        if self.sent - self._flushed >= _WRITE_BACK:
            # For pages that are not on the disk yet, this only starts writing them (mm/fadvise.c) and does not wait.
            os.posix_fadvise(self._file.fileno(), self._flushed, self.sent - self._flushed, os.POSIX_FADV_DONTNEED)
            self._flushed = self.sent

    def commit(self, sha256: str) -> str:
        """Complete the file: on the disk and read back."""
        if self._done:
            raise StoreError(f"store {self._store.name}: the upload of {self._key} has already ended")
        try:
            with self._store.translate_errors(f"complete {self._key}"):
                os.fsync(self._file.fileno())
                self._file.close()
                self._check(sha256)
                name = self._key.rpartition("/")[2]
                os.replace(self._part, name, src_dir_fd=self._folder, dst_dir_fd=self._folder)
                fsync_directory_fd(self._folder)
        finally:
            self.abort()
        return "read back"

    def abort(self) -> None:
        """Remove the partial file."""
        if not self._done:
            self._done = True
            with suppress(OSError):  # the file is removed anyway
                self._file.close()
            with suppress(OSError):
                os.unlink(self._part, dir_fd=self._folder)
            os.close(self._folder)
            self._store.remove_empty_parents(self._key)

    def _check(self, ours: str) -> None:
        descriptor = os.open(self._part, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=self._folder)
        with os.fdopen(descriptor, "rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_SEQUENTIAL)
            found = hashlib.sha256()
            while piece := file.read(FILE_CHUNK_BYTES):
                found.update(piece)
                self.progress()
            theirs, size = found.hexdigest(), file.tell()
        if (size, theirs) != (self.sent, ours):
            raise StoreCorrupt(
                f"store {self._store.name}: {self._key} was read back with changed content: {size} bytes with SHA-256 "
                f"{theirs[:12]}..., not {self.sent} bytes with {ours[:12]}...",
                state="it was removed; older snapshots are on the same disk",
                remedy="check dmesg and the disk's health; verify the other snapshots in this store",
            )


_SUFFIX = ".part"
_ATTEMPTS = 5

#: Seconds for the file system to respond. A call to a network file system whose server is gone may never return, and
#: can't be interrupted, so each call has its own thread.
FILESYSTEM_TIMEOUT_SECONDS = 60.0
#: Calls that have not returned yet, by directory; until they do, further calls fail immediately.
_stuck: dict[Path, threading.Thread] = {}
_ENTRIES = 1000  # listed by one call

P = ParamSpec("P")
T = TypeVar("T")


class _Call(threading.Thread):
    """The thread of a call to the file system; nested calls run in the same thread."""


def _bounded(method: Callable[Concatenate[DirectoryStore, P], T]) -> Callable[Concatenate[DirectoryStore, P], T]:
    @wraps(method)
    def call(store: DirectoryStore, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return store.in_time(lambda: method(store, *args, **kwargs))

    return call


def _fulfil(result: Future[T], work: Callable[[], T]) -> None:
    try:
        result.set_result(work())
    except BaseException as error:  # noqa: BLE001 - raised where the result is awaited
        result.set_exception(error)


class DirectoryStore:
    """Objects as files below ``base/folder``.

    Args:
        base: Must exist, or its parent must; created with the first object.
        used: File of the :class:`tasks.snapshots.stores.base.LastSeenRecord`; None to keep no record.
    """

    def __init__(self, name: str, base: Path, folder: str, used: Path | None = None) -> None:
        self.name = name
        self._base = base
        self._tree, self._top = NoSymlinkTree(base), PurePosixPath(folder)
        self.where = str(base / folder)
        self.record = LastSeenRecord(used, name, self.where)

    @contextmanager
    def translate_errors(self, doing: str) -> Iterator[None]:
        """Turn an :class:`OSError` into a :class:`tasks.errors.StoreError`."""
        try:
            yield
        except OSError as error:
            raise self.to_store_error(doing, error) from error

    def in_time(self, work: Callable[[], T]) -> T:
        """Run work on the file system in its own thread and return the result.

        Raises:
            StoreUnavailable: The work takes longer than :data:`FILESYSTEM_TIMEOUT_SECONDS`, or earlier work has not
                returned yet.
        """
        if isinstance(threading.current_thread(), _Call):
            return work()
        stuck = _stuck.get(self._base)
        if stuck is None or not stuck.is_alive():
            result = Future[T]()
            call = _Call(
                target=copy_context().run, args=(_fulfil, result, work), name=f"store-{self.name}", daemon=True
            )
            call.start()
            call.join(FILESYSTEM_TIMEOUT_SECONDS)
            if result.done():
                return result.result()
            _stuck[self._base] = call
        raise StoreUnavailable(
            f"store {self.name}: {self._base} does not respond (a call has not returned within "
            f"{FILESYSTEM_TIMEOUT_SECONDS:.0f} s)",
            remedy=f"check the file server or mount of {self._base}, then run again",
        )

    def _in_parts(self, items: Iterator[T], several: int) -> Iterator[T]:
        while part := self.in_time(lambda: tuple(islice(items, several))):
            yield from part

    @_bounded
    def upload(self, key: str, *, size_hint: int | None = None) -> DirectoryUpload:
        """Start writing a file; see :class:`tasks.snapshots.stores.base.SnapshotStore`."""
        path = self._path(key)
        with self.translate_errors(f"start writing {key}"):
            return DirectoryUpload(self, key, *self._begin(path))

    @_bounded
    def put(self, key: str, content: bytes, *, only_new: bool = False) -> None:
        """Write a small file; see :class:`tasks.snapshots.stores.base.SnapshotStore`."""
        if only_new and self.head(key) is not None:
            raise StoreConflict(f"store {self.name}: {key} exists already", state="the existing object is unchanged")
        with self.upload(key) as upload:
            upload.write(content)
            upload.commit(hashlib.sha256(content).hexdigest())

    @_bounded
    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Return a file of limited size."""
        return join_object_chunks(key, self.read(key), limit)

    def read(self, key: str, start: int = 0) -> Iterator[bytes]:
        """The bytes of a file from an offset on."""
        return self._in_parts(self._pieces(key, self._path(key), start), 1)

    def _pieces(self, key: str, path: PurePosixPath, start: int) -> Iterator[bytes]:
        with self.translate_errors(f"read {key}"):
            try:
                descriptor = self._tree.open(path)
            except OSError as error:
                if error.errno not in (*_ABSENT, errno.ELOOP):
                    raise
                raise StoreMissing(f"store {self.name}: there is no {key}") from None
            with os.fdopen(descriptor, "rb") as file:
                left = os.fstat(file.fileno()).st_size - start
                file.seek(start)
                while left > 0:
                    piece = file.read(min(FILE_CHUNK_BYTES, left))
                    if not piece:
                        raise StoreCorrupt(
                            f"store {self.name}: {key} became shorter while it was read (missing bytes: {left})",
                            state="none of it is used",
                            remedy="find out what else writes there, and use another snapshot",
                        )
                    left -= len(piece)
                    yield piece

    @_bounded
    def head(self, key: str) -> ObjectInfo | None:
        """The file's size and time, None if it does not exist."""
        path = self._path(key)
        with self.translate_errors(f"check {key}"), suppress(FileNotFoundError, NotADirectoryError):
            status = self._tree.stat(path)
            return _entry(key, status) if stat.S_ISREG(status.st_mode) else None
        return None

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """All files whose key starts with the prefix, in order of their keys (by bytes, as S3 does)."""
        return self._in_parts(self._files(prefix), _ENTRIES)

    def _files(self, prefix: str) -> Iterator[ObjectInfo]:
        with self.translate_errors(f"list {self.where}"):
            self._base.parent.stat()  # otherwise an unmounted file system would look like an empty store
            self.record.check_directory_mounted()

            def enter(key: str) -> bool:
                return (key.startswith(prefix) or prefix.startswith(f"{key}/")) and is_valid_object_key(key)

            # Of a snapshot that another user took, the data may be unreadable; so is its manifest then.
            for key, status in self._tree.walk(self._top, enter, lambda key: key.startswith("data/")):
                if key.startswith(prefix):
                    yield _entry(key, status)

    @_bounded
    def delete(self, key: str) -> None:
        """Remove a file, and the directories that are empty then."""
        path = self._path(key)
        with self.translate_errors(f"remove {key}"), suppress(FileNotFoundError, NotADirectoryError):
            self._tree.unlink(path)

    @_bounded
    def sweep(self, older_than: datetime) -> tuple[str, ...]:
        """Remove the remains of interrupted uploads: hidden files and empty directories not modified since then."""
        before, swept = older_than.timestamp(), list[str]()
        absent = suppress(FileNotFoundError, NotADirectoryError)
        with self.translate_errors(f"clean up {self.where}"), absent, self._tree.open_directory(self._top) as top:
            for name, _, files, folder in os.fwalk(topdown=False, onerror=_unless_absent, dir_fd=top):
                inner = PurePosixPath(name)
                unused = os.fstat(folder).st_mtime < before
                for file in files:
                    if file.startswith(".") and file.endswith(_SUFFIX) and _older(file, folder, before):
                        with suppress(FileNotFoundError):
                            os.unlink(file, dir_fd=folder)
                        swept.append(str(inner / file))
                if unused:
                    self._tree.remove_empty_directories(self._top / inner)
        return tuple(sorted(swept))

    def to_store_error(self, doing: str, error: OSError) -> StoreError:
        """Translate an error of the operating system, with a remedy."""
        root, text = self._base, f"store {self.name}: can't {doing}: {error.strerror or error}"
        if error.errno in _FULL:
            kept = "complete snapshots are unchanged, and partial files were removed"
            return StoreError(f"{text} ({_room(root)})", state=kept, remedy=_full_remedy(error.errno, root))
        if error.errno in _ABSENT:
            return StoreMissing(text, state="nothing was written", remedy=f"create {root}, or mount its file system")
        if error.errno in _DENIED:
            (closed, owner), user = _closed(Path(error.filename or root)), os.geteuid()
            remedy = "run all commands as one user, and give that user all files, as root: "
            remedy += shlex.join(["chown", "-R", str(user), str(root)])
            if user == 0:
                remedy = "if a file server does not accept root (root_squash), run all commands as another user, and "
                remedy += "give that user all files, on the server; else check CAP_DAC_OVERRIDE, SELinux and lsattr"
            text = f"{text}: {closed} belongs to user {owner}; this process runs as user {user}"
            return StoreError(text, remedy=remedy)
        if error.errno == errno.EIO:  # also from a network mount whose server does not respond (nfs(5): soft)
            return StoreError(
                text,
                state="the disk is failing, or the file server did not respond",
                remedy=f"check dmesg and the disk or file server of {root}, then run again; until it works, use "
                "another store",
            )
        if error.errno in _PASSING:
            remedy = f"check the file server or mount of {root}, then run again"
            return StoreUnavailable(text, remedy=remedy)
        remedy = f"check {root} and dmesg on the worker"
        if error.errno == errno.EROFS:
            remedy = f"mount the file system of {root} read-write; if the kernel made it read-only, check dmesg first"
        return StoreError(text, remedy=remedy)

    def originals(self) -> None:
        """None: a directory keeps no earlier versions."""

    def close(self) -> None:
        """Nothing is open between calls."""

    def remove_empty_parents(self, key: str) -> None:
        """Remove the directories of a key that are empty. Never raises."""
        self._tree.remove_empty_directories(self._path(key).parent)

    def _path(self, key: str) -> PurePosixPath:
        return self._top / check_object_key(key)

    def _begin(self, path: PurePosixPath) -> tuple[int, str, int]:
        """Create the file for an upload: descriptor of its directory, its name, and its descriptor."""
        part = f".{path.name}.{secrets.token_hex(6)}{_SUFFIX}"
        self.record.check_directory_mounted()
        for _ in range(_ATTEMPTS):
            with suppress(FileNotFoundError):  # another process removed the directory as empty in between
                return self._create(path.parent, part)
        return self._create(path.parent, part)

    def _create(self, folder: PurePosixPath, part: str) -> tuple[int, str, int]:
        with self._tree.open_directory(folder, create=True) as found:
            descriptor = os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=found)
            inherit_descriptor_owner(descriptor, found)
            return os.dup(found), part, descriptor


def _closed(path: Path) -> tuple[Path, int | str]:
    """Find what denies this user access to a path: the path or its nearest readable parent, and that one's owner."""
    for each in (path, *path.parents):
        with suppress(OSError):
            return each, each.stat().st_uid
    return path, "unknown"


def _entry(key: str, status: os.stat_result) -> ObjectInfo:
    written = max(status.st_mtime, status.st_ctime)  # `rsync -a`, `cp -a` and `mv` keep the mtime of old files
    return ObjectInfo(key, status.st_size, datetime.fromtimestamp(written, UTC))


def _older(file: str, folder: int, before: float) -> bool:
    with suppress(FileNotFoundError):
        return os.stat(file, dir_fd=folder, follow_symlinks=False).st_mtime < before
    return False


def _unless_absent(error: OSError) -> None:
    if not isinstance(error, (FileNotFoundError, NotADirectoryError)):
        raise error
