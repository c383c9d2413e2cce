"""The one member on loopback whose backups a frozen store has: one that the release builds, or another tool's."""

import base64
import json
import shutil
import subprocess
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

from deployments.cli.commands.demo import stop_processes_under
from tests.lab import releases
from tests.lab.system import wait_until
from tests.support.ports import free_ports
from tests.support.snapshots.frozen_stores import KEY_PREFIX
from tools.frozen_stores.old_operator import CLUSTER_FILE, OldOperator


class FrozenMember(ABC):
    """A member whose files are below the operator's home directory.

    Args:
        version: Its version of etcd.
    """

    def __init__(self, operator: OldOperator, version: str) -> None:
        self.operator, self.version = operator, version
        self._binaries = releases.ensure_binaries(version)
        self._client_port, self._peer_port, self._metrics_port = free_ports(3)

    @property
    @abstractmethod
    def cluster_settings(self) -> dict[str, Any]:
        """The keys of the cluster file that say where the member is."""

    @property
    @abstractmethod
    def _etcdctl_options(self) -> list[str]: ...

    @abstractmethod
    def start(self) -> None:
        """Start the member, and wait until it serves."""

    @abstractmethod
    def restore(self, snapshot_id: str) -> None:
        """Replace the member's data by a snapshot's."""

    def stop(self) -> None:
        """Stop all of its processes."""
        stop_processes_under(self.operator.home)

    def etcdctl(self, *words: str) -> str:
        """Run etcdctl, and return its stdout."""
        return self._run("etcdctl", *self._etcdctl_options, *words)

    def put_keys(self, name: str, count: int) -> None:
        """Write keys, each with its own revision."""
        for number in range(count):
            self.etcdctl("put", f"{KEY_PREFIX}{name}/{number}", f"value {number} of {name}")

    def read_state(self) -> tuple[int, dict[str, str]]:
        """Return the revision, and the values of all keys that were written with this class."""
        response = json.loads(self.etcdctl("get", "--prefix", KEY_PREFIX, "-w", "json"))
        pairs = ([base64.b64decode(pair[part]).decode() for part in ("key", "value")] for pair in response["kvs"])
        return response["header"]["revision"], dict(pairs)

    def _run(self, program: str, *words: str) -> str:
        argv = [str(self._binaries / program), *words]
        return subprocess.run(argv, cwd=self.operator.home, capture_output=True, text=True, check=True).stdout  # noqa: S603


class ManagedMember(FrozenMember):
    """A member that the release builds and restores, so that its backups have timelines and a CA."""

    @property
    def cluster_settings(self) -> dict[str, Any]:
        """See :class:`FrozenMember`."""
        host = {"name": "m1", "address": "127.0.0.1", "connection": "local", "service": "supervisor"}
        ports = {"client_port": self._client_port, "peer_port": self._peer_port, "metrics_port": self._metrics_port}
        return {
            "hosts": [host | ports | {"prefix": str(self.operator.home / "m1")}],
            "ssh": {"sudo": "none"},
            "pki": {"ca_days": 36_500, "leaf_days": 36_000},  # etcd sees the real date
        }

    @property
    def _etcdctl_options(self) -> list[str]:
        files = {"cacert": "ca.crt", "cert": "etcdctl-etcd-client.crt", "key": "etcdctl-etcd-client.key"}
        options = [f"--{option}=m1/etc/etcd/pki/{name}" for option, name in files.items()]
        return [f"--endpoints=https://127.0.0.1:{self._client_port}", *options]

    def start(self) -> None:
        """See :class:`FrozenMember`."""
        self.operator.run("bootstrap-cluster", CLUSTER_FILE)

    def restore(self, snapshot_id: str) -> None:
        """See :class:`FrozenMember`."""
        self.operator.run("disaster-restore", CLUSTER_FILE, "--snapshot", snapshot_id, "--confirm", "frozen")


class ExternalMember(FrozenMember):
    """A member that the release knows only by its endpoint, and that is restored and reset without it."""

    _process: subprocess.Popen[bytes] | None = None

    @property
    def cluster_settings(self) -> dict[str, Any]:
        """See :class:`FrozenMember`."""
        return {"endpoints": [self._client_url]}

    @property
    def data_dir(self) -> Path:
        """The member's data directory."""
        return self.operator.home / "m1"

    @property
    def _client_url(self) -> str:
        return f"http://127.0.0.1:{self._client_port}"

    @property
    def _etcdctl_options(self) -> list[str]:
        return [f"--endpoints={self._client_url}"]

    @property
    def _member_options(self) -> list[str]:
        peer_url = f"http://127.0.0.1:{self._peer_port}"
        identity = ["--name=m1", f"--initial-cluster=m1={peer_url}", f"--initial-advertise-peer-urls={peer_url}"]
        return [*identity, f"--data-dir={self.data_dir}"]

    def start(self) -> None:
        """See :class:`FrozenMember`."""
        argv = [str(self._binaries / "etcd"), *self._member_options]
        argv += [f"--listen-client-urls={self._client_url}", f"--advertise-client-urls={self._client_url}"]
        argv += [f"--listen-peer-urls=http://127.0.0.1:{self._peer_port}"]
        self._process = subprocess.Popen(argv, stderr=subprocess.DEVNULL)  # noqa: S603
        wait_until("the member serves", self._is_serving, 60)

    def stop(self) -> None:
        """See :class:`FrozenMember`."""
        if self._process:
            self._process.terminate()
            self._process.wait()

    def restore(self, snapshot_id: str) -> None:
        """Restore with etcdutl, as a cluster with another id."""
        self.operator.run("snapshots", "fetch", CLUSTER_FILE, snapshot_id, "fetched.db")
        self.stop()
        shutil.rmtree(self.data_dir)
        self._run("etcdutl", "snapshot", "restore", "fetched.db", "--initial-cluster-token=2", *self._member_options)
        self.start()

    def _is_serving(self) -> bool:
        try:
            self.etcdctl("endpoint", "health")
        except subprocess.CalledProcessError:
            return False
        return True
