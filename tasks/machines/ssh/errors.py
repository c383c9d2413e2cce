"""Classifies errors of connections to hosts: whether a retry may help, and how to fix the cause.

The result is always an error of :mod:`tasks.errors`; :func:`is_transient_host_error` selects those that are worth a
retry.
"""

import errno
import re
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

lazy import paramiko

from tasks.base.config.current_cluster import get_current_cluster
from tasks.base.local.service_account import is_service_account
from tasks.base.messages import Command, Message, Wording
from tasks.errors import (
    AccessDenied,
    CommandFailed,
    CommandTimeout,
    EtcdFlowsError,
    HostError,
    HostUnreachable,
    MultipleErrors,
    TransientHostError,
    to_single_line,
)

NOTHING_RUN_STATE = "nothing was run on the host"
_UNKNOWN_STATE = "the command may have run completely, partly or not at all"

#: Bytes that a command may print, on each of its two streams. Files are read in ranges of half this size. Without a
#: limit, a host could use up the worker's memory.
MAX_OUTPUT_BYTES = 32 << 20


class ConnectionLost(Exception):
    """The SSH connection was interrupted while a command was running; whether the command took effect is unknown."""


class ProcessTimedOut(Exception):
    """The command did not end in time, although the host responds; whether it took effect is unknown."""


class OutputLimitExceeded(Exception):
    """The command printed more than :data:`MAX_OUTPUT_BYTES`, and was stopped."""


@dataclass(frozen=True)
class SshTarget:
    """The host and login that a connection was for."""

    host: str
    endpoint: str  # ``address:port``, with brackets for IPv6
    user: str = ""
    methods: tuple[str, ...] = ()  # authentication methods that were to be tried, for messages


def classify_ssh_error(error: BaseException, target: SshTarget, *, running: bool = False) -> EtcdFlowsError:
    """Convert any exception from a connection to a host, or from a command on it, to an :class:`EtcdFlowsError`.

    Args:
        error: An error from paramiko, a socket or the runner; an :class:`EtcdFlowsError` is returned unchanged.
        running: Whether a command may already have started.
    """
    if isinstance(error, EtcdFlowsError):
        return error
    for error_type, build in _error_builders():
        if isinstance(error, error_type):
            classified = build(error, target)
            break
    else:
        classified = HostError(
            f"{target.endpoint}: {type(error).__name__}: {error}",
            host=target.host,
            remedy="etcd-flows does not know this connection error; please report it",
        )
    if running:
        classified.state = _UNKNOWN_STATE
    elif classified.state is None:
        classified.state = NOTHING_RUN_STATE
    return classified


def is_transient_host_error(error: BaseException) -> bool:
    """Whether an immediate retry may succeed; for :class:`MultipleErrors`, that must be true for all of them."""
    if isinstance(error, MultipleErrors):
        return all(is_transient_host_error(inner_error) for inner_error in error.errors)
    return isinstance(error, TransientHostError) and not isinstance(error, CommandTimeout)


def _host_error(
    target: SshTarget, reason: str, remedy: Wording, error_type: type[HostError] = HostUnreachable
) -> HostError:
    error = error_type(f"{target.endpoint}: {reason}", host=target.host, remedy=remedy)
    error.reason = to_single_line(reason)
    return error


_CHECK_HOST_REMEDY = "check that the host is up and that address, port and firewall are right, then run again"
_REASON_AND_REMEDY_BY_ERRNO = {
    errno.ECONNREFUSED: ("connection refused, nothing listens there", "start sshd on the host, or set ssh.port"),
    errno.EHOSTUNREACH: ("no route to the host", _CHECK_HOST_REMEDY),
    errno.ENETUNREACH: ("the network cannot be reached from here", "check this machine's network and routes"),
    errno.ETIMEDOUT: ("the connection timed out", _CHECK_HOST_REMEDY),
    errno.ECONNRESET: ("the connection was reset", "see sshd's log on the host (MaxStartups, fail2ban, TCP wrappers)"),
    errno.EPIPE: ("the connection was closed", "see sshd's log on the host"),
}


def _os_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    errors_by_address = getattr(error, "errors", None)
    error_number = error.errno if isinstance(error, OSError) else None
    if error_number is None and isinstance(errors_by_address, dict) and errors_by_address:
        error_number = next(iter(errors_by_address.values())).errno
    reason, remedy = _REASON_AND_REMEDY_BY_ERRNO.get(
        error_number or 0, (str(error) or type(error).__name__, _CHECK_HOST_REMEDY)
    )
    return _host_error(target, reason, remedy)


def _dns_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    reason = error.strerror if isinstance(error, OSError) else str(error)
    remedy = "correct the address, or repair DNS on this machine"
    return _host_error(target, f"the name cannot be resolved ({reason})", remedy)


def _command_timeout_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    reason = f"the command did not end within {error.args[0]:g} s"
    remedy = "the host stops it automatically; check its load and disks, then run again"
    classified = _host_error(target, reason, remedy, CommandTimeout)
    classified.state = _UNKNOWN_STATE
    return classified


def _connection_lost_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    detail = f" ({error})" if str(error) else ""
    remedy = "run again; if it happens again see sshd's log on the host"
    return _host_error(target, f"the connection ended{detail}", remedy, TransientHostError)


def _output_limit_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    reason = f"a command printed more than {MAX_OUTPUT_BYTES >> 20} MiB, and was stopped"
    return _host_error(target, reason, "check the host: no command of etcd-flows prints that much there", CommandFailed)


def _describe_auth_methods(target: SshTarget, error: BaseException) -> str:
    tried = ", ".join(target.methods) or "nothing (no key, agent or password is configured)"
    offered = getattr(error, "allowed_types", None)
    return f"tried {tried}" + (f"; the host offers {', '.join(offered)}" if offered else "")


def _login_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    # paramiko raises AuthenticationException for network errors during authentication, too
    if re.search("timeout|timed out|transport shut down|saw eof", str(error).lower()):
        reason = f"the connection broke during authentication ({error})"
        return _host_error(target, reason, "see sshd's log on the host; then run again")
    remedy: Wording = (
        f"check ssh.user and put the public key in {target.user}'s ~/.ssh/authorized_keys, or set ssh.key, "
        "ssh.agent or ssh.password; sshd's log shows the reason"
    )
    if is_service_account() and (cluster := get_current_cluster()):
        install = Command("service install", cluster=cluster).in_backticks
        remedy = Message(
            "if the host is new or was reinstalled, give the service access: ", install, ". Otherwise, ", remedy
        )
    return _host_error(
        target, f"login as {target.user} was refused; {_describe_auth_methods(target, error)}", remedy, AccessDenied
    )


def _session_refused_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    reason = f"the host refused a further session on the connection ({error})"
    return _host_error(target, reason, "run again; MaxSessions in sshd_config must be at least 1", TransientHostError)


def _key_exchange_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    remedy = "allow a current key exchange, cipher and host key type in the host's sshd_config (ed25519 or rsa-sha2)"
    return _host_error(target, f"no common algorithm for the connection ({error})", remedy, AccessDenied)


def _protocol_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    text = str(error).lower()
    if "banner" in text:
        reason = "the port is open, but sent no SSH banner"
        return _host_error(target, reason, "check ssh.port; the host may be overloaded (MaxStartups)")
    if "no authentication methods" in text:
        return _login_error(error, target)
    if "key-exchange" in text or "key exchange" in text or "negotiation" in text:
        reason = f"the key exchange did not finish ({error})"
        return _host_error(target, reason, "run again; see sshd's log on the host")
    if "no existing session" in text:  # paramiko's message when a key exchange did not end in time
        return _host_error(target, "the connection timed out", _CHECK_HOST_REMEDY)
    return _connection_lost_error(error, target)


@cache
def _error_builders() -> tuple[tuple[type[BaseException], Callable[..., EtcdFlowsError]], ...]:
    """Return the function that builds our error for each type of exception; the first match counts."""
    return (
        (ProcessTimedOut, _command_timeout_error),
        (ConnectionLost, _connection_lost_error),
        (OutputLimitExceeded, _output_limit_error),
        (paramiko.AuthenticationException, _login_error),
        (paramiko.ChannelException, _session_refused_error),
        (paramiko.ssh_exception.IncompatiblePeer, _key_exchange_error),
        (paramiko.SSHException, _protocol_error),
        (socket.gaierror, _dns_error),
        (TimeoutError, lambda error, target: _host_error(target, "the connection timed out", _CHECK_HOST_REMEDY)),
        (OSError, _os_error),
        (EOFError, _connection_lost_error),
    )
