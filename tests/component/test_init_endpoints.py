"""``init`` for an etcd that is not reached directly, and with places for backups that need more than their name."""

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tasks.base.config.load import load_cluster
from tasks.base.config.release import RELEASES_VARIABLE
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import CLI, ROOT
from tests.support.etcd.debian_etcd import require_etcd_34
from tests.support.etcd.members import require_binaries
from tests.support.existing_clusters.kubeadm import KubeadmEtcd, run_kubeadm_etcd
from tests.support.monitoring.servers import run_prometheus
from tests.support.ports import free_port

pytestmark = pytest.mark.component

#: No certificate has this address.
FORWARDED_ADDRESS = "127.0.0.77"


@dataclass
class EtcdctlUser:
    """Someone in whose shell etcdctl reaches the cluster."""

    home: Path
    environ: dict[str, str]

    def run(self, *words: str, code: int = 0) -> str:
        """Run a command, and return its output."""
        result = subprocess.run(
            [*CLI, *words], cwd=self.home, env=self.environ, capture_output=True, text=True, timeout=120, check=False
        )
        assert result.returncode == code, result.stdout + result.stderr
        return result.stdout + result.stderr


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubeadmEtcd]:
    with run_kubeadm_etcd(tmp_path_factory.mktemp("kubeadm"), DEFAULT_ETCD_VERSION) as running_cluster:
        running_cluster.etcdctl("put", "greeting", "hello")
        yield running_cluster


@pytest.fixture
def operator(cluster: KubeadmEtcd, tmp_path: Path, etcd_release_dir: Path) -> EtcdctlUser:
    (tmp_path / "backups").mkdir()
    environ = {
        "HOME": str(tmp_path),
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(ROOT),
        RELEASES_VARIABLE: str(etcd_release_dir),
        "ETCDCTL_ENDPOINTS": cluster.endpoints[0],
        "ETCDCTL_CACERT": str(cluster.certificates / "ca.crt"),
        "ETCDCTL_CERT": str(cluster.certificates / "healthcheck-client.crt"),
        "ETCDCTL_KEY": str(cluster.certificates / "healthcheck-client.key"),
    }
    return EtcdctlUser(tmp_path, environ)


@contextmanager
def run_etcd_relay(address: str, port: int, *words: str) -> Iterator[None]:
    """Run etcd's gateway or its gRPC proxy at an address."""
    command = [str(require_binaries(DEFAULT_ETCD_VERSION) / "etcd"), *words, f"--listen-addr={address}:{port}"]
    with subprocess.Popen(command) as process:
        try:
            wait_until("the relay listens", lambda: is_listening(address, port), 30)
            yield
        finally:
            process.kill()


@contextmanager
def run_single_member(programs: Path, data_dir: Path, *options: str) -> Iterator[str]:
    """Run etcd with the name and peer URL that it has by default, and so with the same ids; yields its client URL."""
    port, peer_url = free_port(), "http://localhost:2380"
    url = f"http://127.0.0.1:{port}"
    command = [
        *(str(programs / "etcd"), f"--data-dir={data_dir}", f"--listen-peer-urls=http://127.0.0.1:{free_port()}"),
        *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
        *(f"--initial-advertise-peer-urls={peer_url}", f"--initial-cluster=default={peer_url}", *options),
    ]
    put = [str(programs / "etcdctl"), f"--endpoints={url}", "put", data_dir.name, "x"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until("it serves", lambda: subprocess.run(put, capture_output=True).returncode == 0, 60)
            yield url
        finally:
            process.kill()


def write_endpoints_file(operator: EtcdctlUser, *urls: str) -> None:
    """Write by-hand.yaml for members without TLS, and give etcdctl the same endpoints."""
    operator.environ = {name: value for name, value in operator.environ.items() if not name.startswith("ETCDCTL_")}
    operator.environ["ETCDCTL_ENDPOINTS"] = ",".join(urls)
    (operator.home / "by-hand.yaml").write_text(yaml.safe_dump({"name": "by-hand", "endpoints": list(urls)}))


def is_listening(address: str, port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((address, port)) == 0


def test_continuous_backup_with_encryption_is_recommended_only_for_kubernetes(operator: EtcdctlUser) -> None:
    assert "Recommended" not in operator.run("init", "plain", "--backups", "backups")
    operator.run("etcdctl", "plain", "--", "put", "/registry/namespaces/default", "object")
    assert "turn on `continuous` in" in operator.run("init", "kube", "--backups", "backups")
    operator.run("etcdctl", "plain", "--", "del", "/registry/namespaces/default")
    file = operator.home / "kube.yaml"
    file.write_text(file.read_text().replace("# continuous:", "continuous:"))
    assert load_cluster(file).cluster.snapshots.continuous.interval


def test_behind_a_grpc_proxy_backups_can_be_restored(cluster: KubeadmEtcd, operator: EtcdctlUser) -> None:
    port = free_port()
    options = [f"--endpoints={','.join(cluster.endpoints)}"]
    for option, name in {"cacert": "ca.crt", "cert": "proxy.crt", "key": "proxy.key"}.items():
        options.append(f"--{option}={cluster.certificates / name}")
        del operator.environ[f"ETCDCTL_{option.upper()}"]  # the proxy's clients use no TLS
    operator.environ["ETCDCTL_ENDPOINTS"] = f"127.0.0.1:{port}"
    with run_etcd_relay("127.0.0.1", port, "grpc-proxy", "start", *options):
        assert "it is a gRPC proxy" in operator.run("init", "prod-a", "--backups", "backups")
        assert "read through a gRPC proxy" in operator.run("snapshot-backup", "prod-a")
        assert "the state of the cluster is unknown" in operator.run("check-cluster", "prod-a", code=1)
    assert "was restored successfully" in operator.run("restore-drill", "prod-a")


def test_behind_a_load_balancer_the_file_has_the_members_and_not_the_balancer(
    cluster: KubeadmEtcd, operator: EtcdctlUser
) -> None:
    port = free_port()
    operator.environ["ETCDCTL_ENDPOINTS"] = f"https://127.0.0.1:{port}"
    with run_etcd_relay("127.0.0.1", port, "gateway", "start", f"--endpoints={','.join(cluster.endpoints)}"):
        assert "leads to different members" in operator.run("init", "prod-a", "--backups", "backups")
    assert sorted(yaml.safe_load((operator.home / "prod-a.yaml").read_text())["endpoints"]) == sorted(cluster.endpoints)


def test_behind_a_forwarded_port_the_certificate_is_verified_for_the_given_name(
    cluster: KubeadmEtcd, operator: EtcdctlUser
) -> None:
    port, init = free_port(), ("init", "prod-a", "--backups", "backups")
    operator.environ["ETCDCTL_ENDPOINTS"] = f"https://{FORWARDED_ADDRESS}:{port}"
    with run_etcd_relay(FORWARDED_ADDRESS, port, "gateway", "start", f"--endpoints={cluster.endpoints[0]}"):
        assert "--server-name" in operator.run(*init, code=1)
        operator.run(*init, "--server-name", "another.example.com", code=1)
        operator.run(*init, "--server-name", "127.0.0.1")
        operator.run("snapshot-backup", "prod-a")
        output = operator.run("check-cluster", "prod-a", "--json", code=1)
    report, _ = json.JSONDecoder().raw_decode(output)
    errors = [finding["check"] for finding in report["findings"] if finding["level"] == "error"]
    assert set(errors) == {"certificates"}, output  # they are valid for a day


def test_behind_a_forwarded_port_prometheus_scrapes_with_the_exported_files(
    cluster: KubeadmEtcd, operator: EtcdctlUser
) -> None:
    port = free_port()
    operator.environ["ETCDCTL_ENDPOINTS"] = f"https://{FORWARDED_ADDRESS}:{port}"
    config = {"global": {"scrape_interval": "1s"}, "scrape_config_files": ["etcd/*.scrape.yml"]}
    with run_etcd_relay(FORWARDED_ADDRESS, port, "gateway", "start", f"--endpoints={cluster.endpoints[0]}"):
        operator.run("init", "prod-a", "--backups", "backups", "--server-name", "127.0.0.1")
        with (operator.home / "prod-a.yaml").open("a") as file:
            file.write("monitoring: {}\n")
        operator.run("monitoring", "prod-a", "etcd")
        with run_prometheus(operator.home, yaml.safe_dump(config)) as prometheus:
            prometheus.wait_until(lambda: bool(prometheus.query(f'up{{instance=~"{FORWARDED_ADDRESS}.*"}} == 1')))


def test_the_location_of_a_bucket_is_taken_from_the_environment(operator: EtcdctlUser) -> None:
    operator.environ |= {"AWS_ENDPOINT_URL": "https://s3.example.com", "AWS_DEFAULT_REGION": "garage"}
    operator.run("init", "prod-a", "--backups", "s3://etcd-backups", "--no-encryption")
    (store,) = yaml.safe_load((operator.home / "prod-a.yaml").read_text())["snapshots"]["stores"]
    assert store["s3"] == {"bucket": "etcd-backups", "endpoint": "https://s3.example.com", "region": "garage"}


def test_a_directory_that_cannot_be_created_is_named(operator: EtcdctlUser) -> None:
    (operator.home / "a-file").touch()  # even root can't write below it
    assert "can't write to the directory for backups" in operator.run("init", "a", "--backups", "a-file/b", code=2)
    assert not (operator.home / "a.yaml").exists()


@pytest.mark.parametrize(
    ("options", "refusal"),
    [
        ((), "have the same member id, and no other member"),
        (("--initial-cluster-token=other",), "the members form different clusters"),
    ],
    ids=["equal ids", "different ids"],
)
def test_separate_clusters_are_refused_and_never_healthy(
    operator: EtcdctlUser, options: tuple[str, ...], refusal: str
) -> None:
    programs = require_binaries(DEFAULT_ETCD_VERSION)
    with (
        run_single_member(programs, operator.home / "first") as first_url,
        run_single_member(programs, operator.home / "second", *options) as second_url,
    ):
        write_endpoints_file(operator, first_url, second_url)
        assert refusal in operator.run("init", "prod-a", "--backups", "backups", code=2)
        assert "are not one cluster" in operator.run("check-cluster", "by-hand", code=1)
    assert not (operator.home / "prod-a.yaml").exists()


def test_a_second_address_of_a_member_is_left_out_with_a_warning(cluster: KubeadmEtcd, operator: EtcdctlUser) -> None:
    port = free_port()
    operator.environ["ETCDCTL_ENDPOINTS"] = f"https://127.0.0.1:{port},{cluster.endpoints[0]}"
    with run_etcd_relay("127.0.0.1", port, "gateway", "start", f"--endpoints={cluster.endpoints[0]}"):
        output = operator.run("init", "prod-a", "--backups", "backups")
    assert f"the file has {cluster.endpoints[0]} instead of https://127.0.0.1:{port}" in output


def test_an_etcd_that_is_too_old_is_refused_with_the_advice_to_upgrade_etcd(operator: EtcdctlUser) -> None:
    with run_single_member(require_etcd_34(), operator.home / "old") as url:
        write_endpoints_file(operator, url)
        outputs = (
            operator.run("init", "prod-a", "--backups", "backups", code=2),
            operator.run("check-cluster", "by-hand", code=1),  # it has no backup
        )
    for output in outputs:
        assert "etcd 3.4.23 is too old for etcd-flows" in output
        assert "upgrade etcd to 3.5" in output
    assert not (operator.home / "prod-a.yaml").exists()


def test_a_key_that_etcd_has_made_for_itself_is_named_as_the_cause(operator: EtcdctlUser) -> None:
    url, data_dir = f"https://127.0.0.1:{free_port()}", operator.home / "data"
    programs = require_binaries(DEFAULT_ETCD_VERSION)
    write_endpoints_file(operator, url)
    operator.environ["ETCDCTL_CACERT"] = str(data_dir / "fixtures/client/cert.pem")
    command = [str(programs / "etcd"), f"--data-dir={data_dir}", f"--listen-peer-urls=http://127.0.0.1:{free_port()}"]
    health = [str(programs / "etcdctl"), "endpoint", "health"]
    with subprocess.Popen(
        [*command, "--auto-tls", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    ) as etcd:
        try:
            wait_until("it serves", lambda: subprocess.run(health, env=operator.environ).returncode == 0, 60)
            output = " ".join(operator.run("init", "own", "--backups", "backups", code=2).split())
        finally:
            etcd.kill()
    assert "P-521, as --auto-tls makes" in output
    assert "over SSH" in output
    assert "ETCDCTL_" not in output
