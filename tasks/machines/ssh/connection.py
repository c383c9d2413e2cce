"""SSH connections with Fabric that verify the host's key.

The cluster file is the only source of settings: ~/.ssh/config and Fabric's and invoke's own configuration files are not
read. Jump hosts are Fabric gateways, verified like any other host. For ``ssh.alias``, see
:mod:`tasks.machines.ssh.openssh`.
"""

import codecs
import contextlib
import math
import os
import shlex
import socket
import struct
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import fabric
import paramiko

from tasks.base.backoff import make_backoff
from tasks.base.config.cluster import Host, JumpHost, SshSettings, bracket_ipv6
from tasks.base.config.secrets import SecretRef, resolve_secret
from tasks.base.config.ssh_public_key import SshPublicKey, parse_ssh_public_key
from tasks.errors import AccessDenied, HostUnreachable, InputError
from tasks.machines.ssh import host_keys
from tasks.machines.ssh.errors import SshTarget, classify_ssh_error
from tasks.machines.ssh.runner import RemoteProcess

# Python loads this codec with the first host name. If two threads do that at the same time, one may fail with "unknown
# encoding: idna" (seen once, with 3.11.2; aws/aws-cli#4073).
"".encode("idna")

SSH_KEEPALIVE_SECONDS = 15  # seconds; also keeps NAT entries alive
#: Unacknowledged data for this long means that the connection is dead (tcp(7), TCP_USER_TIMEOUT).
TCP_USER_TIMEOUT_MS = 30_000
JUMP_HOST_PREFIX = "the jump host "  # prefix of its address in messages; the errors are about the host behind it
#: sshd frees a session only shortly after its channel has closed.
_retry_session = make_backoff(paramiko.ChannelException, attempts=7, first_wait=0.05)
#: ``tcpi_min_rtt`` of ``struct tcp_info`` in linux/tcp.h, in microseconds.
_TCP_MIN_ROUND_TRIP = struct.Struct("=148xI")


@dataclass(frozen=True)
class SshLogin:
    """One hop on the way to a host; ``ssh`` has the settings that all hops share."""

    host: str
    ssh: SshSettings
    hop: SshSettings | JumpHost
    role: str = ""  # prefix of the address in messages

    @property
    def target(self) -> SshTarget:
        """The host and login, for messages."""
        methods = []
        if self.hop.key:
            methods.append(f"key {self.hop.key}")
        if self.ssh.agent:
            methods.append("agent" if self.hop.key else "agent and default keys")
        if self.hop.password:
            methods.append("password")
        endpoint = f"{self.role}{bracket_ipv6(self.hop.address)}:{self.hop.port}"
        return SshTarget(self.host, endpoint, self.hop.user, tuple(methods))

    @property
    def trust(self) -> host_keys.HostKeyTrust:
        """How to verify the host key of this hop."""
        hop, accept_new = self.hop, self.ssh.host_keys == "accept-new"
        return host_keys.HostKeyTrust(
            self.host, hop.address, hop.port, hop.host_key, self.ssh.known_hosts, accept_new, self.role
        )

    @property
    def jump_login(self) -> SshLogin | None:
        """The jump host before this hop, if there is one."""
        return SshLogin(self.host, self.ssh, self.hop.jump, JUMP_HOST_PREFIX) if self.hop.jump else None


def build_ssh_login(host: Host) -> SshLogin:
    """Return the login for the last hop to a host; :attr:`SshLogin.jump_login` leads to the earlier ones."""
    return SshLogin(host.name, host.ssh, host.ssh)


def read_ssh_private_key(
    path: Path, passphrase: SecretRef | None, host: str, *, use_agent: bool = False
) -> paramiko.PKey | None:
    """Read a private key; the passphrase is resolved only if the file is encrypted.

    Returns:
        None with ``use_agent``, if the key needs a passphrase that is not given, and the agent has it.

    Raises:
        InputError: The file is missing, unreadable, open to other users or not a key, or the passphrase is missing or
            wrong.
    """

    def refuse(reason: str, remedy: str, cause: BaseException) -> NoReturn:
        raise InputError(
            f"the SSH key {path} {reason}", host=host, state="no connection was opened", remedy=remedy
        ) from cause

    try:
        _check_key_file(path, host)
        return paramiko.PKey.from_path(path)
    except FileNotFoundError as error:
        refuse("does not exist", "set ssh.key to the private key's file", error)
    except OSError as error:
        refuse(f"cannot be read: {error.strerror}", "make it readable for the user that runs this", error)
    except (TypeError, paramiko.PasswordRequiredException) as error:
        if passphrase is None and use_agent and _is_in_agent(path):
            return None
        if passphrase is None:
            remedy = f"set ssh.key_passphrase to a reference, or use the agent: ssh-add {shlex.quote(str(path))}"
            refuse("is protected by a passphrase", remedy, error)
    except (ValueError, paramiko.SSHException, paramiko.pkey.UnknownKeyType) as error:
        refuse(f"is not a usable private key ({type(error).__name__})", "give an OpenSSH or PEM private key", error)
    try:
        return paramiko.PKey.from_path(path, resolve_secret(passphrase).reveal().encode())
    except (TypeError, ValueError, paramiko.SSHException) as error:
        # the error's text is not in the message: it could reveal details of the passphrase
        raise InputError(
            f"the passphrase {passphrase} does not open the SSH key {path}",
            host=host,
            state="no connection was opened",
            remedy="correct the secret behind ssh.key_passphrase",
        ) from error


def _check_key_file(path: Path, host: str) -> None:
    """Apply the rules that ssh has, too."""
    file_status, quoted = path.stat(), shlex.quote(str(path))
    refusal = partial(InputError, host=host, state="no connection was opened")
    if file_status.st_uid == os.geteuid() and file_status.st_mode & 0o077:
        remedy = f"chmod 600 {quoted}; if others may have read it, replace the key"
        raise refusal(f"other users can access the SSH key {path}", remedy=remedy)
    if path.read_bytes().startswith(codecs.BOM_UTF8):
        remedy = f"save it as UTF-8 without BOM: sed -i '1s/^[^-]*//' {quoted}"
        raise refusal(f"the SSH key {path} starts with a byte order mark, which ssh does not allow", remedy=remedy)


def _is_in_agent(path: Path) -> bool:
    """Whether the agent has this key; without its ``.pub`` file to compare, whether it has any."""
    with contextlib.closing(paramiko.Agent()) as agent:
        blobs = [key.blob for key in agent.get_keys()]
    try:
        return parse_ssh_public_key(Path(f"{path}.pub").read_text("utf-8-sig")).blob in blobs
    except OSError, ValueError:
        return bool(blobs)


class VerifyingHostKeyPolicy(paramiko.MissingHostKeyPolicy):  # type: ignore[misc]
    """Verifies every host key: paramiko's own list of keys is kept empty, so that it always asks this policy."""

    def __init__(self, trust: host_keys.HostKeyTrust) -> None:
        self._trust = trust

    def missing_host_key(self, client: Any, hostname: str, key: Any) -> None:
        """Called by paramiko before anything is sent to the host."""
        presented_key = SshPublicKey(key.get_name(), key.asbytes())
        host_keys.check_host_key_size(self._trust, presented_key, key.get_bits())
        host_keys.verify_host_key(self._trust, presented_key)


class _SharedTransport(paramiko.Transport):  # type: ignore[misc]
    """A transport on which several threads open channels at the same time."""

    def get_exception(self) -> Any:
        """Keep a refusal: paramiko has one place for it, and a second thread that was refused would find no reason."""
        error = self.saved_exception
        return error if isinstance(error, paramiko.ChannelException) and self.active else super().get_exception()


class VerifiedConnection(fabric.Connection):  # type: ignore[misc]
    """A Fabric connection that verifies the host's key, has a timeout for every wait and raises clear errors."""

    def __init__(self, login: SshLogin) -> None:
        self._set(login=login)
        super().__init__(
            host=login.hop.address,
            user=login.hop.user,
            port=login.hop.port,
            config=fabric.Config(lazy=True, overrides={"load_ssh_configs": False}),  # reads no configuration files
            gateway=VerifiedConnection(login.jump_login) if login.jump_login else False,
            connect_timeout=max(1, math.ceil(login.ssh.connect_timeout)),
        )
        self.client.set_missing_host_key_policy(VerifyingHostKeyPolicy(login.trust))

    @property
    def is_alive(self) -> bool:
        """Whether the connection and its jump hosts are up, as far as is known."""
        return bool(self.transport and self.transport.is_active() and (not self.gateway or self.gateway.is_alive))

    def read_min_round_trip(self) -> float | None:
        """Seconds of the shortest round trip so far, as the kernel has measured it; None behind a jump host."""
        if not isinstance(self.transport.sock, socket.socket):
            return None
        with contextlib.suppress(OSError, struct.error):  # closed meanwhile, or a kernel that does not report it
            report = self.transport.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_MIN_ROUND_TRIP.size)
            return int(_TCP_MIN_ROUND_TRIP.unpack(report)[0]) / 1e6
        return None

    def open(self) -> None:
        """Connect, verify the host's key, log in.

        Raises:
            HostUnreachable: No connection; worth a retry.
            AccessDenied: The host's key or our login was refused.
            InputError: A key file or a secret can't be used.
        """
        if self.is_connected:
            return
        try:
            self.connect_kwargs = self._credentials()
            super().open()
            self.transport.set_keepalive(SSH_KEEPALIVE_SECONDS)
            _acknowledge_now(self.transport.sock)
        except Exception as error:
            with contextlib.suppress(Exception):
                self.client.close()  # paramiko leaves its thread and socket open
            raise classify_ssh_error(error, self.login.target) from error

    def _credentials(self) -> dict[str, Any]:
        ssh, hop = self.login.ssh, self.login.hop
        timeout = max(1.0, ssh.connect_timeout)
        trusted_keys = host_keys.load_known_host_keys(self.login.trust).trusted

        def create_transport(sock: Any, **options: Any) -> paramiko.Transport:
            _set_tcp_options(sock)
            new_transport = _SharedTransport(sock, **options)
            security = new_transport.get_security_options()
            security.key_types = host_keys.order_host_key_algorithms(security.key_types, trusted_keys)
            # AES-GCM first if both support it: half the CPU time of AES-CTR with its separate checksum. Stable sort.
            security.ciphers = sorted(security.ciphers, key=lambda name: "gcm" not in name)
            return new_transport

        key = hop.key and read_ssh_private_key(hop.key, ssh.key_passphrase, self.login.host, use_agent=ssh.agent)
        return {
            "pkey": key,
            "password": resolve_secret(hop.password).reveal() if hop.password else None,
            "allow_agent": ssh.agent,
            "look_for_keys": ssh.agent and hop.key is None,
            # slightly less than the connection timeout, whose error message is less clear
            "banner_timeout": timeout - 0.5,
            "auth_timeout": max(timeout, 20.0),  # PAM delays after a wrong password, slow name services
            "channel_timeout": timeout,
            "transport_factory": create_transport,
        }

    def open_gateway(self) -> paramiko.Channel:
        """Open a channel through the jump host; raises the same errors as :meth:`forward`."""
        self.gateway.open()
        return self.gateway.forward(self.host, int(self.port))

    def forward(self, address: str, port: int) -> paramiko.Channel:
        """Open a channel from the connected host to a port that it can reach.

        Raises:
            HostUnreachable: Nothing responds at that port, or this connection has ended.
            AccessDenied: sshd does not allow forwarding.
        """
        error_type: type[HostUnreachable | AccessDenied] = HostUnreachable
        try:
            destination, origin = (address, port), ("127.0.0.1", 0)
            return self.transport.open_channel(
                "direct-tcpip", destination, origin, timeout=self.login.ssh.connect_timeout
            )
        except paramiko.ChannelException as error:
            reason, remedy = error.text, "check that something listens there, and that no firewall blocks it"
            if error.code == 1:  # SSH_OPEN_ADMINISTRATIVELY_PROHIBITED (RFC 4254, 5.1)
                error_type, remedy = AccessDenied, "set AllowTcpForwarding yes (or PermitOpen) in its sshd_config"
        except (paramiko.SSHException, OSError, EOFError) as error:
            reason, remedy = str(error), "run again; if it fails again, check the network and sshd on the host"
            if not isinstance(error, paramiko.SSHException):
                self.transport.close()  # the socket is broken, which paramiko's thread may not have noticed yet
        raise error_type(
            f"{self.login.target.endpoint} does not forward connections to {bracket_ipv6(address)}:{port} ({reason})",
            host=self.login.host,
            state="nothing was run on the host",
            remedy=remedy,
        )

    def check_forwarding(self, address: str, port: int) -> None:
        """Make sure that a port can be reached from the host now; raises the same errors as :meth:`forward`."""
        with contextlib.suppress(OSError, EOFError):
            self.forward(address, port).close()

    def create_process(self) -> RemoteProcess:
        """Return a command that is not started yet; raises the same errors as :meth:`create_session`."""
        return RemoteProcess(self.create_session())

    def create_session(self) -> paramiko.Channel:
        """Open a session on the connection; nothing runs on the host yet.

        Raises:
            SSHException: The host allows no further session now, or the connection has ended.
        """
        return _retry_session(super().create_session)

    def close(self) -> None:
        """Close this connection and those to its jump hosts."""
        with contextlib.suppress(Exception):
            super().close()
        with contextlib.suppress(Exception):
            self.client.close()
        if self.gateway:
            self.gateway.close()


def read_verified_host_keys(login: SshLogin) -> list[str]:
    """Log in, and return the public keys that the host and then each of its jump hosts have presented.

    Raises:
        HostError, InputError: See :meth:`VerifiedConnection.open`.
    """
    with contextlib.closing(VerifiedConnection(login)) as connection:
        connection.open()
        keys, hop = list[str](), connection
        while hop:
            key = hop.transport.get_remote_server_key()
            keys.append(SshPublicKey(key.get_name(), key.asbytes()).line)
            hop = hop.gateway
        return keys


def _set_tcp_options(sock: Any) -> None:
    if isinstance(sock, socket.socket):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_USER_TIMEOUT_MS)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _acknowledge_now(sock: Any) -> None:
    """After a login, sshd sends nothing until its last message is acknowledged, which Linux delays by 40 ms."""
    if isinstance(sock, socket.socket):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
