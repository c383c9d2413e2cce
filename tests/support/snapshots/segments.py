"""Change segments and base snapshots in a directory store."""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from tasks.data.snapshots import SegmentContents
from tasks.data.snapshots.segments.files import encode_segment
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.members import HashKV
from tests.support.snapshots.protobuf import encode_varint
from tests.support.snapshots.store_builder import KEY, add_stored_snapshot

LINEAGE = "cdf818194e3a8c32"


FIRST = f"{LINEAGE}.20260101T000000Z-00000000"


MINUTE = timedelta(minutes=1)


def make_changes(after: int, until: int, started: datetime, **fields: Any) -> SegmentContents:
    """Return one change for each revision, spread over a minute."""
    revisions = range(after + 1, until + 1)
    start = started.timestamp()
    contents = SegmentContents(
        lineage=FIRST,
        after=after,
        until=until,
        began=start,
        ended=start + 60,
        marks=tuple((start + 60 * number / len(revisions), revision) for number, revision in enumerate(revisions)),
        leases={},
        records=tuple((revision.to_bytes(8, "big") + b"_" + bytes(8), put_record(revision)) for revision in revisions),
    )
    return replace(contents, **fields)


def put_record(revision: int) -> bytes:
    """Return the record of the key that each revision changes."""
    return protobuf_message((1, b"k"), (2, 2), (3, revision), (4, revision))


def add_segments(store: DirectoryStore, *segments: SegmentContents) -> None:
    """Store signed, unencrypted segments."""
    for segment in segments:
        store.put(*encode_segment(segment, None, KEY))


def corrupt_segment(store: DirectoryStore, segment: SegmentContents) -> str:
    """Store changes that can't be read."""
    name, data = encode_segment(segment, None, KEY)
    store.put(name, data[:-1])
    return name


def add_base_snapshot(store: DirectoryStore, taken: datetime, revision: int, **fields: Any) -> str:
    """Store a snapshot at ``revision``, and return its id."""
    compacted = HashKV(revision, fields.pop("compacted", 0), 1)
    return add_stored_snapshot(
        store, taken, revision_min=revision, revision_max=revision, hashkv=compacted, **fields
    ).id


def protobuf_message(*fields: tuple[int, bytes | int]) -> bytes:
    """Encode a protobuf message of numbers and texts."""
    return b"".join(
        encode_varint(number << 3) + encode_varint(value)
        if isinstance(value, int)
        else encode_varint(number << 3 | 2) + encode_varint(len(value)) + value
        for number, value in fields
    )
