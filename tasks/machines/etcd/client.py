"""A typed client for one endpoint, which uses etcd3's stubs directly.

etcd3's own methods are not used: they look up the leader with a second call, and convert all errors to a few types
without details. Each call here is one request with one deadline, after a login if etcd requires one.
"""

import json
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc

from tasks.base.config.cluster import bracket_ipv6
from tasks.base.config.hosts import ClientLogin
from tasks.base.config.secrets import Secret
from tasks.base.untrusted_input import build_validated, translate_parse_errors
from tasks.errors import AccessDenied, EtcdFlowsError, HostError, InputError, TransientHostError
from tasks.machines.etcd.connection import (
    COUNT_TIMEOUT_SECONDS,
    HASH_TIMEOUT_SECONDS,
    REQUEST_TIMEOUT_SECONDS,
    LeaseStatus,
    MemberConnection,
    MemberSnapshot,
)
from tasks.machines.etcd.errors import BehindProxy, HistoryCompacted, LoginFailed
from tasks.machines.etcd.key_ranges import prefix_range_end
from tasks.machines.etcd.members import (
    Alarm,
    AuthStatus,
    ClusterView,
    HashKV,
    MemberListEntry,
    MemberStatus,
    parse_alarms,
    sort_members,
)
from tasks.machines.etcd.rpc import (
    ConditionalWrite,
    KeyPage,
    KeyValue,
    SnapshotStream,
    import_etcd3,
    key_value_from_proto,
    translate_grpc_errors,
)
from tasks.machines.etcd.session import LoginSession
from tasks.machines.etcd.users import PasswordMatch
from tasks.machines.etcd.watch import AllKeysStream, KeyChange, KeyRangeStream, RevisionCompacted, WatchedMember
from tasks.machines.pki.tls_files import check_tls_files
from tasks.machines.releases.etcd_versions import version_features

_UNKNOWN_AUTH = AuthStatus(is_enabled=False, revision=0)
_CHECKSUM_BYTES = 32  # at the end of a snapshot
etcd3 = import_etcd3()
_rpc = etcd3.etcdrpc

#: Maximum bytes of one answer, by gRPC service; "" is for all others. Only keys and values are large: a page of them
#: (see tasks.data.cluster.keyspace), or the 1,000 revisions that etcd sends at once to a watch that is behind.
_MAX_ANSWER_BYTES = {"": 256 << 10, "etcdserverpb.KV": 1 << 30, "etcdserverpb.Watch": (2 << 30) - 1}
_SERVICE_CONFIG = {
    "methodConfig": [
        {"name": [{"service": service}], "maxResponseMessageBytes": size} for service, size in _MAX_ANSWER_BYTES.items()
    ]
}

_GRPC_OPTIONS = (
    # The thread that requests a stream also reads it: faster than through one of gRPC's threads.
    (grpc.experimental.ChannelOptions.SingleThreadedUnaryStream, 1),
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config", json.dumps(_SERVICE_CONFIG)),
    ("grpc.service_config_disable_resolution", 1),  # DNS could replace the limits
    ("grpc.per_message_decompression", 0),  # a small answer could become a large one; etcd compresses none
    # Bytes that a member may send before they are read. By default, gRPC measures the connection and buffers what fits
    # it: up to 60 MB of a snapshot with a fast network and a slow store. At 50 ms latency, this still allows 80 MB/s.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 << 20),
    # Maximum size of a frame. The default of 16 KiB takes 7% more CPU time for a snapshot (median of 16 runs).
    ("grpc.http2.max_frame_size", 1 << 20),
)


def connect_etcd(
    endpoint: str,
    ca: Path | None,
    cert: Path | None,
    key: Path | None,
    timeout: float = REQUEST_TIMEOUT_SECONDS,
    *,
    host: str | None = None,
    through: Path | None = None,
    login: ClientLogin | None = None,
    server_name: str | None = None,
) -> EtcdClient:
    """A client for one endpoint (``https://10.0.0.11:2379``). No request is sent yet.

    Args:
        ca: None for http.
        cert: None, like ``key``, if the member asks for no client certificate.
        through: Unix socket that leads to the endpoint; see :func:`tasks.machines.ssh.tunnel.open_ssh_tunnel`.
        server_name: The name that the member's certificate must have; by default the endpoint's address.

    Raises:
        InputError: The endpoint is not a URL with a port.
        PkiError: A file can't be used.
    """
    parts = urlsplit(endpoint)
    if parts.scheme not in ("http", "https") or parts.hostname is None or parts.port is None:
        raise InputError(f"{endpoint!r} is not an endpoint", remedy="write https://ADDRESS:PORT")
    channel_args = {
        "host": bracket_ipv6(parts.hostname),
        "port": parts.port,
        "timeout": timeout,
        "grpc_options": _GRPC_OPTIONS,
    }
    if through:
        channel_args |= {"host": "unix", "port": through}
    if through or server_name:
        name_override = ("grpc.ssl_target_name_override", server_name or parts.hostname)
        channel_args["grpc_options"] = (*_GRPC_OPTIONS, name_override)
    if parts.scheme == "http":
        return EtcdClient(etcd3.client(**channel_args), endpoint, timeout, host, login)
    check_tls_files(ca, cert, key, host)
    etcd3_client = etcd3.client(**channel_args, ca_cert=str(ca), cert_cert=cert, cert_key=key)
    return EtcdClient(etcd3_client, endpoint, timeout, host, login)


def connect_etcd_socket(socket: Path, timeout: float) -> EtcdClient:
    """As :func:`connect_etcd`, for a member on this machine that listens on a unix socket, without TLS."""
    options = (*_GRPC_OPTIONS, ("grpc.default_authority", "localhost"))
    raw = etcd3.client(host="unix", port=str(socket), timeout=timeout, grpc_options=options)
    return EtcdClient(raw, f"unix:{socket}", timeout, None)


class EtcdClient(MemberConnection):
    """Requests to one member over gRPC. In addition to those of any connection, it reads, writes and watches keys."""

    def __init__(
        self, raw: Any, endpoint: str, timeout: float, host: str | None, login: ClientLogin | None = None
    ) -> None:
        self._raw = raw
        self._session = LoginSession(raw.channel, login, endpoint, host, timeout)
        self.endpoint = endpoint
        self.timeout = timeout
        self.host = host

    def close(self) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        self._raw.close()

    def status(self) -> MemberStatus:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        response = self._send("status", self._raw.maintenancestub.Status, _rpc.StatusRequest())
        with translate_parse_errors(self.host or self.endpoint, "the member's status"):
            return build_validated(
                MemberStatus,
                name=self.host or "",
                endpoint=self.endpoint,
                member_id=f"{response.header.member_id:x}",
                leader_id=f"{response.leader:x}",
                cluster_id=f"{response.header.cluster_id:x}",
                version=response.version,
                db_bytes=response.dbSize,
                db_in_use_bytes=response.dbSizeInUse,
                quota_bytes=response.dbSizeQuota or None,  # from 3.6 on
                raft_index=response.raftIndex,
                raft_applied=response.raftAppliedIndex,
                raft_term=response.raftTerm,
                learner=response.isLearner,
                revision=response.header.revision,
                errors=list(response.errors),
                downgrade=response.downgradeInfo.targetVersion,
                storage_version=response.storageVersion,
            )

    def list_members(self) -> tuple[MemberListEntry, ...]:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`; works without a quorum."""
        response = self._send("member list", self._raw.clusterstub.MemberList, _rpc.MemberListRequest())
        if response.members and not any(member.ID or member.peerURLs for member in response.members):
            raise BehindProxy(
                "it is a gRPC proxy, which does not show the members behind it",
                host=self.host,
                remedy="backups work through it; to check the members, list their own client URLs in `endpoints`",
            )
        with translate_parse_errors(self.host or self.endpoint, "the member list"):
            members = [
                build_validated(
                    MemberListEntry,
                    member_id=f"{member.ID:x}",
                    name=member.name,
                    peer_urls=list(member.peerURLs),
                    client_urls=list(member.clientURLs),
                    learner=member.isLearner,
                )
                for member in response.members
            ]
        return sort_members(members)

    def view(self) -> ClusterView:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`; works without a quorum."""
        status, refused = self.status(), ""
        if status.learner:  # it would refuse the next request in the same way as a member that is unavailable
            raise HostError("it is a learner, which serves no clients", host=self.host)
        auth = self._try_to_read_auth_status() if status.has_leader else _UNKNOWN_AUTH
        try:
            if status.has_leader and (auth.is_enabled or auth.revision == 0):
                self.newest_revision()
        except LoginFailed:
            raise
        except AccessDenied as error:
            refused = str(error.message)
        alarms = tuple(line.strip() for line in status.errors if parse_alarms([line]))
        return ClusterView(status, self.list_members(), alarms, refused, auth.revision, auth.is_enabled)

    def read_auth_status(self) -> AuthStatus:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        read_auth_status = self._raw.channel.unary_unary(  # etcd3 has no stub for it
            "/etcdserverpb.Auth/AuthStatus",
            request_serializer=_rpc.AuthStatusRequest.SerializeToString,
            response_deserializer=_rpc.AuthStatusResponse.FromString,
        )
        response = self._send("authentication status", read_auth_status, _rpc.AuthStatusRequest())
        return AuthStatus(bool(response.enabled), int(response.authRevision))

    def send_auth_request(self, method: str, /, **fields: object) -> Any:
        """Call a method of etcd's service ``Auth``, such as ``UserGet``, and return its response; needs a quorum."""
        request = getattr(_rpc, f"Auth{method.removeprefix('Auth')}Request")(**fields)
        return self._send(f"the request {method}", getattr(_rpc.AuthStub(self._raw.channel), method), request)

    def match_password(self, user: str, password: Secret | None) -> PasswordMatch:
        """Try to log in as an existing user; authentication must be enabled. With None, any password is another one."""
        request = _rpc.AuthenticateRequest(name=user, password=password.reveal() if password else "")
        with translate_grpc_errors(f"the login of {user}", self.endpoint, self.host, self.timeout):
            try:
                _rpc.AuthStub(self._raw.channel).Authenticate(request, self.timeout)
            except grpc.RpcError as error:
                if "authentication failed" not in (details := error.details() or ""):
                    raise
                return "none" if "no password user" in details else "other"
        return "same" if password else "other"

    def _try_to_read_auth_status(self) -> AuthStatus:
        try:
            return self.read_auth_status()
        except TransientHostError, LoginFailed:
            raise
        except HostError:
            return _UNKNOWN_AUTH

    def hash_kv(self, revision: int = 0, timeout: float = HASH_TIMEOUT_SECONDS) -> HashKV:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        timeout = max(timeout, self.timeout)
        response = self._send("hash", self._raw.maintenancestub.HashKV, _rpc.HashKVRequest(revision=revision), timeout)
        # hash_revision exists since 3.6. Before, the header has the newest one: etcd reads both under one lock.
        return HashKV(
            response.hash_revision or revision or response.header.revision, response.compact_revision, response.hash
        )

    def count_keys(self, revision: int = 0, timeout: float = COUNT_TIMEOUT_SECONDS) -> int:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        request = _rpc.RangeRequest(key=b"\0", range_end=b"\0", count_only=True, revision=revision)
        return int(self._send("count", self._raw.kvstub.Range, request, timeout).count)

    def start_snapshot(self, db_bytes: int) -> MemberSnapshot:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        read_start_status = cache(self.status)

        def read_pieces() -> Iterator[bytes]:
            with self.stream_snapshot() as stream:
                for index, piece in enumerate(stream):
                    if index == 0:
                        with suppress(EtcdFlowsError):  # then it is requested again at the end
                            read_start_status()
                    yield piece
                if stream.remaining_bytes != 0:
                    raise TransientHostError("it ended too soon", host=self.host)

        return MemberSnapshot(read_pieces(), db_bytes + _CHECKSUM_BYTES, read_start_status)

    def stream_snapshot(self, idle_timeout: float = 60.0) -> SnapshotStream:
        """The member's current database, without a deadline; iterate over it. Works without quorum.

        etcd3's own method has one deadline for the whole transfer, and copies the data. The stream has no revision.
        """

        def start_call() -> Any:
            return self._raw.maintenancestub.Snapshot(_rpc.SnapshotRequest(), metadata=self._session.metadata)

        return SnapshotStream(start_call, self._session.send, self.endpoint, self.host, idle_timeout)

    def changes(self, start: int) -> AllKeysStream:
        """Return a stream of all changes from a revision on, as this member applies them."""
        return AllKeysStream(self._watched_member, start)

    @property
    def _watched_member(self) -> WatchedMember:
        def start_call(requests: Iterator[Any]) -> Any:
            return _rpc.WatchStub(self._raw.channel).Watch(requests, metadata=self._session.metadata)

        return WatchedMember(start_call, self.endpoint, self.host, self._session.renew_token)

    def read_history[T](
        self, keys: tuple[bytes, bytes], reduce: Callable[[KeyChange], T | None], start: int = 1
    ) -> tuple[int, list[T]]:
        """Return the first revision that was not compacted, and all changes of some keys from there on.

        Args:
            keys: The first key to read, and the first key after the range.
            reduce: Returns what is needed of a change, or None; memory is needed only for that.
            start: The first revision to read.
        """
        newest = self.newest_revision()
        reports_progress = version_features(self.status().version).watch_progress
        while True:
            try:
                stream = KeyRangeStream(self._watched_member, start, keys) if reports_progress else self.changes(start)
                with stream:
                    history = list[T]()
                    while changes := stream.take(newest, 60.0).changes:
                        history += filter(None, map(reduce, changes))
                    return start, history
            except RevisionCompacted as error:
                start = error.revision

    def page(self, start: bytes, end: bytes | None, limit: int, revision: int = 0, keys_only: bool = False) -> KeyPage:
        """The first keys of a range; a linearizable read.

        Args:
            end: First key after the range; None for no end.
            revision: Revision to read; 0 for the newest.
            keys_only: Whether to leave the values empty.
        """
        request = _rpc.RangeRequest(
            key=start or b"\0", range_end=end or b"\0", limit=limit, revision=revision, keys_only=keys_only
        )
        response = self._send("get", self._raw.kvstub.Range, request)
        return KeyPage(
            tuple(key_value_from_proto(kv) for kv in response.kvs), response.more, int(response.header.revision)
        )

    def write_if(self, writes: Sequence[ConditionalWrite]) -> bool:
        """Write all of these keys in one transaction if none has changed since it was read; else write nothing.

        Args:
            writes: At most 128 writes (etcd's max-txn-ops), each for a different key.

        Returns:
            Whether they were written.
        """
        request = _rpc.TxnRequest(
            compare=[_compare_unchanged(write) for write in writes],
            success=[_write_operation(write) for write in writes],
        )
        return bool(self._send("transaction", self._raw.kvstub.Txn, request).succeeded)

    def read(self, keys: Sequence[bytes], keys_only: bool = False, *, revision: int = 0) -> tuple[KeyValue | None, ...]:
        """Read single keys in one request, at most 128 (etcd's max-txn-ops); None for each that does not exist.

        Args:
            keys_only: Whether to leave the values empty.
            revision: Revision to read; 0 for the newest.
        """
        operations = [{"request_range": {"key": key, "keys_only": keys_only, "revision": revision}} for key in keys]
        response = self._send("get", self._raw.kvstub.Txn, _rpc.TxnRequest(success=operations))
        results = (result.response_range.kvs for result in response.responses)
        return tuple(key_value_from_proto(kvs[0]) if kvs else None for kvs in results)

    def newest_revision(self) -> int:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        return self.page(b"\0", b"\1", 1, keys_only=True).revision

    def lease_ttl(self, lease: int) -> int:
        """The granted TTL of a lease in seconds; 0 if it has expired."""
        response = self._send("lease", self._raw.leasestub.LeaseTimeToLive, _rpc.LeaseTimeToLiveRequest(ID=lease))
        return int(response.grantedTTL) if response.TTL > 0 else 0

    def put(self, key: bytes, value: bytes) -> int:
        """Write a key; returns the revision."""
        response = self._send("put", self._raw.kvstub.Put, _rpc.PutRequest(key=key, value=value))
        return int(response.header.revision)

    def get(self, key: bytes) -> KeyValue | None:
        """Read a key; None if it does not exist."""
        key_values = self._send("get", self._raw.kvstub.Range, _rpc.RangeRequest(key=key)).kvs
        return key_value_from_proto(key_values[0]) if key_values else None

    def get_prefix(self, prefix: bytes, *, limit: int = 0) -> tuple[KeyValue, ...]:
        """All keys that start with these bytes, in order; at most ``limit`` if that is not 0."""
        return self.page(prefix, prefix_range_end(prefix), limit).items

    def compact(self, revision: int, timeout: float) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        request = _rpc.CompactionRequest(revision=revision, physical=True)
        with suppress(HistoryCompacted):
            self._send("compaction", self._raw.kvstub.Compact, request, timeout)

    def defragment(self, timeout: float) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        self._send("defragmentation", self._raw.maintenancestub.Defragment, _rpc.DefragmentRequest(), timeout)

    def move_leader(self, member_id: str) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        self._send(
            "moving the leadership",
            self._raw.maintenancestub.MoveLeader,
            _rpc.MoveLeaderRequest(targetID=int(member_id, 16)),
        )

    def list_alarms(self) -> tuple[Alarm, ...]:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        response = self._send(
            "alarm list", self._raw.maintenancestub.Alarm, _rpc.AlarmRequest(action=_rpc.AlarmRequest.GET)
        )
        kinds = _rpc.DESCRIPTOR.enum_types_by_name["AlarmType"].values_by_number
        with translate_parse_errors(self.host or self.endpoint, "the alarms"):
            return tuple(sorted(Alarm(kinds[alarm.alarm].name, f"{alarm.memberID:x}") for alarm in response.alarms))

    def clear_alarms(self) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        for alarm in self.list_alarms():
            request = _rpc.AlarmRequest(
                action=_rpc.AlarmRequest.DEACTIVATE, memberID=int(alarm.member_id, 16), alarm=alarm.kind
            )
            self._send("clearing the alarm", self._raw.maintenancestub.Alarm, request)

    def grant_lease(self, seconds: int) -> str:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        # etcd's own ids are a counter, which a machine repeats if it is reset to an image with its memory.
        request = _rpc.LeaseGrantRequest(TTL=seconds, ID=secrets.randbits(63))
        return f"{self._send('lease', self._raw.leasestub.LeaseGrant, request).ID:x}"

    def read_lease(self, lease_id: str) -> LeaseStatus:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        request = _rpc.LeaseTimeToLiveRequest(ID=int(lease_id, 16), keys=True)
        response = self._send("lease", self._raw.leasestub.LeaseTimeToLive, request)
        return LeaseStatus(f"{response.header.cluster_id:x}", response.grantedTTL, bool(response.keys))

    def revoke_lease(self, lease_id: str) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        self._send("revoking a lease", self._raw.leasestub.LeaseRevoke, _rpc.LeaseRevokeRequest(ID=int(lease_id, 16)))

    def _send(self, what: str, method: Callable[..., Any], request: Any, timeout: float | None = None) -> Any:
        """Call a method of a stub, and return its response; ``what`` is the request, for messages."""
        seconds = timeout or self.timeout

        def call_method() -> Any:
            with translate_grpc_errors(what, self.endpoint, self.host, seconds):
                return method(request, seconds, metadata=self._session.metadata)

        return self._session.send(call_method)


def _compare_unchanged(write: ConditionalWrite) -> Any:
    """Return the condition that a key is unchanged; for etcd, a key that does not exist has revision 0."""
    return _rpc.Compare(
        key=write.key, target=_rpc.Compare.MOD, result=_rpc.Compare.EQUAL, mod_revision=write.expected_mod_revision
    )


def _write_operation(write: ConditionalWrite) -> Any:
    if write.value is None:
        return _rpc.RequestOp(request_delete_range=_rpc.DeleteRangeRequest(key=write.key))
    return _rpc.RequestOp(request_put=_rpc.PutRequest(key=write.key, value=write.value))
