"""Find proof that two databases are not states of one history, however they were compacted.

A compaction removes records, oldest first, but changes none. So with R as the revision of the earlier database:

* A key's last record up to R in the later database is that key's live record in the earlier one.
* A key that the later database has changed after R, and created up to R, is live in the earlier one, with the same
  ``create_revision`` and a lower ``version``.
* Unless the later database is compacted beyond R, it has all live records of the earlier one.

If none of that is contradicted, nothing is proved: after a compaction, a lost key looks like a deleted one.

Each database is read once. To limit memory, short summaries of the records are spread over files by their keys, and
these parts are compared one by one. Most keys have the same records in both; they contradict nothing, and are skipped.
"""

import struct
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from hashlib import blake2b
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from tasks.data.snapshots.database.bolt_file import BoltFile, BoltItem
from tasks.data.snapshots.database.contents import REVISION_KEY_STRUCT, read_compacted_revision
from tasks.data.snapshots.database.messages import KeyValue, parse_message
from tasks.errors import SnapshotError

#: Bytes of a database for each part. With the smallest keys, a part then needs about 40 MiB of memory.
PART_BYTES = 8 << 20
_MAX_PARTS = 512  # they are open at the same time, and a process usually may have 1024 files
_KEY_DIGEST_BYTES = 16
#: The databases that have a record.
_EARLIER, _LATER, _BOTH = 1, 2, 3
#: Those databases, and a :class:`_Summary`.
_SUMMARY_STRUCT = struct.Struct(f"=B{_KEY_DIGEST_BYTES}sQQQq")


class _Summary(NamedTuple):
    """What is compared of a record."""

    key: bytes  # its digest
    revision: int
    create_revision: int
    version: int  # 0 for a deletion
    record_hash: int  # valid only in this process

    @property
    def is_deletion(self) -> bool:
        return not self.version

    def follows(self, earlier: _Summary | None) -> bool:
        """Whether it is a later version of the same key, without a deletion in between."""
        if earlier is None:
            return False
        return self.create_revision == earlier.create_revision and self.version > earlier.version


class KeyContradictions(NamedTuple):
    """How many keys show that two databases had different data at a revision; 0 if none does."""

    revision: int
    contradicting_keys: int


class _Database(NamedTuple):
    revision: int
    compacted_revision: int
    path: Path


def compare_keys(first: Path, second: Path) -> KeyContradictions:
    """Compare two databases at the lower one of their revisions; temporary files are written next to the first.

    The result means something only if they are of one etcd cluster: a restore may change keys and revisions.

    Raises:
        SnapshotDamaged: A file is not an etcd database, or is damaged.
        SnapshotError: The disk is full or broken.
    """
    try:
        earlier, later = sorted(map(_read_revisions, (first, second)))
        part_count = min(max(first.stat().st_size, second.stat().st_size) // PART_BYTES + 1, _MAX_PARTS)
        is_complete = later.compacted_revision <= earlier.revision
        with tempfile.TemporaryDirectory(dir=first.parent) as directory:
            parts = [Path(directory, str(number)) for number in range(part_count)]
            _write_parts(earlier.path, later.path, parts)
            counts = [
                _count_contradictions(*_read_part(part), earlier.revision, is_complete=is_complete) for part in parts
            ]
    except OSError as error:
        raise SnapshotError(
            f"could not compare the keys in {first.parent}: {error.strerror}",
            remedy="free up disk space there, or set TMPDIR to a directory with more",
        ) from error
    return KeyContradictions(earlier.revision, sum(counts))


def _count_contradictions(
    earlier: Iterable[_Summary], later: Iterable[_Summary], revision: int, *, is_complete: bool
) -> int:
    """Count the keys that break a rule of the module's docstring. The records are in the order of their revisions.

    Args:
        revision: That of the earlier database.
        is_complete: Whether the later one still has all records that were live at that revision.
    """
    last_records = {record.key: record for record in earlier}
    live_records = {key: record for key, record in last_records.items() if not record.is_deletion}
    contradicting_keys = set(live_records) if is_complete else set()
    for record in later:
        live_record = live_records.get(record.key)
        if record.revision > revision:
            if not record.is_deletion and record.create_revision <= revision and not record.follows(live_record):
                contradicting_keys.add(record.key)
        elif live_record == (None if record.is_deletion else record):  # the key's last one up to that revision decides
            contradicting_keys.discard(record.key)
        else:
            contradicting_keys.add(record.key)
    return len(contradicting_keys)


def _read_revisions(path: Path) -> _Database:
    with BoltFile(path) as file:
        compacted = read_compacted_revision(file)
        return _Database(max(int.from_bytes(file.last_key(b"key")[:8], "big"), compacted), compacted, path)


def _write_parts(earlier: Path, later: Path, paths: Sequence[Path]) -> None:
    with ExitStack() as stack:
        writers = [stack.enter_context(path.open("wb")).write for path in paths]
        earlier_file, later_file = (stack.enter_context(BoltFile(path)) for path in (earlier, later))
        for owners, (position, record) in _merge_records(earlier_file.items(b"key"), later_file.items(b"key")):
            if not record:  # written by a restore that raised the revisions
                continue
            try:
                fields = parse_message(KeyValue, record)
            except ValueError as error:
                raise (later_file if owners == _LATER else earlier_file).damage_error(f"is damaged: {error}") from error
            key = blake2b(fields.key, digest_size=_KEY_DIGEST_BYTES).digest()
            version = fields.version if len(position) == REVISION_KEY_STRUCT.size else 0  # a deletion's is longer
            revision = int.from_bytes(position[:8], "big")
            summary = _SUMMARY_STRUCT.pack(owners, key, revision, fields.create_revision, version, hash(record))
            writers[hash(key) % len(writers)](summary)


def _merge_records(earlier: Iterator[BoltItem], later: Iterator[BoltItem]) -> Iterator[tuple[int, BoltItem]]:
    """Yield the records of both in order, each with the databases that have it; one that both have only once."""
    other = next(later, None)
    for record in earlier:
        while other and other < record:
            yield _LATER, other
            other = next(later, None)
        if other == record:
            yield _BOTH, record
            other = next(later, None)
        else:
            yield _EARLIER, record
    if other:
        yield from ((_LATER, record) for record in chain([other], later))


def _read_part(path: Path) -> tuple[Iterator[_Summary], Iterator[_Summary]]:
    """Return the records of the earlier and of the later database, without the keys that have the same in both."""
    read_rows = partial(_SUMMARY_STRUCT.iter_unpack, path.read_bytes())
    changed_keys = {row[1] for row in read_rows() if row[0] != _BOTH}

    def select(owner: int) -> Iterator[_Summary]:
        return (_Summary._make(row[1:]) for row in read_rows() if row[0] & owner and row[1] in changed_keys)

    return select(_EARLIER), select(_LATER)
