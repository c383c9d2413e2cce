"""A shell on a host: run scripts, write files. Everything that etcd-flows runs on a host goes through this module.

    with open_shell(host) as shell:
        shell.run("systemctl daemon-reload")
        shell.write_files([FileWrite("/etc/etcd/etcd.env", content, 0o644)])

Scripts are POSIX sh, run with ``set -eu`` and ``umask 077``, and need nothing but coreutils on the host.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from tasks.config.cluster import Host
from tasks.errors import (
    AccessDenied,
    CommandFailed,
    CommandTimeout,
    HostError,
    TransientHostError,
    replace_control_chars,
)
from tasks.ssh import scripts
from tasks.ssh.errors import SshTarget, classify_ssh_error
from tasks.ssh.existing_etcd import existing_etcd_prelude
from tasks.ssh.pool import PooledConnection, close_all_connections, reserve_connection
from tasks.ssh.runner import LocalProcess, ProcessResult, RemoteProcess, run_process
from tasks.ssh.scripts import EXIT_SCRIPT_INCOMPLETE, FileWrite, build_write_files_script

__all__ = ["FileWrite", "ScriptOutput", "Shell", "close_all_connections", "open_shell"]

TIMEOUT_GRACE_SECONDS = 15.0  # seconds that this side waits longer than the host, which ends the command itself
_TIMED_OUT = (124, 137)  # exit codes of timeout(1) after SIGTERM and after SIGKILL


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
    """Allows commands only while a condition is met; :mod:`tasks.hosts.lock` has one for a held lock."""

    def wrap(self, script: str) -> str:
        """The script to run instead, which checks the condition first. If this method raises, nothing is run."""

    def judge(self, output: ScriptOutput) -> None:
        """Raise an error if the condition was not met."""


@contextlib.contextmanager
def open_shell(host: Host, guard: ScriptGuard | None = None) -> Iterator[Shell]:
    """A shell on a host. Cheap: the connection is opened when the first script runs, and stays in the pool afterwards.

    Args:
        guard: Condition for each script. To change the host, pass the guard of its lock.
    """
    yield Shell(host, guard)


class Shell:
    """Runs scripts on one host, one at a time.

    Args:
        connection: Used instead of the one in the pool.
    """

    def __init__(
        self, host: Host, guard: ScriptGuard | None = None, *, connection: PooledConnection | None = None
    ) -> None:
        self.host = host
        self.guard = guard
        self._connection = connection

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
                :data:`tasks.ssh.runner.MAX_OUTPUT_BYTES`.
        """
        with contextlib.nullcontext(self._connection) if self._connection else reserve_connection(self.host) as entry:
            guarded = self.guard.wrap(script) if self.guard else script
            output = self._run(entry, existing_etcd_prelude(self.host) + guarded, stdin, timeout)
        if self.guard:
            self.guard.judge(output)
        self._judge(output, timeout, check, what)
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
            CommandFailed: The destination is a directory, the owner does not exist, the disk is full.
            TransientHostError: Interrupted; the files written so far are complete, the others unchanged.
        """
        script = f"{before}{build_write_files_script(files) if files else ''}{after}"
        if script:
            self.run(script, stdin=[file.content for file in files], timeout=120, what="writing files")

    def _run(self, entry: PooledConnection, script: str, stdin: scripts.StdinData, timeout: float) -> ScriptOutput:
        sudo, reference = self._needs_sudo(), self.host.ssh.sudo_password
        password = entry.get_sudo_password(reference) if sudo and reference else None
        mark = scripts.new_script_marker()
        command = scripts.build_remote_command(mark, timeout, sudo=sudo, sudo_password=password is not None)
        started = time.monotonic()
        sent = _Counted(scripts.build_script_stdin(mark, script, stdin, password))
        result = self._send(entry, command, sent, timeout + TIMEOUT_GRACE_SECONDS)
        seconds, ended = time.monotonic() - started, time.time()
        stderr = replace_control_chars(result.stderr.decode(errors="replace"))
        stdout = scripts.extract_script_output(mark, result.stdout)
        if stdout is None:
            entry.sudo_password = None  # it may be wrong: resolve it again next time
            raise script_not_started_error(self.host, result.code, stderr, sudo=sudo, password=password is not None)
        entry.bytes_transferred += len(stdout)
        return ScriptOutput(result.code, stdout, stderr, seconds, sent.began, ended)

    def _needs_sudo(self) -> bool:
        if self.host.ssh.sudo == "none":
            return False
        return os.geteuid() != 0 if self.host.connection == "local" else self.host.ssh.user != "root"

    def _send(self, entry: PooledConnection, command: str, sent: _Counted, timeout: float) -> ProcessResult:
        try:
            if self.host.connection == "local":
                return run_process(LocalProcess(), command, sent, timeout)
            return self._session(entry, command, sent, timeout)
        except Exception as error:
            entry.disconnect()
            raise classify_ssh_error(error, self._target(), running=sent.begun) from error
        finally:
            entry.bytes_transferred += sent.bytes

    def _session(self, entry: PooledConnection, command: str, sent: _Counted, timeout: float) -> ProcessResult:
        import paramiko

        reused = entry.link is not None
        try:
            return run_process(RemoteProcess(entry.ensure_connected(self.host)), command, sent, timeout)
        except (paramiko.SSHException, OSError, EOFError):
            # A pooled connection may have dropped unnoticed. Nothing was sent, so one retry is safe.
            if sent.begun or not reused:
                raise
            entry.disconnect()
            return run_process(RemoteProcess(entry.ensure_connected(self.host)), command, sent, timeout)

    def _target(self) -> SshTarget:
        if self.host.connection == "local":
            return SshTarget(self.host.name, "local")
        from tasks.ssh.connection import build_ssh_login

        return build_ssh_login(self.host).target

    def _judge(self, output: ScriptOutput, timeout: float, check: bool, what: str) -> None:
        if output.code in _TIMED_OUT and output.seconds >= timeout:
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
        said = ": " + " | ".join(lines) if lines else ""
        raise CommandFailed(
            f"{what} failed with exit code {output.code}{said}",
            host=self.host.name,
            remedy="see the message above, fix the cause, then run again to resume",
        )


class _Counted:
    """An iterator that counts the bytes taken from it, and records when the first were."""

    def __init__(self, source: Iterator[bytes]) -> None:
        self._source = source
        self.begun = False
        self.began = 0.0
        self.bytes = 0

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        if not self.begun:
            self.begun, self.began = True, time.time()
        piece = next(self._source)
        self.bytes += len(piece)
        return piece


# Messages of sudo 1.8 to 1.9 and of sudo-rs, in the C locale.
_SUDO: tuple[tuple[str, str, str], ...] = (
    (
        r"incorrect password|sorry, try again|authentication failed|incorrect authentication|no password was provided",
        "sudo refused the password of {user}",
        "correct the secret behind ssh.sudo_password; it is {user}'s own password, not root's",
    ),
    (
        r"not in the sudoers|is not allowed to (run|execute)|may not run sudo|i'm afraid i can't do that",
        "{user} may not run commands as root with sudo",
        "on the host, as root: `(umask 337; echo '{user} ALL=(ALL) NOPASSWD: ALL' >> /etc/sudoers.d/etcd-flows)`; "
        "or log in as root",
    ),
    (
        r"must have a tty|no tty present",
        "sudo on the host insists on a terminal (requiretty)",
        "on the host, as root: `(umask 337; echo 'Defaults:{user} !requiretty' >> /etc/sudoers.d/etcd-flows)`",
    ),
    (
        r"password is required|authentication is required|terminal is required",
        "sudo requires a password for {user} and none is configured",
        "set ssh.sudo_password to a reference (env:NAME, file:/path), or give {user} NOPASSWD in /etc/sudoers.d",
    ),
    (
        r"(env|sh|shell):.*sudo.*(no such file|not found)",
        "there is no sudo on the host",
        "install sudo, or log in as root (ssh.user: root)",
    ),
    (
        r"account .*(expired|locked|validation failure)|password has expired|account or password is expired",
        "sudo refused {user}: the account or its password has expired",
        "renew {user}'s password or account on the host (chage)",
    ),
)


def script_not_started_error(host: Host, code: int, stderr: str, *, sudo: bool, password: bool) -> HostError:
    """The error for a command line that ended before its script started."""
    user = host.ssh.user if host.connection == "ssh" else os.environ.get("USER") or f"#{os.geteuid()}"
    text = stderr.lower()
    said = " | ".join(line for line in stderr.splitlines() if line.strip())[-500:] or "no message"
    known = next((row for row in _SUDO if sudo and re.search(row[0], text)), None)
    kind: type[HostError] = AccessDenied
    if known:
        message, remedy = f"{known[1].format(user=user)} ({said})", known[2].format(user=user)
    elif code in (EXIT_SCRIPT_INCOMPLETE, -1, 255):
        kind, message = TransientHostError, "the script arrived incomplete"
        remedy = "run again; if it happens again see sshd's log on the host"
    elif sudo and "sudo" in text:
        message = f"sudo refused: {said}"
        remedy = f"make sure that `sudo {'-v' if password else '-n true'}` works for {user}"
    else:
        kind, message = CommandFailed, f"the host could not start a script (exit code {code}: {said})"
        remedy = "the login shell must run commands, and coreutils (env, timeout, head) must be installed"
    return kind(message, host=host.name, state="nothing was run on the host", remedy=remedy)
