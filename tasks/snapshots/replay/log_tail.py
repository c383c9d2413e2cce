"""The end of a member's log: the entries that its database lacks, and what their requests ask for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from tasks.snapshots.database.protobuf import get_varint_field, iter_protobuf_fields, parse_protobuf_fields
from tasks.snapshots.replay.member_log import MemberLog, read_requests
from tasks.timelines.previous_copies import LoggedChange

#: Fields of ``InternalRaftRequest`` (etcd's api/etcdserverpb).
PUT, DELETE, TRANSACTION, REVOKE = 4, 5, 6, 9
#: Those that change leases, users, roles, or whether authentication is enabled.
OTHER_CHANGES = frozenset({8, REVOKE, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204})
#: Fields of ``RequestOp``, and the same requests in ``InternalRaftRequest``.
REQUEST_BY_OPERATION = {2: PUT, 3: DELETE, 4: TRANSACTION}
MAX_NESTED_TRANSACTIONS = 128  # etcd's default limit for all operations of one
_BRANCHES = (2, 3)  # fields of ``TxnRequest``


@dataclass(frozen=True)
class LogTail:
    """What a member's log has beyond its database.

    Args:
        where: ``HOST:PATH`` of its data directory.
        log: With the entries from the applied index on; its files are on this machine.
        applied_index: Of the last entry that the member's data includes; 0 if its database is lost.
    """

    where: str
    log: MemberLog
    applied_index: int

    @classmethod
    def from_log(cls, where: str, log: MemberLog, applied_index: int) -> LogTail:
        """Keep only the end of a log."""
        entries = {index: entry for index, entry in log.entries.items() if index >= applied_index}
        return cls(where, replace(log, entries=entries), applied_index)

    @property
    def cluster_id(self) -> str:
        """Etcd's id of the cluster, in hex; empty if the log does not show it."""
        return f"{self.log.cluster_id:x}" if self.log.cluster_id else ""


def read_logged_writes(log: MemberLog, indexes: Iterable[int]) -> dict[int, list[LoggedChange]]:
    """Return the changes of keys in each of these entries, by index; entries that change no data are left out.

    Raises:
        SnapshotError: A file can't be read.
    """
    changes_by_index = dict[int, list[LoggedChange]]()
    for index, request in read_requests(log, indexes):
        for kind, content in parse_protobuf_fields(request).items():
            changes = list(_parse_changes(kind, content))
            if changes or kind in OTHER_CHANGES:
                changes_by_index[index] = changes
    return changes_by_index


def _parse_changes(kind: int, content: bytes, depth: int = 0) -> Iterator[LoggedChange]:
    if kind == PUT:
        yield LoggedChange("put", parse_protobuf_fields(content).get(1, b""))
    elif kind == DELETE:
        fields = parse_protobuf_fields(content)
        yield LoggedChange("delete-range" if fields.get(2) else "delete", fields.get(1, b""))
    elif kind == REVOKE:
        yield LoggedChange("revoke-lease", b"%x" % get_varint_field(parse_protobuf_fields(content), 1))
    elif kind == TRANSACTION and depth < MAX_NESTED_TRANSACTIONS:
        for branch in _BRANCHES:
            for operation in iter_protobuf_fields(content, branch):
                for number, request in parse_protobuf_fields(operation).items():
                    yield from _parse_changes(REQUEST_BY_OPERATION.get(number, 0), request, depth + 1)
