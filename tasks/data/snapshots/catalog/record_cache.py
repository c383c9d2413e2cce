"""Local copies of a store's manifests and marks, so that a command reads only those that are new.

A cache is never the truth:

* A copy is used only while the listing shows its object with the same ETag, size and time. Without an ETag, as in a
  directory, nothing is cached.
* It has the stored bytes, whose signature each command verifies. If that fails, the store is read.
* A file that is missing, damaged or can't be written is like an empty one.

A listing does not show that an object can no longer be read. So the newest manifest is always read from the store, and
the verification and retention ask for all records from there.
"""

from collections.abc import Iterable
from compression import zstd
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pydantic import ConfigDict, TypeAdapter

from tasks.base.local.state_dir import make_private_dir, read_local_file, write_file_atomically
from tasks.data.snapshots.stores.base import ObjectInfo, SnapshotStore
from tasks.errors import PkiError


class _CachedRecord(NamedTuple):
    """An object's content, and how it was listed."""

    fingerprint: str
    content: bytes


#: Only signed JSON is cached, so the bytes are text.
_FILE_FORMAT = TypeAdapter(dict[str, _CachedRecord], config=ConfigDict(defer_build=True))


class RecordCache:
    """The cached records of one store. Threads may add records in parallel.

    Args:
        file: Where they are kept between commands; None to keep none.
        where: The store's location; records from another one are not used.
    """

    def __init__(self, file: Path | None = None, where: str = "") -> None:
        self._file, self._where = file, where
        self._saved = self._load()
        self._records = dict(self._saved)

    @classmethod
    def for_store(cls, store: SnapshotStore) -> RecordCache:
        """Open the cache of a store, next to its other record in the state directory."""
        file = store.record.file
        return cls(file.with_name(f"{file.name}.cache") if file else None, store.where)

    @property
    def has_saved_records(self) -> bool:
        """Whether an earlier command has left any."""
        return bool(self._saved)

    def get(self, listed: ObjectInfo) -> bytes | None:
        """Return the content of an object; None unless it was cached as it is listed now."""
        record = self._records.get(listed.key)
        return record.content if record and record.fingerprint == self._describe(listed) else None

    def add(self, listed: ObjectInfo, content: bytes) -> None:
        """Remember what was read after this listing. If it has changed in between, the next listing shows that."""
        if listed.etag:
            self._records[listed.key] = _CachedRecord(self._describe(listed), content)

    def discard(self, listed: ObjectInfo) -> None:
        """Forget an object."""
        self._records.pop(listed.key, None)

    def clear(self) -> None:
        """Forget all objects."""
        self._records.clear()

    def save(self, listed: Iterable[ObjectInfo]) -> None:
        """Write the records of these objects to the file, if they are not those in it. Never raises."""
        records = {info.key: self._records[info.key] for info in listed if info.key in self._records}
        if self._file is None or records == self._saved:
            return
        # With its checksum, a file that two commands have written at the same time is ignored.
        options: dict[int, int] = {zstd.CompressionParameter.checksum_flag: 1}
        with suppress(OSError, PkiError, ValueError):
            if self._file.parent.parent.is_dir():  # a machine without a state directory keeps nothing
                make_private_dir(self._file.parent)
                write_file_atomically(
                    self._file, zstd.compress(_FILE_FORMAT.dump_json(records), options=options), 0o600
                )

    def _describe(self, listed: ObjectInfo) -> str:
        return f"{self._where} {listed.etag} {listed.bytes} {listed.modified.timestamp()}"

    def _load(self) -> dict[str, _CachedRecord]:
        with suppress(PkiError, ValueError, zstd.ZstdError):
            if self._file and (content := read_local_file(self._file, private=True)):
                return _FILE_FORMAT.validate_json(zstd.decompress(content))
        return {}
