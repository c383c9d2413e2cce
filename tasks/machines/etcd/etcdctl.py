"""Requests to a member with the etcdctl on its host, so that they work wherever SSH works.

A snapshot is saved on the host, in a file without a name (:mod:`tasks.machines.ssh.unnamed_file`), on the disk of the
record directory. The worker reads it over SSH in ranges, so that an interrupted connection can be resumed. The member
keeps its read transaction open only while etcdctl saves.
"""

import re
import secrets
import shlex
from contextlib import suppress
from typing import Any

from pydantic_core import from_json

from tasks.base.config.cluster import Host
from tasks.base.messages import Command, Message
from tasks.base.output.units import format_size
from tasks.base.untrusted_input import build_validated, defuse_foreign_text, translate_parse_errors
from tasks.errors import AccessDenied, CommandFailed, EtcdFlowsError, HostError, Refused, SnapshotError
from tasks.machines.etcd.connection import (
    COUNT_TIMEOUT_SECONDS,
    HASH_TIMEOUT_SECONDS,
    REQUEST_TIMEOUT_SECONDS,
    LeaseStatus,
    MemberConnection,
    MemberSnapshot,
)
from tasks.machines.etcd.errors import EtcdctlUnusable, HistoryCompacted, QuorumMissing, error_from_refusal
from tasks.machines.etcd.members import (
    Alarm,
    AuthStatus,
    ClusterView,
    HashKV,
    MemberListEntry,
    MemberStatus,
    last_error_line,
    parse_alarms,
    parse_member_list,
    sort_members,
    with_running_settings,
)
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import FactQuery, read_host_facts
from tasks.machines.hosts.json_records import parse_json_object
from tasks.machines.hosts.kinds import describe_log_location, get_host_kind
from tasks.machines.hosts.kinds.own_setup import ETCDCTL_CERT_NAME
from tasks.machines.hosts.settings.client_choice import CLIENT_CERTIFICATE_REMEDY
from tasks.machines.ssh.pool import PooledConnection
from tasks.machines.ssh.scripts import load_script, shell_assignments, shell_function
from tasks.machines.ssh.shell import ScriptOutput, Shell
from tasks.machines.ssh.transfer import timeout_for_bytes
from tasks.machines.ssh.unnamed_file import UnnamedFile, hold_unnamed_file_function

STALE_CAPTURE_SECONDS = 1800  # seconds without a write after which files of another run are removed
CAPTURE_DISK_RESERVE_BYTES = 512 << 20  # bytes that must stay free: etcd itself may be writing to the same disk

_DISK_FULL_EXIT_CODE = 73
#: Exit codes of a shell, and of ``run_trusted`` and ``member_etcdctl``, for a program that was not run.
_REFUSED_EXIT_CODE, _NOT_FOUND_EXIT_CODE = 126, 127
#: What ``member_etcdctl`` prints if it has expected a refusal.
_EXPECTED_REFUSAL = re.compile(r"^==refused== (.*)", re.MULTILINE)
#: With TLS 1.3, a member refuses a client after its handshake, and closes the connection. etcdctl may write before it
#: has read the alert (crypto/tls), and a revoked certificate gets none. A member that hangs never gets that far.
_REFUSAL = re.compile(
    r"tls: (bad certificate|certificate required|unknown certificate authority)"
    r"|(server|client) preface(?!.*(timeout|closed network))|(balancer|connection) error: write tcp"
)
_MEMBER_LIST_REQUEST = "member list (needs a quorum)"
_ETCDCTL_LOGIN_SCRIPT = load_script(__file__, "etcdctl_login.sh")
_PRINT_SNAPSHOT_SCRIPT = load_script(__file__, "print_snapshot.sh")
_SAVE_SNAPSHOT_SCRIPT = load_script(__file__, "save_snapshot.sh")

#: Seconds that a script may take longer than the request in it.
_SCRIPT_GRACE_SECONDS = 10.0

# etcd answers the first three requests to any user, even one that may read nothing.
_VIEW_SCRIPT = """
run_etcdctl endpoint status -w json
echo ----
run_etcdctl member list -w json
echo ----
run_etcdctl alarm list
echo ----
auth=$(run_etcdctl auth status -w json 2>/dev/null) || auth=unknown
case $auth in unknown | *'"enabled":true'*) run_etcdctl get / 2>&1 >/dev/null || : ;; esac
echo ----
echo "$auth"
"""


class EtcdctlConnection(MemberConnection):
    """Requests to the member on a shell's host, each in one round trip.

    A member that does not respond is a ``CommandFailed``, which is not retried: its host has shown that it is down.

    Args:
        timeout: Seconds for a request that takes the member no time.
    """

    def __init__(self, shell: Shell, timeout: float = REQUEST_TIMEOUT_SECONDS) -> None:
        self._shell = shell
        self._host = shell.host
        self._timeout = timeout
        self._snapshots: list[UnnamedFile] = []
        # The pool replaces its connection during a large transfer, and systemd may end all processes of a closed one.
        self._saving_connection = PooledConnection()

    def close(self) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        while self._snapshots:
            with suppress(EtcdFlowsError):  # then the host frees it
                self._snapshots.pop().free(self._shell)
        self._saving_connection.disconnect()

    def status(self) -> MemberStatus:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        return parse_member_status(self._host.name, self._send("status", "endpoint status -w json"))

    def list_members(self) -> tuple[MemberListEntry, ...]:
        """See ``MemberConnection``; needs a quorum, and has all changes of the list."""
        text = self._send(_MEMBER_LIST_REQUEST, "member list -w json")
        return sort_members(parse_member_list(self._host.name, text))

    def view(self) -> ClusterView:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`; needs a quorum."""
        name = self._host.name
        script = etcdctl_function(self._host, timeout=self._timeout) + _VIEW_SCRIPT
        output = self._shell.run(script, timeout=2 * self._timeout + _SCRIPT_GRACE_SECONDS, check=False)
        parts = f"{output.text}\n".split("----\n")
        if not output.ok:
            requests = ("status", _MEMBER_LIST_REQUEST, "alarm list")
            raise self._request_error(requests[min(len(parts), len(requests)) - 1], output)
        with translate_parse_errors(name, "the member's report"):
            status, members, alarms, refused, auth = parts
            auth_status = parse_json_object(auth)
            return build_validated(
                ClusterView,
                status=parse_member_status(name, status),
                members=sort_members(parse_member_list(name, members)),
                alarms=[line.strip() for line in alarms.splitlines() if line.strip()],
                refused=last_error_line(refused) if refused.strip() else "",
                auth_revision=auth_status.get("authRevision", 0),
                reports_auth_enabled=bool(auth_status.get("enabled")),
            )

    def read_auth_status(self) -> AuthStatus:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        response = parse_json_object(self._send("authentication status", "auth status -w json"))
        with translate_parse_errors(self._host.name, "the authentication status"):
            return build_validated(
                AuthStatus, is_enabled=bool(response.get("enabled")), revision=response.get("authRevision", 0)
            )

    def newest_revision(self) -> int:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        return self._parse_field(self._send("get", "get / --keys-only -w fields"), "Revision")

    def count_keys(self, revision: int = 0, timeout: float = COUNT_TIMEOUT_SECONDS) -> int:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        text = self._send("count", f"get '' --prefix --count-only --rev={revision} -w fields", timeout)
        return self._parse_field(text, "Count")

    def hash_kv(self, revision: int = 0, timeout: float = HASH_TIMEOUT_SECONDS) -> HashKV:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        text = self._send("hash", f"endpoint hashkv --rev={revision} -w json", timeout)
        return parse_hashkv(self._host.name, text, revision)

    def start_snapshot(self, db_bytes: int) -> MemberSnapshot:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`; returns when it is saved on the host."""
        host = self._host
        assignments = shell_assignments(
            records=host.paths.record_dir,
            place=f"{host.paths.record_dir}/capture-{secrets.token_hex(8)}",
            needed=str(disk_bytes_for_capture(db_bytes)),
            stale=str(STALE_CAPTURE_SECONDS),
        )
        script = assignments + etcdctl_function(host) + hold_unnamed_file_function() + _SAVE_SNAPSHOT_SCRIPT
        shell = Shell(host, self._shell.guard, connection=self._saving_connection)
        output = shell.run(script, timeout=timeout_for_bytes(db_bytes), what="taking a snapshot", check=False)
        if not output.ok:
            raise _save_failed_error(host, output, db_bytes)
        status_text, _, file_text = output.text.rpartition("----\n")
        file = UnnamedFile.parse(host.name, file_text)
        self._snapshots.append(file)
        status = parse_member_status(host.name, status_text)
        # As with a stream from the client port, it is left to the reader to compare etcd's own checksum.
        return MemberSnapshot(file.pull(self._shell, "the saved snapshot"), file.size, lambda: status)

    def compact(self, revision: int, timeout: float) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        with suppress(HistoryCompacted):
            self._send("compaction", f"compact {revision} --physical", timeout)

    def defragment(self, timeout: float) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        self._send("defragmentation", "defrag", timeout)

    def move_leader(self, member_id: str) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        self._send("moving the leadership", f"move-leader {shlex.quote(member_id)}")

    def list_alarms(self) -> tuple[Alarm, ...]:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        return parse_alarms(self._send("alarm list", "alarm list").splitlines())

    def clear_alarms(self) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        self._send("clearing the alarm", "alarm disarm")

    def grant_lease(self, seconds: int) -> str:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        return f"{self._parse_field(self._send('lease', f'lease grant {seconds} -w fields'), 'ID'):x}"

    def read_lease(self, lease_id: str) -> LeaseStatus:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        text = self._send("lease", f"lease timetolive {shlex.quote(lease_id)} --keys -w fields")
        cluster_id, ttl = self._parse_field(text, "ClusterID"), self._parse_field(text, "GrantedTTL")
        return LeaseStatus(f"{cluster_id:x}", ttl, '\n"Key" : ' in text)

    def revoke_lease(self, lease_id: str) -> None:
        """See :class:`~tasks.machines.etcd.connection.MemberConnection`."""
        self._send("revoking a lease", f"lease revoke {shlex.quote(lease_id)}")

    def _send(self, what: str, arguments: str, timeout: float | None = None) -> str:
        """Run etcdctl, and return its output.

        Args:
            what: The request, for messages.
            arguments: Quoted for a shell.
        """
        timeout = timeout or self._timeout
        script = f"{etcdctl_function(self._host, timeout=timeout)}run_etcdctl {arguments}\n"
        output = self._shell.run(script, timeout=timeout + _SCRIPT_GRACE_SECONDS, check=False, what=what)
        if not output.ok:
            raise self._request_error(what, output)
        return output.text

    def _request_error(self, what: str, output: ScriptOutput) -> HostError:
        host, response = self._host, output.stderr or output.text
        if refusal := _find_certificate_refusal(host, response):
            message = f"etcd-flows can't log in at {host.client_url}: {refusal}"
            return EtcdctlUnusable(message, host=host.name, remedy=CLIENT_CERTIFICATE_REMEDY)
        # In its own setup, bootstrap-cluster installs a missing program.
        stays_missing = output.code == _NOT_FOUND_EXIT_CODE and not get_host_kind(host).permits_setup_changes
        if output.code == _REFUSED_EXIT_CODE or stays_missing:
            reasons = dict.fromkeys(last_error_line(line) for line in response.splitlines() if line.strip())
            remedy = "correct what is reported about etcdctl; etcd needs no restart"
            return EtcdctlUnusable(f"etcdctl can't be run: {'; '.join(reasons)}", host=host.name, remedy=remedy)
        reason = last_error_line(response)
        message = f"{what} on {host.client_url} failed: {reason}"
        remedy = f"{describe_log_location(host)} show the reason"
        error_class = QuorumMissing if what == _MEMBER_LIST_REQUEST else CommandFailed
        error = error_class(message, host=host.name, remedy=remedy)
        error.reason = reason.replace(f" {host.client_url}", "")
        return error_from_refusal(message, response, host.name) or error

    def _parse_field(self, text: str, name: str) -> int:
        """Read a number from the output of ``-w fields``."""
        with translate_parse_errors(self._host.name, "the member's response"):
            (value,) = re.findall(rf'^"{name}" : (\d+)$', text, re.MULTILINE)
            return int(value)


def _find_certificate_refusal(host: Host, response: str) -> str:
    """Why another tool's member has refused our certificate; empty if it has not."""
    if expected := _EXPECTED_REFUSAL.search(response):
        return defuse_foreign_text(expected[1])
    if get_host_kind(host).permits_setup_changes or host.client_scheme != "https" or not _REFUSAL.search(response):
        return ""
    return "the member refuses the certificate"


def shell_for_running_member(shell: Shell) -> Shell:
    """The shell for requests to its member, which may still run with the cluster file's previous settings."""
    facts = find_own_member_facts(shell)
    return Shell(with_running_settings(shell.host, facts), shell.guard) if facts else shell


def find_own_member_facts(shell: Shell) -> HostFacts | None:
    """Like :func:`read_member_facts`; None if they can't be read, or its settings are not from the cluster file."""
    if not get_host_kind(shell.host).permits_setup_changes:
        return None
    try:
        return read_member_facts(shell)
    except AccessDenied, CommandFailed, Refused:  # about something else on the host; the member may still respond
        return None


def read_member_facts(shell: Shell) -> HostFacts:
    """Read the facts of a host that say whether its member runs, and with which settings."""
    certificate = f"{shell.host.paths.pki_dir}/{ETCDCTL_CERT_NAME}.crt"
    return read_host_facts(shell, FactQuery.for_host(shell.host, user="root", stat=[certificate], contents=()))


def etcdctl_command_line(host: Host, *, timeout: float = 5.0) -> str:
    """Program and options of etcdctl for this member's own endpoint, with its client certificate."""
    words = [
        *get_host_kind(host).etcdctl_words(),
        f"--command-timeout={timeout:g}s",
        f"--dial-timeout={timeout:g}s",
    ]
    return " ".join(shlex.quote(word) for word in words)


def etcdctl_function(host: Host, *, timeout: float = 5.0) -> str:
    """Define the shell function ``run_etcdctl``, which calls etcdctl for this member's own endpoint, logged in.

    The text may contain the password. So it is only for :meth:`~tasks.machines.ssh.shell.Shell.run`, which
    sends scripts through standard input, and never for a command line or
    :meth:`~tasks.machines.ssh.shell.Shell.as_owner_of`. The commands before it may be run again.

    Raises:
        InputError: The password can't be read.
    """
    command = f'run_trusted {etcdctl_command_line(host, timeout=timeout)} "$@"'  # see privileges.sh
    preparation = get_host_kind(host).require_settings_script()
    if host.login is None:
        return preparation + shell_function("run_etcdctl", command)
    login = shell_assignments(etcd_login_user=host.login.user, etcd_login_password=host.login.read_password().reveal())
    return preparation + login + shell_function("call_etcdctl", command) + _ETCDCTL_LOGIN_SCRIPT


def print_snapshot_script(host: Host) -> str:
    """Return a script that prints a snapshot of the member, without any verification, and needs no disk space.

    See :func:`etcdctl_function` for where it may be used.
    """
    records = host.paths.record_dir
    values = shell_assignments(records=records, place=f"{records}/capture-{secrets.token_hex(8)}")
    return values + etcdctl_function(host, timeout=2) + _PRINT_SNAPSHOT_SCRIPT


def parse_member_status(name: str, text: str) -> MemberStatus:
    """Parse the output of ``etcdctl endpoint status -w json`` for one endpoint.

    Raises:
        CommandFailed: The output is not in etcdctl's format.
    """
    with translate_parse_errors(name, "the member's status"):
        entry = from_json(text)[0]
        status: dict[str, Any] = entry["Status"]
        header: dict[str, Any] = status["header"]
        return build_validated(
            MemberStatus,
            name=name,
            endpoint=entry["Endpoint"],
            member_id=f"{header['member_id']:x}",
            leader_id=f"{status.get('leader', 0):x}",
            cluster_id=f"{header['cluster_id']:x}",
            version=status["version"],
            db_bytes=status.get("dbSize", 0),
            db_in_use_bytes=status.get("dbSizeInUse", 0),
            quota_bytes=status.get("dbSizeQuota"),
            raft_index=status.get("raftIndex", 0),
            raft_applied=status.get("raftAppliedIndex", 0),
            raft_term=status.get("raftTerm", 0),
            learner=status.get("isLearner", False),
            revision=header.get("revision", 0),
            errors=status.get("errors", ()),
            downgrade=(status.get("downgradeInfo") or {}).get("targetVersion", ""),
            storage_version=status.get("storageVersion", ""),
        )


def parse_hashkv(name: str, text: str, revision: int = 0) -> HashKV:
    """Parse the output of ``endpoint hashkv -w json``.

    Args:
        revision: The requested revision, 0 for the newest; the output of etcd before 3.6 does not contain it.

    Raises:
        CommandFailed: The output is not in etcdctl's format.
    """
    with translate_parse_errors(name, "the hash of the member's data"):
        response = from_json(text)[0]["HashKV"]
        hashed_revision = response.get("hash_revision") or revision or response["header"]["revision"]
        return build_validated(
            HashKV,
            revision=hashed_revision,
            compact_revision=response.get("compact_revision", 0),
            hash=response["hash"],
        )


def disk_bytes_for_capture(db_bytes: int) -> int:
    """Free space that the host needs: the database may grow meanwhile, and etcd needs space to continue."""
    return db_bytes + db_bytes // 10 + CAPTURE_DISK_RESERVE_BYTES


def _save_failed_error(host: Host, output: ScriptOutput, db_bytes: int) -> EtcdFlowsError:
    if output.code == _DISK_FULL_EXIT_CODE:
        return SnapshotError(
            f"not enough disk space for a snapshot: {host.paths.record_dir} has "
            f"{format_size(int(output.stderr.split()[-1]))} "
            f"free, {format_size(disk_bytes_for_capture(db_bytes))} is needed",
            host=host.name,
            state="no snapshot was taken",
            remedy=f"free up disk space there, or give this machine access to {host.client_url}, so that the host "
            "needs no disk space",
        )
    message = f"the member's host could not save a snapshot (exit code {output.code}): {last_error_line(output.stderr)}"
    return error_from_refusal(message, output.stderr, host.name) or SnapshotError(
        message, host=host.name, state="the partial file was removed", remedy=Message("run: ", Command("check-cluster"))
    )
