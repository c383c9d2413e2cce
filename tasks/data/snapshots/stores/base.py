"""What all stores have in common, and what their callers can rely on.

A store maps keys to bytes. Keys are relative (``manifests/20261124T143000Z-6f3a9c1e.json``); the store decides where
they are in a bucket or a file system. Listings contain only complete objects.

:class:`SnapshotStore` has all rules that don't depend on the kind of store; its backend (:mod:`.backend`) has the rest.
"""

from __future__ import annotations

import re
import shlex
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import TypeVar

from tasks.base.local.durable import remove_durably
from tasks.base.local.state_dir import make_private_dir, write_file_atomically
from tasks.base.run import current_run
from tasks.data.snapshots.format.manifest import is_snapshot_id
from tasks.data.snapshots.stores.backend import FirstVersions, LifecycleProblem, StoreBackend
from tasks.data.snapshots.stores.backend import ObjectInfo as ObjectInfo  # callers of a store need only this module
from tasks.data.snapshots.stores.backend import ObjectUpload as ObjectUpload
from tasks.errors import (
    DirectoryMissing,
    EtcdFlowsError,
    PkiError,
    StoreConflict,
    StoreCorrupt,
    StoreError,
    StoreMissing,
    StoreUnavailable,
)

T = TypeVar("T")

_MAX_KEY_PART_BYTES = 200  # file names have at most 255 bytes; a file being written has a suffix
_MAX_KEY_BYTES = 700  # S3 allows 1024, including the bucket's prefix and the cluster's name
_MAX_KEYS_PER_REMOVAL = 1000  # S3's limit
_FORBIDDEN_KEY_CHARACTERS = re.compile(r"[\x00-\x1f\x7f\\\ud800-\udfff]")


def unresponsive_store_error(store_name: str) -> StoreUnavailable:
    """The error for a store that the others no longer wait for."""
    return StoreUnavailable(f"store {store_name} does not respond", remedy="check its server or mount, and the network")


def require_object_key(key: str) -> str:
    """Check that a store accepts an object key, and return the key.

    A key consists of parts between single slashes. No part may start with a dot, and none may contain control
    characters or backslashes.

    Raises:
        StoreError: The key is invalid.
    """
    parts = key.split("/")
    if any(not part or part.startswith(".") for part in parts):
        raise _invalid_key_error(key, "it has an empty part, or one that starts with a dot")
    if _FORBIDDEN_KEY_CHARACTERS.search(key):
        raise _invalid_key_error(key, "it has control characters, backslashes or broken Unicode in it")
    if len(key.encode()) > _MAX_KEY_BYTES or max(len(part.encode()) for part in parts) > _MAX_KEY_PART_BYTES:
        raise _invalid_key_error(
            key, f"it is longer than {_MAX_KEY_BYTES} bytes, or one of its parts than {_MAX_KEY_PART_BYTES}"
        )
    return key


def is_valid_object_key(key: str) -> bool:
    """Whether the key is valid. Objects with other names were not written by a store."""
    with suppress(StoreError):
        return bool(require_object_key(key))
    return False


#: Maximum number of objects in one listing: a hundred thousand snapshots.
MAX_LISTED_OBJECTS = 500_000


def collect_listing(entries: Iterable[ObjectInfo]) -> list[ObjectInfo]:
    """Read a whole listing into a list.

    Raises:
        StoreCorrupt: It has more than :data:`MAX_LISTED_OBJECTS` entries.
    """
    listing = list(islice(entries, MAX_LISTED_OBJECTS + 1))
    if len(listing) > MAX_LISTED_OBJECTS:
        folder = listing[0].key.partition("/")[0]
        raise StoreCorrupt(
            f"the store has more than {MAX_LISTED_OBJECTS} objects in {folder}/",
            state="nothing was changed",
            remedy="find out what else writes to the store, and remove that",
        )
    return listing


#: Small objects to read in parallel: as many as the S3 client keeps connections (see s3_bucket).
PARALLEL_STORE_READS = 16
#: Maximum bytes of an object that is read into memory, unless its reader allows more.
MAX_SMALL_OBJECT_BYTES = 1 << 20


def join_object_chunks(key: str, chunks: Iterable[bytes], limit: int) -> bytes:
    """Join the chunks of an object into its content.

    Raises:
        StoreCorrupt: The object has more than ``limit`` bytes, so etcd-flows did not write it.
    """
    received, size = list[bytes](), 0
    for chunk in chunks:
        size += len(chunk)
        if size > limit:
            raise StoreCorrupt(
                f"{key} has more than {limit} bytes, so etcd-flows did not write it",
                state="it is ignored",
                remedy="find out what else writes to the store",
            )
        received.append(chunk)
    return b"".join(received)


def _note_object_change(key: str) -> None:
    """Have the list of snapshots in Prefect's UI updated, whichever code has changed a snapshot."""
    if key.startswith(("manifests/", "marks/")):
        run = current_run()
        run.changed.add("backups")
        run.unpublished_store_change.set()


@contextmanager
def _contain_errors(store_name: str, action: str) -> Iterator[None]:
    """Make any exception of a backend an error of its store, so that a run continues with the other stores.

    The exception is neither quoted nor kept as a cause: a library's text may have a URL with credentials.
    """
    try:
        yield
    except EtcdFlowsError:
        raise
    except Exception as error:  # noqa: BLE001
        origin = traceback.extract_tb(error.__traceback__)[-1]
        raise StoreError(
            f"store {store_name}: can't {action}: unexpected response or error "
            f"({type(error).__name__} in {Path(origin.filename).name}:{origin.lineno})",
            remedy="check this store's server, and any proxy on the way to it; if they work with other programs, "
            "report this message as a bug of etcd-flows",
        ) from None


def _invalid_key_error(key: str, reason: str) -> StoreError:
    return StoreError(f"{key[:80]!r} can't be the key of an object: {reason}", state="nothing was touched")


@dataclass(frozen=True)
class LastSeenSnapshot:
    """The newest snapshot that this machine has seen in a store."""

    where: str  # the store's location at that time
    id: str  # the snapshot's id; only the time of the upload if the id has a later time than that
    mount: str = ""  # a directory's mount point; empty if that is / or unknown


def _is_unused_mount_point(path: str) -> bool:
    """Whether it is an empty directory. A record that was copied from another machine may name any other one."""
    with suppress(OSError):
        return bool(path) and not Path(path).is_mount() and not any(Path(path).iterdir())
    return False


class LastSeenRecord:
    """The newest snapshot that this machine has listed in a store, recorded in a file.

    Retention never removes that snapshot. So if the store has neither it nor a newer one, the store was emptied, or it
    is a different one: a disk that is not mounted looks like an empty directory, or has an old copy of the store in the
    directory below the mount. Disks that are swapped in rotation contain different snapshots, but have the same mount
    point.

    Args:
        file: Path of the record, in the state directory; None to keep no record.
        where: The cluster's directory in the store, or its location in a bucket.
    """

    def __init__(self, file: Path | None, store: str, where: str) -> None:
        self.file, self._store, self._where, self._mount = file, store, where, ""

    @property
    def newest(self) -> LastSeenSnapshot | None:
        """The recorded snapshot, or None. It is from an earlier location if the cluster file has changed since."""
        with suppress(OSError, UnicodeDecodeError):
            lines = self.file.read_text().split("\n") if self.file else [""]
            return LastSeenSnapshot(*lines[:3]) if len(lines) > 2 else None
        return None

    def find_missing_snapshot(self, listed_ids: Iterable[str]) -> LastSeenSnapshot | None:
        """Return the recorded snapshot if neither it nor a newer one is among the listed ids, else None."""
        recorded, newest = self.newest, max(filter(is_snapshot_id, listed_ids), default="")
        if recorded and (recorded.id > newest or (not newest and recorded.where == self._where)):
            return recorded
        return None

    def remember(self, snapshot_id: str) -> None:
        """Record a snapshot unless a newer one is recorded. Never raises: other code reports a read-only directory."""
        recorded, updated = self.newest, LastSeenSnapshot(self._where, snapshot_id, self._mount)
        if self.file is None or not snapshot_id or recorded == updated or (recorded and recorded.id > snapshot_id):
            return
        with suppress(OSError, PkiError):
            if self.file.parent.parent.is_dir():  # a machine without a state directory keeps no record
                make_private_dir(self.file.parent)
            write_file_atomically(self.file, f"{self._where}\n{snapshot_id}\n{self._mount}\n".encode(), 0o600)

    def forget(self, snapshot_id: str) -> None:
        """Remove the record of a snapshot that is deleted on purpose."""
        if self.file and (recorded := self.newest) and snapshot_id.startswith(recorded.id):
            with suppress(OSError):
                remove_durably(self.file)

    def check_directory_mounted(self) -> None:
        """Check that the directory has the recorded snapshot or a newer one, or is on another disk with snapshots.

        Raises:
            StoreMissing: Neither is the case, or the store's path in the cluster file does not exist.
        """
        directory, recorded, listed_ids = Path(self._where).resolve(), self.newest, list[str]()
        if self.file and not (base := directory.parent).is_dir():
            error_class = StoreMissing if recorded and _is_unused_mount_point(recorded.mount) else DirectoryMissing
            raise error_class(
                f"store {self._store}: {base} does not exist",
                state="nothing was read or written",
                remedy=f"mount its file system, correct the cluster file, or create it: mkdir {shlex.quote(str(base))}",
            )
        self._mount = next((str(path) for path in (directory, *directory.parents[:-1]) if path.is_mount()), "")
        if recorded is None or recorded.where != self._where:
            return
        with suppress(FileNotFoundError, NotADirectoryError):
            listed_ids = [path.stem for path in (directory / "manifests").iterdir()]
        is_swapped_disk = listed_ids and self._mount and self._mount == recorded.mount
        if self.find_missing_snapshot(listed_ids) and not is_swapped_disk:
            raise StoreMissing(
                f"store {self._store}: earlier snapshots are missing from {self._where}; the newest was {recorded.id}",
                state="nothing was read or written",
                remedy="mount its file system; if the disk is new, or the snapshots are permanently lost, delete this "
                f"machine's record of them: rm {shlex.quote(str(self.file))}",
            )


class _CheckedUpload(ObjectUpload):
    """A backend's upload, which gets no more calls once it has failed, or was committed or aborted."""

    def __init__(self, store_name: str, key: str, upload: ObjectUpload) -> None:
        self._store_name, self._key, self._upload = store_name, key, upload
        self._has_ended = False

    @property
    def beat(self) -> float:  # type: ignore[override]
        return self._upload.beat

    @property
    def sent(self) -> int:  # type: ignore[override]
        return self._upload.sent

    def write(self, data: bytes) -> None:
        self._check_open()
        try:
            with _contain_errors(self._store_name, f"write {self._key}"):
                self._upload.write(data)
        except StoreError:
            self.abort()
            raise

    def commit(self, sha256: str) -> str:
        self._check_open()
        try:
            with _contain_errors(self._store_name, f"complete {self._key}"):
                return self._upload.commit(sha256)
        finally:
            self.abort()

    def abort(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            with suppress(Exception):  # a later sweep removes what is left
                self._upload.abort()

    def _check_open(self) -> None:
        if self._has_ended:
            raise StoreError(f"store {self._store_name}: the upload of {self._key} has already ended")


class VersionHistory:
    """A view of a store's objects as they were first written, including deleted and overwritten ones."""

    def __init__(self, store: SnapshotStore, versions: FirstVersions) -> None:
        self.name, self.where, self.in_time, self._versions = store.name, store.where, store.in_time, versions

    def list(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        """Yield the first version of each object whose key starts with the prefix and sorts behind ``after``."""
        with _contain_errors(self.name, f"list the versions in {self.where}"):
            yield from _filter_listing(self._versions.list(prefix, after), prefix)

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Read the first version of an object of at most ``limit`` bytes."""
        with _contain_errors(self.name, f"read the first version of {key}"):
            return join_object_chunks(key, self._versions.read(require_object_key(key)), limit)

    def recover(self, key: str) -> None:
        """Make the first version of an object the current one again. May be repeated."""
        with _contain_errors(self.name, f"recover {key}"):
            self._versions.recover(require_object_key(key))
        _note_object_change(key)


def _filter_listing(listed: Iterable[ObjectInfo], prefix: str) -> Iterator[ObjectInfo]:
    """Leave out what no store has written, and what was not asked for: rclone resolves ``..`` in a prefix."""
    return (entry for entry in listed if entry.key.startswith(prefix) and is_valid_object_key(entry.key))


class SnapshotStore:
    """A place that stores snapshots. All methods raise :class:`tasks.errors.StoreError` and nothing else.

    Args:
        record_file: File of the :class:`LastSeenRecord`; None to keep no record.
    """

    def __init__(self, name: str, backend: StoreBackend, record_file: Path | None = None) -> None:
        self.name, self.where, self.locks_objects = name, backend.where, backend.locks_objects
        self.record = LastSeenRecord(record_file, name, self.where)
        #: Why nothing may be removed; set when the catalog is read, see :mod:`tasks.data.snapshots.format.versions`.
        self.removal_error: StoreError | None = None
        self._backend = backend

    def check_can_write(self) -> None:
        """Check what is known without a request: that there are credentials, or that the directory can be written."""
        with _contain_errors(self.name, f"write to {self.where}"):
            self._backend.check_can_write()

    def upload(self, key: str, *, size_hint: int | None = None) -> ObjectUpload:
        """Start writing a large object.

        Args:
            size_hint: Expected bytes, to choose the size of parts; the actual size may differ.
        """
        with _contain_errors(self.name, f"start writing {key}"):
            return _CheckedUpload(self.name, key, self._backend.upload(require_object_key(key), size_hint))

    def put(self, key: str, content: bytes, *, only_new: bool = False) -> None:
        """Write a small object.

        Args:
            only_new: Raise :class:`tasks.errors.StoreConflict` if the key exists. This is not a lock: of two writers at
                the same time the last one may win, so names must be unique (design.md#unique-names).
        """
        if only_new and self._is_known_to_exist(key):
            raise StoreConflict(f"store {self.name}: {key} exists already", state="the existing object is unchanged")
        with _contain_errors(self.name, f"write {key}"):
            self._backend.put(require_object_key(key), content)
        _note_object_change(key)

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Read a small object into memory.

        Raises:
            StoreMissing: It does not exist.
            StoreCorrupt: It has more than ``limit`` bytes.
        """
        return self.in_time(lambda: join_object_chunks(key, self.read(key), limit))

    def read(self, key: str, start: int = 0) -> Iterator[bytes]:
        """Yield an object's content in chunks, from byte offset ``start`` on. Interrupted reads are resumed."""
        return self._read_chunks(require_object_key(key), start)

    def head(self, key: str) -> ObjectInfo | None:
        """Return an object's size and times, or None if it does not exist."""
        with _contain_errors(self.name, f"check {key}"):
            return self._backend.head(require_object_key(key))

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield all objects whose key starts with the prefix, sorted by key.

        It ends after one more than :data:`MAX_LISTED_OBJECTS`; :func:`collect_listing` makes that an error.
        """
        with _contain_errors(self.name, f"list {self.where}"):
            entries = islice(_filter_listing(self._backend.list(prefix), prefix), MAX_LISTED_OBJECTS + 1)
            yield from sorted(entries, key=lambda entry: entry.key)  # SeaweedFS and rclone have an order of their own

    def check_may_remove(self) -> None:
        """Check that this release may remove objects, according to the last reading of the catalog."""
        if self.removal_error:
            raise StoreError.from_cause(self.removal_error)

    def delete(self, key: str) -> None:
        """Remove an object; no error if it does not exist."""
        self.check_may_remove()
        with _contain_errors(self.name, f"remove {key}"):
            self._backend.delete(require_object_key(key))
        _note_object_change(key)

    def delete_all(self, keys: Sequence[str], on_removed: Callable[[str], None] = lambda _key: None) -> None:
        """Remove objects in any order, with few requests. After an error, any of them may be left.

        Args:
            on_removed: Called with the key of each object that is known to be gone.
        """
        for start in range(0, len(keys), _MAX_KEYS_PER_REMOVAL):
            batch = [require_object_key(key) for key in keys[start : start + _MAX_KEYS_PER_REMOVAL]]
            self.check_may_remove()
            with _contain_errors(self.name, f"remove objects from {self.where}"):
                removed = set(self._backend.delete_batch(batch) if len(batch) > 1 else ()).intersection(batch)
            for key in removed:
                _note_object_change(key)
                on_removed(key)
            for key in batch:
                if key not in removed:  # a request of its own is retried, and its error is explained
                    self.delete(key)
                    on_removed(key)

    def sweep(self, older_than: datetime) -> tuple[str, ...]:
        """Remove unfinished uploads that started before ``older_than``, and return their names."""
        with _contain_errors(self.name, f"clean up {self.where}"):
            return tuple(sorted(self._backend.sweep(older_than)))

    def originals(self, trusted: str | None = None) -> VersionHistory | None:
        """Return a view of the objects as they were first written; None if the store keeps no earlier versions.

        Args:
            trusted: Public keys, separated by spaces. If an object was signed again, versions before the first that
                one of them has signed are passed over.
        """
        versions = self._backend.open_first_versions(trusted)
        return VersionHistory(self, versions) if versions else None

    def find_lifecycle_problem(self) -> LifecycleProblem | None:
        """Return what is wrong with the rules by which the server itself removes objects, or None."""
        with _contain_errors(self.name, "read the lifecycle rules"):
            return self._backend.find_lifecycle_problem()

    def in_time(self, work: Callable[[], T]) -> T:
        """Call a function that sends many small requests, and return its result.

        A directory store applies one timeout to the whole call, which is cheaper than one for each request.
        """
        return self._backend.in_time(work)

    def close(self) -> None:
        """Close connections. Never raises."""
        with suppress(Exception):
            self._backend.close()

    def _read_chunks(self, key: str, start: int) -> Iterator[bytes]:
        with _contain_errors(self.name, f"read {key}"):
            yield from self._backend.read(key, start)

    def _is_known_to_exist(self, key: str) -> bool:
        try:
            return self.head(key) is not None
        except StoreError as error:
            if error.transient:
                raise
            return False  # the credentials may only write, and names are unique anyway
