"""Finds out why a service does not run, from the logs of etcd, systemd, the kernel and the shell.

systemd's own messages ("Failed to execute ...: Permission denied") are in the unit's journal next to those of the
program. A program that was never executed has logged nothing; for a masked unit there are no messages at all.
"""

import re
from typing import Literal

from pydantic_core import from_json

from tasks.machines.ssh.scripts import load_script

#: Defines the shell functions ``unit_report UNIT`` and ``log_report FILE``.
REPORT_FUNCTIONS = load_script(__file__, "service_report.sh")


#: The drop-ins of etcd-flows, and those of distributions for all units.
_EXPECTED_DROP_INS = re.compile(r"etcd-flows[^/]*$|/service\.d/")


_SEVERITY_BY_LEVEL = {"fatal": 4, "panic": 4, "error": 3, "warn": 1}


_SECURITY_DENIAL = re.compile(r"avc: +denied|apparmor=\"DENIED\"")


#: Warnings that a member logs at every start or stop; the "invalid file" is the record of its timeline. The rejected
#: connections are our own tests of its ports.
_ROUTINE_WARNING = re.compile(
    r"server on single port|simple token is not cryptographically signed|found invalid file under data directory"
    r"|use of closed network connection"
    r'|rejected connection.*"error":"(EOF|tls: handshake message of length)'
)


#: What etcd logs before it exits because of its log (wal, raft). A record that is no protobuf fails before its checksum
#: is compared, with an error that does not name the log.
_REJECTED_LOG = re.compile(
    r"\bwal(pb)?: |failed to (read|repair) WAL|discovery failed: proto:|cannot use none as id"
    r"|(tocommit|state\.commit).* out of range"
)


#: What etcd logs before it exits because its database is older than its log, as is one that it has just created.
_OUTDATED_DATABASE = re.compile(r"failed to recover v3 backend from snapshot|recovering backend from snapshot error")


#: What etcd logs before it exits because of the content of its data directory; docs/etcd-wont-start.md has examples.
_REJECTED_DATA = re.compile(
    # Its database (bbolt, mvcc)
    r"invalid database|checksum error|file size too small|failed to get all reachable pages|Page expected to be"
    r"|invalid page type|invalid freelist page|page \d+ already freed|unexpected fault address|failed to unmarshal"
    rf"|{_OUTDATED_DATABASE.pattern}|{_REJECTED_LOG.pattern}"
    # Data that its cluster does not accept
    r"|permanently removed from the cluster|data inconsistency with peers"
)


#: With one of these, the same messages are about the host.
_HOST_PROBLEM = re.compile(
    r"permission denied|no space left|read-only file system|input/output error|too many open files|cannot allocate"
    r"|already locked",
    re.IGNORECASE,
)


#: How etcd refuses a log or a database of a newer version, which it names.
_NEEDED_VERSION = re.compile(
    r'lower than determined cluster version: (\d{1,4}\.\d{1,4})|version "(\d{1,4}\.\d{1,4})\S* is not supported'
)


#: What etcd, or the kubelet, logs about settings with which no member starts.
_REFUSED_SETUP = re.compile(
    r"flag provided but not defined|invalid value .* for flag|failed to verify flags|conflicting environment variable"
    r"|unexpected TLS cipher suite|couldn't parse as pod"
)
_UNKNOWN_FLAG = re.compile(r"flag provided but not defined: -+([a-z0-9-]+)")

#: What etcd 3.6 and 3.7 refuse in the data of 3.5, which still starts with it.
type UpgradeObstacle = Literal["v2-keys", "former-learners", "old-storage"]
_UPGRADE_OBSTACLES: dict[UpgradeObstacle, re.Pattern[str]] = {
    "v2-keys": re.compile(r"disallowed (custom content in v2store|v2 WAL)|non-metadata legacy v2 request"),
    "former-learners": re.compile(r"too many learner members in cluster"),
    "old-storage": re.compile(r"cannot detect storage schema version"),
}
_UNASSIGNABLE_ADDRESS = re.compile(r"listen tcp \[?([0-9a-f.:]+)]?:\d+: bind: cannot assign requested address")


#: The fields of a line in JSON that make up its message.
_MESSAGE_FIELDS = ("msg", "error", "panic", "remote-peer-id", "determined-cluster-version")


#: After a panic while it applies the log, etcd logs this and the panic's text again, without the fields (pkg/schedule).
_REPEATED_PANIC = "execute job failed: "


_CLEAN_STOP = re.compile(r"^\S+: (Deactivated successfully|Succeeded)\.")


_SERVICE_START = re.compile(r"^Starting ")


#: Severity of a line that is not JSON, by the first matching pattern; 0 if it only repeats that something failed.
_SEVERITY_BY_PATTERN: tuple[tuple[re.Pattern[str], int], ...] = (
    (re.compile(r"process exited, code=exited, status=2\d\d/"), 2),  # systemd's own exit codes, see systemd.exec(5)
    (re.compile(r"Failed with result|Scheduled restart|process exited, code=exited|^Failed to start "), 0),
    (re.compile(r"^\S+\.service: Failed to run 'start(-pre)?' task"), 2),
    (re.compile(r"^\S+\.service: (Failed to |Unable to |Cannot |.*OOM killer)"), 5),
    (re.compile(r"^\S+\.service: (Failed at step |Main process exited, code=(killed|dumped))"), 2),
    (re.compile(r"was skipped because|resulted in .* being skipped|^Dependency failed|^\S+: Job .* failed"), 5),
    (re.compile(r"^(panic|fatal error|runtime): "), 3),  # etcd logs the cause in JSON just before
    (_REFUSED_SETUP, 4),
    (re.compile(r": not found$|No such file or directory$|[Pp]ermission denied$|command not found|No space left"), 4),
)


def explain_service_failure(report: str, client_error: str = "") -> str:
    """Return the reason why the service does not run or does not serve; never empty.

    Args:
        report: Output of :meth:`tasks.machines.hosts.kinds.base.HostKind.report_failure_script`.
        client_error: Error that a client of the service received; used if the service itself has logged no reason.
    """
    properties, _, log = report.partition("\n\n")
    unit = dict(line.partition("=")[::2] for line in properties.splitlines())
    if unit.get("LoadState", "loaded") != "loaded":
        return _describe_load_failure(unit)
    reason = find_failure_in_log(log) or client_error or _describe_unit_result(unit)
    if drop_ins := [path for path in unit.get("DropInPaths", "").split() if not _EXPECTED_DROP_INS.search(path)]:
        reason += f" (the unit is changed by {', '.join(drop_ins)})"
    return reason


def find_needed_version(reason: str) -> str:
    """The minor version of the cluster or the data, if etcd has ended because it was older than that; else empty.

    Args:
        reason: Result of :func:`explain_service_failure`.
    """
    match = _NEEDED_VERSION.search(reason)
    return match[1] or match[2] if match else ""


def find_unassignable_address(reason: str) -> str:
    """The address on which etcd could not listen, since its host lacks it; empty if it has ended for another reason.

    Args:
        reason: Result of :func:`explain_service_failure`.
    """
    match = _UNASSIGNABLE_ADDRESS.search(reason)
    return match[1] if match else ""


def is_setup_error(reason: str) -> bool:
    """Whether etcd does not start with its settings, whatever data it has.

    Args:
        reason: Result of :func:`explain_service_failure`.
    """
    return bool(_REFUSED_SETUP.search(reason))


def find_unknown_flag(reason: str) -> str:
    """The flag that etcd does not have, without dashes in front; empty if it has ended for another reason.

    Args:
        reason: Result of :func:`explain_service_failure`.
    """
    match = _UNKNOWN_FLAG.search(reason)
    return match[1] if match else ""


def find_upgrade_obstacle(reason: str) -> UpgradeObstacle | None:
    """What in its data keeps etcd 3.6 or newer from starting; None if it has ended for another reason.

    Args:
        reason: Result of :func:`explain_service_failure`.
    """
    return next((obstacle for obstacle, pattern in _UPGRADE_OBSTACLES.items() if pattern.search(reason)), None)


def is_log_error(reason: str) -> bool:
    """Whether the data that etcd has rejected is its write-ahead log.

    Args:
        reason: Result of :func:`explain_service_failure`.
    """
    return bool(_REJECTED_LOG.search(reason))


def is_database_outdated(reason: str) -> bool:
    """Whether etcd has rejected an intact database, since it lacks entries that the log no longer has.

    Args:
        reason: Result of :func:`explain_service_failure`.
    """
    return bool(_OUTDATED_DATABASE.search(reason))


def is_publish_timeout(reason: str) -> bool:
    """Whether etcd has waited in vain for the write with which a member announces itself, before it serves.

    Args:
        reason: Result of :func:`find_failure_in_log`.
    """
    return reason.startswith("failed to publish local member") and bool(re.search("timed out|deadline", reason))


def has_rejected_data(report: str) -> bool:
    """Whether etcd has read its data directory at its last start, and has ended because of what is in there.

    A message that is not known here makes the cause unknown; it is never taken for damage.

    Args:
        report: The report that :func:`explain_service_failure` takes.
    """
    _, _, log = report.partition("\n\n")
    for line in _select_last_start(log):
        severity, message = _classify_log_line(line)
        is_fatal = severity >= _SEVERITY_BY_LEVEL["error"] or not line.startswith("{")
        if is_fatal and _REJECTED_DATA.search(message) and not _HOST_PROBLEM.search(message):
            return True
    return False


def _select_last_start(log: str) -> list[str]:
    """The lines of the last start that has logged anything. An earlier one may have had other data."""
    starts: list[list[str]] = [[]]
    for line in map(str.strip, log.splitlines()):
        if _SERVICE_START.search(line):
            starts.append([])
        elif line:
            starts[-1].append(line)
    return next((lines for lines in reversed(starts) if lines), [])


def _describe_load_failure(unit: dict[str, str]) -> str:
    if unit["LoadState"] == "masked":
        return "its unit is masked (`systemctl unmask etcd` allows it to start)"
    if unit["LoadState"] == "not-found":
        return "it has no systemd unit"
    detail = unit.get("LoadError", "").replace('"', " ").strip()
    return f"systemd can't load its unit ({unit['LoadState']}): {detail or 'see `systemctl status etcd`'}"


def _describe_unit_result(unit: dict[str, str]) -> str:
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
    best_severity, best_message, denial = 0, "", ""
    previous_start = last_start = 0  # line numbers
    lines = [line.strip() for line in log.splitlines()]
    for number, line in enumerate(lines):
        if _SERVICE_START.search(line):
            previous_start, last_start = last_start, number
        elif _CLEAN_STOP.search(line):
            previous_start = last_start = number
    for line in lines[previous_start:]:
        if _SECURITY_DENIAL.search(line):
            denial = line
        severity, message = _classify_log_line(line)
        if message.startswith(_REPEATED_PANIC) and best_message.startswith(message.removeprefix(_REPEATED_PANIC)):
            continue
        if severity and severity >= best_severity:
            best_severity, best_message = severity, message
    if denial and (not best_severity or "permi" in best_message.lower()):
        return f"{best_message}: {denial}".removeprefix(": ")
    return best_message or None


def _classify_log_line(line: str) -> tuple[int, str]:
    """The severity of a line (0 if it reports no problem), and its message."""
    if _ROUTINE_WARNING.search(line):
        return 0, ""
    if line.startswith("{"):
        try:
            entry = from_json(line)
        except ValueError:
            return 0, ""
        variable = str(entry.get("environment-variable", "")).partition("=")[0]  # its value may be a password
        message = ": ".join(str(part) for part in (*map(entry.get, _MESSAGE_FIELDS), variable) if part)
        level = (
            "fatal" if message.startswith("failed to verify flags") else entry.get("level")
        )  # a warning, and the end
        return _SEVERITY_BY_LEVEL.get(str(level), 0), message
    severity = next((severity for pattern, severity in _SEVERITY_BY_PATTERN if pattern.search(line)), 0)
    return severity, re.sub(r"^etcd\.service: ", "", line)
