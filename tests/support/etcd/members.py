"""Real etcd members on loopback, configured with the files that the product renders."""

import random
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.cluster import Cluster, Host, MemberEndpoint
from tasks.base.config.hosts import ClientCertificate
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.connect import connect_endpoint
from tasks.machines.install.config import render_config_files
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tasks.machines.timelines.record import StateFile
from tests.lab import releases
from tests.support.config import etcd_specs as specs
from tests.support.etcd import pki
from tests.support.ports import free_ports


def require_binaries(version: str) -> Path:
    """Return the directory with etcd, etcdctl and etcdutl; report the test as not run if they are unavailable."""
    try:
        return releases.ensure_binaries(version)
    except releases.ReleaseUnavailable as error:
        pytest.skip(f"NOT RUN: {error}")


def raw_client(client: EtcdClient) -> Any:
    """Return etcd3's underlying client, for requests that the product never sends."""
    return client._raw


@dataclass
class Member:
    """A member with all its files on disk, and its process once it is started."""

    cluster: Cluster
    host: Host
    root: Path
    process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> str:
        """Everything that etcd has logged."""
        return (self.root / "log").read_text()

    @property
    def endpoint(self) -> MemberEndpoint:
        """Its client port, with the etcdctl certificate."""
        folder, name = Path(self.host.paths.pki_dir), "etcdctl-etcd-client"
        certificate = ClientCertificate(ca=folder / "ca.crt", cert=folder / f"{name}.crt", key=folder / f"{name}.key")
        return MemberEndpoint(self.host.client_url, certificate, self.host.scrape_url, self.host.name, self.host.login)

    @property
    def cluster_with_certificate(self) -> Cluster:
        """Its cluster, with a client certificate that the members accept."""
        return replace(self.cluster, client_certificate=self.endpoint.certificate)

    def start(self, *, ready: bool = True) -> None:
        """Start etcd; with ``ready``, wait until it is healthy."""
        paths = self.host.paths
        script = f"set -a; . '{paths.env_file}'; . '{paths.state_file}'; exec '{paths.install_dir}/etcd'"
        with (self.root / "log").open("ab") as log:
            self.process = subprocess.Popen(["env", "-i", "sh", "-c", script], stderr=log, stdout=log)
        if ready:
            self.wait()

    def wait(self, seconds: float = 60) -> None:
        """Wait until the member is healthy; fail with the end of its log if it exits or the time is up."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            if self.process is not None and self.process.poll() is not None:
                break
            try:
                with urllib.request.urlopen(f"{self.host.metrics_url}/health", timeout=1):  # noqa: S310
                    return
            except urllib.error.URLError, OSError:
                time.sleep(0.05)
        raise AssertionError(self.log[-3000:])

    def stop(self) -> None:
        """Kill etcd, and wait for it."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def client(self, timeout: float = 5.0) -> EtcdClient:
        """Connect with the etcdctl certificate; ``timeout`` is in seconds per request."""
        return connect_endpoint(self.endpoint, timeout)

    def etcdctl(self, *args: str, **env: str) -> subprocess.CompletedProcess[str]:
        """Run etcdctl through the installed wrapper."""
        words = ["sh", self.host.paths.etcdctl_wrapper, *args]
        return subprocess.run(
            words, capture_output=True, text=True, check=False, env={"PATH": "/usr/bin:/bin", **env}, timeout=30
        )


def prepare_members(
    root: Path, version: str, members: int = 1, host_fields: Mapping[str, str] | None = None, **changes: object
) -> list[Member]:
    """Write the files of ``members`` members without starting them; ``host_fields`` replaces fields of their hosts."""
    hosts = []
    pki.write_certificates(root / "pki")
    for number in range(1, members + 1):
        client, peer, metrics = free_ports(3)
        places = replace(
            specs.make_paths(str(root / f"m{number}")),
            install_dir=str(require_binaries(version)),
            pki_dir=str(root / "pki"),
        )
        hosts.append(
            specs.make_host(
                f"m{number}",
                "127.0.0.1",
                client_port=client,
                peer_port=peer,
                metrics_port=metrics,
                service="supervisor",
                paths=places,
                **(host_fields or {}),
            )
        )
    cluster = specs.make_cluster(*hosts, version=version, **changes)  # type: ignore[arg-type]
    all_members = []
    for host in hosts:
        for file in render_config_files(cluster, host):
            path = Path(file.path)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.content)
        state = StateFile(1, host.paths.data_dir, cluster.initial_cluster, "test-token")
        Path(host.paths.state_file).parent.mkdir(parents=True, exist_ok=True)
        Path(host.paths.state_file).write_bytes(state.to_bytes())
        all_members.append(Member(cluster, host, Path(host.paths.prefix)))
    return all_members


@pytest.fixture
def make_members(tmp_path: Path) -> Iterator[Callable[..., list[Member]]]:
    """``make_members(NEWEST["3.6"], members=3, quota=...)``; all are stopped at the end."""
    all_members: list[Member] = []

    def make(version: str = DEFAULT_ETCD_VERSION, members: int = 1, **changes: Any) -> list[Member]:
        new_members = prepare_members(tmp_path, version, members, **changes)
        all_members.extend(new_members)
        return new_members

    yield make
    for member in all_members:
        member.stop()


def write_random_changes(client: EtcdClient, rng: random.Random, changes: int) -> None:
    """Make ``changes`` random puts and deletes, with values from empty to several database pages."""
    for _ in range(changes):
        key = b"/registry/%d/%d" % (rng.randrange(9), rng.randrange(changes // 2))
        if rng.random() < 0.2:
            raw_client(client).delete(key)
        elif rng.random() < 0.05:
            raw_client(client).delete_prefix(key[:-1])
        else:
            client.put(key, rng.randbytes(rng.choice((0, 3, 100, 130, 3000, 20_000))))
