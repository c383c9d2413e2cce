"""Read a snapshot from a member, and collect the facts about it.

The stream contains no revision. The revision that the member reports before the stream is the lower bound of the
snapshot's; the one that it reports after the first bytes is the upper bound, since the snapshot is taken before them.
So the range covers only a round trip, however long the stream takes. The exact revision, the number of keys and the
hash come from opening the file, in a verification or a drill.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from tasks.base.config.cluster import Cluster
from tasks.base.local.incoming_database import IncomingDatabase, announce_database
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import ProgressMeter, emit
from tasks.base.output.units import format_size
from tasks.data.snapshots.capture.pipeline import incomplete_snapshot_error
from tasks.data.snapshots.database.contents import DatabaseDigest, SnapshotHasher
from tasks.data.snapshots.format.manifest import CORRUPT_ALARM_NOTE
from tasks.errors import AccessDenied, EtcdFlowsError, SnapshotError
from tasks.machines.etcd.connect import (
    CaptureMethod,
    MemberAddress,
    connect_member,
    find_host_behind_slow_link,
    get_capture_method,
)
from tasks.machines.etcd.connection import MemberConnection, MemberSnapshot
from tasks.machines.etcd.errors import BehindProxy
from tasks.machines.etcd.members import (
    WITNESS_TTL_SECONDS,
    AuthStatus,
    HashKV,
    ManifestMember,
    MemberListEntry,
    MemberStatus,
    hashkv_timeout,
    may_hash_all_data,
    parse_alarms,
)

#: Requests through a proxy; even if it chooses at random, it leaves out one of five members once in a thousand times.
_PROXY_SAMPLES = 40
#: Seconds for the small requests around a snapshot: the member is busy.
_REQUEST_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True)
class SnapshotSourceFacts:
    """The facts in a manifest about a snapshot's source; the fields have the same names and are explained there."""

    source: str
    via: Literal["stream", "host", "file", "raw"]
    etcd_cluster_id: str
    members: tuple[ManifestMember, ...]
    etcd_version: str
    raft_term: int
    raft_index: int
    revision_min: int  # the member had this revision before the snapshot started
    revision_max: int  # the member had this revision when the snapshot had started
    hashkv: HashKV | None  # from the member, before the snapshot; None if unknown, or if its clients were spared
    notes: tuple[str, ...] = ()
    written: float = 0.0
    alarm: bool = False
    keys: int | None = None
    origin_cluster_id: str = ""
    auth: AuthStatus | None = None
    witness_lease: str | None = None


@dataclass(eq=False)
class SnapshotCapture:
    """A snapshot that is being read. It can be read only once, by one reader."""

    # Its bytes. A SnapshotError means that the member failed or the connection was interrupted: start again with the
    # next member, never resume.
    pieces: Iterator[bytes]
    expected_bytes: int  # the approximate size
    facts: Callable[[], SnapshotSourceFacts]  # returns the facts, once all bytes have been read
    # `optional` for a copy of etcd's database, which has no checksum at its end
    trailer: Literal["required", "optional"] = "required"
    # If this is set before the first byte is read, a member is asked for a witness, and this gets the lease's id.
    on_witness: Callable[[str], None] | None = None

    def __iter__(self) -> Iterator[bytes]:
        return self.pieces

    def read_verified(self) -> Iterator[bytes]:
        """Yield its bytes, and compare etcd's checksum at their end. The transfer to the stores does that itself.

        Raises:
            SnapshotError: The member has failed, or the data was damaged on its way.
        """
        return self._read_into(SnapshotHasher())

    def _read_into(self, hasher: SnapshotHasher) -> Iterator[bytes]:
        for piece in self.pieces:
            hasher.feed(piece)
            yield piece
        digest = hasher.finish()
        if not digest.trailer_matches:
            raise incomplete_snapshot_error(digest)

    def save(self, path: Path, member: str = "") -> DatabaseDigest:
        """Write it to a file in a private directory, and return the digest of that.

        Args:
            member: Name of the member that it is from.

        Raises:
            SnapshotError: See :meth:`read_verified`; or the file could not be written.
        """
        hasher = SnapshotHasher()
        try:
            with path.open("wb") as file, ProgressMeter("reading the snapshot") as meter:
                announce_database(IncomingDatabase(path, self.expected_bytes, member))
                for piece in self._read_into(hasher):
                    file.write(piece)
                    meter.update(file.tell(), self.expected_bytes)
        except OSError as error:
            remedy = f"free up disk space in {path.parent.parent}"
            raise SnapshotError(f"could not write {path}: {error.strerror}", remedy=remedy) from error
        return hasher.finish()


def build_source_facts(
    via: CaptureMethod,
    before: MemberStatus,
    after: MemberStatus,
    hashkv: HashKV | None,
    members: Sequence[ManifestMember],
    notes: Sequence[str],
    keys: int | None = None,
) -> SnapshotSourceFacts:
    """The facts, from the member's status before the snapshot and after it had started. Pure."""
    alarm = any("CORRUPT" in error for error in (*before.errors, *after.errors))
    return SnapshotSourceFacts(
        source=before.name,
        via=via,
        etcd_cluster_id=after.cluster_id,
        members=tuple(members),
        etcd_version=after.version,
        raft_term=after.raft_term,
        raft_index=after.raft_index,
        revision_min=max(before.revision, hashkv.revision if hashkv else 0),
        revision_max=after.revision,
        hashkv=hashkv,
        notes=(*notes, *([CORRUPT_ALARM_NOTE] if alarm else [])),
        alarm=alarm,
        keys=keys,
    )


def to_manifest_members(members: Sequence[MemberListEntry]) -> tuple[ManifestMember, ...]:
    """The members as a manifest lists them."""
    return tuple(
        ManifestMember(member.name, member.member_id, member.peer_urls, member.client_urls, member.learner)
        for member in members
    )


def manifest_members_from_config(cluster: Cluster, status: MemberStatus | None = None) -> tuple[ManifestMember, ...]:
    """The members according to the cluster file, if the member can't list them; at most its own id is known."""
    ids = {status.name: status.member_id} if status else {}
    return tuple(
        ManifestMember(host.name, ids.get(host.name, ""), (host.peer_url,), (host.client_url,), False)
        for host in cluster.hosts
    )


def capture_interrupted_error(member_name: str, received: int, expected: int, cause: EtcdFlowsError) -> SnapshotError:
    """The error for a member that failed, or became unreachable, while it was read."""
    return SnapshotError(
        f"the stream from the member ended after {format_size(received)} of about {format_size(expected)}",
        host=member_name,
        state="the incomplete data was discarded; the member was only read",
        remedy=Message("run: ", Command("check-cluster")),
    ).caused_by(cause)


class MemberSnapshotCapture(SnapshotCapture):
    """A snapshot of a member; it can be read until the connection is closed.

    Args:
        host_connection: A connection to the same member on its host. If it can, it provides the snapshot's bytes
            instead.

    Raises:
        EtcdFlowsError: The member does not respond, or can't start a snapshot.
    """

    def __init__(
        self,
        connection: MemberConnection,
        cluster: Cluster,
        name: str,
        via: CaptureMethod,
        host_connection: MemberConnection | None = None,
    ) -> None:
        self._connection, self._cluster, self._name = connection, cluster, name
        self._via: CaptureMethod = via
        self._notes: list[str] = []
        self._witness_lease: str | None = None
        self._keys = self._count_keys()  # first: the member then has all writes that the cluster had
        self._auth = self._read_auth_status()
        self._status_before = connection.status()
        self._is_proxy = False
        self._members = self._list_members()
        if self._is_proxy:
            self._status_before = self._sample_statuses()[0]
        self._hashkv = self._get_hash()
        saved_snapshot = self._try_to_save_on_host(host_connection) if host_connection else None
        if saved_snapshot:
            self._via = "host"
        self._snapshot = saved_snapshot or connection.start_snapshot(self._status_before.db_bytes)
        super().__init__(self._read_pieces(), self._snapshot.expected_bytes, self._facts)

    def _try_to_save_on_host(self, host_connection: MemberConnection) -> MemberSnapshot | None:
        before = self._status_before
        emit("info", "the connection is slow: the snapshot is saved there, and compressed for SSH", host=self._name)
        reason: Wording = "another member runs on the host"
        try:
            # This only saves time, so it has to leave space for a second database, as a defragmentation needs it.
            snapshot = host_connection.start_snapshot(2 * before.db_bytes)
            after = snapshot.read_start_status()
            if (after.cluster_id, after.member_id) == (before.cluster_id, before.member_id):
                return snapshot
        except EtcdFlowsError as error:
            reason = error.message
        host_connection.close()  # removes the file
        emit("info", Message("the snapshot is streamed instead: ", reason), host=self._name)
        return None

    def _read_pieces(self) -> Iterator[bytes]:
        received_bytes = 0
        try:
            for piece in self._snapshot.pieces:
                if self.on_witness and self._witness_lease is None:  # the snapshot has started
                    self._witness_lease = self._grant_witness(self.on_witness)
                received_bytes += len(piece)
                yield piece
        except AccessDenied:  # a refusal is no interruption
            raise
        except EtcdFlowsError as error:
            raise capture_interrupted_error(self._name, received_bytes, self.expected_bytes, error) from error

    def _grant_witness(self, on_witness: Callable[[str], None]) -> str:
        if self._keys is None or parse_alarms(self._status_before.errors):  # etcd would refuse it, or not answer
            return ""
        try:
            lease_id = self._connection.grant_lease(WITNESS_TTL_SECONDS)
        except EtcdFlowsError as error:
            self._notes.append(f"the cluster did not grant the lease by which a reset is noticed: {error.message!s}")
            return ""
        on_witness(lease_id)
        return lease_id

    def _facts(self) -> SnapshotSourceFacts:
        before, after = self._status_before, self._snapshot.read_start_status()
        if self._is_proxy:
            after = self._sample_statuses()[-1]
        facts = build_source_facts(self._via, before, after, self._hashkv, self._members, self._notes, self._keys)
        return replace(facts, auth=self._auth, witness_lease=self._witness_lease)

    def _sample_statuses(self) -> list[MemberStatus]:
        """A proxy may take the snapshot from any member, so its revision is between the lowest and the highest."""
        statuses = [self._connection.status() for _ in range(_PROXY_SAMPLES)]
        return sorted(statuses, key=lambda status: status.revision)

    def _count_keys(self) -> int | None:
        if not self._connection.status().has_leader:  # the read would only time out
            return None
        try:
            return self._connection.count_keys()
        except EtcdFlowsError as error:
            self._notes.append(f"the member did not report its number of keys: {error.message!s}")
            return None

    def _read_auth_status(self) -> AuthStatus | None:
        if self._keys is not None:  # without a quorum, the request would only time out
            with contextlib.suppress(EtcdFlowsError):
                return self._connection.read_auth_status()
        return None

    def _list_members(self) -> tuple[ManifestMember, ...]:
        if self._via == "host" and not self._status_before.has_leader:  # etcdctl would only time out
            return self._list_configured_members("there was no quorum")
        try:
            return to_manifest_members(self._connection.list_members())
        except BehindProxy:
            self._is_proxy = True
            self._notes.append("read through a gRPC proxy, so its member, the member list and its hash are unknown")
            return ()
        except EtcdFlowsError as error:
            reason = error.message if self._status_before.has_leader else "there was no quorum"
            return self._list_configured_members(reason)

    def _list_configured_members(self, reason: Wording) -> tuple[ManifestMember, ...]:
        self._notes.append(f"the member list is that of the cluster file, since {reason!s}")
        return manifest_members_from_config(self._cluster, self._status_before)

    def _get_hash(self) -> HashKV | None:
        if self._is_proxy or not may_hash_all_data(self._status_before.db_bytes):
            return None
        try:
            return self._connection.hash_kv()
        except EtcdFlowsError as error:
            self._notes.append(f"the member did not report its hash: {error.message!s}")
            return None


@contextlib.contextmanager
def open_snapshot_capture(cluster: Cluster, address: MemberAddress) -> Iterator[SnapshotCapture]:
    """Start reading a snapshot from a member; what that leaves on its host is removed when the block ends.

    Behind a slow link, a large snapshot is copied over SSH even if the address is a client port.

    Raises:
        EtcdFlowsError: The member does not respond, or can't start a snapshot.
    """
    via = get_capture_method(address)
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(connect_member(address, _REQUEST_TIMEOUT_SECONDS))
        host_connection = None
        if via == "stream" and cluster.hosts and (host := find_host_behind_slow_link(cluster, connection.status())):
            host_connection = stack.enter_context(connect_member(host, _REQUEST_TIMEOUT_SECONDS))
        yield MemberSnapshotCapture(connection, cluster, address.name, via, host_connection)


def read_source_hash(address: MemberAddress, revision: int) -> HashKV | None:
    """Read the hash of a member's data at a revision; None if it does not report one."""
    with contextlib.suppress(EtcdFlowsError), connect_member(address) as connection:  # usually, it is compacted
        return connection.hash_kv(revision, hashkv_timeout(connection.status().db_bytes))
    return None
