"""The interface of all stores, and what its callers can rely on.

A store maps keys to bytes. Keys are relative (``manifests/20261124T143000Z-6f3a9c1e.json``); the store decides where
they are in a bucket or a file system. Listings contain only complete objects.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from pathlib import Path
from time import monotonic
from types import TracebackType
from typing import Protocol, Self, TypeVar

from tasks.errors import (
    DirectoryMissing,
    PkiError,
    StoreConflict,
    StoreCorrupt,
    StoreError,
    StoreMissing,
    StoreUnavailable,
)
from tasks.local.durable import remove_durably
from tasks.local.state_dir import make_private_dir, write_file_atomically
from tasks.run import current_run
from tasks.snapshots.format.manifest import is_snapshot_id

T = TypeVar("T")
K = TypeVar("K", bound=Hashable)

_MAX_KEY_PART_BYTES = 200  # file names have at most 255 bytes; a file being written has a suffix
_MAX_KEY_BYTES = 700  # S3 allows 1024, including the bucket's prefix and the cluster's name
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


#: Maximum number of pages in one listing. Servers put up to 1,000 objects on each, but may also return empty ones.
_MAX_LISTING_PAGES = 5_000


def follow_listing_pages(store_name: str, read_page: Callable[[K | None], tuple[Iterable[T], K | None]]) -> Iterator[T]:
    """Yield the items of all pages of a server's listing.

    Args:
        read_page: Gets where to continue, None for the first page. Returns the page's items, and where to continue
            after it, None after the last page.

    Raises:
        StoreError: The listing does not end.
    """
    continuation: K | None = None
    used_continuations = set[K]()
    for _ in range(_MAX_LISTING_PAGES):
        items, continuation = read_page(continuation)
        yield from items
        if continuation is None:
            return
        if continuation in used_continuations:
            break
        used_continuations.add(continuation)
    raise StoreError(
        f"store {store_name}: the server's listing does not end",
        remedy="update the server; if a proxy is in front of it, make sure that it neither caches nor drops queries",
    )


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


def check_sent_data(store_name: str, key: str, actual_sha256: str, expected_sha256: str) -> None:
    """Check that an upload has got the bytes that its caller has hashed; both hashes are in hex.

    Raises:
        StoreCorrupt: The hashes differ.
    """
    if actual_sha256 != expected_sha256:
        raise StoreCorrupt(
            f"store {store_name}: {key} was modified in this machine's memory",
            state="it was not stored",
            remedy="run the backup again; if it persists, test this machine's memory",
        )


def check_key_unused(store: SnapshotStore, key: str) -> None:
    """Check that an object does not exist, if the credentials may read: names are unique anyway (design rule 49).

    Raises:
        StoreConflict: It exists.
        StoreUnavailable: The store does not respond.
    """
    try:
        existing_object = store.head(key)
    except StoreError as error:
        if error.transient:
            raise
        return
    if existing_object is not None:
        raise StoreConflict(f"store {store.name}: {key} exists already", state="the existing object is unchanged")


def note_object_change(key: str) -> None:
    """Note in the current run that an object was written or removed, if that changes the list of snapshots.

    Every store calls this, so that the list in Prefect's UI is updated whichever code has changed a snapshot.
    """
    if key.startswith(("manifests/", "marks/")):
        run = current_run()
        run.changed.add("backups")
        run.unpublished_store_change.set()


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
        self._file, self._store, self._where, self._mount = file, store, where, ""

    @property
    def newest(self) -> LastSeenSnapshot | None:
        """The recorded snapshot, or None. It is from an earlier location if the cluster file has changed since."""
        with suppress(OSError, UnicodeDecodeError):
            lines = self._file.read_text().split("\n") if self._file else [""]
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
        if self._file is None or not snapshot_id or recorded == updated or (recorded and recorded.id > snapshot_id):
            return
        with suppress(OSError, PkiError):
            if self._file.parent.parent.is_dir():  # a machine without a state directory keeps no record
                make_private_dir(self._file.parent)
            write_file_atomically(self._file, f"{self._where}\n{snapshot_id}\n{self._mount}\n".encode(), 0o600)

    def forget(self, snapshot_id: str) -> None:
        """Remove the record of a snapshot that is deleted on purpose."""
        if self._file and (recorded := self.newest) and snapshot_id.startswith(recorded.id):
            with suppress(OSError):
                remove_durably(self._file)

    def check_directory_mounted(self) -> None:
        """Check that the directory has the recorded snapshot or a newer one, or is on another disk with snapshots.

        Raises:
            StoreMissing: Neither is the case, or the store's path in the cluster file does not exist.
        """
        directory, recorded, listed_ids = Path(self._where).resolve(), self.newest, list[str]()
        if self._file and not (base := directory.parent).is_dir():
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
                f"machine's record of them: rm {self._file}",
            )


@dataclass(frozen=True, slots=True)
class ObjectInfo:
    """An object in a store."""

    key: str
    bytes: int
    modified: datetime  # when it was written, UTC
    locked_until: datetime | None = None  # UTC; None if it is not locked, or that is unknown


class ObjectUpload(Protocol):
    """An object that is being written; it does not exist before :meth:`commit`.

    As a context manager, it is aborted if the block ends without a commit.
    """

    #: When :meth:`commit` last read data back, on the monotonic clock; verifying a large object may take hours.
    beat: float = 0.0
    #: Bytes that the store has received.
    sent: int = 0

    def progress(self) -> None:
        """Record that the store still responds, in :attr:`beat`."""
        self.beat = monotonic()

    def write(self, data: bytes) -> None:
        """Add bytes. Blocks while the store is slower than the caller, to limit the use of memory.

        Raises:
            StoreError: The store failed; the upload is lost.
        """

    def commit(self, sha256: str) -> str:
        """Complete the object: durable and verified.

        Args:
            sha256: Checksum of everything that was written, in hex.

        Returns:
            How the object was verified: ``checksum`` (the store compared checksums of everything that was sent) or
            ``read back``.

        Raises:
            StoreError: The upload failed, or the stored data differed from what was sent and was removed.
        """

    def abort(self) -> None:
        """Remove the incomplete object. Never raises; has no effect after a commit."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.abort()


class VersionHistory(Protocol):
    """A view of a store's objects as they were first written, including deleted and overwritten ones."""

    name: str
    where: str

    def list(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        """Yield the first version of each object whose key starts with the prefix and sorts behind ``after``."""

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Read the first version of an object of at most ``limit`` bytes."""

    def recover(self, key: str) -> None:
        """Make the first version of an object the current one again. May be repeated."""

    def in_time(self, work: Callable[[], T]) -> T:
        """See :meth:`SnapshotStore.in_time`."""


class SnapshotStore(Protocol):
    """A place that stores snapshots. All methods raise :class:`tasks.errors.StoreError` and nothing else.

    Those that write or remove a small object end with :func:`note_object_change`.
    """

    name: str
    #: The store's location in messages: ``/srv/backups/prod-a``, ``s3://etcd-backups/prod-a`` or
    #: ``azure://acme/etcd-backups/prod-a``.
    where: str
    record: LastSeenRecord

    def check_can_write(self) -> None:
        """Check what is known without a request: that there are credentials, or that the directory can be written."""

    def upload(self, key: str, *, size_hint: int | None = None) -> ObjectUpload:
        """Start writing a large object.

        Args:
            size_hint: Expected bytes, to choose the size of parts; the actual size may differ.
        """

    def put(self, key: str, content: bytes, *, only_new: bool = False) -> None:
        """Write a small object.

        Args:
            only_new: Raise :class:`tasks.errors.StoreConflict` if the key exists. This is not a lock: of two writers at
                the same time the last one may win, so names must be unique (design rule 49).
        """

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Read a small object into memory.

        Raises:
            StoreMissing: It does not exist.
            StoreCorrupt: It has more than ``limit`` bytes.
        """

    def read(self, key: str, start: int = 0) -> Iterator[bytes]:
        """Yield an object's content in chunks, from byte offset ``start`` on. Interrupted reads are resumed."""

    def head(self, key: str) -> ObjectInfo | None:
        """Return an object's size and times, or None if it does not exist."""

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield all objects whose key starts with the prefix, sorted by key.

        It may end after one more than :data:`MAX_LISTED_OBJECTS`; :func:`collect_listing` makes that an error.
        """

    def delete(self, key: str) -> None:
        """Remove an object; no error if it does not exist."""

    def sweep(self, older_than: datetime) -> tuple[str, ...]:
        """Remove unfinished uploads that started before ``older_than``, and return their names."""

    def originals(self, trusted: str | None = None) -> VersionHistory | None:
        """Return a view of the objects as they were first written; None if the store keeps no earlier versions.

        Args:
            trusted: Public keys, separated by spaces. If an object was signed again, versions before the first that
                one of them has signed are passed over.
        """

    def in_time(self, work: Callable[[], T]) -> T:
        """Call a function that sends many small requests, and return its result.

        A directory store applies one timeout to the whole call, which is cheaper than one for each request.
        """

    def close(self) -> None:
        """Close connections."""
