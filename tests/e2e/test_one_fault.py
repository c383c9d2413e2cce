"""One unusual setting or fault does not make the reports say more than it shows."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import ClusterCli, bootstrap_with_store
from tests.support.existing_clusters.external_cluster import ExternalCluster
from tests.support.existing_clusters.other_units import WITHOUT_TLS, install_cluster

pytestmark = pytest.mark.extended


def test_a_cluster_with_wal_dir_is_reported_and_started_but_not_restored(
    lab: Lab, product: ClusterCli, etcd_binaries: Callable[[str], Path]
) -> None:
    hosts, settings = lab.boot_fresh_hosts(3), WITHOUT_TLS.files["/srv/db.yml"] + "wal-dir: /srv/log/etcd\n"
    layout = replace(WITHOUT_TLS, files={**WITHOUT_TLS.files, "/srv/db.yml": settings})
    for host in hosts:
        host.exec("install -d -m 777 /srv/log")
    install_cluster(layout, hosts, etcd_binaries(DEFAULT_ETCD_VERSION))
    ExternalCluster.discover(product, hosts, layout.etcdctl_command, *layout.setup).etcdctl(hosts[0], "put kept value")
    product.run_ok("snapshot-backup")

    report = product.run("check-cluster").json
    assert [promise["state"] for promise in report["promises"]] == ["kept", "broken", "kept", "kept", "broken"]
    errors = [finding for finding in report["findings"] if finding["level"] == "error"]
    assert {(error["check"], "wal-dir" in error["text"]) for error in errors} == {
        ("replacement", True),
        ("restore", True),
    }, report["promises"]
    assert "wal-dir" in product.run("disaster-restore", "--snapshot", "latest", "--plan").errors[0]["message"]

    hosts[2].exec(f"systemctl stop {layout.unit}")
    assert [command.split()[1] for command in product.follow_advice()] == ["bootstrap-cluster"]


def test_a_leader_whose_disk_hangs_is_not_called_another_cluster(lab: Lab, product: ClusterCli) -> None:
    hosts = lab.boot_fresh_hosts(3)
    for host in hosts:
        host.add_disk(1024)
    cluster = bootstrap_with_store(product, hosts)
    leader = cluster.leader()
    leader.slow_down_disk(120_000)
    try:
        cluster.others(leader)[0].exec("until etcdctl --command-timeout 2s put key value; do :; done")
        assert "not one cluster" not in product.run_ok("snapshot-backup").output
    finally:
        leader.restore_disk_speed()
