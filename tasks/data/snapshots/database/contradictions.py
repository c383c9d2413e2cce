"""Find proof that two databases are not states of one history, however they were compacted.

A compaction removes records, oldest first, but changes none. So with R as the revision of the earlier database:

* A key's last record up to R in the later database is that key's live record in the earlier one.
* A key that the later database has changed after R, and created up to R, is live in the earlier one, with the same
  ``create_revision`` and a lower ``version``.
* Unless the later database is compacted beyond R, it has all live records of the earlier one.

If none of that is contradicted, nothing is proved: after a compaction, a lost key looks like a deleted one.

Each database is read once. To limit memory, short summaries of the records are spread over files by their keys, and
these parts are compared one by one.
"""

from __future__ import annotations

import struct
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from tasks.data.snapshots.database.bolt_file import BoltFile
from tasks.data.snapshots.database.contents import REVISION_KEY_STRUCT, read_compacted_revision
from tasks.data.snapshots.database.protobuf import read_varint
from tasks.errors import SnapshotError

#: Bytes of a database for each part. With the smallest keys, a part then needs about 40 MiB of memory.
PART_BYTES = 8 << 20
_MAX_PARTS = 512  # they are open at the same time, and a process usually may have 1024 files
_KEY_DIGEST_BYTES = 16
_SUMMARY_STRUCT = struct.Struct(f"{_KEY_DIGEST_BYTES}sQQQq")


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
            earlier_parts = _write_parts(earlier.path, Path(directory, "earlier"), part_count)
            later_parts = _write_parts(later.path, Path(directory, "later"), part_count)
            counts = [
                _count_contradictions(_read_part(own), _read_part(other), earlier.revision, is_complete=is_complete)
                for own, other in zip(earlier_parts, later_parts, strict=True)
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


def _write_parts(database: Path, directory: Path, part_count: int) -> list[Path]:
    directory.mkdir()
    paths = [directory / str(number) for number in range(part_count)]
    with ExitStack() as stack, BoltFile(database) as file:
        parts = [stack.enter_context(path.open("wb")) for path in paths]
        for summary in _summarize_records(file):
            parts[hash(summary.key) % part_count].write(_SUMMARY_STRUCT.pack(*summary))
    return paths


def _read_part(path: Path) -> Iterator[_Summary]:
    return map(_Summary._make, _SUMMARY_STRUCT.iter_unpack(path.read_bytes()))


def _summarize_records(file: BoltFile) -> Iterator[_Summary]:
    for position, record in file.items(b"key"):
        if not record:  # written by a restore that raised the revisions
            continue
        # An mvccpb.KeyValue starts with the fields 1 to 4, each after a tag of one byte.
        key_size, key_start = read_varint(record, 1)
        key_end, created_at, version = key_start + key_size, 0, 0
        if len(position) == REVISION_KEY_STRUCT.size:  # that of a deletion is longer
            created_at, end = read_varint(record, key_end + 1)
            _, end = read_varint(record, end + 1)
            version, _ = read_varint(record, end + 1)
        key_digest = blake2b(record[key_start:key_end], digest_size=_KEY_DIGEST_BYTES).digest()
        yield _Summary(key_digest, int.from_bytes(position[:8], "big"), created_at, version, hash(record))
