"""What a kind of store has to implement, and helpers for that.

A backend only talks to its server or file system; :class:`tasks.data.snapshots.stores.base.SnapshotStore` wraps it, and
describes each method. A backend gets only valid keys, may list in any order, and may raise anything. It should raise a
:class:`tasks.errors.StoreError` for each cause that it can explain, and ``StoreUnavailable`` if the request
is worth a retry, which is left to the wrapper (:mod:`.retries`). That includes a response which reports success, but is
not the server's complete answer.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from time import monotonic
from types import TracebackType
from typing import NamedTuple, Protocol, Self

from tasks.data.snapshots.stores.retries import ReadPosition, retry_request
from tasks.errors import StoreCorrupt, StoreError


@dataclass(frozen=True, slots=True)
class ObjectInfo:
    """An object in a store."""

    key: str
    bytes: int
    modified: datetime  # when it was written, UTC
    locked_until: datetime | None = None  # UTC; None if it is not locked, or that is unknown
    # In a listing: a token that changes whenever the content does; empty if the server has none
    etag: str = field(default="", compare=False)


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


class LifecycleProblem(NamedTuple):
    """A server removes objects that must stay, or keeps deleted ones forever."""

    text: str
    remedy: str


class FirstVersions(Protocol):
    """The backend of a :class:`tasks.data.snapshots.stores.base.VersionHistory`."""

    def list(self, prefix: str, after: str) -> Iterable[ObjectInfo]:
        """Yield the first version of each object whose key starts with the prefix and sorts behind ``after``."""

    def read(self, key: str) -> Iterator[bytes]:
        """Yield the content of an object's first version in chunks."""

    def recover(self, key: str) -> None:
        """Make the first version of an object the current one again."""


class StoreBackend(ABC):
    """One cluster's folder in a store. Threads share it."""

    #: The location in messages: ``/srv/backups/prod-a``, ``s3://etcd-backups/prod-a``.
    where: str
    #: Whether it is set to lock each object that it writes.
    locks_objects = False
    #: Whether a server gets its requests. A file system that hangs has done its own retries.
    has_server = True

    @abstractmethod
    def check_can_write(self) -> None:
        """Check what is known without a request."""

    @abstractmethod
    def upload(self, key: str, size_hint: int | None) -> ObjectUpload:
        """Start writing a large object. The upload's ``abort`` is called exactly once, also after a commit."""

    @abstractmethod
    def put(self, key: str, content: bytes) -> None:
        """Write or replace a small object."""

    @abstractmethod
    def read(self, key: str, position: ReadPosition) -> Iterator[bytes]:
        """Yield an object's content from a position on, as a generator; raise ``StoreMissing`` if it does not exist."""

    @abstractmethod
    def head(self, key: str) -> ObjectInfo | None:
        """Return an object's size and times, or None if it does not exist."""

    @abstractmethod
    def list(self, prefix: str) -> Iterable[ObjectInfo]:
        """Yield at least the complete objects whose key starts with the prefix."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Remove an object if it exists."""

    def delete_batch(self, keys: Sequence[str]) -> Iterable[str]:
        """Try to remove up to 1,000 objects at once, and return the keys of those that are gone; by default none.

        The others are passed to :meth:`delete`.
        """
        return ()

    def sweep(self, older_than: datetime) -> Iterable[str]:
        """Remove old unfinished uploads, and return their names; by default the server does that."""
        return ()

    def open_first_versions(self, trusted: str | None) -> FirstVersions | None:
        """Return access to earlier versions, without a request; by default there are none."""
        return None

    def find_lifecycle_problem(self) -> LifecycleProblem | None:
        """Return what is wrong with the server's lifecycle rules; by default they are not read."""
        return None

    def drop_cached(self, key: str) -> None:  # noqa: B027
        """Make the next read of an object reach the store; by default each does."""

    def in_time[T](self, work: Callable[[], T]) -> T:
        """Call a function that sends many small requests; by default each of them has its own timeout."""
        return work()

    def close(self) -> None:  # noqa: B027
        """Close connections; by default none stays open."""


#: Maximum number of pages in one listing. Servers put up to 1,000 objects on each, but may also return empty ones.
_MAX_LISTING_PAGES = 5_000


def follow_listing_pages[K: Hashable, T](
    store_name: str, read_page: Callable[[K | None], tuple[Iterable[T], K | None]]
) -> Iterator[T]:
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
        items, continuation = retry_request(partial(read_page, continuation))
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
