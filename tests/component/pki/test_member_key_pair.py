"""Which certificate is used once the copy for a cluster of another tool has expired; the hosts are directories."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.hosts import ClientCertificate
from tasks.base.config.load import load_cluster
from tasks.errors import PkiError
from tasks.health.checks.certificates import client_certificate_findings
from tasks.machines.etcd.connect import connect_endpoint, list_member_endpoints
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.pki.client import get_operator_client_files
from tests.support.existing_clusters.etcdadm import EtcdadmAuthority

pytestmark = pytest.mark.component

_CLUSTER_FILE = """
name: prod-a
hosts: [{name: etcd-01, address: 192.0.2.1}, {name: etcd-02, address: 192.0.2.2}]
etcd: {existing: etcd.service}
ssh: {sudo: none}
client_certificate: {ca: ca.crt, cert: client.crt, key: client.key}
"""


@pytest.fixture(scope="module")
def ca() -> EtcdadmAuthority:
    return EtcdadmAuthority()


def issue(ca: EtcdadmAuthority, *, has_expired: bool = False) -> tuple[bytes, bytes]:
    return ca.leaf("server", "etcd", "192.0.2.1", days=29 if has_expired else 365)


@pytest.fixture
def cluster(ca: EtcdadmAuthority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Each host prints the file ``NAME.pem`` as its key pair."""
    cert, key = issue(ca, has_expired=True)
    files = {"prod-a.yaml": _CLUSTER_FILE.encode(), "ca.crt": ca.cert, "client.crt": cert, "client.key": key}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    loaded = load_cluster(str(tmp_path / "prod-a.yaml")).cluster
    kind = type(get_host_kind(loaded.hosts[0]))
    monkeypatch.setattr(kind, "read_key_pair_script", lambda self, _: f"cat {tmp_path}/{self.host.name}.pem")
    hosts = tuple(replace(host, connection="local") for host in loaded.hosts)
    return replace(loaded, hosts=hosts)


def read_certificate(files: ClientCertificate) -> bytes:
    assert files.cert is not None
    return files.cert.read_bytes()


@pytest.mark.parametrize("fault", ["missing", "stopped", "expired", "other CA", "other key"])
def test_a_host_without_a_usable_certificate_is_passed_over(
    cluster: Cluster, ca: EtcdadmAuthority, tmp_path: Path, fault: str
) -> None:
    cert, key = issue(ca)
    (tmp_path / "etcd-02.pem").write_bytes(cert + key)
    unusable_pair = {
        "stopped": (),
        "expired": issue(ca, has_expired=True),
        "other CA": issue(EtcdadmAuthority()),
        "other key": (issue(ca)[0], key),
    }.get(fault)
    if unusable_pair is not None:
        (tmp_path / "etcd-01.pem").write_bytes(b"".join(unusable_pair))
    assert read_certificate(get_operator_client_files(cluster)) == cert


def test_the_hosts_are_asked_only_once(cluster: Cluster, ca: EtcdadmAuthority, tmp_path: Path) -> None:
    cert, key = issue(ca)
    (tmp_path / "etcd-01.pem").write_bytes(cert + key)
    get_operator_client_files(cluster)
    (tmp_path / "etcd-01.pem").unlink()
    assert read_certificate(get_operator_client_files(cluster)) == cert


def test_the_expired_copy_is_named_if_no_host_has_a_certificate(cluster: Cluster, tmp_path: Path) -> None:
    endpoint, _ = list_member_endpoints(cluster)
    with pytest.raises(PkiError, match=f"{tmp_path}/client.crt expired on"):
        connect_endpoint(endpoint)


def test_the_expired_copy_is_an_error_only_if_prometheus_may_have_it(cluster: Cluster, tmp_path: Path) -> None:
    assert [finding.level for finding in client_certificate_findings(cluster)] == ["ok"]
    (tmp_path / "prod-a.yaml").write_text(_CLUSTER_FILE + "monitoring: {metrics: {scheme: https}}\n")
    monitored = load_cluster(str(tmp_path / "prod-a.yaml")).cluster
    assert [finding.level for finding in client_certificate_findings(monitored)] == ["error"]
