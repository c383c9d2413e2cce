"""Rebuild a snapshot as of a recovery target: remove the changes after it, or replay those after the snapshot.

Also prepare a snapshot for a restore, with or without its history. A rebuilt snapshot has the same hash as a member had
at that revision (``HashKV``; compared in tests with etcd 3.5, 3.6 and 3.7). The cost depends on the number of changes,
except for one pass over the keys to find leases.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from pathlib import Path

from tasks.base.config.recovery_target import FALLBACK_LEASE_TTL_SECONDS, RecoveryTarget
from tasks.base.protobuf import parse_message
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile, BoltItem, create_empty_bolt_file
from tasks.data.snapshots.database.contents import (
    COMPACTION_META_KEYS,
    REVISION_KEY_STRUCT,
    find_missing_leases,
    iter_mvcc_records,
    read_compacted_revision,
)
from tasks.data.snapshots.database.messages import KeyValue, Lease
from tasks.data.snapshots.database.rebuilt_state import RebuiltState
from tasks.data.snapshots.segments.files import SegmentContents, parse_record_revision
from tasks.errors import Refused

#: Bytes of changes to add in one edit.
REPLAY_BATCH_BYTES = 16 << 20


def replay_changes_to_target(
    path: Path,
    target: RecoveryTarget,
    segments: Iterable[SegmentContents],
    last: SegmentContents,
    snapshot_time: float = 0.0,
) -> RebuiltState:
    """Replay the changes after a snapshot, up to a recovery target. The largest segment must fit into memory.

    Args:
        path: The database, changed in place; a checksum at its end is removed.
        segments: All segments but the last, in order, without gaps.
        last: The segment that contains the target.
        snapshot_time: Unix time up to which the snapshot has all changes; 0 if unknown.

    Raises:
        Refused: The snapshot is later than the target, and no longer contains that state.
    """
    newest, ttls = _read_newest_revision(path), dict[int, int]()
    snapshot_revision, target_revision = newest, target.revision or last.revision_at(target.time)
    if 0 < target.revision < newest and not target.is_latest:  # the manifest has only a range of revisions
        return truncate_to_revision(path, target.revision)
    append_records(path, _records_in_range(chain(segments, (last,)), newest, target_revision, ttls))
    newest = _read_newest_revision(path)
    if ttls:  # includes all leases of the changed keys
        _add_missing_leases(path, ttls, snapshot_revision)
    return _date_state(newest, target, last, snapshot_time)


def _date_state(revision: int, target: RecoveryTarget, last: SegmentContents, snapshot_time: float) -> RebuiltState:
    """Find the time up to which a replayed state has all changes (design.md#complete-changes)."""
    # At the end of an unwatched period nothing is missing any more, but a revision that arrives just then is older.
    if target.time:
        time = target.time
        unwatched_starts = [begin for begin, end in last.unwatched if begin < time < end]
        unsampled_starts = [begin for begin, end in last.unsampled if begin < time < end]
    else:
        time = last.arrival_of_revision(revision)
        unwatched_starts = [begin for begin, end in last.unwatched if begin < time <= end]
        unsampled_starts = []
    starts = unwatched_starts + unsampled_starts
    if not starts or snapshot_time >= time:
        return RebuiltState(revision, time)
    known_until = max(snapshot_time, min(starts))
    return RebuiltState(revision, known_until, is_time_exact=False, was_recorder_behind=bool(unwatched_starts))


def _records_in_range(
    segments: Iterable[SegmentContents], newest: int, target_revision: int, ttls: dict[int, int]
) -> Iterator[BoltItem]:
    """Yield the changes after a revision, up to another one; collects the TTLs of leases in ``ttls``."""
    for changes in segments:
        ttls |= changes.leases
        for record in changes.records:
            if newest < parse_record_revision(record[0]) <= target_revision:
                yield record
        newest = max(newest, changes.until)


def append_records(path: Path, records: Iterable[BoltItem]) -> None:
    """Add records at the end of the bucket ``key``, with only :data:`REPLAY_BATCH_BYTES` of them in memory."""
    for batch in _split_into_batches(records):
        with BoltEditor(path) as editor:
            editor.append(b"key", batch)
            editor.commit()


def _split_into_batches(records: Iterable[BoltItem]) -> Iterator[list[BoltItem]]:
    """Split records into batches that do not depend on the segments: a resumed restore needs identical bytes."""
    batch, size = list[BoltItem](), 0
    for record in records:
        batch.append(record)
        size += len(record[1])
        if size >= REPLAY_BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def truncate_to_revision(path: Path, revision: int, remedy: str = "use another snapshot") -> RebuiltState:
    """Remove all changes after a revision.

    Args:
        path: The database, changed in place; a checksum at its end is removed.
        remedy: The remedy of the error if the database lacks that revision.

    Raises:
        Refused: The database no longer contains that state.
    """
    newest = _read_newest_revision(path)
    with BoltFile(path) as file:
        compacted = read_compacted_revision(file)
        if not compacted <= revision <= newest:
            raise Refused(
                f"the snapshot has the revisions {max(compacted, 1)} to {newest}, but not {revision}", remedy=remedy
            )
        later_changes = _count_later_changes(file, revision)
    with BoltEditor(path) as editor:
        editor.truncate(b"key", REVISION_KEY_STRUCT.pack(revision + 1, b"\0", 0))
        editor.commit()
    _add_missing_leases(path, {}, 0)
    return RebuiltState(revision, later_changes_by_prefix=later_changes)


def write_compacted_copy(source: Path, target: Path) -> None:
    """Write a copy with only the newest record of each key, as after etcd's compaction and defragmentation.

    Memory use depends on the number of keys.

    Args:
        target: May be the source.
    """
    partial, last_revision_by_key = target.with_name(f"{target.name}.part"), dict[bytes, int]()
    create_empty_bolt_file(partial)
    with BoltFile(source) as file:
        for revision, key, deleted, *_ in iter_mvcc_records(file):
            if deleted and key:
                last_revision_by_key.pop(key, None)
            else:
                last_revision_by_key[key] = revision
        # The newest record is kept even if it is a deletion: new revisions continue from it.
        newest = parse_record_revision(file.last_key(b"key"))
        live_records = (
            (file.data[key_start:value], file.data[value:end])
            for (key_start, value, end), (revision, key, *_) in zip(
                file.item_offsets(b"key"), iter_mvcc_records(file), strict=True
            )
            if revision in (last_revision_by_key.get(key), newest)
        )
        append_records(partial, live_records)
        compacted = REVISION_KEY_STRUCT.pack(max(newest, read_compacted_revision(file)), b"_", 0)
        with BoltEditor(partial) as editor:
            for name in sorted(file.buckets().keys() - {b"key"}):  # a resumed restore needs the same bytes
                editor.replace(name, file.items(name))
            meta = dict(file.items(b"meta")) | dict.fromkeys(COMPACTION_META_KEYS, compacted)
            editor.replace(b"meta", sorted(meta.items()))
            editor.commit()
    partial.replace(target)


def _add_missing_leases(path: Path, ttls: Mapping[int, int], after: int) -> None:
    """Add the leases that the database lacks, for keys that were changed after a revision.

    Without them, etcd would keep these keys forever.
    """
    missing = find_missing_leases(path, after)
    if not missing:
        return
    with BoltFile(path) as file:
        leases = dict(file.items(b"lease"))
    leases |= {
        lease.to_bytes(8, "big"): encode_lease(lease, ttls.get(lease, FALLBACK_LEASE_TTL_SECONDS)) for lease in missing
    }
    with BoltEditor(path) as editor:
        editor.replace(b"lease", sorted(leases.items()))
        editor.commit()


def _read_newest_revision(path: Path) -> int:
    with BoltFile(path) as file:
        return max(parse_record_revision(file.last_key(b"key")), read_compacted_revision(file))


def _count_later_changes(file: BoltFile, revision: int) -> Counter[bytes]:
    """Count the keys that were changed after a revision, by prefix of up to three path components."""
    keys = {
        parse_message(KeyValue, file.data[value:end]).key
        for key_start, value, end in file.item_offsets(b"key")
        if parse_record_revision(file.data[key_start : key_start + 8]) > revision
    }
    return Counter(b"/".join(key.split(b"/")[:-1][:3]) for key in keys)


def encode_lease(lease: int, ttl: int) -> bytes:
    """``leasepb.Lease``: id and granted TTL."""
    return bytes(Lease(id=lease, ttl=ttl).SerializeToString())
