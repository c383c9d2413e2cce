"""Hosts as companies have them: with a web proxy for everything, and with a read-only /usr/local.

The tests share one cluster, and run in order.
"""

import pytest

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import RunningCluster
from tests.support.cli.fixtures import MakeProduct

#: Nothing listens there, so whatever uses it fails.
PROXY = "http://127.0.0.1:9"
SETTINGS = [f"{name}={PROXY}" for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY")]
UNIT = "/etc/systemd/system/etcd.service"


def read_pids(hosts: list[LabHost]) -> list[str]:
    return [host.exec("systemctl show -p MainPID --value etcd").strip() for host in hosts]


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    for host in hosts:
        host.exec("mkdir -p /etc/systemd/system.conf.d")
        host.write("/etc/systemd/system.conf.d/proxy.conf", f"[Manager]\nDefaultEnvironment={' '.join(SETTINGS)}\n")
        host.write("/etc/environment", "\n".join([*SETTINGS, ""]))
        host.exec("systemctl daemon-reexec")
    hosts[2].exec("mount -o bind,ro /usr/local /usr/local")
    hooks = {"before_restart": "printenv https_proxy >/root/proxy-of-hook", "after_restart": "true"}
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings, maintenance=hooks)
    product.bootstrap()
    return RunningCluster(product, hosts)


def test_the_cluster_is_healthy_and_matches_its_file(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    assert PROXY in hosts[0].exec("systemd-run -q --pipe printenv HTTPS_PROXY")
    assert [host.exec("ls /usr/local/bin").count("etcdctl") for host in hosts] == [1, 1, 0]
    hosts[0].exec(f"HTTPS_PROXY={PROXY} /usr/local/bin/etcdctl endpoint health --cluster")
    hosts[2].exec(". /etc/etcd/etcdctl.env && /opt/bin/etcdctl put key value")
    product.run_ok("snapshot-backup")
    findings = product.check_members().json["findings"]
    assert [finding["level"] for finding in findings if finding["check"] == "drift"] == ["ok"]


def test_a_hook_has_the_proxy(cluster: RunningCluster) -> None:
    cluster.update_etcd_settings(log_level="warn")
    cluster.product.bootstrap()
    assert cluster.hosts[0].read("/root/proxy-of-hook").strip() == PROXY


@pytest.mark.extended
def test_members_whose_units_pass_the_proxy_on_are_repaired(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    for host in hosts:
        host.exec(f"systemctl kill -s KILL etcd; systemctl stop etcd; sed -i /^UnsetEnvironment/d {UNIT}")
    for host in hosts:
        host.exec("systemctl daemon-reload && systemctl start --no-block etcd")
    assert "through the web proxy in HTTPS_PROXY" in product.run("check-cluster").output
    product.bootstrap()
    pids = read_pids(hosts)
    assert product.bootstrap().json["plan"]["empty"]
    assert read_pids(hosts) == pids


def test_the_cluster_is_destroyed(cluster: RunningCluster) -> None:
    cluster.hosts[1].exec("mount -o bind,ro /usr/local /usr/local")  # with the wrapper in it
    cluster.product.run_ok("destroy-cluster", "--confirm", "prod-a")
    assert [host.exec_result(f"test -e {UNIT}").returncode for host in cluster.hosts] == [1, 1, 1]
