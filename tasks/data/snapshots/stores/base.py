"""What all stores have in common, and what their callers can rely on.

A store maps keys to bytes. Keys are relative (``manifests/20261124T143000Z-6f3a9c1e.json``); the store decides where
they are in a bucket or a file system. Listings contain only complete objects.

:class:`SnapshotStore` has all rules that don't depend on the kind of store; its backend (:mod:`.backend`) has the rest.
"""

import re
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import datetime
from functools import partial
from itertools import islice
from pathlib import Path

from tasks.base.contact import Contact
from tasks.base.run import current_run
from tasks.data.snapshots.stores.backend import FirstVersions, LifecycleProblem, StoreBackend
from tasks.data.snapshots.stores.backend import ObjectInfo as ObjectInfo  # callers of a store need only this module
from tasks.data.snapshots.stores.backend import ObjectUpload as ObjectUpload
from tasks.data.snapshots.stores.last_seen import LastSeenRecord
from tasks.data.snapshots.stores.retries import ReadPosition, resume_reading, retry_request
from tasks.errors import EtcdFlowsError, StoreConflict, StoreCorrupt, StoreError, StoreUnavailable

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


class _Requests:
    """Sends the requests of one store: with retries, and with any exception as an error of that store."""

    def __init__(self, store_name: str, *, has_server: bool) -> None:
        self.store_name, self._contact = store_name, Contact(store_name) if has_server else None

    @contextmanager
    def watch(self, action: str) -> Iterator[None]:
        """Note whether the server responds in the block; ``action`` is as in "can't ACTION"."""
        contact = (
            self._contact.watch(lambda error: isinstance(error, StoreUnavailable)) if self._contact else nullcontext()
        )
        with contact, _contain_errors(self.store_name, action):
            yield

    def send[T](self, action: str, request: Callable[[], T]) -> T:
        with self.watch(action):
            return retry_request(request) if self._contact else request()

    def read(self, action: str, read: Callable[[ReadPosition], Iterator[bytes]], start: int) -> Iterator[bytes]:
        with self.watch(action):
            yield from resume_reading(read, start) if self._contact else read(ReadPosition(start))


def _invalid_key_error(key: str, reason: str) -> StoreError:
    return StoreError(f"{key[:80]!r} can't be the key of an object: {reason}", state="nothing was touched")


class _CheckedUpload(ObjectUpload):
    """A backend's upload, which gets no more calls once it has failed, or was committed or aborted."""

    def __init__(self, requests: _Requests, key: str, upload: ObjectUpload) -> None:
        self._requests, self._store_name, self._key, self._upload = requests, requests.store_name, key, upload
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
            with self._requests.watch(f"complete {self._key}"):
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

    def __init__(self, store: SnapshotStore, requests: _Requests, versions: FirstVersions) -> None:
        self._send = requests.send
        self.name, self.where, self.in_time, self._versions = store.name, store.where, store.in_time, versions

    def list(self, prefix: str, after: str = "") -> Iterator[ObjectInfo]:
        """Yield the first version of each object whose key starts with the prefix and sorts behind ``after``."""
        action = f"list the versions in {self.where}"
        yield from self._send(action, lambda: _sort_listing(self._versions.list(prefix, after), prefix))

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Read the first version of an object of at most ``limit`` bytes."""
        action = f"read the first version of {require_object_key(key)}"
        return self._send(action, lambda: join_object_chunks(key, self._versions.read(key), limit))

    def head(self, key: str) -> ObjectInfo | None:
        """Return size and time of an object's first version, or None if no version is left."""
        return next((first for first in self.list(key) if first.key == key), None)

    def drop_cached(self, key: str) -> None:
        """Do nothing: each read of a version reaches the server."""

    def recover(self, key: str) -> None:
        """Make the first version of an object the current one again. May be repeated."""
        self._send(f"recover {key}", partial(self._versions.recover, require_object_key(key)))
        _note_object_change(key)


def _sort_listing(listed: Iterable[ObjectInfo], prefix: str) -> list[ObjectInfo]:
    """Leave out what no store has written, and what was not asked for: rclone resolves ``..`` in a prefix."""
    entries = (entry for entry in listed if entry.key.startswith(prefix) and is_valid_object_key(entry.key))
    # SeaweedFS and rclone have an order of their own.
    return sorted(islice(entries, MAX_LISTED_OBJECTS + 1), key=lambda entry: entry.key)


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
        self._backend, self._requests = backend, _Requests(name, has_server=backend.has_server)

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
            return _CheckedUpload(self._requests, key, self._backend.upload(require_object_key(key), size_hint))

    def put(self, key: str, content: bytes, *, only_new: bool = False) -> None:
        """Write a small object.

        Args:
            only_new: Raise :class:`tasks.errors.StoreConflict` if the key exists. This is not a lock: of two writers at
                the same time the last one may win, and some S3 servers ignore ``If-None-Match``. So names have a
                random part.
        """
        if only_new and self._is_known_to_exist(key):
            raise StoreConflict(f"store {self.name}: {key} exists already", state="the existing object is unchanged")
        self._requests.send(f"write {key}", partial(self._backend.put, require_object_key(key), content))
        _note_object_change(key)

    def get(self, key: str, limit: int = MAX_SMALL_OBJECT_BYTES) -> bytes:
        """Read a small object into memory, once; to judge its content, use :func:`.confirmation.read_confirmed`.

        Raises:
            StoreMissing: It does not exist.
            StoreCorrupt: It has more than ``limit`` bytes.
        """
        return self.in_time(lambda: join_object_chunks(key, self.read(key), limit))

    def read(self, key: str, start: int = 0) -> Iterator[bytes]:
        """Yield an object's content in chunks, from byte offset ``start`` on. Interrupted reads are resumed."""
        return self._requests.read(f"read {key}", partial(self._backend.read, require_object_key(key)), start)

    def head(self, key: str) -> ObjectInfo | None:
        """Return an object's size and times; None if the store says twice that it does not exist.

        A response to HEAD has no body, so a gateway's 404 looks like the server's.
        """
        return self._head(key) or self._head(key)

    def drop_cached(self, key: str) -> None:
        """Make the next read of an object reach the store, not a cache on this machine."""
        with _contain_errors(self.name, f"read {key}"):
            self._backend.drop_cached(require_object_key(key))

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield all objects whose key starts with the prefix, sorted by key.

        It ends after one more than :data:`MAX_LISTED_OBJECTS`; :func:`collect_listing` makes that an error.
        """
        yield from self._requests.send(f"list {self.where}", lambda: _sort_listing(self._backend.list(prefix), prefix))

    def check_may_remove(self) -> None:
        """Check that this release may remove objects, according to the last reading of the catalog."""
        if self.removal_error:
            raise StoreError.from_cause(self.removal_error)

    def delete(self, key: str) -> None:
        """Remove an object; no error if it does not exist."""
        self.check_may_remove()
        self._requests.send(f"remove {key}", partial(self._backend.delete, require_object_key(key)))
        _note_object_change(key)

    def delete_all(self, keys: Sequence[str], on_removed: Callable[[str], None] = lambda _key: None) -> None:
        """Remove objects in any order, with few requests. After an error, any of them may be left.

        Args:
            on_removed: Called with the key of each object that is known to be gone.
        """
        for start in range(0, len(keys), _MAX_KEYS_PER_REMOVAL):
            batch = [require_object_key(key) for key in keys[start : start + _MAX_KEYS_PER_REMOVAL]]
            self.check_may_remove()
            removed = self._delete_batch(batch) if len(batch) > 1 else set()
            for key in removed:
                _note_object_change(key)
                on_removed(key)
            for key in batch:
                if key not in removed:  # the error of a request of its own is explained
                    self.delete(key)
                    on_removed(key)

    def sweep(self, older_than: datetime) -> tuple[str, ...]:
        """Remove unfinished uploads that started before ``older_than``, and return their names."""
        return self._requests.send(f"clean up {self.where}", lambda: tuple(sorted(self._backend.sweep(older_than))))

    def originals(self, trusted: str | None = None) -> VersionHistory | None:
        """Return a view of the objects as they were first written; None if the store keeps no earlier versions.

        Args:
            trusted: Public keys, separated by spaces. If an object was signed again, versions before the first that
                one of them has signed are passed over.
        """
        versions = self._backend.open_first_versions(trusted)
        return VersionHistory(self, self._requests, versions) if versions else None

    def find_lifecycle_problem(self) -> LifecycleProblem | None:
        """Return what is wrong with the rules by which the server itself removes objects, or None."""
        return self._requests.send("read the lifecycle rules", self._backend.find_lifecycle_problem)

    def in_time[T](self, work: Callable[[], T]) -> T:
        """Call a function that sends many small requests, and return its result.

        A directory store applies one timeout to the whole call, which is cheaper than one for each request.
        """
        return self._backend.in_time(work)

    def close(self) -> None:
        """Close connections. Never raises."""
        with suppress(Exception):
            self._backend.close()

    def _head(self, key: str) -> ObjectInfo | None:
        return self._requests.send(f"check {key}", partial(self._backend.head, require_object_key(key)))

    def _delete_batch(self, keys: Sequence[str]) -> set[str]:
        action = f"remove objects from {self.where}"
        return self._requests.send(action, lambda: set(self._backend.delete_batch(keys))).intersection(keys)

    def _is_known_to_exist(self, key: str) -> bool:
        try:
            return self._head(key) is not None
        except StoreError as error:
            if error.transient:
                raise
            return False  # the credentials may only write, and names are unique anyway
