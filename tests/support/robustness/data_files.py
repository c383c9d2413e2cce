"""Reads etcd's database and its write-ahead log without etcd, and without the readers of the product.

Formats: go.etcd.io/bbolt (``internal/common``), and etcd's ``mvccpb``, ``walpb`` and ``raftpb``.
"""

import json
import os
import re
import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, BinaryIO

from tests.support.robustness.observations import (
    CHANGED_PREFIX,
    CONSTANT_KEY,
    LEASED_PREFIX,
    MARKER_PREFIX,
    Copy,
    Write,
)

_MARKER = re.compile(MARKER_PREFIX.encode() + rb"(etcd-\d\d/\d{6})")
_PAGE_BYTES = 4096
_PAGE_HEADER = struct.Struct("<QHHI")
_BRANCH_ELEMENT, _LEAF_ELEMENT = struct.Struct("<IIQ"), struct.Struct("<IIII")
_BRANCH_PAGE, _LEAF_PAGE = 1, 2
#: Of a meta page: magic, root page, number of pages, transaction.
_META = struct.Struct("<16xI12xQ16xQQ")
_MAGIC = 0xED0CDAED
_BUCKET_HEADER_BYTES = 16
_LOG_METADATA, _LOG_ENTRY, _LOG_STATE = 1, 2, 3
#: The type of an entry that changes the members, and the types of changes after which a member has no vote, or has one.
_MEMBER_CHANGE = 1
_IS_VOTER_AFTER = {0: True, 1: False, 3: False}
_MAX_LOG_RECORD_BYTES = 1 << 24
#: What damaged bytes cause in the functions below.
_DAMAGE = (ValueError, LookupError, TypeError, struct.error, RecursionError)


def read_snapshot(name: str, database: bytes) -> Copy:
    """Return what a snapshot's database contains."""
    if b"key" not in _read_buckets(database):  # that of a member which was refused when it tried to join
        return Copy(name, 0, {}, {})
    return _parse_database(name, database)[0]


def read_values(database: bytes, prefix: str) -> dict[str, str]:
    """Return the current values of the keys with a prefix."""
    values = dict[str, str]()
    for revision_key, value in _walk_bucket(database, _read_buckets(database)[b"key"]):
        record = _parse_message(value)
        key = record.get(1, b"").decode()
        values.pop(key, None)
        if key.startswith(prefix) and not revision_key[17:]:  # a deletion has a suffix
            values[key] = record.get(5, b"").decode()
    return values


def read_directory(name: str, member_dir: Path) -> Copy | None:
    """Return what ``member`` in a data directory contains; None if its database is missing or damaged.

    Its member may be running.
    """
    for _attempt in range(10):  # a running member may reuse a page, or replace the file, while it is read
        try:
            database = _read_used_pages(member_dir / "snap/db")
            copy, applied_index = _parse_database(name, database)
            voter_ids = _read_voter_ids(database)
        except (FileNotFoundError, *_DAMAGE):
            continue
        return _add_log(copy, applied_index, voter_ids, sorted(member_dir.glob("wal/*.wal")))
    return None


# --- the database ---------------------------------------------------------------------------------------------------


def _read_used_pages(path: Path) -> bytes:
    with path.open("rb") as file:
        meta_pages = file.read(2 * _PAGE_BYTES)
        _root, page_count = _parse_newest_meta(meta_pages)
        other_pages = file.read((page_count - 2) * _PAGE_BYTES)
        if os.pread(file.fileno(), len(meta_pages), 0) != meta_pages:
            raise ValueError(f"{path} was changed while it was read")
        return meta_pages + other_pages


def _parse_newest_meta(data: bytes) -> tuple[int, int]:
    """Return the root page, and the number of pages."""
    metas = [_META.unpack_from(data, offset) for offset in (0, _PAGE_BYTES)]
    _transaction, root, page_count = max(
        (transaction, root, page_count) for magic, root, page_count, transaction in metas if magic == _MAGIC
    )
    return root, page_count


def _read_buckets(data: bytes) -> dict[bytes, bytes]:
    root, _page_count = _parse_newest_meta(data)
    return dict(_walk_tree(data, root * _PAGE_BYTES))


def _parse_database(name: str, data: bytes) -> tuple[Copy, int]:
    """Return the keys that are not deleted, and the index of the last log entry that was applied."""
    buckets = _read_buckets(data)
    revision, records = 0, dict[str, dict[int, Any]]()
    changes = set[tuple[int, str]]()
    for revision_key, value in _walk_bucket(data, buckets[b"key"]):
        revision = int.from_bytes(revision_key[:8], "big")
        record = _parse_message(value)
        key = record.get(1, b"").decode()
        changes.add((revision, key))
        records.pop(key, None)
        if not revision_key[17:]:  # a deletion has a suffix
            records[key] = record
    applied = {
        key.removeprefix(MARKER_PREFIX): record[3] for key, record in records.items() if key.startswith(MARKER_PREFIX)
    }
    values = {key: record[5].decode() for key, record in records.items() if key.startswith(CHANGED_PREFIX)}
    meta = dict(_walk_bucket(data, buckets[b"meta"]))
    compacted = int.from_bytes(meta.get(b"scheduledCompactRev", b"")[:8], "big")
    applied_index = int.from_bytes(meta.get(b"consistent_index", b""), "big")
    leased_keys = frozenset(key for key in records if key.startswith(LEASED_PREFIX))
    constant_value = records[CONSTANT_KEY][5].decode() if CONSTANT_KEY in records else ""
    copy = Copy(
        name,
        revision,
        applied,
        values,
        compacted=compacted,
        changes=frozenset(changes),
        leased_keys=leased_keys,
        constant_value=constant_value,
    )
    return copy, applied_index


def _read_voter_ids(data: bytes) -> set[int]:
    bucket = _read_buckets(data).get(b"members")
    members = [json.loads(record) for _id, record in _walk_bucket(data, bucket)] if bucket else []
    return {member["id"] for member in members if not member.get("isLearner")}


def _walk_bucket(data: bytes, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
    root = int.from_bytes(bucket[:8], "little")
    if root == 0:  # the only page of a small bucket follows its header
        return _walk_tree(bucket, _BUCKET_HEADER_BYTES)
    return _walk_tree(data, root * _PAGE_BYTES)


def _walk_tree(data: bytes, page_offset: int) -> Iterator[tuple[bytes, bytes]]:
    _number, kind, count, _overflow = _PAGE_HEADER.unpack_from(data, page_offset)
    if kind not in (_BRANCH_PAGE, _LEAF_PAGE):
        raise ValueError(f"no page of a tree at {page_offset}")
    for index in range(count):
        offset = page_offset + _PAGE_HEADER.size + index * _LEAF_ELEMENT.size
        if kind == _BRANCH_PAGE:
            _position, _key_size, child = _BRANCH_ELEMENT.unpack_from(data, offset)
            yield from _walk_tree(data, child * _PAGE_BYTES)
        else:
            _flags, position, key_size, value_size = _LEAF_ELEMENT.unpack_from(data, offset)
            value_offset = offset + position + key_size
            yield data[offset + position : value_offset], data[value_offset : value_offset + value_size]


# --- the log --------------------------------------------------------------------------------------------------------


def _add_log(copy: Copy, applied_index: int, voter_ids: set[int], segments: list[Path]) -> Copy:
    """Add the writes that follow those in the database; the log is read up to its first damage."""
    entries, commit_index, is_intact = dict[int, bytes](), 0, bool(segments)
    member_id, member_changes = 0, dict[int, dict[int, Any]]()
    try:
        for kind, message in _read_log_records(segments):
            if kind == _LOG_METADATA:
                member_id = message[1]
            elif kind == _LOG_STATE:
                commit_index = message.get(3, 0)
            else:
                # A new leader's entry replaces the one with its index, and all later ones.
                entries = {index: data for index, data in entries.items() if index < message[3]}
                member_changes = {index: change for index, change in member_changes.items() if index < message[3]}
                if message.get(1) == _MEMBER_CHANGE:
                    member_changes[message[3]] = _parse_message(message[4])
                elif message[3] > applied_index:
                    entries[message[3]] = message.get(4, b"")
    except (FileNotFoundError, *_DAMAGE):
        is_intact = False
    committed_changes = {index: change for index, change in member_changes.items() if index <= commit_index}
    is_voter = member_id in _apply_member_changes({member_id}, list(committed_changes.values()))
    new_changes = [change for index, change in committed_changes.items() if index > applied_index]
    if _apply_member_changes(voter_ids, new_changes) == {member_id}:  # what the only voter logs is committed
        commit_index = max([commit_index, *entries])
    committed = _find_writes(data for index, data in entries.items() if index <= commit_index)
    uncommitted = _find_writes(data for index, data in entries.items() if index > commit_index)
    return replace(copy, committed=committed, uncommitted=uncommitted, is_intact=is_intact, is_voter=is_voter)


def _apply_member_changes(voter_ids: set[int], changes: list[dict[int, Any]]) -> set[int]:
    """Return the members that have a vote after these changes, oldest first."""
    has_vote = dict.fromkeys(voter_ids, True)
    for change in changes:
        if (kind := change.get(2, 0)) in _IS_VOTER_AFTER:
            has_vote[change.get(3, 0)] = _IS_VOTER_AFTER[kind]
    return {member_id for member_id, is_voter in has_vote.items() if is_voter}


def _find_writes(requests: Iterator[bytes]) -> frozenset[Write]:
    return frozenset(write.decode() for request in requests for write in _MARKER.findall(request))


def _read_log_records(segments: list[Path]) -> Iterator[tuple[int, dict[int, Any]]]:
    """Yield the kind and the fields of the log's metadata, of each entry, and of each saved state."""
    for segment in segments:
        with segment.open("rb") as file:
            for record in map(_parse_message, _read_frames(file)):
                if record[1] in (_LOG_METADATA, _LOG_ENTRY, _LOG_STATE):
                    yield record[1], _parse_message(record[3])


def _read_frames(file: BinaryIO) -> Iterator[bytes]:
    while any(header := file.read(8)):
        size, padding = int.from_bytes(header[:7], "little"), header[7] & 7
        if size > _MAX_LOG_RECORD_BYTES:
            raise ValueError(f"no record at {file.tell()}")
        yield file.read(size + padding)[:size]


# --- protocol buffers -----------------------------------------------------------------------------------------------


def _parse_message(data: bytes) -> dict[int, Any]:
    """Return the fields by their numbers; etcd's messages have only numbers and bytes."""
    fields, offset = dict[int, Any](), 0
    while offset < len(data):
        tag, offset = _parse_number(data, offset)
        number, offset = _parse_number(data, offset)
        if tag & 7 == 0:
            fields[tag >> 3] = number
        elif tag & 7 == 2:
            fields[tag >> 3] = data[offset : offset + number]
            offset += number
        else:
            raise ValueError(f"unexpected tag {tag}")
    return fields


def _parse_number(data: bytes, offset: int) -> tuple[int, int]:
    number = shift = 0
    while True:
        number |= (data[offset] & 0x7F) << shift
        shift += 7
        offset += 1
        if data[offset - 1] < 0x80:
            return number, offset
