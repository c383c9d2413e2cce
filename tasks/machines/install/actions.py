"""The actions that configure, start and check etcd on one host. Each can be interrupted and applied again."""

import math
import shlex
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import emit
from tasks.base.untrusted_input import defuse_foreign_text
from tasks.errors import CommandFailed, EtcdFlowsError, HealthCheckFailed, Refused
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.errors import auth_remedy_or
from tasks.machines.etcd.etcdctl import (
    etcdctl_function,
    parse_member_status,
    read_member_facts,
)
from tasks.machines.etcd.members import (
    MemberStatus,
    hashkv_timeout,
    last_error_line,
    may_hash_all_data,
    with_running_settings,
)
from tasks.machines.hosts.kinds import describe_log_location, get_host_kind
from tasks.machines.hosts.kinds.base import MAX_SERVICE_RESTARTS, DirectorySpec
from tasks.machines.hosts.service_logs import explain_service_failure
from tasks.machines.plans.model import PlainAction, RunContext, fingerprint
from tasks.machines.ssh.scripts import load_script, shell_assignments, shell_function
from tasks.machines.ssh.shell import FileWrite, ScriptOutput, Shell, open_shell

#: The time to stop a member and change the owner of its files (some dozens, even with much data).
CHOWN_TIMEOUT_SECONDS = 300.0

# useradd writes the list of users, then the list of groups: a power failure in between leaves a user without a group
# (seen). One of the two may also have been created by the operator.
_CREATE_USER_SCRIPT = """
group() { getent group "$user" || grep "^$user:" /etc/group; } >/dev/null 2>&1
if ! id -u -- "$user" >/dev/null 2>&1; then
  group_of=--user-group
  if group; then group_of="--gid=$user"; fi
  useradd --system "$group_of" --no-create-home --home-dir "$home" --shell /usr/sbin/nologin -- "$user"
elif ! group; then
  if id -gn -- "$user" >/dev/null 2>&1; then set --; else set -- --gid "$(id -g -- "$user")"; fi
  groupadd --system "$@" -- "$user"
fi
sync_dirs /etc
"""


@dataclass(frozen=True)
class EnsureSystemUser(PlainAction):
    """Create the system user and group that etcd runs as."""

    user: str
    home: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Create the system user and group, whichever is missing."""
        shell.run(
            shell_assignments(user=self.user, home=self.home) + _CREATE_USER_SCRIPT,
            what=f"creating the user {self.user}",
        )


@dataclass(frozen=True)
class WriteConfig:
    """Write configuration files."""

    dirs: tuple[DirectorySpec, ...]  # created first, if they are missing
    files: tuple[FileWrite, ...]

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint(
            "config", self.dirs, [(file.path, file.mode, file.owner, file.group, file.sha256) for file in self.files]
        )

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Write the files."""
        dirs = "".join(
            mkdir_script(directory.path, directory.mode, directory.owner, directory.group) for directory in self.dirs
        )
        shell.write_files(self.files, before=dirs)


def mkdir_script(path: str, mode: int, owner: str, group: str) -> str:
    """A script that creates a directory, or changes its mode and owner."""
    chown = f"chown -- {shlex.quote(f'{owner}:{group}')} . && " if owner else ""
    return f"(create_and_enter_dir {shlex.quote(path)} && {chown}chmod {mode:04o} . && sync_dirs .)\n"


@dataclass(frozen=True)
class StartMember(PlainAction):
    """Enable the unit and start it, or restart it if it is running; does not wait until the member is ready."""

    restart: bool
    data_dir: str = ""  # the cluster file's data directory, if the owner of what is in it must change
    new_owner: str = ""  # new owner of the data, ``user:group``, set while the member is stopped; empty for no change

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Start (or restart) the member; the gate waits until it is ready."""
        kind = get_host_kind(host)
        if self.new_owner:
            # The owner is changed only while etcd is stopped: if that is interrupted, the next run starts it this way
            # again.
            chown = chown_script(self.data_dir, self.new_owner)
            script = kind.reload_script() + kind.stop_script() + chown + kind.start_script()
            shell.run(script, timeout=CHOWN_TIMEOUT_SECONDS, what="changing the owner of the data")
            return
        shell.run(kind.restart_script() if self.restart else kind.start_script())


_CHOWN_DATA_SCRIPT = load_script(__file__, "chown_data.sh")


def chown_script(data_dir: str, owner: str) -> str:
    """A script that changes the owner of a data directory; the directory itself is last, when all is done."""
    return f"(\n{shell_assignments(base=data_dir, owner=owner)}{_CHOWN_DATA_SCRIPT}) || exit 1\n"


#: Seconds that a starting member with data waits for each peer that listens but does not serve yet, when it requests
#: its hash (etcd's request timeout of 5 s and two election timeouts of 1 s; seen: 14 s for three started together).
PEER_HASH_SECONDS = 7


def readiness_timeout(cluster: Cluster) -> float:
    """Seconds that a member may take to serve reads and writes.

    Members with data compare it with their peers before they serve. If all start at the same time, each waits for the
    others, one after the other, so this time is added.
    """
    return cluster.etcd.start_timeout + PEER_HASH_SECONDS * (len(cluster.hosts) - 1)


@dataclass(frozen=True)
class WaitUntilReady(PlainAction):
    """Wait for a read and a write through the member's own endpoint."""

    seconds: float
    # Whether a member also passes if its database is full, so that it commits only deletions. A gate must not
    # require what only the change after it can restore.
    allow_nospace: bool = False
    # How to reach a member that still runs with other settings than the cluster file's.
    running_host: Host | None = None
    # Whether the member was just restarted while the others serve; see :func:`wait_for_hashing_peers`.
    after_restart: bool = False

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :func:`wait_until_ready`."""
        if self.after_restart:
            wait_for_hashing_peers(shell, self.running_host or host, context.cluster, self.seconds)
        wait_until_ready(shell, seconds=self.seconds, allow_nospace=self.allow_nospace, running=self.running_host)
        check_runs_given_data(shell)


def wait_for_hashing_peers(shell: Shell, host: Host, cluster: Cluster, seconds: float) -> None:
    """Wait until a restarted member with a large database has started, and the running others respond again.

    A member that starts asks the others for the hash of their data. It waits only :data:`PEER_HASH_SECONDS` for each,
    but they continue, and meanwhile serve neither their clients nor its reads (seen with 8 GiB).

    This only waits. What is broken is reported by the checks that follow: an error about a peer would roll back the
    restarted member.

    Args:
        host: How to reach the restarted member.
        seconds: How long it may take to start, not counting the time in which it loads its data.
    """
    with suppress(EtcdFlowsError):
        db_bytes = read_member_facts(shell).data_dir.database_bytes
        if may_hash_all_data(db_bytes):  # their clients hardly notice it
            return
        responds = '[ "$1" = active ] && run_etcdctl endpoint status >/dev/null 2>&1'
        script = etcdctl_function(host, timeout=3) + member_wait_script(host, seconds, responds)
        run_member_wait_script(shell, script, seconds)
        for peer in cluster.hosts:
            if peer.name != host.name:
                _wait_for_response(peer, hashkv_timeout(db_bytes))


def _wait_for_response(host: Host, seconds: float) -> None:
    with suppress(EtcdFlowsError), open_shell(host) as shell:
        facts = read_member_facts(shell)
        if facts.service.running:
            emit("detail", "wait until it has hashed its data for the restarted member", host=host.name)
            connect_member(with_running_settings(host, facts), seconds).status()


def check_runs_given_data(shell: Shell) -> None:
    """Verify that a member in another tool's setup, which decides what it opens, runs the data of its state file.

    Raises:
        Refused: It has opened another database.
    """
    host = shell.host
    script = get_host_kind(host).verify_open_data_script()
    if script and not (output := shell.run(script, check=False)).ok:
        raise Refused(
            f"etcd does not run the data that it was given: {defuse_foreign_text(last_error_line(output.stderr))}",
            host=host.name,
            state="both data directories are kept",
            remedy=f"make {host.existing} give etcd {host.paths.data_dir} as its data directory, and stop that etcd",
        )


_READINESS_KEY_PREFIX = "etcd-flows/gate/"
"""Prefix of the keys in the test writes of gates. They are in the members' logs, but never in the data."""

#: Separates a script's messages from the report on the service.
SERVICE_LOG_SEPARATOR = "==log=="


# Waiting for a member. There is no time limit while it loads its data: it reads a large database two or three times
# before it serves even its peers. Meanwhile it reads, writes or computes at least half of the time; a member that waits
# for a quorum, a lock or a broken disk does not. The script ends after each period, because the next run has to wait
# for the last command of a killed one.
EXIT_MEMBER_FAILS = 71  # exit codes of wait_for_member.sh
_EXIT_TIMED_OUT = 72
_EXIT_STILL_LOADING = 73
_EXIT_CORRUPT_ALARM = 74  # check_readiness.sh exits with it

#: A shell function: the work that process $1 has done, in seconds of CPU time plus MiB read from and written to disks.
PROCESS_WORK_SCRIPT = """
work() {
  set -- $(cat "/proc/$1/stat" "/proc/$1/io" 2>/dev/null)
  echo $(( (${14-0} + ${15-0}) / 100 + (${62-0} + ${64-0}) / 1048576 ))
}
"""


_WAIT_FOR_MEMBER_SCRIPT = load_script(__file__, "wait_for_member.sh")
_CHECK_READINESS_SCRIPT = load_script(__file__, "check_readiness.sh")


def member_wait_script(host: Host, seconds: float, ready: str) -> str:
    """Return a script that waits until a shell test succeeds; for :func:`run_member_wait_script`.

    Args:
        ready: The test; it can use the member's state (``$1``, as in systemd) and process (``$pid``, 0 for none).
    """
    values = shell_assignments(
        centiseconds=str(int(seconds * 100)),
        max_restarts=str(MAX_SERVICE_RESTARTS),
        min_work=str(math.ceil(seconds / 2)),
        log_separator=SERVICE_LOG_SEPARATOR,
    )
    kind = get_host_kind(host)
    functions = (
        shell_function("status", kind.status_script())
        + shell_function("report", kind.report_failure_script())
        + shell_function("is_ready", ready)
    )
    return values + PROCESS_WORK_SCRIPT + functions + _WAIT_FOR_MEMBER_SCRIPT


def run_member_wait_script(shell: Shell, script: str, seconds: float) -> ScriptOutput:
    """Run a script that starts with :func:`member_wait_script`, and repeat it while the member is loading its data.

    Returns:
        The output; exit code 0 if the member is ready, 71 if it does not stay up, 72 if time is up, 74 if a CORRUPT
        alarm has refused its test write.

    Raises:
        CommandFailed: The script could not run.
    """
    while (output := shell.run(script, timeout=2 * seconds + 20, check=False)).code == _EXIT_STILL_LOADING:
        emit("progress", "etcd is still loading its data", host=shell.host.name)
    if output.code not in (0, EXIT_MEMBER_FAILS, _EXIT_TIMED_OUT, _EXIT_CORRUPT_ALARM):
        raise CommandFailed(
            f"the health check could not run: {last_error_line(output.stderr)}",
            host=shell.host.name,
            remedy="run it again; if it fails again, check the host",
        )
    return output


# The gate: a member counts as healthy if a client can use it, not if a process exists.
#
# A gate commits a write that changes nothing, and reads (linearizable), through the member's *own* endpoint (rule:
# ``systemctl is-active`` is not a gate). One remote script waits and verifies, so a gate needs only one round trip.


def is_test_write(keys: Iterable[bytes]) -> bool:
    """Whether a request in a member's log, which changes these keys, is that of a gate."""
    are_test_keys = [key.startswith(_READINESS_KEY_PREFIX.encode()) for key in keys]
    return bool(are_test_keys) and all(are_test_keys)


def readiness_script(host: Host, seconds: float, *, allow_nospace: bool = False) -> str:
    """Return a script that waits for the member, commits a test write, reads, and prints the status.

    With systemd, waiting is cheap: the unit is Type=notify, and etcd notifies when it has joined and can serve. The
    rest of the script verifies that.
    """
    wait = member_wait_script(host, seconds, get_host_kind(host).ready_test_script())
    # With the alarm NOSPACE etcd refuses puts but commits deletions (server/etcdserver/apply, capped applier).
    values = shell_assignments(key=_READINESS_KEY_PREFIX + host.name, needs_space="" if allow_nospace else "yes")
    return wait + values + etcdctl_function(host, timeout=3) + _CHECK_READINESS_SCRIPT


def wait_until_ready(
    shell: Shell, *, seconds: float, allow_nospace: bool = False, running: Host | None = None
) -> MemberStatus:
    """Wait until the member serves reads and writes; returns its status.

    Args:
        seconds: Maximum duration of its start, without the time in which it loads its data; and again of the check.
        allow_nospace: Whether a member with a full database passes if it can commit a deletion.
        running: How to reach a member that still runs with other settings than the cluster file's.

    Raises:
        HealthCheckFailed: The member did not become healthy in time; the message contains the reason from its log.
    """
    host = running or shell.host
    script = readiness_script(host, seconds, allow_nospace=allow_nospace)
    output = run_member_wait_script(shell, script, seconds)
    if output.code != 0:
        raise _not_ready_error(host, output, seconds)
    return parse_member_status(host.name, output.text)


def _not_ready_error(host: Host, output: ScriptOutput, seconds: float) -> HealthCheckFailed:
    reason = not_ready_reason(output.stderr)
    remedy: Wording = f"{describe_log_location(host)} show more; fix the cause, then run the same command again"
    if output.code == _EXIT_CORRUPT_ALARM:
        message = "etcd runs, but the cluster refuses writes (alarm CORRUPT)"
        remedy = Message("to see whose data differs, run: ", Command("check-cluster"))
    elif output.code == EXIT_MEMBER_FAILS:
        message = f"etcd does not stay up: {reason}"
    else:
        message = f"could not read and write through {host.client_url} within {seconds:.0f} s: {reason}"
    return HealthCheckFailed(
        message,
        host=host.name,
        state="etcd was started on this host, and its data directory is kept",
        remedy=auth_remedy_or(output.stderr.partition(SERVICE_LOG_SEPARATOR)[0], remedy),
    )


def not_ready_reason(stderr: str) -> str:
    """Return the reason why a member did not become ready.

    Args:
        stderr: Errors of a client of the member, :data:`SERVICE_LOG_SEPARATOR`, and the report on its service.
    """
    client_errors, _, report = stderr.partition(SERVICE_LOG_SEPARATOR)
    plain_errors = "\n".join(line for line in client_errors.splitlines() if line.strip() and not line.startswith("{"))
    return explain_service_failure(
        f"{report}\n{plain_errors}", last_error_line(client_errors) if client_errors.strip() else ""
    )
