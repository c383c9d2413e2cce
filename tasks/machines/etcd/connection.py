"""The requests that a member can be sent, whichever way it is reached.

:class:`tasks.machines.etcd.client.EtcdClient` sends them over gRPC, and
:class:`tasks.machines.etcd.etcdctl.EtcdctlConnection` with etcdctl on the member's host.
:mod:`tasks.machines.etcd.connect` chooses between them.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Self

from tasks.machines.etcd.members import Alarm, AuthStatus, ClusterView, HashKV, MemberListEntry, MemberStatus

#: Seconds for a request that takes a member no time.
REQUEST_TIMEOUT_SECONDS = 5.0
#: Seconds to count all keys.
COUNT_TIMEOUT_SECONDS = 30.0
#: Seconds to hash a small database; see :func:`tasks.machines.etcd.members.hashkv_timeout` for others.
HASH_TIMEOUT_SECONDS = 120.0


@dataclass(frozen=True)
class MemberSnapshot:
    """A snapshot that a member has started. It can be read once, until the connection is closed.

    Args:
        pieces: The database, followed by its checksum. Raises an ``EtcdFlowsError`` instead of ending early.
        expected_bytes: The approximate size.
        read_start_status: Returns the member's status from just after the first bytes, once all have been read. A
            snapshot does not state its revision; this one is its upper bound.
    """

    pieces: Iterator[bytes]
    expected_bytes: int
    read_start_status: Callable[[], MemberStatus]


class LeaseStatus(NamedTuple):
    """What the leader of a cluster reports about a lease."""

    cluster_id: str  # hexadecimal
    ttl: int  # as granted, in seconds; 0 if there is no such lease
    has_keys: bool


class MemberConnection(ABC):
    """Requests to one member. Use it as a context manager, or close it. Timeouts are in seconds.

    If etcd refuses a request, the error is that of :func:`tasks.machines.etcd.errors.error_from_refusal`. If the member
    does not respond, it is another ``HostError``.
    """

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    @abstractmethod
    def close(self) -> None:
        """Close the connection, and discard the snapshots that were started through it."""

    @abstractmethod
    def status(self) -> MemberStatus:
        """Read the member's own status; works without a quorum."""

    @abstractmethod
    def list_members(self) -> tuple[MemberListEntry, ...]:
        """Read the member list, sorted by name; may fail without a quorum."""

    @abstractmethod
    def view(self) -> ClusterView:
        """Read the status, the member list, the alarms, and whether reads are refused; may fail without a quorum."""

    @abstractmethod
    def read_auth_status(self) -> AuthStatus:
        """Read whether authentication is enabled, and the revision of users and roles; needs a quorum."""

    @abstractmethod
    def newest_revision(self) -> int:
        """Read the cluster's newest revision. Succeeds only if the member has a quorum, and has applied all writes."""

    @abstractmethod
    def count_keys(self, revision: int = 0, timeout: float = COUNT_TIMEOUT_SECONDS) -> int:
        """Count the keys at a revision, 0 for the newest; needs a quorum.

        Raises:
            HistoryCompacted: That revision no longer exists.
        """

    @abstractmethod
    def hash_kv(self, revision: int = 0, timeout: float = HASH_TIMEOUT_SECONDS) -> HashKV:
        """Read the hash of the member's data at a revision, 0 for the newest; works without a quorum.

        The member reads all of its data, which takes seconds for a gigabyte.

        Raises:
            HistoryCompacted: That revision no longer exists.
        """

    @abstractmethod
    def start_snapshot(self, db_bytes: int) -> MemberSnapshot:
        """Start a snapshot of the member's database, which has about this size; works without a quorum.

        Raises:
            SnapshotError: It has to be saved on the member's host first, and that failed.
        """

    @abstractmethod
    def compact(self, revision: int, timeout: float) -> None:
        """Discard the history before a revision, unless that was done; waits until this member has removed it."""

    @abstractmethod
    def defragment(self, timeout: float) -> None:
        """Rewrite the member's database without its free pages; the member continues after the timeout.

        Meanwhile, it responds to no other request.
        """

    @abstractmethod
    def move_leader(self, member_id: str) -> None:
        """Move the leadership from this member to the one with this hexadecimal id."""

    @abstractmethod
    def list_alarms(self) -> tuple[Alarm, ...]:
        """Read the alarms of all members, sorted; needs a quorum."""

    @abstractmethod
    def clear_alarms(self) -> None:
        """Clear all alarms of all members."""

    @abstractmethod
    def grant_lease(self, seconds: int) -> str:
        """Create a lease, which changes no key, and return its hexadecimal id; needs a quorum.

        Raises:
            DatabaseFull: It refuses writes.
        """

    @abstractmethod
    def read_lease(self, lease_id: str) -> LeaseStatus:
        """Ask the leader about a lease, which need not exist."""

    @abstractmethod
    def revoke_lease(self, lease_id: str) -> None:
        """Delete a lease and its keys; needs a quorum."""
