"""A shell on a host: run scripts, write files. Everything that etcd-flows runs on a host goes through this module.

    with open_shell(host) as shell:
        shell.run("systemctl daemon-reload")
        shell.write_files([FileWrite("/etc/etcd/etcd.env", content, 0o644)])

Scripts are POSIX sh, run with ``set -eu`` and ``umask 077``, and need nothing but coreutils, findutils and
util-linux on the host. In a directory that another user can write, such as etcd's data, they use the functions of
``privileges.sh``, or :meth:`Shell.as_owner_of`. A script that changes files uses those of ``durable.sh``, so that the
change survives a power cut.
"""

import contextlib
import os
import posixpath
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

lazy import paramiko

from tasks.base.config.cluster import Host
from tasks.errors import (
    AccessDenied,
    CommandFailed,
    CommandTimeout,
    HostError,
    TransientHostError,
    replace_control_chars,
)
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.ssh import scripts
from tasks.machines.ssh.errors import SshTarget, classify_ssh_error
from tasks.machines.ssh.pool import PooledConnection, close_all_connections, reserve_connection, watch_host
from tasks.machines.ssh.runner import LocalProcess, ProcessResult, run_process
from tasks.machines.ssh.scripts import EXIT_SCRIPT_INCOMPLETE, FileWrite, build_write_files_script
lazy from tasks.machines.ssh.connection import build_ssh_login

__all__ = ["FileWrite", "ScriptOutput", "Shell", "close_all_connections", "open_shell"]

TIMEOUT_GRACE_SECONDS = 15.0  # seconds that this side waits longer than the host, which ends the command itself
_TIMEOUT_EXIT_CODES = (124, 137)  # exit codes of timeout(1) after SIGTERM and after SIGKILL
#: One for the command, one for its configuration file, one for the certificates in that. A member that keeps crashing
#: may have changed after each.
_MAX_SETTINGS_READINGS = 6


@dataclass(frozen=True)
class ScriptOutput:
    """Exit code and output of a script."""

    code: int
    stdout: bytes = field(repr=False)
    stderr: str  # without control characters
    seconds: float  # duration, including the round trip
    began: float = 0.0  # Unix time here when the script was sent, on an open connection
    ended: float = 0.0  # Unix time here when the output had arrived

    @property
    def ok(self) -> bool:
        """Whether the exit code is 0."""
        return self.code == 0

    @property
    def text(self) -> str:
        """Standard output as text, without control characters and the newline at its end."""
        return replace_control_chars(self.stdout.decode(errors="replace")).rstrip("\n")


class ScriptGuard(Protocol):
    """Allows commands only while a condition is met; :mod:`tasks.machines.hosts.lock` has one for a held lock."""

    def wrap(self, script: str) -> str:
        """The script to run instead, which checks the condition first. If this method raises, nothing is run."""

    def check_output(self, output: ScriptOutput) -> None:
        """Raise an error if the output shows that the condition was not met."""


@contextlib.contextmanager
def open_shell(host: Host, guard: ScriptGuard | None = None) -> Iterator[Shell]:
    """Provide a shell on a host. The connection is opened when the first script runs, and stays in the pool.

    Args:
        guard: Condition for each script. To change the host, pass the guard of its lock.
    """
    yield Shell(host, guard)


class Shell:
    """Runs scripts on one host, one at a time.

    Args:
        connection: Used instead of the one in the pool.
        owner_of: See :meth:`as_owner_of`.
    """

    def __init__(
        self,
        host: Host,
        guard: ScriptGuard | None = None,
        *,
        connection: PooledConnection | None = None,
        owner_of: str = "",
    ) -> None:
        self.host = host
        self.guard = guard
        self._connection = connection
        self._owner_of = owner_of

    def as_owner_of(self, directory: str) -> Shell:
        """Return a shell whose scripts run as the user who can write a directory, so that its links gain nothing.

        Other users of the host can see these scripts, but not their input.
        """
        return Shell(self.host, self.guard, connection=self._connection, owner_of=directory)

    def run(
        self,
        script: str,
        *,
        stdin: scripts.StdinData = (),
        timeout: float = 60.0,
        check: bool = True,
        what: str = "a command",
    ) -> ScriptOutput:
        """Run a script as root (with sudo unless the login is root; as the login if ``ssh.sudo: none``).

        Args:
            script: POSIX sh. Secrets in it are never printed, but root on the host can see them while it runs.
            stdin: Bytes or binary files for the script's standard input.
            timeout: Seconds after which the host ends the script.
            check: Whether an exit code other than 0 is an error.
            what: The action, for messages ("reloading systemd").

        Raises:
            HostUnreachable: No connection; nothing was run.
            CommandTimeout: It did not end in time; it may have run partly.
            TransientHostError: Interrupted; it may have run.
            AccessDenied: Host key, login or sudo refused; nothing was run.
            CommandFailed: Exit code other than 0, with ``check``; or more output than
                :data:`tasks.machines.ssh.errors.MAX_OUTPUT_BYTES`.
        """
        if self._owner_of:
            script = scripts.as_owner_script(self._owner_of, script)
        with (
            contextlib.nullcontext(self._connection)
            if self._connection
            else reserve_connection(self.host) as connection
        ):
            guarded = self.guard.wrap(script) if self.guard else script
            output = self._run_with_prelude(connection, guarded, stdin, timeout)
        if self.guard:
            self.guard.check_output(output)
        self._check_exit_code(output, timeout, check, what)
        return output

    def write_files(self, files: Sequence[FileWrite], *, before: str = "", after: str = "") -> None:
        """Write files in one round trip: each appears complete, with its owner and mode, or not at all.

        Content is written to a new file next to the destination, which is synced and renamed over it. A symbolic link
        at the destination is replaced, not followed. Missing directories are created with mode 0755. Owner and group
        are set only where the script runs as root.

        Args:
            files: Written in this order; each is synced before the next is started.
            before: A script to run first, in the same round trip.
            after: A script to run when all files are written.

        Raises:
            InputError: A path is not absolute.
            CommandFailed: The destination is a directory, the owner does not exist, the disk is full; or root would
                write to a directory that another user can change.
            TransientHostError: Interrupted; the files written so far are complete, the others unchanged.
        """
        if not self._owner_of:
            before += "\n" + scripts.require_root_paths_script(posixpath.dirname(file.path) for file in files)
        script = f"{before}{build_write_files_script(files) if files else ''}{after}"
        if script.strip():
            self.run(script, stdin=[file.content for file in files], timeout=120, what="writing files")

    def _run_with_prelude(
        self, connection: PooledConnection, script: str, stdin: scripts.StdinData, timeout: float
    ) -> ScriptOutput:
        """Run a script with the functions of the host's kind; again if it first needs the member's settings read."""
        kind = get_host_kind(self.host)
        for _ in range(_MAX_SETTINGS_READINGS):
            output = self._run(connection, kind.prelude_script() + script, stdin, timeout)
            if not kind.read_required_settings(output.code, output.stdout):
                return output
        return self._run(connection, f"{kind.prelude_script()}etcd_accepts_last_reading=yes\n{script}", stdin, timeout)

    def _run(self, connection: PooledConnection, script: str, stdin: scripts.StdinData, timeout: float) -> ScriptOutput:
        sudo, reference = self._needs_sudo(), self.host.ssh.sudo_password
        password = connection.get_sudo_password(reference) if sudo and reference else None
        marker = scripts.new_script_marker()
        command = scripts.build_remote_command(marker, timeout, sudo=sudo, sudo_password=password is not None)
        started = time.monotonic()
        counted_stdin = _CountedInput(scripts.build_script_stdin(marker, script, stdin, password))
        with watch_host(self.host):
            result = self._send(connection, command, counted_stdin, timeout + TIMEOUT_GRACE_SECONDS)
        seconds, ended = time.monotonic() - started, time.time()
        stderr = replace_control_chars(result.stderr.decode(errors="replace"))
        stdout = scripts.extract_script_output(marker, result.stdout)
        if stdout is None:
            connection.sudo_password = None  # it may be wrong: resolve it again next time
            raise script_not_started_error(self.host, result.code, stderr, sudo=sudo, password=password is not None)
        connection.bytes_transferred += len(stdout)
        return ScriptOutput(result.code, stdout, stderr, seconds, counted_stdin.began, ended)

    def _needs_sudo(self) -> bool:
        if self.host.ssh.sudo == "none":
            return False
        return os.geteuid() != 0 if self.host.connection == "local" else self.host.ssh.user != "root"

    def _send(
        self, connection: PooledConnection, command: str, counted_stdin: _CountedInput, timeout: float
    ) -> ProcessResult:
        try:
            if self.host.connection == "local":
                return run_process(LocalProcess(), command, counted_stdin, timeout)
            return self._run_over_ssh(connection, command, counted_stdin, timeout)
        except Exception as error:
            connection.disconnect()
            raise classify_ssh_error(error, self._target(), running=counted_stdin.has_started) from error
        finally:
            connection.bytes_transferred += counted_stdin.bytes

    def _run_over_ssh(
        self, connection: PooledConnection, command: str, counted_stdin: _CountedInput, timeout: float
    ) -> ProcessResult:
        def run() -> ProcessResult:
            with connection.use_link(self.host) as link:
                return run_process(link.create_process(), command, counted_stdin, timeout)

        reused = connection.link is not None
        try:
            return run()
        except paramiko.SSHException, OSError, EOFError:
            # A pooled connection may have dropped unnoticed. Nothing was sent, so one retry is safe.
            if counted_stdin.has_started or not reused:
                raise
            connection.disconnect()
            return run()

    def _target(self) -> SshTarget:
        if self.host.connection == "local":
            return SshTarget(self.host.name, "local")
        if self.host.ssh.alias:
            return SshTarget(self.host.name, self.host.ssh.alias)
        return build_ssh_login(self.host).target

    def _check_exit_code(self, output: ScriptOutput, timeout: float, check: bool, what: str) -> None:
        if output.code in _TIMEOUT_EXIT_CODES and output.seconds >= timeout:
            raise CommandTimeout(
                f"{what} did not end within {timeout:g} s",
                host=self.host.name,
                state="it was stopped on the host and may have run partly",
                remedy="check the host's load and disks, then run again",
            )
        if output.ok or not check:
            return
        lines = [line for line in output.stderr.splitlines() if line.strip()][-5:]
        if not lines and output.code in (126, 127):  # the shell's message may have been sent to /dev/null
            lines = ["a required program is missing or can't be executed there"]
        last_lines = " | ".join(lines)
        detail = f": {last_lines}" if lines else ""
        error = CommandFailed(
            f"{what} failed with exit code {output.code}{detail}",
            host=self.host.name,
            remedy="see the message above, fix the cause, then run again to resume",
        )
        error.code, error.last_lines = output.code, last_lines
        raise error


class _CountedInput:
    """An iterator that counts the bytes taken from it, and records when the first were."""

    def __init__(self, source: Iterator[bytes]) -> None:
        self._source = source
        self.has_started = False
        self.began = 0.0
        self.bytes = 0

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        if not self.has_started:
            self.has_started, self.began = True, time.time()
        piece = next(self._source)
        self.bytes += len(piece)
        return piece


class SudoPasswordRequired(AccessDenied):
    """sudo asks for a password, and none is configured."""


class _SudoRefusal(NamedTuple):
    """A pattern for sudo's output in lower case, and the texts of the error; they may contain ``{user}``."""

    pattern: str
    message: str
    remedy: str
    error_type: type[AccessDenied] = AccessDenied


# Messages of sudo 1.8 to 1.9 and of sudo-rs, in the C locale.
_SUDO_REFUSALS = (
    _SudoRefusal(
        r"incorrect password|sorry, try again|authentication failed|incorrect authentication|no password was provided",
        "sudo refused the password of {user}",
        "correct the secret behind ssh.sudo_password; it is {user}'s own password, not root's",
    ),
    _SudoRefusal(
        r"not in the sudoers|is not allowed to (run|execute)|may not run sudo|i'm afraid i can't do that",
        "{user} may not run commands as root with sudo",
        "on the host, as root: `(umask 337; echo '{user} ALL=(ALL) NOPASSWD: ALL' >> /etc/sudoers.d/etcd-flows)`; "
        "or log in as root",
    ),
    _SudoRefusal(
        r"must have a tty|no tty present",
        "sudo on the host insists on a terminal (requiretty)",
        "on the host, as root: `(umask 337; echo 'Defaults:{user} !requiretty' >> /etc/sudoers.d/etcd-flows)`",
    ),
    _SudoRefusal(
        r"password is required|authentication is required|terminal is required",
        "sudo requires a password for {user} and none is configured",
        "set ssh.sudo_password to a reference (env:NAME, file:/path), or give {user} NOPASSWD in /etc/sudoers.d",
        SudoPasswordRequired,
    ),
    _SudoRefusal(
        r"(env|sh|shell):.*sudo.*(no such file|not found)",
        "there is no sudo on the host",
        "install sudo, or log in as root (ssh.user: root)",
    ),
    _SudoRefusal(
        r"account .*(expired|locked|validation failure)|password has expired|account or password is expired",
        "sudo refused {user}: the account or its password has expired",
        "renew {user}'s password or account on the host (chage)",
    ),
)


def script_not_started_error(host: Host, code: int, stderr: str, *, sudo: bool, password: bool) -> HostError:
    """The error for a command line that ended before its script started."""
    user = host.ssh.user if host.connection == "ssh" else os.environ.get("USER") or f"#{os.geteuid()}"
    text = stderr.lower()
    detail = " | ".join(line for line in stderr.splitlines() if line.strip())[-500:] or "no message"
    refusal = next((refusal for refusal in _SUDO_REFUSALS if sudo and re.search(refusal.pattern, text)), None)
    lacks_head = code == EXIT_SCRIPT_INCOMPLETE and re.search(r"head: .*not found", text) is not None
    error_type: type[HostError] = AccessDenied
    if refusal:
        error_type, message = refusal.error_type, f"{refusal.message.format(user=user)} ({detail})"
        remedy = refusal.remedy.format(user=user)
    elif code in (EXIT_SCRIPT_INCOMPLETE, -1, 255) and not lacks_head:
        error_type, message = TransientHostError, "the script arrived incomplete"
        remedy = "run again; if it happens again see sshd's log on the host"
    elif sudo and "sudo" in text:
        message = f"sudo refused: {detail}"
        remedy = f"make sure that `sudo {'-v' if password else '-n true'}` works for {user}"
    else:
        error_type, message = CommandFailed, f"the host could not start a script (exit code {code}: {detail})"
        remedy = "the login shell must run commands, and coreutils (env, timeout, head) must be installed"
    return error_type(message, host=host.name, state="nothing was run on the host", remedy=remedy)
