"""The one rule by which an object counts as damaged, missing or unreadable.

A proxy, a cache or a file server can spoil one read of an intact object. So bad news is believed only once a second
read has brought the same, and wrong content only if it also has the size that the store reports.
"""

import hashlib
from collections.abc import Callable

from tasks.data.snapshots.format.signing import is_signed_by, read_claimed_signer
from tasks.data.snapshots.stores.base import MAX_SMALL_OBJECT_BYTES, SnapshotStore, VersionHistory
from tasks.errors import StoreCorrupt, StoreError, StoreUnavailable

_MAX_READS = 4


class FailedReads:
    """The reads of one object that had no usable result. Its methods return False if it has to be read again.

    They raise ``StoreUnavailable`` if too many reads have confirmed nothing.
    """

    def __init__(self, store: SnapshotStore | VersionHistory, key: str) -> None:
        self._store, self._key = store, key
        self._results = list[str | type[StoreError]]()

    def confirm_error(self, error: StoreError) -> bool:
        """Add a read that has failed. One that is worth a retry was repeated already, and condemns nothing."""
        return error.transient or type(error) in self._results or self._prepare_next_read(type(error))

    def confirm_content(self, size_bytes: int, sha256: str) -> bool:
        """Add a read that has returned other bytes than were written."""
        if sha256 in self._results and (stored := self._store.head(self._key)) and stored.bytes == size_bytes:
            return True
        return self._prepare_next_read(sha256)

    def _prepare_next_read(self, result: str | type[StoreError]) -> bool:
        self._results.append(result)
        if len(self._results) == _MAX_READS:
            raise StoreUnavailable(
                f"store {self._store.name}: {_MAX_READS} reads of {self._key} were incomplete, or differed",
                state="it may be intact, and was not marked as damaged",
                remedy="check the store's server or disk, and any proxy on the way to it; then run again",
            )
        self._store.drop_cached(self._key)
        return False


def read_confirmed(
    store: SnapshotStore | VersionHistory,
    key: str,
    limit: int = MAX_SMALL_OBJECT_BYTES,
    is_intact: Callable[[bytes], object] = lambda _data: False,
) -> bytes:
    """Read a small object; if the result is damaged, or an error, it is so in the store. Verifies no trust.

    Args:
        limit: Its maximum size in bytes.
        is_intact: Recognizes the right content. An object whose own signature fits needs no such function.

    Raises:
        StoreMissing: It does not exist.
        StoreCorrupt: It is larger than the limit.
        StoreUnavailable: The store does not respond, or no two complete reads agree.
    """
    failed_reads = FailedReads(store, key)
    while True:
        try:
            data = store.get(key, limit)
        except StoreError as error:
            if isinstance(error, StoreCorrupt) or failed_reads.confirm_error(error):
                raise
            continue
        if (
            is_intact(data)
            or is_signed_by(key, data, read_claimed_signer(data))
            or failed_reads.confirm_content(len(data), hashlib.sha256(data).hexdigest())
        ):
            return data
