"""Repairs and restores over SSH of a cluster that needs a password."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.lab import Lab
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters import other_units
from tests.support.existing_clusters.external_cluster import ExternalCluster
from tests.support.existing_clusters.password_cluster import build_password_cluster, lose_member
from tests.support.leaks.canaries import (
    Canaries,
    WorkerSampler,
    find_leaks_on_disk,
    find_leaks_on_host,
    sample_host_processes,
)

pytestmark = pytest.mark.extended  # tests/component/etcd/test_connection.py has each request with a password

CONFIRMATION = ("--confirm", "prod-a")


@pytest.mark.parametrize(
    ("layout", "minor"),
    [
        pytest.param(other_units.WITHOUT_TLS, "3.6", id="http"),
        pytest.param(other_units.BY_HAND, "3.5", id="mutual TLS"),
    ],
)
def test_a_cluster_with_a_password_is_repaired_and_restored_without_revealing_it(
    layout: other_units.Layout, minor: str, lab: Lab, make_product: MakeProduct, etcd_binaries: Callable[[str], Path]
) -> None:
    canaries, hosts = Canaries(), lab.boot_fresh_hosts(3)
    programs = etcd_binaries(NEWEST_ETCD_VERSIONS[minor])
    cluster = build_password_cluster(layout, hosts, programs, make_product(), canaries.new("first password"))
    cluster.etcdctl(hosts[0], "put kept before")
    cluster.product.run_ok("snapshot-backup")
    with sample_host_processes(hosts), WorkerSampler() as worker:
        lose_member(layout, hosts[1])
        assert [command.split()[1] for command in cluster.product.follow_advice()] == ["replace-member"]
    assert cluster.value("kept") == ["before"] * 3

    restore_snapshot_with_previous_password(cluster, canaries.new("second password"))
    restore_last_member(cluster, layout)

    cluster.assert_unchanged()
    assert worker.leaks(canaries) | find_leaks_on_disk(canaries, cluster.product.directory) == set()
    assert [find_leaks_on_host(canaries, host) for host in hosts] == [set()] * 3


def restore_snapshot_with_previous_password(cluster: ExternalCluster, new_password: str) -> None:
    product, host = cluster.product, cluster.hosts[0]
    etcdctl = cluster.etcdctl_command.format(name=host.name, address=host.address)
    host.exec(f"{etcdctl} user passwd backup --interactive=false", stdin=f"{new_password}\n")
    cluster.etcdctl(host, "put kept after")
    restore = ("disaster-restore", "--snapshot", "latest")

    (error,) = product.run(*restore, *CONFIRMATION).errors
    assert error["message"].startswith("etcd rejects the login"), "it must not pass for a lost quorum"
    assert "etcd rejects the login" in product.run("check-cluster").json["headline"]
    assert cluster.value("kept") == ["after"] * 3

    product.environ["ETCDCTL_PASSWORD"] = new_password
    notes = product.run_ok(*restore, "--plan").json["plan"]["notes"]
    assert any(note.startswith("the snapshot has another password for backup") for note in notes), notes
    product.run_ok(*restore, *CONFIRMATION)
    assert cluster.value("kept") == ["before"] * 3


def restore_last_member(cluster: ExternalCluster, layout: other_units.Layout) -> None:
    """Without a quorum, etcd accepts no password."""
    cluster.etcdctl(cluster.hosts[0], "put kept newest")
    for host in cluster.hosts[1:]:
        lose_member(layout, host)
    assert [command.split()[1] for command in cluster.product.follow_advice()] == ["disaster-restore"]
    assert cluster.value("kept") == ["newest"] * 3
