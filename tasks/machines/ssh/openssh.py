"""SSH connections that OpenSSH's own program makes, for hosts with ``ssh.alias``.

It reads the user's SSH configuration, so it can do all that paramiko can't: ProxyCommand, host certificates, Kerberos,
hardware tokens. One ``ssh`` process logs in, and stays as the master of the connection; each command is a further
process that uses its socket (ssh_config(5), ControlMaster).
"""

import contextlib
import functools
import math
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
from collections.abc import Mapping
from pathlib import Path

from tasks.base.config.cluster import SshSettings, bracket_ipv6
from tasks.base.polling import poll_for
from tasks.errors import AccessDenied, EtcdFlowsError, HostUnreachable, InputError
from tasks.machines.ssh.errors import NOTHING_RUN_STATE, ConnectionLost
from tasks.machines.ssh.runner import RESPONSE_SECONDS

#: Replace the user's settings in each login: nobody answers questions, and the host gets no access to this machine.
_LOGIN_OPTIONS = {
    "BatchMode": "yes",
    "ClearAllForwardings": "yes",
    "ControlPersist": "no",
    "ForwardAgent": "no",
    "ForwardX11": "no",
    "LogLevel": "INFO",
    "NoHostAuthenticationForLocalhost": "no",
    "PermitLocalCommand": "no",
    "RemoteCommand": "none",
    "RequestTTY": "no",
    "ServerAliveCountMax": "2",
    "ServerAliveInterval": "15",
    "Tunnel": "no",
    "UpdateHostKeys": "no",
}
#: What ssh prints if a host's key is unknown, changed or revoked.
HOST_KEY_REFUSAL = "Host key verification failed"
#: Seconds for a login once the host has responded: slow name services, or a token that has to be touched.
AUTHENTICATION_SECONDS = 30.0
_LOGIN_REFUSAL = re.compile(r"Permission denied \(|Too many authentication failures")
_CONFIG_REFUSAL = re.compile(r"Bad owner or permissions|bad configuration options")
_EXIT_SSH_FAILED = 255
_LOG_TAIL_BYTES = 4096

# ssh does not notice that this process has ended, as by `kill -9`. The subshell does, since its pipe is closed then.
_RUN_UNTIL_INPUT_ENDS = """
directory=$1
shift
exec 3<&0
(read -r _ <&3; rm -rf -- "$directory"; kill 0) &
exec "$@" </dev/null 3<&-
"""


def format_ssh_options(options: Mapping[str, str]) -> list[str]:
    """Return the arguments that set these options of ssh_config(5)."""
    return [f"-o{name}={value}" for name, value in options.items()]


def format_ssh_path(path: Path) -> str:
    """Return a path as the value of an option, in which spaces and ``%`` have a meaning."""
    return '"' + str(path).replace("%", "%%") + '"'


def run_openssh(*words: str, timeout: float = AUTHENTICATION_SECONDS) -> subprocess.CompletedProcess[str]:
    """Run a program of OpenSSH without a terminal; after ``timeout`` seconds it is ended, and counts as failed."""
    # Not a pipe, whose end would be waited for: a ProxyCommand may keep it open.
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        try:
            result = subprocess.run(  # noqa: S603 - a fixed program
                words,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                errors="replace",
                timeout=timeout,
                start_new_session=True,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(words, _EXIT_SSH_FAILED, "", f"no response within {timeout:g} s")
        log.seek(0)
        return subprocess.CompletedProcess(words, result.returncode, result.stdout, log.read())


@functools.cache
def _if_supported(name: str, value: str) -> dict[str, str]:
    """Return an option, or none if ssh is too old for it. ``IgnoreUnknown`` would replace the user's own list."""
    is_supported = run_openssh("ssh", "-G", "-F", os.devnull, f"-o{name}={value}", "host").returncode == 0
    return {name: value} if is_supported else {}


def build_login_options() -> dict[str, str]:
    """Return the options that replace the user's settings in each login."""
    return _LOGIN_OPTIONS | _if_supported("ForkAfterAuthentication", "no")


class OpenSshConnection:
    """A connection to one host, with the methods of :class:`tasks.machines.ssh.connection.VerifiedConnection`."""

    _directory: Path  # private; has the sockets and ssh's messages
    _control_socket: Path

    def __init__(self, host: str, ssh: SshSettings) -> None:
        self._host, self._ssh = host, ssh
        self._destination = ["-l", ssh.user, "--", str(ssh.alias)]
        self._master: subprocess.Popen[bytes] | None = None
        self._is_borrowed = False  # whether the connection is one that the user has opened
        self._forwarded_sockets: dict[str, Path] = {}  # by ADDRESS:PORT
        self._forwarding_lock = threading.Lock()

    @property
    def is_alive(self) -> bool:
        """Whether the connection is up, as far as is known."""
        if self._master is None:
            return False
        return self.run_client("-Ocheck").returncode == 0 if self._is_borrowed else self._master.poll() is None

    def read_min_round_trip(self) -> float | None:
        """Always None: only ssh has the socket."""
        return None

    def open(self) -> None:
        """Connect, verify the host's key, log in.

        Raises:
            HostUnreachable: No connection; worth a retry.
            AccessDenied: The host's key or our login was refused.
            InputError: ssh is not installed, or refuses its configuration.
        """
        if shutil.which("ssh") is None:
            raise InputError(
                "ssh.alias needs the program ssh, which is not installed on this machine",
                host=self._host,
                state=NOTHING_RUN_STATE,
                remedy="install OpenSSH's client (openssh-client or openssh-clients)",
            )
        self._directory = Path(tempfile.mkdtemp(prefix="etcd-flows-"))
        self._control_socket = self._directory / "s"
        try:
            self._log_in()
        except BaseException:
            self.close()
            raise

    def _log_in(self) -> None:
        command = ["ssh", "-N", *format_ssh_options(self._build_master_options()), *self._destination]
        with (self._directory / "log").open("ab") as log:
            self._master = subprocess.Popen(  # noqa: S603 - a fixed program
                ["/bin/sh", "-c", _RUN_UNTIL_INPUT_ENDS, "etcd-flows", str(self._directory), *command],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,
            )
        for _ in poll_for(self._ssh.connect_timeout + AUTHENTICATION_SECONDS, interval=0.01):
            if self._control_socket.exists():  # ssh creates it after the login
                return
            if self._master.poll() is not None:
                break
        messages = self._read_log()
        if not (_LOGIN_REFUSAL.search(messages) and self._borrow_users_connection()):
            raise self._login_error(messages)

    def _build_master_options(self) -> dict[str, str]:
        options = build_login_options() | {
            "ControlMaster": "yes",
            "ControlPath": format_ssh_path(self._control_socket),
            "ConnectTimeout": str(math.ceil(self._ssh.connect_timeout)),
            "StrictHostKeyChecking": "accept-new" if self._ssh.host_keys == "accept-new" else "yes",
        }
        if self._ssh.host_key:
            known_hosts = self._directory / "known_hosts"
            known_hosts.write_text(f"* {self._ssh.host_key}\n")
            options |= {
                "UserKnownHostsFile": format_ssh_path(known_hosts),
                "GlobalKnownHostsFile": os.devnull,
                "CheckHostIP": "no",
                "StrictHostKeyChecking": "yes",
                "VerifyHostKeyDNS": "no",
            }
            options |= _if_supported("KnownHostsCommand", "none")
        return options

    def _borrow_users_connection(self) -> bool:
        """Use a master that the user has started, as for a login with a second factor; false if there is none."""
        configured = re.search(r"^controlpath (.+)$", run_openssh("ssh", "-G", "-N", *self._destination).stdout, re.M)
        if configured:
            self._control_socket, self._is_borrowed = Path(configured[1]), True
        return self._is_borrowed and self.is_alive

    def _read_log(self, start: int = 0) -> str:
        with (self._directory / "log").open("rb") as log:
            log.seek(max(start, os.fstat(log.fileno()).st_size - _LOG_TAIL_BYTES))
            return log.read().decode(errors="replace")

    def _login_error(self, messages: str) -> EtcdFlowsError:
        login = shlex.join(["ssh", "-l", self._ssh.user, str(self._ssh.alias)])
        reason = " ".join([line.strip() for line in messages.splitlines() if line.strip()][-3:]) or "no response"
        error_type: type[EtcdFlowsError] = AccessDenied
        remedy = f"make `{login} true` work for the user that runs this, then run again"
        if HOST_KEY_REFUSAL in messages and self._ssh.host_key:
            fingerprint = re.search(r"SHA256:[\w+/]+", messages)
            received_key = fingerprint[0] if fingerprint else "another"
            reason = f"the host key is not the one in ssh.host_key: received {received_key}"
            remedy = (
                "compare the fingerprint with `ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub` on the host's "
                "console; if the host was reinstalled, set ssh.host_key to the content of that file"
            )
        elif HOST_KEY_REFUSAL in messages:
            remedy = (
                f"`{login} true` shows the host's fingerprint and what to do; compare it on the host's console. If ssh "
                "is configured not to remember host keys, set ssh.host_key"
            )
        elif _LOGIN_REFUSAL.search(messages):
            remedy = (
                f"make `{login} -o BatchMode=yes true` work for the user that runs this: add a key with a passphrase "
                "to the agent (ssh-add), or replace a password with a key (ssh-copy-id)"
            )
        elif _CONFIG_REFUSAL.search(messages):
            error_type = InputError
        elif "timed out" in reason:
            error_type = HostUnreachable
            remedy += (
                f"; if it works, but takes more than {self._ssh.connect_timeout:g} s, raise ssh.connect_timeout (for "
                "init: ConnectTimeout in ~/.ssh/config)"
            )
        elif "Unable to negotiate" not in messages:
            error_type = HostUnreachable
        return error_type(f"`{login}` failed: {reason}", host=self._host, state=NOTHING_RUN_STATE, remedy=remedy)

    def build_client_command(self, *options: str, command: str = "") -> list[str]:
        """Return the arguments of an ssh that uses this connection, and never makes another one."""
        settings = format_ssh_options({"ControlPath": format_ssh_path(self._control_socket), "ProxyCommand": "false"})
        return ["ssh", "-F", os.devnull, "-T", *settings, *options, "--", "host", *([command] if command else [])]

    def run_client(
        self, *options: str, command: str = "", timeout: float = RESPONSE_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Run an ssh that uses this connection, without input, for at most ``timeout`` seconds."""
        return run_openssh(*self.build_client_command(*options, command=command), timeout=timeout)

    def create_process(self) -> OpenSshProcess:
        """Return a command that is not started yet."""
        return OpenSshProcess(self)

    def forward(self, address: str, port: int) -> socket.socket:
        """Connect from the host to a port that it can reach.

        If nothing responds there, or sshd does not allow forwarding, the stream ends immediately.

        Raises:
            HostUnreachable: This connection has ended.
        """
        endpoint = f"{bracket_ipv6(address)}:{port}"
        with self._forwarding_lock:
            if endpoint not in self._forwarded_sockets:
                path = self._directory / f"f{len(self._forwarded_sockets)}"
                self._request_forwarding(endpoint, "-Oforward", "-L", f"{path}:{endpoint}")
                self._forwarded_sockets[endpoint] = path
        stream = socket.socket(socket.AF_UNIX)
        try:
            stream.connect(str(self._forwarded_sockets[endpoint]))
        except OSError as error:
            stream.close()
            raise self._forwarding_error(endpoint, "the connection has ended") from error
        return stream

    def check_forwarding(self, address: str, port: int) -> None:
        """Make sure that a port can be reached from the host now.

        Raises:
            HostUnreachable: Nothing responds at that port, or this connection has ended.
            AccessDenied: sshd does not allow forwarding.
        """
        # Only -W reports a refusal: a forwarded socket accepts each client, and then closes its connection.
        endpoint = f"{bracket_ipv6(address)}:{port}"
        self._request_forwarding(endpoint, "-W", endpoint)

    def _request_forwarding(self, endpoint: str, *options: str) -> None:
        log_size = (self._directory / "log").stat().st_size
        result = self.run_client(*options, timeout=self._ssh.connect_timeout)
        if result.returncode:
            reasons = re.findall(r"open failed: ([^\r\n]+)", self._read_log(log_size)) or [result.stderr.strip()]
            raise self._forwarding_error(endpoint, reasons[-1])

    def _forwarding_error(self, endpoint: str, reason: str) -> EtcdFlowsError:
        message = f"{self._ssh.alias} does not forward connections to {endpoint} ({reason})"
        if "administratively prohibited" in reason:
            remedy = "set AllowTcpForwarding yes (or PermitOpen) in its sshd_config"
            return AccessDenied(message, host=self._host, state=NOTHING_RUN_STATE, remedy=remedy)
        remedy = "check that something listens there, and that no firewall blocks it"
        return HostUnreachable(message, host=self._host, state=NOTHING_RUN_STATE, remedy=remedy)

    def close(self) -> None:
        """End ssh and what it has started; a connection of the user stays open."""
        master, self._master = self._master, None
        if master is None:
            return
        if self._is_borrowed:
            for endpoint, path in self._forwarded_sockets.items():
                self.run_client("-Ocancel", "-L", f"{path}:{endpoint}")
        with master, contextlib.suppress(ProcessLookupError):
            os.killpg(master.pid, signal.SIGTERM)
            master.kill()  # it does not end while its socket's buffer is full
        shutil.rmtree(self._directory, ignore_errors=True)


class OpenSshProcess:
    """A command on a host; see :class:`tasks.machines.ssh.runner.Process`."""

    def __init__(self, connection: OpenSshConnection) -> None:
        self._connection = connection
        self._client: subprocess.Popen[bytes] | None = None
        # Not pipes: the master gets the other ends, and a read from a pipe could not be interrupted while it hangs.
        self._streams, self._client_streams = zip(*(socket.socketpair() for _ in range(3)), strict=True)
        self._stdin, self._stdout, self._stderr = self._streams

    def start(self, command: str) -> None:
        """Start a command line for the login shell."""
        stdin, stdout, stderr = (stream.fileno() for stream in self._client_streams)
        arguments = self._connection.build_client_command(command=command)
        self._client = subprocess.Popen(arguments, stdin=stdin, stdout=stdout, stderr=stderr, start_new_session=True)  # noqa: S603 - a fixed program
        for stream in self._client_streams:
            stream.close()

    def read(self, size: int) -> bytes:
        """Read at most this many bytes of standard output; none at its end."""
        return bytes(self._stdout.recv(size))

    def read_error(self, size: int) -> bytes:
        """As :meth:`read`, for standard error."""
        return bytes(self._stderr.recv(size))

    def write(self, data: bytes) -> None:
        """Write all of the data to standard input."""
        self._stdin.sendall(data)

    def end_input(self) -> None:
        """Close standard input."""
        self._stdin.shutdown(socket.SHUT_WR)

    def ended(self) -> bool:
        """Whether the command has ended."""
        return self._client is not None and self._client.poll() is not None

    def wait(self) -> int:
        """Wait until the command has ended; returns its exit status.

        Raises:
            ConnectionLost: The connection has ended first.
        """
        code = self._client.wait() if self._client else _EXIT_SSH_FAILED
        if code == _EXIT_SSH_FAILED:
            for _ in poll_for(1.0, interval=0.01):  # the master ends slightly after its clients
                if not self._connection.is_alive:
                    raise ConnectionLost("ssh has ended")
        return code

    def responds(self) -> bool:
        """See :meth:`tasks.machines.ssh.runner.RemoteProcess.responds`."""
        ended = self.ended()
        result = self._connection.run_client(command="true")
        has_responded = result.returncode != _EXIT_SSH_FAILED or "refused by peer" in result.stderr
        return has_responded and (ended or not self.ended())

    def kill(self) -> None:
        """End the session, and interrupt all threads that read or write."""
        if self._client:
            self._client.kill()
        for stream in self._streams:
            with contextlib.suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the streams, and reap the process."""
        self.kill()
        for stream in (*self._streams, *self._client_streams):
            stream.close()
        if self._client:
            self._client.wait()
