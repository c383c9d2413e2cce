"""Makes etcd3 0.12 work with protobuf 5, 6 and 7; converts responses and errors of etcd's gRPC API to our own types.

etcd3's generated modules are from 2017 and fail with any protobuf since 4. But they contain the serialized descriptors
of all messages. These are read from the installed package without running it, and provided under the names of those
modules. Fields that etcd has added since are added to the descriptors (api/etcdserverpb/rpc.proto of etcd 3.6). Tested
without warnings under ``python -W error`` with protobuf 5.29.6, 6.33.6 and 7.36.2 (grpcio 1.85).
"""

import ast
import importlib.util
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from tasks.base.messages import Command, Message, Wording
from tasks.base.untrusted_input import defuse_foreign_text
from tasks.errors import (
    AccessDenied,
    EtcdFlowsError,
    HostError,
    HostUnreachable,
    PkiError,
    TransientHostError,
)
from tasks.machines.etcd.errors import TlsUnsupported, error_from_refusal

_PACKAGE = "etcd3.etcdrpc"
_PROTO_FILES = ("kv", "auth", "rpc")  # each after those it depends on

_Field = descriptor_pb2.FieldDescriptorProto

#: Messages that etcd3 does not have.
_ADDED_MESSAGES = ("AuthStatusRequest", "AuthStatusResponse", "DowngradeInfo", "UserAddOptions", "WatchProgressRequest")

#: Fields to add or to correct, by message: (name, number, type). They are optional, or repeated if the name ends in
#: ``*``. A type may be a message.
_ADDED_FIELDS: dict[str, tuple[tuple[str, int, Any], ...]] = {
    "AuthStatusResponse": (("enabled", 2, _Field.TYPE_BOOL), ("authRevision", 3, _Field.TYPE_UINT64)),
    "AuthRoleRevokePermissionRequest": (("key", 2, _Field.TYPE_BYTES), ("range_end", 3, _Field.TYPE_BYTES)),
    "AuthUserAddRequest": (("options", 3, "UserAddOptions"),),
    "UserAddOptions": (("no_password", 1, _Field.TYPE_BOOL),),
    "Member": (("isLearner", 5, _Field.TYPE_BOOL),),
    "HashKVResponse": (("hash_revision", 4, _Field.TYPE_INT64),),
    "StatusResponse": (
        ("raftAppliedIndex", 7, _Field.TYPE_UINT64),
        ("errors*", 8, _Field.TYPE_STRING),
        ("dbSizeInUse", 9, _Field.TYPE_INT64),
        ("isLearner", 10, _Field.TYPE_BOOL),
        ("storageVersion", 11, _Field.TYPE_STRING),
        ("dbSizeQuota", 12, _Field.TYPE_INT64),
        ("downgradeInfo", 13, "DowngradeInfo"),
    ),
    "DowngradeInfo": (("targetVersion", 2, _Field.TYPE_STRING),),
    "WatchRequest": (("progress_request", 3, "WatchProgressRequest"),),
}


def import_etcd3() -> ModuleType:
    """Import the etcd3 package.

    Raises:
        ImportError: It is not installed, or has an unsupported version.
    """
    if f"{_PACKAGE}.rpc_pb2" not in sys.modules:
        _register_proto_modules()
    # etcd3 starts with `from six.moves import`, which fails if another thread is importing six. This waits for it.
    importlib.import_module("six")
    import etcd3

    return etcd3  # type: ignore[no-any-return]


def _register_proto_modules() -> None:
    module_spec = importlib.util.find_spec("etcd3")
    if module_spec is None or not module_spec.submodule_search_locations:
        raise ImportError("etcd3 is not installed")
    directory = Path(module_spec.submodule_search_locations[0]) / "etcdrpc"
    # A separate pool: other packages also use the names "kv.proto" and "rpc.proto" in the default one.
    pool = descriptor_pool.DescriptorPool()
    modules = []
    for name in _PROTO_FILES:
        proto = descriptor_pb2.FileDescriptorProto.FromString(_read_serialized_descriptor(directory / f"{name}_pb2.py"))
        _add_fields(proto)
        pool.Add(proto)
        modules.append(_build_module(f"{_PACKAGE}.{name}_pb2", pool.FindFileByName(proto.name)))
    sys.modules.update({module.__name__: module for module in modules})


def _read_serialized_descriptor(path: Path) -> bytes:
    """The bytes given as ``serialized_pb`` in a generated module. They are on one line; parsing all takes 50 ms."""
    if line := re.search(r"^  serialized_pb=_b\((.+)\)$", path.read_text(encoding="utf-8"), re.MULTILINE):
        return str(ast.literal_eval(line[1])).encode("latin-1")
    raise ImportError(f"{path} is not the file of etcd3 0.12, which is required")


def _add_fields(proto: descriptor_pb2.FileDescriptorProto) -> None:
    if proto.name == "rpc.proto":
        for name in _ADDED_MESSAGES:
            proto.message_type.add(name=name)
    for message in proto.message_type:
        for name, number, kind in _ADDED_FIELDS.get(message.name, ()):
            label = _Field.LABEL_REPEATED if name.endswith("*") else _Field.LABEL_OPTIONAL
            known_fields = (field for field in message.field if field.number == number)
            field = next(known_fields, None) or message.field.add(name=name.rstrip("*"), number=number, label=label)
            if isinstance(kind, str):
                field.type, field.type_name = _Field.TYPE_MESSAGE, f".{proto.package}.{kind}"
            else:
                field.type = kind


def _build_module(name: str, file: Any) -> ModuleType:
    module = ModuleType(name)
    vars(module)["DESCRIPTOR"] = file
    for key, message in file.message_types_by_name.items():
        setattr(module, key, message_factory.GetMessageClass(message))
    for enum in file.enum_types_by_name.values():
        for value in enum.values:
            setattr(module, value.name, value.number)
    return module


@dataclass(frozen=True)
class KeyValue:
    """A key at one revision."""

    key: bytes
    value: bytes = field(repr=False)
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0  # ID of the key's lease; 0 for none


def key_value_from_proto(message: Any) -> KeyValue:
    """A key from its protobuf message."""
    return KeyValue(
        message.key, message.value, message.create_revision, message.mod_revision, message.version, message.lease
    )


def parse_stored_key_value(record: bytes) -> KeyValue:
    """A key from etcd's storage format (``mvccpb.KeyValue``); a deleted one has only its name."""
    return key_value_from_proto(type(_rpc.PutResponse().prev_kv).FromString(record))


@contextmanager
def translate_grpc_errors(what: str, endpoint: str, host: str | None, timeout: float) -> Iterator[None]:
    """Raise our own errors instead of gRPC's.

    Args:
        what: The action, for messages ("member list").
        timeout: Seconds that it may take, for messages.
    """
    try:
        yield
    except grpc.RpcError as error:
        raise error_from_grpc_status(what, endpoint, host, timeout, error.code(), error.details() or "") from error


def error_from_grpc_status(
    what: str, endpoint: str, host: str | None, timeout: float, code: Any, details: str
) -> EtcdFlowsError:
    """The error for a gRPC status (grpc.io/docs/guides/status-codes, etcd's rpctypes)."""
    reason = defuse_foreign_text(_CONNECTION_PREAMBLE.sub("", details))
    message = f"{what} on {endpoint} failed: {reason}"
    if refusal := error_from_refusal(message, details, host):
        return refusal
    cause = _remove_addresses(details, endpoint).lower()
    unavailable = code is grpc.StatusCode.UNAVAILABLE
    error_type: type[EtcdFlowsError] = HostError
    remedy: Wording
    check_command = Command("check-cluster")
    if unavailable and (tls_failure := _explain_tls_failure(cause)):
        error_type, remedy = tls_failure.error_type, tls_failure.remedy
        reason = f"{tls_failure.cause} ({reason})"
        message = f"{what} on {endpoint} failed: {reason}"
    elif unavailable and "etcdserver" in cause:
        error_type, remedy = TransientHostError, Message("wait for a leader; if none is elected, run: ", check_command)
    elif unavailable:
        error_type, remedy = HostUnreachable, "check that etcd is running there and that no firewall blocks the port"
    elif code in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED, grpc.StatusCode.ABORTED):
        reason = f"timed out after {timeout:g} s"
        message = f"{what} on {endpoint} {reason}"
        error_type, remedy = (
            TransientHostError,
            Message("the member has no leader, or is too slow; run: ", check_command),
        )
    elif code in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED):
        error_type, remedy = AccessDenied, "use a client certificate with that permission"
    else:
        remedy = "see the log of etcd on that host"
    error = error_type(message, host=host, remedy=remedy)
    error.reason = reason
    return error


#: What gRPC puts in front of the cause of a failed connection.
_CONNECTION_PREAMBLE = re.compile(
    r"^failed to connect to all addresses; last error: \w+: ((ipv[46]|unix):\S+ )?(Failed to connect to remote host: )?"
)


class _TlsFailure(NamedTuple):
    pattern: str  # in the details of a status, in lower case
    cause: str
    remedy: str
    error_type: type[PkiError] = PkiError


_TLS_FAILURES = (
    _TlsFailure(
        "no_common_signature_algorithms",
        "gRPC can't use this type of key",
        "use certificates with an RSA, P-256 or P-384 key, not Ed25519 or P-521",
        TlsUnsupported,
    ),
    # The member has none of the signatures and ciphers that gRPC offers.
    _TlsFailure(
        "alert_handshake_failure",
        "gRPC can't use the member's key (P-521, as --auto-tls makes, or Ed25519), or any of its cipher-suites",
        "give `init` the hosts, so that backups are taken over SSH; or give etcd a certificate with an RSA, P-256 or "
        "P-384 key, and allow a cipher with AES-GCM",
        TlsUnsupported,
    ),
    # With TLS 1.3, the client's handshake ends before the server has checked it; gRPC reports the alert as corruption.
    _TlsFailure(
        "failed to connect.*tsi_data_corrupted",
        "the member requires a client certificate, and has got none that it accepts",
        "use a valid certificate for clients (clientAuth) from a CA that the member trusts; etcd's log has the reason",
    ),
    _TlsFailure("ssl|tls|certificate", "TLS error", "check that CA, server and client certificate belong together"),
)


def _explain_tls_failure(details: str) -> _TlsFailure | None:
    return next((failure for failure in _TLS_FAILURES if re.search(failure.pattern, details)), None)


def _remove_addresses(details: str, endpoint: str) -> str:
    """The details quote the socket or the host, whose name may look like a cause, as ``etcd-tls-1`` does."""
    details = re.sub(r"unix:\S+", "", details)
    if hostname := urlsplit(endpoint).hostname:
        details = re.sub(rf"{re.escape(hostname)}:\d+", "", details)
    return details


class SnapshotStream:
    """The content of a snapshot as the member sends it, about 32 KiB at a time, followed by its checksum (32 bytes).

    There is no deadline, since a large database or a slow reader takes time. But while more data is requested, the
    member must not be silent for longer than the idle timeout. Close the stream, or use it as a context manager: the
    member keeps a read transaction open until then.

    Args:
        send: Runs the request for the first piece, see :meth:`tasks.machines.etcd.session.LoginSession.send`.
        idle_timeout: Seconds.
    """

    def __init__(
        self,
        start_call: Callable[[], Any],
        send: Callable[[Callable[[], Any]], Any],
        endpoint: str,
        host: str | None,
        idle_timeout: float,
    ) -> None:
        self._start_call = start_call
        self._send = send
        self._endpoint = endpoint
        self._host = host
        self._idle_timeout = idle_timeout
        self._call: Any = None
        self._waiting_since: float | None = None
        self._ended = threading.Event()
        self.received_bytes = 0
        self.remaining_bytes: int | None = None
        """Bytes left to send, as reported by the member; None before the first piece. Checksum not included."""

    def __enter__(self) -> SnapshotStream:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[bytes]:
        """The pieces, once.

        Raises:
            TransientHostError: The member stopped, became unreachable or sent nothing. The data so far is useless.
        """
        with self._translate_errors():
            try:
                threading.Thread(target=self._cancel_when_idle, name="snapshot-idle", daemon=True).start()
                message = self._send(self._request_first_message)
                while message is not None:
                    self.remaining_bytes = message.remaining_bytes
                    blob = message.blob  # each access makes a copy
                    self.received_bytes += len(blob)
                    yield blob
                    message = self._next_message()
            finally:
                self.close()

    def close(self) -> None:
        """End the stream; the member then closes its read transaction."""
        self._ended.set()
        if self._call is not None:
            self._call.cancel()

    def _translate_errors(self) -> AbstractContextManager[None]:
        return translate_grpc_errors("snapshot", self._endpoint, self._host, self._idle_timeout)

    def _request_first_message(self) -> Any:
        with self._translate_errors():
            self._call = self._start_call()
            return self._next_message()

    def _next_message(self) -> Any:
        self._waiting_since = time.monotonic()
        try:
            return next(self._call, None)
        finally:
            self._waiting_since = None

    def _cancel_when_idle(self) -> None:
        """Cancel the call if the member is silent for too long; the time that the reader needs does not count."""
        while not self._ended.wait(min(1.0, self._idle_timeout / 4)):
            waiting_since = self._waiting_since
            if waiting_since is not None and time.monotonic() - waiting_since > self._idle_timeout:
                self._call.cancel()
                return


_rpc = import_etcd3().etcdrpc


@dataclass(frozen=True)
class KeyPage:
    """Some keys of a range, in order."""

    items: tuple[KeyValue, ...]
    more: bool  # whether there are more keys after them
    revision: int  # the cluster's newest revision at the time of the response


@dataclass(frozen=True)
class ConditionalWrite:
    """One write of a transaction."""

    key: bytes
    expected_mod_revision: int  # revision of the key's last known change; 0 if there was no such key
    value: bytes | None = field(repr=False)  # the new value, written without a lease; None deletes the key
