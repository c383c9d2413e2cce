"""Flows that change members and the monitoring host, on real local hosts of which some can't be locked."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from flows.declarations.clusters import DestroyCluster, RenewCertificates
from flows.destroy_cluster import destroy_cluster
from flows.renew_certificates import renew_certificates
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import get_direct_flow
from tasks.base.config.cluster import Cluster
from tasks.base.config.load import parse_cluster
from tasks.base.run import Run
from tasks.data.cluster.inspect import inspect_cluster
from tasks.data.cluster.locking import cluster_lock, host_lock
from tasks.errors import EtcdFlowsError, LockHeld, MultipleErrors
from tasks.machines.pki.plan import plan_certificates
from tasks.machines.pki.renewal import host_cert_path
from tasks.machines.plans.model import make_plan
from tasks.machines.plans.phases import host_phase
from tasks.operations.monitoring.files import monitoring_host, prometheus_client_cert_dir
from tasks.operations.monitoring.lock import lock_monitoring_host
from tasks.operations.monitoring.programs import PROMETHEUS, MonitoringProgram
from tests.support.hosts.local_cluster import BROKEN_LOCK_ERROR, MEMBER_NAMES, break_locks, make_local_cluster
from tests.support.ssh.sshd import local_host

pytestmark = pytest.mark.slow

MONITORED = b"name: prod-a\nhosts: [{name: a, address: 10.0.0.1}]\nmonitoring: {host: {machine: local}}\n"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three hosts with certificates; their members are not running."""
    cluster = make_local_cluster(tmp_path)
    with Run():
        pki = plan_certificates(cluster, inspect_cluster(cluster).facts, None, now=datetime.now(UTC))
        phase = host_phase("issue-certificates", "issue the certificates", pki.steps)
        plan = make_plan("bootstrap-cluster", cluster.name, [phase], authority=pki.authority)
        apply_plan(cluster, plan, cluster_lock(cluster, "bootstrap-cluster"), lambda _: plan)
        yield cluster


@pytest.fixture
def monitored_cluster(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """The cluster, with files on a monitoring host. Another run holds that host's lock, so nothing changes there."""
    monkeypatch.setattr(MonitoringProgram, "config_dir", property(lambda self: f"{tmp_path}/etc/{self.service}"))
    example = parse_cluster(MONITORED, tmp_path / "prod-a.yaml", {"HOME": str(tmp_path)}).cluster
    monitor = replace(monitoring_host(example), host=local_host(str(tmp_path / "monitor"), "monitor"))
    hosts = tuple(replace(host, metrics_scheme="https") for host in cluster.hosts)
    cluster = replace(cluster, hosts=hosts, monitoring=example.monitoring, monitoring_host=monitor)
    cert_dir = Path(str(prometheus_client_cert_dir(cluster)))
    cert_dir.mkdir(parents=True)
    (cert_dir / "client.key").touch()
    Path(PROMETHEUS.clusters_dir, "etcd-prod-a.scrape.yml").touch()
    with lock_monitoring_host(cluster, "enable-monitoring"):
        yield cluster


def read_server_certificates(cluster: Cluster) -> dict[str, bytes]:
    """The certificate of each host that has one, by name."""
    paths = {host.name: Path(host_cert_path(host, "server")) for host in cluster.hosts}
    return {name: path.read_bytes() for name, path in paths.items() if path.exists()}


def test_a_host_that_cannot_be_locked_keeps_only_its_own_certificates(cluster: Cluster) -> None:
    """The run fails, so that on-call can repair the disk before they expire."""
    before = read_server_certificates(cluster)
    break_locks(cluster, ["etcd-02"])
    with pytest.raises(EtcdFlowsError, match=BROKEN_LOCK_ERROR) as excinfo:
        get_direct_flow(renew_certificates).function(cluster, RenewCertificates(every=True))
    after = read_server_certificates(cluster)
    assert excinfo.value.host == "etcd-02"
    assert [name for name in MEMBER_NAMES if after[name] != before[name]] == ["etcd-01", "etcd-03"]


def test_a_locked_monitoring_host_does_not_hide_members_that_were_not_renewed(monitored_cluster: Cluster) -> None:
    """Clusters share the monitoring host, and all are renewed at the same time."""
    break_locks(monitored_cluster, ["etcd-01"])
    with pytest.raises(MultipleErrors, match=BROKEN_LOCK_ERROR) as excinfo:
        get_direct_flow(renew_certificates).function(monitored_cluster, RenewCertificates(every=True))
    errors = {error.host: error for error in excinfo.value.errors}
    assert set(errors) == {"etcd-01", "monitor"}
    assert isinstance(errors["monitor"], LockHeld)
    assert str(errors["monitor"].state).endswith("renewing Prometheus's client certificate failed")


def test_monitoring_ends_only_after_the_cluster_was_destroyed(monitored_cluster: Cluster) -> None:
    cluster, options = monitored_cluster, DestroyCluster(confirm="prod-a", delete_data=False)
    with host_lock(cluster.hosts[:1], cluster.name, "upgrade-cluster"), pytest.raises(LockHeld) as excinfo:
        get_direct_flow(destroy_cluster).function(cluster, options)
    assert (excinfo.value.host, tuple(read_server_certificates(cluster))) == ("etcd-01", MEMBER_NAMES)
    with pytest.raises(LockHeld) as excinfo:
        get_direct_flow(destroy_cluster).function(cluster, options)
    assert (excinfo.value.host, read_server_certificates(cluster)) == ("monitor", {})
    assert excinfo.value.state == "prod-a may still be monitored on monitor; all earlier steps are complete"
