"""Stored changes of a cluster: the events of a watch on all keys, in segments that each cover a range of revisions.

The name of a segment's object contains what a catalog needs:
``changes/LINEAGE/AFTER-UNTIL-BEGAN-ENDED[-behindSINCE][-FINGERPRINT].SIGNER.zst[.age]``, with revisions, and times in
ms. The stored bytes are signed together with this name, and must have every revision of the range: a lost change is
always detected.

A lineage is named after etcd's cluster id and the id of the snapshot with which it starts, or a new id if it started
while a snapshot was taken. The cluster id alone does not identify a history: it may stay the same if a cluster is
restored without etcd-flows (design.md#lineages).

Contents: a line of JSON, then for each change the lengths of key and value (u8, u32, big-endian) and both, exactly as
etcd has them in its bucket ``key`` (:mod:`tasks.data.snapshots.database.contents`).

A *pack* is a segment that replaces consecutive ones, and is made without decrypting them. It has a line that says so,
then for each part the lengths of its name and its content (u16, u32) and both. Only the pack as a whole is signed.
"""

import json
import re
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from hashlib import sha256
from itertools import pairwise
from pathlib import Path

from tasks.base.messages import Message, Options, offer
from tasks.data.snapshots.database.bolt_file import BoltItem
from tasks.data.snapshots.database.contents import REVISION_KEY_STRUCT
from tasks.data.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.data.snapshots.format.codec import Encryption, SnapshotCodec, compress_and_encrypt, decrypt_and_decompress
from tasks.data.snapshots.format.signing import (
    SigningKey,
    compute_signature,
    format_public_key,
    sign_object,
    verify_signed_object,
)
from tasks.data.snapshots.format.versions import check_object_format
from tasks.data.snapshots.stores.base import ObjectInfo, SnapshotStore, VersionHistory
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.errors import InputError, SnapshotDamaged
from tasks.machines.etcd.members import AuthStatus

SEGMENT_KEY_PREFIX = "changes/"
#: Maximum stored bytes of a segment. A watch is interrupted after 16 MiB, but one response may be larger.
MAX_SEGMENT_BYTES = 256 << 20

_SEGMENT_KEY_PATTERN = re.compile(
    r"changes/([0-9a-f]{1,16}\.\d{8}T\d{6}Z-[0-9a-f]{8})/(\d{1,19})-(\d{1,19})-(\d{1,14})-(\d{1,14})"
    r"(?:-behind(\d{1,14}))?(?:-([0-9a-f]{16}))?\.([0-9a-f]{8})\.zst(?:\.age)?"
)
_RECORD_LENGTHS = struct.Struct(">BI")
_SEGMENT_FORMAT, _PACK_FORMAT = "etcd-flows-segment/1", "etcd-flows-pack/1"
_PACK_HEADER = f"{_PACK_FORMAT}\n".encode()
_PACK_PART_LENGTHS = struct.Struct(">HI")


@dataclass(frozen=True)
class ChangeSegment:
    """A segment in a store, according to its name."""

    store: str
    key: str
    lineage: str  # the history that it belongs to; each restore starts a new one
    after: int  # the last revision before it
    until: int  # the last revision in it
    began: float  # Unix time; it has all changes from then on...
    ended: float  # ... until this Unix time
    bytes: int = 0
    # Public keys, one of which must have signed it; None if none is known
    trusted: str | None = field(default=None, repr=False)
    fingerprint: str = ""  # the fingerprint of its last record, see fingerprint_record; empty if it has none
    signer: str = ""  # short name of the key that signed it, see short_signer_id
    # If it is a part of a catch-up, but not the last: Unix time since which changes may still be missing; otherwise 0
    behind_since: float = 0.0
    stored_at: float = 0.0  # Unix time of its upload, according to the store
    backlog_file: Path | None = None  # on this machine, if it still waits there for its store

    @property
    def complete_until(self) -> float:
        """Unix time up to which this segment and those before it have all changes."""
        return self.behind_since or self.ended

    @property
    def is_untrusted(self) -> bool:
        """Whether the signer in its name is not a trusted key, so that it is ignored."""
        return self.signer not in map(short_signer_id, (self.trusted or "").split())

    @property
    def cluster_id(self) -> str:
        """Etcd's id of the cluster, hexadecimal."""
        return self.lineage.partition(".")[0]

    @property
    def lineage_id(self) -> str:
        """The lineage's id. Like ids of snapshots, these sort by time."""
        return self.lineage.partition(".")[2]


@dataclass(frozen=True)
class SegmentContents:
    """All changes in a range of revisions."""

    lineage: str  # this and the next four fields: see ChangeSegment
    after: int
    until: int
    began: float
    ended: float
    marks: Sequence[tuple[float, int]]  # when a revision was the newest: Unix time, revision; in order
    leases: Mapping[int, int]  # granted TTL in seconds, by the id of each lease that a key in it has
    records: Sequence[BoltItem] = field(repr=False)  # keys and values for etcd's bucket `key`, in order
    # Start and end of periods in which the recorder was not up to date: the exact times of changes in them are unknown
    unwatched: Sequence[tuple[float, float]] = ()
    behind_since: float = 0.0  # see ChangeSegment
    auth: AuthStatus | None = None  # the cluster's, at its end; None if unknown
    # Up to 0.2.0, recorders took no samples: silences of over a second before a change; they may have stood still
    unsampled: Sequence[tuple[float, float]] = ()

    @property
    def complete_until(self) -> float:
        """Unix time up to which this segment and those before it have all changes."""
        return self.behind_since or self.ended

    def revision_at(self, time: float) -> int:
        """Return the newest revision at a Unix time."""
        return max((revision for timestamp, revision in self.marks if timestamp <= time), default=self.after)

    def arrival_of_revision(self, revision: int) -> float:
        """Return the Unix time at which a revision was received; in an unwatched period, it was written earlier."""
        return next((timestamp for timestamp, newest in self.marks if newest >= revision), self.ended)

    def iter_changes(self) -> Iterator[tuple[int, bytes]]:
        """Yield the revision of each change, and its record."""
        return ((parse_record_revision(key), record) for key, record in self.records)


def segment_sort_key(segment: ChangeSegment | SegmentContents) -> tuple[int, int, float]:
    """Return the sort key for segments of one cluster: by revision, since their times may be wrong."""
    return segment.until, segment.after, segment.began


def parse_record_revision(key: bytes) -> int:
    """Return the revision in the key of a record in etcd's bucket ``key``."""
    return int.from_bytes(key[:8], "big")


def parse_segment_listing(store: str, listed: Iterable[ObjectInfo], trusted: str | None) -> tuple[ChangeSegment, ...]:
    """Return the segments in a listing, by their names alone; other objects are skipped."""
    parsed = (parse_segment_key(store, entry.key, entry.bytes, trusted, entry.modified.timestamp()) for entry in listed)
    return tuple(segment for segment in parsed if segment)


def parse_segment_key(
    store: str, key: str, size: int = 0, trusted: str | None = None, stored_at: float = 0.0
) -> ChangeSegment | None:
    """Parse the name of an object; None if it is not a segment."""
    match = _SEGMENT_KEY_PATTERN.fullmatch(key)
    if match is None:
        return None
    after, until = int(match[2]), int(match[3])
    began, ended, behind_since = (int(milliseconds or 0) / 1000 for milliseconds in match.group(4, 5, 6))
    fingerprint, signer = match[7] or "", match[8]
    return ChangeSegment(
        store, key, match[1], after, until, began, ended, size, trusted, fingerprint, signer, behind_since, stored_at
    )


def fingerprint_record(record: bytes, key: SigningKey) -> str:
    """Return a keyed hash of a record (16 hex digits). Without the key, it reveals nothing about the record."""
    return sha256(compute_signature("record", record, key)).hexdigest()[:16]


def short_signer_id(public_key: str) -> str:
    """Return the 8 hex digits that stand for a public key in the names of segments."""
    return sha256(public_key.encode()).hexdigest()[:8]


def encode_segment(
    changes: SegmentContents, encryption_keys: EncryptionKeys | None, key: SigningKey
) -> tuple[str, bytes]:
    """Compress, encrypt and sign changes; return the object's key and content."""
    fingerprint = fingerprint_record(changes.records[-1][1], key) if changes.records else ""
    name = _format_segment_key(changes, fingerprint, key, is_encrypted=encryption_keys is not None)
    return name, sign_object(
        name, compress_and_encrypt(b"".join(_serialize_contents(changes)), SnapshotCodec("zstd", encryption_keys)), key
    )


def _format_segment_key(
    span: ChangeSegment | SegmentContents, fingerprint: str, key: SigningKey, *, is_encrypted: bool
) -> str:
    parts = [f"{span.after:016d}", f"{span.until:016d}", f"{round(span.began * 1000)}", f"{round(span.ended * 1000)}"]
    if span.behind_since:
        parts.append(f"behind{round(span.behind_since * 1000)}")
    if fingerprint:
        parts.append(fingerprint)
    suffix = ".zst.age" if is_encrypted else ".zst"
    return f"{SEGMENT_KEY_PREFIX}{span.lineage}/{'-'.join(parts)}.{short_signer_id(format_public_key(key))}{suffix}"


def encode_pack(contents: Mapping[ChangeSegment, bytes], key: SigningKey) -> tuple[str, bytes]:
    """Pack consecutive segments, which may overlap, and sign them; return the object's key and content.

    Args:
        contents: The result of :func:`read_signed_segment_bytes` for each, in order of their first revisions.
    """
    first, last = next(iter(contents)), max(contents, key=segment_sort_key)
    span = replace(last, after=first.after, began=min(segment.began for segment in contents))
    own_signer = short_signer_id(format_public_key(key))  # the fingerprint of another key could not be compared
    ending = [segment for segment in contents if (segment.until, segment.signer) == (last.until, own_signer)]
    fingerprint = max((segment.fingerprint for segment in ending), default="")
    name = _format_segment_key(span, fingerprint, key, is_encrypted=last.key.endswith(".age"))
    parts = dict[str, bytes]()  # after an interruption, a pack and its own parts are packed again
    for segment, content in contents.items():
        parts.update(_list_parts(segment.key, content))
    pieces = [_PACK_HEADER]
    for part_key, part in sorted(parts.items()):
        pieces += [_PACK_PART_LENGTHS.pack(len(part_key), len(part)), part_key.encode(), part]
    return name, sign_object(name, b"".join(pieces), key)


def _list_parts(key: str, content: bytes) -> list[tuple[str, bytes]]:
    """The names and contents of the segments in a pack; of any other segment, its own."""
    if not content.startswith(b"etcd-flows-pack/"):
        return [(key, content)]
    check_object_format(key, content[:100].partition(b"\n")[0].decode(errors="replace"), _PACK_FORMAT)
    pairs = _parse_pairs(content.removeprefix(_PACK_HEADER), _PACK_PART_LENGTHS)
    return [(part_key.decode(), part) for part_key, part in pairs]


def _serialize_contents(changes: SegmentContents) -> Iterator[bytes]:
    header = {
        "format": _SEGMENT_FORMAT,
        "marks": [[round(timestamp, 3), revision] for timestamp, revision in changes.marks],
        "leases": {f"{lease:x}": ttl for lease, ttl in changes.leases.items()},
        "unwatched": [[round(timestamp, 3) for timestamp in times] for times in changes.unwatched],
        "sampled": True,
        "auth": asdict(changes.auth) if changes.auth else None,
    }
    yield json.dumps(header).encode() + b"\n"
    for key, value in changes.records:
        yield _RECORD_LENGTHS.pack(len(key), len(value)) + key + value


def read_signed_segment_bytes(segment: ChangeSegment, store: SnapshotStore | VersionHistory) -> bytes:
    """Read a segment and verify its signature; return its content, still compressed and encrypted.

    Raises:
        ManifestError: No trusted key signed them under this name.
        StoreError: The segment can't be read.
    """
    if segment.backlog_file:
        with suppress(FileNotFoundError):  # it was uploaded since
            return verify_signed_object(segment.key, segment.backlog_file.read_bytes(), segment.trusted)
    return verify_signed_object(segment.key, read_confirmed(store, segment.key, MAX_SEGMENT_BYTES), segment.trusted)


def read_segment(segment: ChangeSegment, store: SnapshotStore, keys: DecryptionKeys | None) -> SegmentContents:
    """Read a segment and verify it.

    Raises:
        ManifestError: No trusted key signed the segment under this name, or it has a newer format.
        SnapshotDamaged: Changes are missing.
        StoreError, SnapshotError: The segment can't be read or decrypted.
    """
    stored = read_signed_segment_bytes(segment, store)
    try:
        parts = [_decode_part(key, content, keys) for key, content in _list_parts(segment.key, stored)]
        changes = parts[0] if len(parts) == 1 else merge_segments(parts)
    except (ValueError, KeyError, TypeError, struct.error) as error:
        raise _segment_damaged_error(segment, f"can't be read: {error}") from None
    if problem := describe_revision_gap(segment.after, segment.until, changes.records):
        raise _segment_damaged_error(segment, problem)
    return changes


def _decode_part(key: str, content: bytes, keys: DecryptionKeys | None) -> SegmentContents:
    part = parse_segment_key("", key)
    if part is None:
        raise ValueError(f"{key[:60]!r} is not the name of a segment")
    encryption: Encryption = "age" if key.endswith(".age") else "none"
    header_line, _, body = decrypt_and_decompress(content, "zstd", encryption, keys).partition(b"\n")
    header = json.loads(header_line)
    check_object_format(key, header.get("format"), _SEGMENT_FORMAT)
    auth = header.get("auth")
    unsampled_times = () if header.get("sampled") else (part.began, *(timestamp for timestamp, _ in header["marks"]))
    return SegmentContents(
        lineage=part.lineage,
        after=part.after,
        until=part.until,
        began=part.began,
        ended=part.ended,
        marks=tuple((timestamp, revision) for timestamp, revision in header["marks"]),
        leases={int(lease, 16): ttl for lease, ttl in header["leases"].items()},
        records=tuple(_parse_pairs(body, _RECORD_LENGTHS)),
        unwatched=tuple((begin, end) for begin, end in header["unwatched"]),
        behind_since=part.behind_since,
        auth=AuthStatus(auth["is_enabled"], auth["revision"]) if auth else None,
        unsampled=tuple((begin, end) for begin, end in pairwise(unsampled_times) if end - begin > 1),
    )


def _parse_pairs(body: bytes, lengths: struct.Struct) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a sequence in which each pair follows its two lengths."""
    offset = 0
    while offset < len(body):
        key_size, value_size = lengths.unpack_from(body, offset)
        offset += lengths.size
        if offset + key_size + value_size > len(body):
            raise ValueError("it is truncated")
        yield body[offset : offset + key_size], body[offset + key_size : offset + key_size + value_size]
        offset += key_size + value_size


def describe_revision_gap(after: int, until: int, records: Sequence[BoltItem]) -> str:
    """Describe missing changes; empty if there are none: each revision has at least one change, numbered from 0."""
    expected, number = after, 0
    for key, _ in records:
        revision, _, sub_revision = REVISION_KEY_STRUCT.unpack_from(key)
        if (revision, sub_revision) not in ((expected, number), (expected + 1, 0)):
            return f"lacks changes after revision {expected}"
        expected, number = revision, sub_revision + 1
    return "" if expected == until else f"lacks changes after revision {expected}"


def _segment_damaged_error(segment: ChangeSegment, problem: str) -> SnapshotDamaged:
    return SnapshotDamaged(
        f"{segment.key} in {segment.store} {problem}",
        state="it was only read",
        remedy=Message("use ", offer("another store (", Options("--store"), "), or "), "an earlier point in time"),
    )


def merge_segments(parts: Sequence[SegmentContents]) -> SegmentContents:
    """Merge consecutive segments, which may overlap.

    Raises:
        InputError: The segments are from different lineages, or there is a gap between them.
    """
    first, records, reached = parts[0], list[BoltItem](), parts[0].after
    for part in parts:
        if part.lineage != first.lineage or part.after > reached:
            raise InputError(
                f"there is a gap after revision {reached}", remedy="merge only consecutive segments of one cluster"
            )
        records += [record for record in part.records if parse_record_revision(record[0]) > reached]
        reached = max(reached, part.until)
    last = max(parts, key=segment_sort_key)
    return SegmentContents(
        lineage=first.lineage,
        after=first.after,
        until=reached,
        began=min(part.began for part in parts),
        ended=last.ended,
        marks=tuple(sorted({mark for part in parts for mark in part.marks})),
        leases={lease: ttl for part in parts for lease, ttl in part.leases.items()},
        records=tuple(records),
        unwatched=tuple(times for part in parts for times in part.unwatched),
        behind_since=last.behind_since,
        auth=last.auth,
        unsampled=tuple(times for part in parts for times in part.unsampled),
    )
