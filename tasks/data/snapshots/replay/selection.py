"""Select the entries of a log that continue a database. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass

from tasks.data.snapshots.replay.member_log import MemberChange, MemberLog
from tasks.machines.hosts.json_records import parse_json_object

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
        term: The term of the last entry; 0 if it is unknown.
        members: The contents for the bucket ``members``.
        is_complete: Whether the member can't have known of a later committed entry.
    """

    log: MemberLog
    indexes: range
    term: int
    members: dict[bytes, bytes]
    is_complete: bool

    @property
    def last_index(self) -> int:
        """The index of the last entry that the database includes after the replay."""
        return self.indexes.stop - 1

    @property
    def replaces_lost_database(self) -> bool:
        """Whether it starts from nothing, or from a database that is older than any that a crash leaves."""
        start_index = self.indexes.start - 1
        return start_index == 0 or start_index < self.log.snapshot_index


def select_entries(log: MemberLog, buckets: Buckets) -> Replay | None:
    """Select the entries to replay onto an intact database.

    Args:
        buckets: The database's :data:`RAFT_BUCKETS`.

    Returns:
        The selection; None if the log is that of another database.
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
        applied_index: The index of the last entry that the member's database included; 0 if it is unknown.

    Returns:
        The selection; None unless the log starts with an empty cluster. It does not after etcd has removed its oldest
        file, after a restore, or if the member has got its first data as a snapshot from another one.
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
        if not is_committed and members.voters != {_encode_member_id(log.member_id)}:
            break
        if entry.member_change:
            members.apply_change(entry.member_change)
        last_index, term = last_index + 1, entry.term
    has_later_commit = last_index < applied_index or not log.is_uncommitted_after(last_index)
    is_complete = not has_later_commit and log.has_all_entries_after(last_index)
    return Replay(log, range(start_index + 1, last_index + 1), term, members.records, is_complete)


def _is_log_of_database(log: MemberLog, buckets: Buckets, index: int, term: int) -> bool:
    """Whether the log belongs to the database.

    Someone may have put another cluster's database, or one from before a restore, next to the log.
    """
    if index in log.entries and log.entries[index].term != term:
        return False
    member_keys = {*buckets[b"members"], *buckets[b"members_removed"]}
    for entry_index, entry in log.entries.items():
        if entry.member_change and entry_index > index:
            member_keys.add(_encode_member_id(entry.member_change.member_id))
    return not log.member_id or _encode_member_id(log.member_id) in member_keys


def _encode_member_id(member_id: int) -> bytes:
    """The key of a member in the buckets ``members`` and ``members_removed``."""
    return b"%x" % member_id


class _Members:
    """The members of the cluster, as the bucket ``members`` has them, and the keys of those that vote."""

    def __init__(self, records: Mapping[bytes, bytes]) -> None:
        self.records = dict(records)
        self.voters = {key for key, record in records.items() if not parse_json_object(record).get("isLearner")}

    def apply_change(self, change: MemberChange) -> None:
        """Add, update or remove a member."""
        key = _encode_member_id(change.member_id)
        if change.kind == _REMOVE:
            self.records.pop(key, None)
            self.voters.discard(key)
        elif change.kind == _UPDATE:
            self.records[key] = change.record
        elif change.kind == _ADD_LEARNER:
            self.records.setdefault(key, change.record)
        elif change.kind == _ADD_VOTER:
            self.records.setdefault(key, change.record)
            self.voters.add(key)
