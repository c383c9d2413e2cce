"""Starts the raft log of restored data above every index of the previous cluster, so that clients can log in again.

The token that etcd returns for a password ends in the raft index of that login. Before a member rejects a token that it
does not know, it waits until it has applied that index (server/auth/simple_token.go, ``isValidSimpleToken``). etcdutl
starts a new log at the number of members. So a client with a token of the previous cluster would get only timeouts, and
never the refusal after which it logs in again.
"""

from datetime import UTC, datetime

from tasks.machines.timelines.record import timeline_start_time
from tasks.operations.restore.model import Restore

#: No cluster has applied more entries than this for each second since the epoch below, however often it was restored.
_MAX_ENTRIES_PER_SECOND = 200_000
_INDEX_EPOCH = datetime(2020, 1, 1, tzinfo=UTC)


def choose_first_index(restore: Restore) -> int:
    """The index at which the restored log starts; 0 for that of etcdutl, if no client can have a token."""
    was_enabled = restore.previous_auth is not None and restore.previous_auth.status.is_enabled
    may_have_tokens = was_enabled or restore.data.source.contents.auth_enabled or restore.cluster.clients is not None
    return compute_first_index(restore.data.timeline_number) if may_have_tokens else 0


def compute_first_index(timeline_number: int) -> int:
    """The index at which a timeline starts. It follows the clock: the previous index may be lost with the hosts."""
    return int((timeline_start_time(timeline_number) - _INDEX_EPOCH).total_seconds()) * _MAX_ENTRIES_PER_SECOND
