"""Compare the salvaged keys with the member's write-ahead log, which has a second copy of recent values.

The log has requests (``InternalRaftRequest`` in etcd's api/etcdserverpb), but neither their results nor their
revisions: it also has those that etcd has rejected, for a failed condition, a full database or a missing permission.
So unless etcd has replayed a request, one that differs from the keys only raises a doubt.
"""

import sqlite3
from dataclasses import dataclass

from tasks.base.output.progress import ProgressMeter
from tasks.data.snapshots.replay.log_tail import (
    DELETE,
    OTHER_CHANGES,
    PUT,
    REVOKE,
    TRANSACTION,
    Condition,
    Operation,
    parse_operations,
    split_request,
)
from tasks.data.snapshots.replay.member_log import MemberLog, read_requests
from tasks.data.snapshots.salvage.items import digest_value, encode_lease_id
from tasks.machines.install.actions import is_test_write


@dataclass
class LogComparison:
    """What was found in the log, in addition to the column ``log_state`` of the keys.

    Args:
        later_changes: Number of changes of leases, users and roles after the last entry that the database includes.
        later_writes: Number of requests to write keys after that entry. Even if all keys agree with the last of
            them, the database lacks their revisions, and that last one may have been rejected.
    """

    later_changes: int = 0
    later_writes: int = 0


def compare_with_log(
    log: MemberLog, consistent_index: int, replayed_indexes: range, index: sqlite3.Connection
) -> LogComparison:
    """Find out for each key in the log whether its last write there agrees with the table of keys.

    Args:
        consistent_index: The index of the last entry that the database includes.
        replayed_indexes: The indexes of the entries that etcd has applied to the database during this salvage.

    Returns:
        What the log has after the database's last entry.

    Raises:
        SnapshotError: The log can't be read a second time.
    """
    comparison = LogComparison()
    last_lost_index = next((lost for lost in range(log.last_index, 0, -1) if lost not in log.entries), 0)
    comparer = _RequestComparer(index)
    with ProgressMeter("comparing with the write-ahead log", unit="items") as meter:
        for count, (entry_index, request) in enumerate(read_requests(log, sorted(log.entries))):
            meter.update(count, len(log.entries))
            comparer.start_entry(
                is_replayed=entry_index in replayed_indexes, precedes_loss=entry_index < last_lost_index
            )
            for kind, content in split_request(request):
                operations = parse_operations(kind, content)
                for operation in operations:
                    comparer.compare_operation(operation)
                if entry_index > consistent_index and not is_test_write(operation.key for operation in operations):
                    comparison.later_changes += kind in OTHER_CHANGES
                    comparison.later_writes += kind in (PUT, DELETE, TRANSACTION)
    return comparison


class _RequestComparer:
    """Sets the ``log_state`` of the keys that the entries write, in their order."""

    def __init__(self, index: sqlite3.Connection) -> None:
        self._index = index
        self._states = dict[str, str | None]()
        self._has_undeleted_keys = False  # whether that table is filled for the current states

    def start_entry(self, *, is_replayed: bool, precedes_loss: bool) -> None:
        """Set what the writes of the next entry show.

        Args:
            is_replayed: Whether etcd has applied the entry. Then a write that differs was rejected, or overwritten.
            precedes_loss: Whether a later entry is lost. Then a write that agrees may not be the last one.
        """
        # None keeps the state that a key has.
        states = {
            "if_equal": "agreed" if precedes_loss else "agrees",
            "if_different": None if is_replayed else "differs",
        }
        if states != self._states:
            self._states, self._has_undeleted_keys = states, False

    def compare_operation(self, operation: Operation) -> None:
        """Compare a write with the keys."""
        key, range_end = operation.key, operation.range_end
        if operation.kind == REVOKE:
            self._compare_deletion("log_lease = :lease", lease=encode_lease_id(operation.lease))
        elif operation.kind == PUT:
            self._compare_put(operation)
        elif self._was_rejected(key, operation.condition):
            return
        elif range_end == b"\0":
            self._compare_range_deletion("key >= :key", key=key)
        elif range_end:
            self._compare_range_deletion("key >= :key AND key < :end", key=key, end=range_end)
        else:
            self._compare_deletion("key = :key", key=key)

    def _was_rejected(self, key: bytes, condition: Condition | None) -> bool:
        """Whether a transaction can't have changed the salvaged state of a key, which the log has reached already."""
        if condition is None or condition.key != key:
            return False
        query = "SELECT revision FROM keys WHERE key = ? AND log_state IN ('agrees', 'agreed')"
        row = self._index.execute(query, (key,)).fetchone()
        if row is None:
            return False
        (revision,) = row
        # A later revision than the key's may be that of a lost record.
        return bool(condition.revision < revision or (condition.revision and not revision))

    def _compare_put(self, put: Operation) -> None:
        if put.value is None:
            return
        key, lease = put.key, encode_lease_id(put.lease)
        digest = digest_value(key, put.value)
        self._index.execute("INSERT OR IGNORE INTO logged_values VALUES (?)", (digest,))
        if self._was_rejected(key, put.condition):
            return
        self._index.execute("INSERT OR IGNORE INTO keys (key) VALUES (?)", (key,))
        if self._has_undeleted_keys:
            self._index.execute("INSERT OR IGNORE INTO undeleted_keys VALUES (?)", (key,))
        self._index.execute(
            "UPDATE keys SET log_lease = :lease, log_state = "
            "CASE WHEN digest = :digest THEN :if_equal ELSE coalesce(:if_different, log_state) END WHERE key = :key",
            {"key": key, "digest": digest, "lease": lease or None, **self._states},
        )

    def _compare_range_deletion(self, selection: str, **parameters: bytes) -> None:
        """A second deletion of a key would change nothing, and to visit it each time would take quadratic time."""
        if not self._has_undeleted_keys:
            self._index.execute("INSERT OR IGNORE INTO undeleted_keys SELECT key FROM keys")
            self._has_undeleted_keys = True
        self._compare_deletion(f"key IN (SELECT key FROM undeleted_keys WHERE {selection})", **parameters)  # noqa: S608
        self._index.execute(f"DELETE FROM undeleted_keys WHERE {selection}", parameters)  # noqa: S608 - constants

    def _compare_deletion(self, selection: str, **parameters: bytes) -> None:
        self._index.execute(
            "UPDATE keys SET log_lease = NULL, log_state = "  # noqa: S608 - constants
            f"CASE WHEN digest IS NULL THEN :if_equal ELSE coalesce(:if_different, log_state) END WHERE {selection}",
            {**parameters, **self._states},
        )
