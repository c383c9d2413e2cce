"""A single etcd on loopback, with any combination of TLS and passwords, and a shell in which etcdctl reaches it."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from tests.lab.system import wait_until
from tests.support.etcd import pki
from tests.support.etcd.members import require_binaries
from tests.support.ports import free_ports

Transport = Literal["http", "TLS", "mutual TLS"]


@dataclass
class SecuredEtcd:
    """The member, and how to reach it.

    Args:
        variables: The ``ETCDCTL_*`` variables with which ``etcdctl endpoint health`` works.
    """

    root: Path
    programs: Path
    flags: list[str]
    variables: dict[str, str]
    process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the member, and wait until it serves."""
        with (self.root / "etcd.log").open("ab") as log:
            self.process = subprocess.Popen([self.programs / "etcd", *self.flags], stdout=log, stderr=log)
        wait_until("etcd is healthy", lambda: self._run_etcdctl("endpoint", "health").returncode == 0, 60)

    def stop(self) -> None:
        """Kill the member, and wait for it."""
        if self.process:
            self.process.kill()
            self.process.wait()

    def etcdctl(self, *words: str) -> str:
        """Run etcdctl, assert that it succeeds, and return its output."""
        result = self._run_etcdctl(*words)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def enable_authentication(self, password: str) -> None:
        """Create the user root with this password, and use it from now on."""
        self.etcdctl("user", "add", f"root:{password}")
        self.etcdctl("user", "grant-role", "root", "root")
        self.etcdctl("auth", "enable")
        self.variables |= {"ETCDCTL_USER": "root", "ETCDCTL_PASSWORD": password}

    def forget_tokens(self) -> None:
        """Make etcd drop the tokens of root, by setting the same password again."""
        password = self.variables["ETCDCTL_PASSWORD"]
        result = self._run_etcdctl("user", "passwd", "root", "--interactive=false", stdin=f"{password}\n")
        assert result.returncode == 0, result.stderr

    def read_revision(self) -> int:
        """Return the newest revision."""
        return int(json.loads(self.etcdctl("get", "/", "-w", "json"))["header"]["revision"])

    def _run_etcdctl(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        argv = [str(self.programs / "etcdctl"), "--command-timeout=30s", "--dial-timeout=30s", *words]
        return subprocess.run(
            argv, input=stdin, env=self.variables, capture_output=True, text=True, check=False, timeout=90
        )


@contextmanager
def run_secured_etcd(root: Path, version: str, transport: Transport, *extra_flags: str) -> Iterator[SecuredEtcd]:
    """Run the member during the block; its authentication is still disabled."""
    certificates = pki.write_certificates(root / "pki", "client")
    client_port, peer_port = free_ports(2)
    url = f"{'http' if transport == 'http' else 'https'}://127.0.0.1:{client_port}"
    peer_url = f"http://127.0.0.1:{peer_port}"
    flags = [f"--data-dir={root / 'data'}", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    flags += [f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"]
    flags += [f"--initial-cluster=default={peer_url}", "--heartbeat-interval=20", "--election-timeout=200"]
    variables = {"ETCDCTL_ENDPOINTS": url}
    if transport != "http":
        flags += [f"--cert-file={certificates / 'server.crt'}", f"--key-file={certificates / 'server.key'}"]
        variables["ETCDCTL_CACERT"] = str(certificates / "ca.crt")
    if transport == "mutual TLS":
        flags += ["--client-cert-auth", f"--trusted-ca-file={certificates / 'ca.crt'}"]
        variables["ETCDCTL_CERT"] = str(certificates / "client.crt")
        variables["ETCDCTL_KEY"] = str(certificates / "client.key")
    etcd = SecuredEtcd(root, require_binaries(version), [*flags, *extra_flags], variables)
    try:
        etcd.start()
        yield etcd
    finally:
        etcd.stop()
