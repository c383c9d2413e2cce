"""Classifies errors of connections to hosts: whether a retry may help, and how to fix the cause.

The result is always an error of :mod:`tasks.errors`; :func:`is_transient_host_error` selects those that are worth a
retry.
"""

from __future__ import annotations

import errno
import json
import re
import shlex
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import TypeVar

import tenacity

from tasks.config.cluster import Host
from tasks.errors import (
    AccessDenied,
    CommandFailed,
    CommandTimeout,
    EtcdFlowsError,
    HostError,
    HostUnreachable,
    MultipleErrors,
    TransientHostError,
)
from tasks.ssh.runner import MAX_OUTPUT_BYTES, ConnectionLost, OutputLimitExceeded, ProcessTimedOut

T = TypeVar("T")

NOTHING_RUN_STATE = "nothing was run on the host"
_UNKNOWN_STATE = "the command may have run completely, partly or not at all"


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
        error: From paramiko, a socket or the runner; an :class:`EtcdFlowsError` is returned unchanged.
        running: Whether a command may already have started.
    """
    if isinstance(error, EtcdFlowsError):
        return error
    for kinds, build in _table():
        if isinstance(error, kinds):
            found = build(error, target)
            break
    else:
        found = HostError(
            f"{target.endpoint}: {type(error).__name__}: {error}",
            host=target.host,
            remedy="etcd-flows does not know this connection error; please report it",
        )
    if running:
        found.state = _UNKNOWN_STATE
    elif found.state is None:
        found.state = NOTHING_RUN_STATE
    return found


def is_transient_host_error(error: BaseException) -> bool:
    """Whether to try again immediately. Several errors must all be transient."""
    if isinstance(error, MultipleErrors):
        return all(is_transient_host_error(one) for one in error.errors)
    return isinstance(error, TransientHostError) and not isinstance(error, CommandTimeout)


def retry_transient_errors(function: Callable[[], T], attempts: int, base_seconds: float = 0.5) -> T:
    """Call a function, and repeat it after transient errors; for code outside Prefect's tasks.

    Args:
        function: Must be safe to repeat.
        base_seconds: The longest first wait; it doubles each time, up to 30 s. Each wait is a random part of that, so
            that many callers do not retry at the same moment.
    """
    retry = tenacity.Retrying(
        stop=tenacity.stop_after_attempt(attempts),
        wait=tenacity.wait_random_exponential(multiplier=base_seconds, max=30.0),
        retry=tenacity.retry_if_exception(is_transient_host_error),
        reraise=True,
    )
    return retry(function)


def _error(target: SshTarget, why: str, remedy: str, kind: type[HostError] = HostUnreachable) -> HostError:
    return kind(f"{target.endpoint}: {why}", host=target.host, remedy=remedy)


_IS_IT_UP = "check that the host is up and that address, port and firewall are right, then run again"
_NETWORK = {
    errno.ECONNREFUSED: ("connection refused, nothing listens there", "start sshd on the host, or set ssh.port"),
    errno.EHOSTUNREACH: ("no route to the host", _IS_IT_UP),
    errno.ENETUNREACH: ("the network cannot be reached from here", "check this machine's network and routes"),
    errno.ETIMEDOUT: ("the connection timed out", _IS_IT_UP),
    errno.ECONNRESET: ("the connection was reset", "see sshd's log on the host (MaxStartups, fail2ban, TCP wrappers)"),
    errno.EPIPE: ("the connection was closed", "see sshd's log on the host"),
}


def _os_error(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    inner = getattr(error, "errors", None)
    number = error.errno if isinstance(error, OSError) else None
    if number is None and isinstance(inner, dict) and inner:
        number = next(iter(inner.values())).errno
    why, remedy = _NETWORK.get(number or 0, (str(error) or type(error).__name__, _IS_IT_UP))
    return _error(target, why, remedy)


def _dns(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    why = error.strerror if isinstance(error, OSError) else str(error)
    remedy = "correct the address, or repair DNS on this machine"
    return _error(target, f"the name cannot be resolved ({why})", remedy)


def _timed_out(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    why = f"the command did not end within {error.args[0]:g} s"
    remedy = "the host stops it automatically; check its load and disks, then run again"
    found = _error(target, why, remedy, CommandTimeout)
    found.state = _UNKNOWN_STATE
    return found


def _lost(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    detail = f" ({error})" if str(error) else ""
    remedy = "run again; if it happens again see sshd's log on the host"
    return _error(target, f"the connection ended{detail}", remedy, TransientHostError)


def _too_much(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    why = f"a command printed more than {MAX_OUTPUT_BYTES >> 20} MiB, and was stopped"
    return _error(target, why, "check the host: no command of etcd-flows prints that much there", CommandFailed)


def _methods(target: SshTarget, error: BaseException) -> str:
    tried = ", ".join(target.methods) or "nothing (no key, agent or password is configured)"
    offered = getattr(error, "allowed_types", None)
    return f"tried {tried}" + (f"; the host offers {', '.join(offered)}" if offered else "")


def _refused_login(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    # paramiko raises AuthenticationException for network errors during authentication, too
    if re.search("timeout|timed out|transport shut down|saw eof", str(error).lower()):
        why = f"the connection broke during authentication ({error})"
        return _error(target, why, "see sshd's log on the host; then run again")
    remedy = (
        f"check ssh.user and put the public key in {target.user}'s ~/.ssh/authorized_keys, or set ssh.key, "
        "ssh.agent or ssh.password; sshd's log shows the reason"
    )
    return _error(target, f"login as {target.user} was refused; {_methods(target, error)}", remedy, AccessDenied)


def _channel_refused(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    why = f"the host refused a further session on the connection ({error})"
    return _error(target, why, "run again; MaxSessions in sshd_config must be at least 1", TransientHostError)


def _kex(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    remedy = "allow a current key exchange, cipher and host key type in the host's sshd_config (ed25519 or rsa-sha2)"
    return _error(target, f"no common algorithm for the connection ({error})", remedy, AccessDenied)


def _ssh(error: BaseException, target: SshTarget) -> EtcdFlowsError:
    text = str(error).lower()
    if "banner" in text:
        why = "the port is open, but sent no SSH banner"
        return _error(target, why, "check ssh.port; the host may be overloaded (MaxStartups)")
    if "no authentication methods" in text:
        return _refused_login(error, target)
    if "key-exchange" in text or "key exchange" in text or "negotiation" in text:
        why = f"the key exchange did not finish ({error})"
        return _error(target, why, "run again; see sshd's log on the host")
    if "no existing session" in text:  # paramiko's message when a key exchange did not end in time
        return _error(target, "the connection timed out", _IS_IT_UP)
    return _lost(error, target)


@cache
def _table() -> tuple[tuple[type[BaseException], Callable[..., EtcdFlowsError]], ...]:
    import paramiko

    return (
        (ProcessTimedOut, _timed_out),
        (ConnectionLost, _lost),
        (OutputLimitExceeded, _too_much),
        (paramiko.AuthenticationException, _refused_login),
        (paramiko.ChannelException, _channel_refused),
        (paramiko.ssh_exception.IncompatiblePeer, _kex),
        (paramiko.SSHException, _ssh),
        (socket.gaierror, _dns),
        (TimeoutError, lambda error, target: _error(target, "the connection timed out", _IS_IT_UP)),
        (OSError, _os_error),
        (EOFError, _lost),
    )


#: Defines the shell function ``unit_report UNIT``: prints the unit's properties, an empty line, the log of the unit
#: (without info and debug messages, and without stack traces), and the last denial by SELinux or AppArmor.
UNIT_REPORT_SCRIPT = r"""
unit_report() {
  systemctl show -p LoadState -p LoadError -p ActiveState -p Result -p ExecMainStatus -p DropInPaths -- "$1" 2>&1 || :
  echo
  journalctl --sync 2>/dev/null || :  # on a busy host the last lines are not in it yet
  journalctl -u "$1" -n 400 --no-pager -o cat 2>/dev/null \
    | grep -v -e '"level":"\(info\|debug\)"' -e '^[[:blank:]]' -e '^[^ {]*(.*)$' -e '^created by ' | tail -n 40 || :
  { journalctl -k -n 300 --no-pager -o cat; tail -n 300 /var/log/audit/audit.log; } 2>/dev/null \
    | grep -E '(avc: +denied|apparmor="DENIED").*etcd' | tail -n 1 || :
}
"""

#: The drop-in that holds a stopped member (:mod:`tasks.etcd.restore_files`), and those of distributions for all units.
_EXPECTED_DROP_INS = re.compile(r"etcd-flows[^/]*$|/service\.d/")

_LEVELS = {"fatal": 4, "panic": 4, "error": 3, "warn": 1}
_DENIED = re.compile(r"avc: +denied|apparmor=\"DENIED\"")
#: Warnings that a member logs at every start.
_ALWAYS = re.compile(r"server on single port|simple token is not cryptographically signed")
_ENDED_WELL = re.compile(r"^\S+: (Deactivated successfully|Succeeded)\.")
_BEGINS = re.compile(r"^Starting ")
#: Severity of a line that is not JSON, by the first matching pattern; 0 if it only repeats that something failed.
_PLAIN: tuple[tuple[re.Pattern[str], int], ...] = (
    (re.compile(r"process exited, code=exited, status=2\d\d/"), 2),  # systemd's own exit codes, see systemd.exec(5)
    (re.compile(r"Failed with result|Scheduled restart|process exited, code=exited|^Failed to start "), 0),
    (re.compile(r"^\S+\.service: Failed to run 'start(-pre)?' task"), 2),
    (re.compile(r"^\S+\.service: (Failed to |Unable to |Cannot |.*OOM killer)"), 5),
    (re.compile(r"^\S+\.service: (Failed at step |Main process exited, code=(killed|dumped))"), 2),
    (re.compile(r"was skipped because|resulted in .* being skipped|^Dependency failed|^\S+: Job .* failed"), 5),
    (re.compile(r"^(panic|fatal error|runtime): "), 3),  # etcd logs the cause in JSON just before
    (re.compile(r"flag provided but not defined"), 4),
    (re.compile(r": not found$|No such file or directory$|[Pp]ermission denied$|command not found|No space left"), 4),
)


# Why a service does not run, quoted from the log of etcd, systemd, the kernel or the shell.
#
# systemd's own messages ("Failed to execute ...: Permission denied") are in the unit's journal next to those of the
# program. A program that was never executed has logged nothing; for a masked unit there are no messages at all.


def service_report_script(host: Host) -> str:
    """A shell command that prints what :func:`explain_service_failure` reads about a host's member."""
    if host.service == "systemd":
        return f"{UNIT_REPORT_SCRIPT}unit_report {host.unit}"
    if host.service == "static-pod":
        return "echo; echo; pod_log 40"
    logs = shlex.join(f"{host.paths.prefix}/var/log/{name}.log" for name in ("supervisord", "etcd"))
    return f"echo; tail -q -n 40 {logs} 2>/dev/null || :"


def explain_service_failure(report: str, asked: str = "") -> str:
    """Why the service does not run or does not serve; never empty.

    Args:
        report: Output of :func:`service_report_script`.
        asked: Error that a client of the service received; used if the service itself has logged no reason.
    """
    head, _, log = report.partition("\n\n")
    unit = dict(line.partition("=")[::2] for line in head.splitlines())
    if unit.get("LoadState", "loaded") != "loaded":
        return _not_loaded(unit)
    reason = find_failure_in_log(log) or asked or _result(unit)
    if changed := [path for path in unit.get("DropInPaths", "").split() if not _EXPECTED_DROP_INS.search(path)]:
        reason += f" (the unit is changed by {', '.join(changed)})"
    return reason


def _not_loaded(unit: dict[str, str]) -> str:
    if unit["LoadState"] == "masked":
        return "its unit is masked (`systemctl unmask etcd` allows it to start)"
    if unit["LoadState"] == "not-found":
        return "it has no systemd unit"
    detail = unit.get("LoadError", "").replace('"', " ").strip()
    return f"systemd can't load its unit ({unit['LoadState']}): {detail or 'see `systemctl status etcd`'}"


def _result(unit: dict[str, str]) -> str:
    """The reason from the unit's properties, if nothing was logged."""
    result, status, state = (unit.get(name, "") for name in ("Result", "ExecMainStatus", "ActiveState"))
    if result not in ("", "success"):
        return f"it logged nothing; systemd's result is {result}" + (f", exit status {status}" if status != "0" else "")
    return f"it logged nothing; its unit is {state}" if state else "it logged nothing"


def find_failure_in_log(log: str) -> str | None:
    """The line that most likely gives the reason: the most severe one of the last two starts; if several, the last.

    Args:
        log: Lines of etcd (JSON or plain), of systemd and of the shell.

    Returns:
        None if no line reports a problem.
    """
    best, denied, starts = (0, ""), "", [0, 0]
    lines = [line.strip() for line in log.splitlines()]
    for number, line in enumerate(lines):
        if _BEGINS.search(line):
            starts = [starts[1], number]
        elif _ENDED_WELL.search(line):
            starts = [number, number]
    for line in lines[starts[0] :]:
        if _DENIED.search(line):
            denied = line
        rank, text = _judged(line)
        if rank and rank >= best[0]:
            best = (rank, text)
    if denied and (not best[0] or "permi" in best[1].lower()):
        return f"{best[1]}: {denied}".removeprefix(": ")
    return best[1] or None


def _judged(line: str) -> tuple[int, str]:
    """The severity of a line (0 if it reports no problem), and its message."""
    if _ALWAYS.search(line):
        return 0, ""
    if line.startswith("{"):
        try:
            entry = json.loads(line)
        except ValueError:
            return 0, ""
        said = (str(entry[key]) for key in ("msg", "error", "panic", "remote-peer-id") if entry.get(key))
        return _LEVELS.get(entry.get("level", ""), 0), ": ".join(said)
    rank = next((rank for pattern, rank in _PLAIN if pattern.search(line)), 0)
    return rank, re.sub(r"^etcd\.service: ", "", line)
