"""The end of a member's log: the entries that its database lacks, and what their requests ask for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from tasks.data.snapshots.database.protobuf import get_varint_field, iter_protobuf_fields, parse_protobuf_fields
from tasks.data.snapshots.replay.member_log import MemberLog, read_requests
from tasks.machines.timelines.previous_copies import LoggedChange

#: Fields of ``InternalRaftRequest`` (etcd's api/etcdserverpb).
PUT, DELETE, TRANSACTION, REVOKE = 4, 5, 6, 9
#: The requests that change leases, users, roles, or whether authentication is enabled.
OTHER_CHANGES = frozenset({8, REVOKE, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204})
#: Fields of ``RequestOp``, and the same requests in ``InternalRaftRequest``.
_REQUEST_BY_OPERATION = {2: PUT, 3: DELETE, 4: TRANSACTION}
_MAX_NESTED_TRANSACTIONS = 128  # etcd's default limit for all operations of one
_SUCCESS_BRANCH, _FAILURE_BRANCH = 2, 3  # fields of ``TxnRequest``
_MOD_REVISION_TARGET = 2


@dataclass(frozen=True)
class LogTail:
    """What a member's log has beyond its database.

    Args:
        where: ``HOST:PATH`` of its data directory.
        log: The log, with the entries from the applied index on; its files are on this machine.
        applied_index: The index of the last entry that the member's data includes; 0 if its database is lost.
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


class Condition(NamedTuple):
    """The revision that a key must have for a request to be applied; 0 if it must not exist."""

    key: bytes
    revision: int


class Operation(NamedTuple):
    """A put, a deletion or the revocation of a lease, by itself or in a transaction.

    Args:
        kind: :data:`PUT`, :data:`DELETE` or :data:`REVOKE`.
        range_end: The end of the range of a deletion; empty for a single key.
        lease: The lease of a put or a revocation; 0 for none.
        value: The value of a put; None if it changes only the lease.
        condition: None if there is none, or it is unknown.
    """

    kind: int
    key: bytes = b""
    range_end: bytes = b""
    lease: int = 0
    value: bytes | None = None
    condition: Condition | None = None


def read_logged_writes(log: MemberLog, indexes: Iterable[int]) -> dict[int, list[LoggedChange]]:
    """Return the changes of keys in each of these entries, by index; entries that change no data are left out.

    Raises:
        SnapshotError: A file can't be read.
    """
    changes_by_index = dict[int, list[LoggedChange]]()
    for index, request in read_requests(log, indexes):
        for kind, content in parse_protobuf_fields(request).items():
            changes = [_describe_operation(operation) for operation in parse_operations(kind, content)]
            if changes or kind in OTHER_CHANGES:
                changes_by_index[index] = changes
    return changes_by_index


def _describe_operation(operation: Operation) -> LoggedChange:
    if operation.kind == REVOKE:
        return LoggedChange("revoke-lease", b"%x" % operation.lease)
    if operation.kind == DELETE:
        return LoggedChange("delete-range" if operation.range_end else "delete", operation.key)
    return LoggedChange("put", operation.key)


def parse_operations(kind: int, content: bytes) -> list[Operation]:
    """Return the operations of a request in order, those of both branches of a transaction. Pure.

    Args:
        kind, content: A field of an ``InternalRaftRequest``.

    Returns:
        None of them if a part is malformed, although its checksum matches: etcd can't have applied such a request.
    """
    operations = list[Operation]()
    # This is not recursive: each level would keep its own copy of all that is nested in it.
    pending = [_Request(kind, content, None, 0)]
    try:
        while pending:
            request = pending.pop()
            if request.kind == TRANSACTION and request.depth < _MAX_NESTED_TRANSACTIONS:
                pending += reversed(list(_split_transaction(request)))
            elif request.kind in (PUT, DELETE, REVOKE):
                operations.append(_parse_operation(request))
    except ValueError:
        return []
    return operations


class _Request(NamedTuple):
    """A request, and the number of transactions that it is in."""

    kind: int
    content: bytes
    condition: Condition | None
    depth: int


def _split_transaction(transaction: _Request) -> Iterator[_Request]:
    for branch, condition in ((_SUCCESS_BRANCH, _parse_condition(transaction.content)), (_FAILURE_BRANCH, None)):
        for operation in iter_protobuf_fields(transaction.content, branch):
            for number, content in parse_protobuf_fields(operation).items():
                yield _Request(_REQUEST_BY_OPERATION.get(number, 0), content, condition, transaction.depth + 1)


def _parse_operation(request: _Request) -> Operation:
    fields = parse_protobuf_fields(request.content)
    if request.kind == REVOKE:
        return Operation(REVOKE, lease=get_varint_field(fields, 1))
    key = fields.get(1, b"")
    if request.kind == DELETE:
        return Operation(DELETE, key, range_end=fields.get(2, b""), condition=request.condition)
    value = None if get_varint_field(fields, 5) else fields.get(2, b"")  # field 5 is ignore_value
    return Operation(PUT, key, lease=get_varint_field(fields, 3), value=value, condition=request.condition)


def _parse_condition(transaction: bytes) -> Condition | None:
    """Parse a transaction's condition.

    It is None unless the transaction only compares the revision of one key, as all writes of Kubernetes do.
    """
    comparisons = list(iter_protobuf_fields(transaction, 1))
    if len(comparisons) != 1:
        return None
    comparison = parse_protobuf_fields(comparisons[0])
    target, key = get_varint_field(comparison, 2), comparison.get(3, b"")
    if get_varint_field(comparison, 1) or 64 in comparison or target > _MOD_REVISION_TARGET:  # not "equal", or a range
        return None
    # The version, the revision of the creation, or that of the last change.
    expected = get_varint_field(comparison, 4 + target)
    return Condition(key, expected) if target == _MOD_REVISION_TARGET or expected == 0 else None
