"""The end of a member's log: the entries that its database lacks, and what their requests ask for."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

from tasks.base.protobuf import parse_message
from tasks.data.snapshots.database.messages import (
    DeleteRangeRequest,
    InternalRaftRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)
from tasks.data.snapshots.replay.member_log import MemberLog, read_requests
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS

#: Fields of ``InternalRaftRequest``; the first three are also those of ``RequestOp``.
PUT, DELETE, TRANSACTION, REVOKE = "put", "delete_range", "txn", "lease_revoke"
#: The requests that change leases, users, roles, or whether authentication is enabled.
OTHER_CHANGES = frozenset(
    name for name in InternalRaftRequest.DESCRIPTOR.fields_by_name if name.startswith(("lease_", "auth_"))
)
_MAX_NESTED_TRANSACTIONS = 128  # etcd's default limit for all operations of one
_VERSION_TARGET, _CREATE_REVISION_TARGET, _MOD_REVISION_TARGET = range(3)


class LoggedChange(NamedTuple):
    """What a request in a log asks for.

    Args:
        key: The first one, if a range is deleted. The lease's id in hex, if one is revoked.
    """

    action: Literal["put", "delete", "delete-range", "revoke-lease"]
    key: bytes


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

    kind: str
    key: bytes = b""
    range_end: bytes = b""
    lease: int = 0
    value: bytes | None = None
    condition: Condition | None = None


def read_logged_writes(
    log: MemberLog, indexes: Iterable[int], witness_ids: Iterable[str]
) -> dict[int, list[LoggedChange]]:
    """Return the changes of keys in each of these entries, by index; entries that change no data are left out.

    So are those about the leases of backups: the ones with these ids, and the ones that the entries grant.

    Raises:
        SnapshotError: A file can't be read.
    """
    changes_by_index, witnesses = dict[int, list[LoggedChange]](), {int(lease_id, 16) for lease_id in witness_ids}
    for index, request in read_requests(log, indexes):
        for kind, content in split_request(request):
            with suppress(ValueError):  # a malformed request is listed
                if kind == "lease_grant" and parse_message(LeaseGrantRequest, content).ttl == WITNESS_TTL_SECONDS:
                    witnesses.add(parse_message(LeaseGrantRequest, content).id)
                    continue
                if kind == REVOKE and parse_message(LeaseRevokeRequest, content).id in witnesses:
                    continue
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


def split_request(request: bytes) -> list[tuple[str, bytes]]:
    """Return the name and the content of each field of an ``InternalRaftRequest``."""
    return [(field.name, content) for field, content in parse_message(InternalRaftRequest, request).ListFields()]


def parse_operations(kind: str, content: bytes) -> list[Operation]:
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

    kind: str
    content: bytes
    condition: Condition | None
    depth: int


def _split_transaction(request: _Request) -> Iterator[_Request]:
    transaction = parse_message(TxnRequest, request.content)
    for branch, condition in ((transaction.success, _get_condition(transaction)), (transaction.failure, None)):
        for operation in branch:
            for field, content in operation.ListFields():
                yield _Request(field.name, content, condition, request.depth + 1)


def _parse_operation(request: _Request) -> Operation:
    if request.kind == REVOKE:
        return Operation(REVOKE, lease=parse_message(LeaseRevokeRequest, request.content).id)
    if request.kind == DELETE:
        deletion = parse_message(DeleteRangeRequest, request.content)
        return Operation(DELETE, deletion.key, range_end=deletion.range_end, condition=request.condition)
    put = parse_message(PutRequest, request.content)
    value = None if put.ignore_value else put.value
    return Operation(PUT, put.key, lease=put.lease, value=value, condition=request.condition)


def _get_condition(transaction: Any) -> Condition | None:
    """Return a transaction's condition.

    It is None unless the transaction only compares the revision of one key, as all writes of Kubernetes do.
    """
    if len(transaction.compare) != 1:
        return None
    (comparison,) = transaction.compare
    if comparison.result or comparison.HasField("range_end"):  # the result 0 is "equal"
        return None
    if comparison.target == _MOD_REVISION_TARGET:
        return Condition(comparison.key, comparison.mod_revision)
    expected = {_VERSION_TARGET: comparison.version, _CREATE_REVISION_TARGET: comparison.create_revision}
    return Condition(comparison.key, 0) if expected.get(comparison.target) == 0 else None
