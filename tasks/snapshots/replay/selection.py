"""Select the entries of a log that continue a database. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from tasks.hosts.json_records import parse_json_object
from tasks.snapshots.database.protobuf import get_varint_field, parse_protobuf_fields
from tasks.snapshots.replay.member_log import MemberLog

#: The buckets of a database that :func:`select_entries` needs.
RAFT_BUCKETS = (b"meta", b"members", b"members_removed")
Buckets = Mapping[bytes, Mapping[bytes, bytes]]
#: Types of ``raftpb.ConfChange``. A promotion adds a voter, too.
_ADD_VOTER, _REMOVE, _UPDATE, _ADD_LEARNER = 0, 1, 2, 3


@dataclass(frozen=True)
class Replay:
    """The entries to apply, and the state of the cluster after them.

    Args:
        indexes: Consecutive, from the first that the database lacks; there may be none.
        term: Of the last entry; 0 if it is unknown.
        members: For the bucket ``members``.
        is_complete: Whether the member can't have known of a later committed entry.
    """

    log: MemberLog
    indexes: range
    term: int
    members: dict[bytes, bytes]
    is_complete: bool

    @property
    def last_index(self) -> int:
        """Of the last entry that the database includes after the replay."""
        return self.indexes.stop - 1


def select_entries(log: MemberLog, buckets: Buckets) -> Replay | None:
    """Select the entries to replay onto an intact database.

    Args:
        buckets: The database's :data:`RAFT_BUCKETS`.

    Returns:
        None if the log is that of another database.
    """
    index, term = (int.from_bytes(buckets[b"meta"].get(key, b""), "big") for key in (b"consistent_index", b"term"))
    if not index and log.may_follow_restore:  # etcd has created this database in place of a lost one
        return None
    # Before 3.5, there is no term, and a restore left the previous members in the database.
    if term and not _is_log_of_database(log, buckets, index, term):
        return None
    return _select_after(log, index, term, _Members(buckets[b"members"]), applied_index=index)


def select_all_entries(log: MemberLog, applied_index: int) -> Replay | None:
    """Select the entries to replay onto nothing.

    Args:
        applied_index: Of the last entry that the member's database included; 0 if it is unknown.

    Returns:
        None unless the log starts with an empty cluster. It does not after etcd has removed its oldest file, after a
        restore, or if the member has got its first data as a snapshot from another one.
    """
    if log.may_follow_restore:
        return None
    replay = _select_after(log, 0, 0, _Members({}), applied_index)
    return replay if replay.indexes else None


def _select_after(log: MemberLog, start_index: int, term: int, members: _Members, applied_index: int) -> Replay:
    last_index = start_index
    while entry := log.entries.get(last_index + 1):
        # etcd records a commit only with the next write. What the only voter has written is committed by that alone.
        is_committed = last_index + 1 not in log.uncommitted or last_index + 1 <= applied_index
        if not is_committed and members.voters != {log.member_id}:
            break
        if entry.member_change:
            members.apply_change(entry.member_change)
        last_index, term = last_index + 1, entry.term
    is_rest_uncommitted = log.uncommitted.issuperset(range(last_index + 1, log.last_index + 1))
    is_complete = last_index >= applied_index and is_rest_uncommitted and log.has_all_entries_after(last_index)
    return Replay(log, range(start_index + 1, last_index + 1), term, members.records, is_complete)


def _is_log_of_database(log: MemberLog, buckets: Buckets, index: int, term: int) -> bool:
    """False if someone has put another cluster's database, or one from before a restore, next to the log."""
    if index in log.entries and log.entries[index].term != term:
        return False
    changes = (entry.member_change for later, entry in log.entries.items() if later > index and entry.member_change)
    member_keys = {*buckets[b"members"], *buckets[b"members_removed"]}
    member_keys.update(b"%x" % get_varint_field(parse_protobuf_fields(change), 3) for change in changes)
    return not log.member_id or b"%x" % log.member_id in member_keys


class _Members:
    """The members of the cluster, as the bucket ``members`` has them, and the ids of those that vote."""

    def __init__(self, records: Mapping[bytes, bytes]) -> None:
        self.records = dict(records)
        members = map(parse_json_object, records.values())
        self.voters = {member.get("id") for member in members if not member.get("isLearner")}

    def apply_change(self, message: bytes) -> None:
        """Apply a ``raftpb.ConfChange``."""
        change = parse_protobuf_fields(message)
        kind, member_id, record = get_varint_field(change, 2), get_varint_field(change, 3), change.get(4, b"")
        key = b"%x" % member_id
        if kind == _REMOVE:
            self.records.pop(key, None)
            self.voters.discard(member_id)
        elif kind == _UPDATE:
            self.records[key] = record
        elif kind == _ADD_LEARNER:
            self.records.setdefault(key, record)
        elif kind == _ADD_VOTER:
            self.records.setdefault(key, record)
            self.voters.add(member_id)
