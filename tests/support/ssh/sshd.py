"""A real sshd on loopback with its own keys, run as the current user."""

import atexit
import contextlib
import functools
import os
import pwd
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

from tasks.base.config.cluster import Host, HostPaths, JumpHost, SshSettings
from tests.support.ports import free_port

USER = pwd.getpwuid(os.getuid()).pw_name
BINARY = shutil.which("sshd", path=f"{os.environ.get('PATH', '')}:/usr/sbin") or ""


def generate_key(path: Path, kind: str = "ed25519", passphrase: str = "") -> Path:
    """Create an SSH key pair, and return the path of the private key."""
    subprocess.run(["ssh-keygen", "-q", "-t", kind, "-N", passphrase, "-f", str(path)], check=True)
    return path


@functools.cache
def rsa_keys() -> Path:
    """Return a directory with an RSA host key, created once per process because that takes seconds."""
    directory = Path(tempfile.mkdtemp(prefix="etcd-flows-test-keys-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    generate_key(directory / "host_rsa", "rsa")
    return directory


def _send_signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@dataclass
class Sshd:
    """An sshd whose keys, configuration and log are in ``directory``; ``options`` are lines of sshd_config."""

    directory: Path
    address: str = "127.0.0.1"
    options: tuple[str, ...] = ()
    key_types: tuple[str, ...] = ("ed25519", "rsa")
    port: int = 0
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        self.directory.mkdir(exist_ok=True)
        self.port = self.port or free_port(self.address)
        for kind in self.key_types:
            if kind == "rsa":  # takes seconds, so all servers of a test run share one RSA key
                for name in ("host_rsa", "host_rsa.pub"):
                    shutil.copy(rsa_keys() / name, self.directory / name)
            else:
                generate_key(self.directory / f"host_{kind}", kind)
        generate_key(self.directory / "login")
        shutil.copy(self.directory / "login.pub", self.directory / "authorized")

    @property
    def known_hosts_name(self) -> str:
        """The server's name in a known_hosts file."""
        return f"[{self.address}]:{self.port}"

    def public_key(self, kind: str = "ed25519") -> str:
        """Return the public host key of this type."""
        return " ".join((self.directory / f"host_{kind}.pub").read_text().split()[:2])

    def write_known_hosts(self, *kinds: str) -> Path:
        """Write a known_hosts file with the host keys of these types, by default all, and return its path."""
        path = self.directory / "known_hosts"
        path.write_text(
            "".join(f"{self.known_hosts_name} {self.public_key(kind)}\n" for kind in kinds or self.key_types)
        )
        return path

    def start(self) -> Sshd:
        """Start the server, and wait until it listens."""
        if os.getuid() == 0:
            Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
        config = self.directory / "sshd_config"
        keys = "".join(f"HostKey {self.directory}/host_{kind}\n" for kind in self.key_types)
        config.write_text(
            f"Port {self.port}\nListenAddress {self.address}\n{keys}PidFile none\nUsePAM no\nStrictModes no\n"
            f"AuthorizedKeysFile {self.directory}/authorized\nPasswordAuthentication no\nPermitRootLogin yes\n"
            "KbdInteractiveAuthentication no\nMaxStartups 100\nLogLevel VERBOSE\n" + "\n".join(self.options) + "\n"
        )
        self.process = subprocess.Popen([BINARY, "-D", "-f", str(config), "-E", str(self.directory / "log")])
        until = time.monotonic() + 60
        while time.monotonic() < until:
            if self.is_listening():
                return self
            time.sleep(0.02)
        raise RuntimeError((self.directory / "log").read_text())

    def is_listening(self) -> bool:
        """Return whether the port accepts connections."""
        try:
            socket.create_connection((self.address, self.port), 1).close()
        except OSError:
            return False
        return True

    def children(self) -> list[int]:
        """Return the process ids of all descendants of the listener."""
        assert self.process
        pids: list[int] = []
        frontier = [self.process.pid]
        while frontier:
            parent = frontier.pop()
            try:
                kids = [int(kid) for kid in Path(f"/proc/{parent}/task/{parent}/children").read_text().split()]
            except OSError:
                continue
            pids += kids
            frontier += kids
        return pids

    def sessions(self) -> list[int]:
        """Return the process ids of the server's side of all connections, without the commands that they run."""
        pids = []
        for pid in self.children():
            with contextlib.suppress(OSError):
                if Path(f"/proc/{pid}/comm").read_text().startswith("sshd"):
                    pids.append(pid)
        return pids

    def kill_sessions(self, signal_number: int = signal.SIGKILL) -> None:
        """Kill (or freeze) the server's side of all connections."""
        _send_signal(self.sessions(), signal_number)

    def kill_sessions_command(self, signal_number: int = signal.SIGKILL) -> str:
        """Return a shell command that acts like :meth:`kill_sessions`, for use at an exact point of a script."""
        return f"kill -{int(signal_number)} {' '.join(map(str, self.sessions()))} || true"

    def stop(self) -> None:
        """Stop the server as a power cut would: no connection survives, and no new one is accepted."""
        if self.process is None:
            return
        # Freeze before killing. Otherwise a client reconnects before the listener ends, and that session survives.
        self.process.send_signal(signal.SIGSTOP)
        frozen: set[int] = set()
        while running_pids := set(self.sessions()) - frozen:
            _send_signal(running_pids, signal.SIGSTOP)
            frozen |= running_pids
        _send_signal(frozen, signal.SIGKILL)
        self.process.kill()
        self.process.wait()
        self.process = None
        deadline = time.monotonic() + 60
        while self.is_listening():  # a child that was just forked has the listening socket too, until it has exited
            assert time.monotonic() < deadline, "sshd has ended, and its port is still open"
            time.sleep(0.02)

    def host(self, **ssh: object) -> Host:
        """Return a host that is reached through this server; ``ssh`` replaces its SSH settings."""
        settings = SshSettings(
            address=self.address,
            port=self.port,
            user=USER,
            key=self.directory / "login",
            agent=False,
            sudo="none",
            known_hosts=self.directory / "known_hosts",
            connect_timeout=5.0,
        )
        return make_host(settings.replace(**ssh))

    def jump(self, **changes: object) -> JumpHost:
        """Return this server as a jump host."""
        login = self.directory / "login"
        jump = JumpHost(address=self.address, port=self.port, user=USER, key=login, host_key=self.public_key())
        return jump.replace(**changes)


def make_host(ssh: SshSettings, name: str = "etcd-01", prefix: str = "") -> Host:
    """Return a host with these SSH settings, and the default paths below ``prefix``."""
    paths = HostPaths(
        prefix,
        f"{prefix}/opt/bin",
        f"{prefix}/etc/etcd/pki",
        f"{prefix}/etc/etcd/etcd.env",
        f"{prefix}/etc/etcd/etcdctl.env",
        f"{prefix}/etc/systemd/system/etcd.service",
        f"{prefix}/var/lib/etcd",
        f"{prefix}/var/lib/etcd-flows",
        f"{prefix}/usr/local/bin/etcdctl",
    )
    return Host(
        name,
        ssh.address,
        ssh.address,
        ssh.address,
        ssh.address,
        2379,
        2380,
        2381,
        (),
        "ssh",
        "systemd",
        ssh,
        paths,
    )


def local_host(prefix: str = "", name: str = "etcd-01") -> Host:
    """Return a host whose commands run on this machine, with its paths below ``prefix``."""
    ssh = SshSettings(address="127.0.0.1", user=USER, agent=False, sudo="none", known_hosts=Path("/dev/null"))
    return replace(make_host(ssh, name, prefix), connection="local", service="supervisor")


def local_hosts(directory: Path, count: int = 3) -> list[Host]:
    """Return local hosts h1, h2, ... whose files are in subdirectories of ``directory``."""
    return [local_host(str(directory / f"h{number}"), name=f"h{number}") for number in range(1, count + 1)]
