"""When a step is reported as done, a power cut loses nothing of it; when a flow has ended, nothing on the worker.

Part of ``make interruptions``. The files that each host shows are compared with those on its disks, so this finds a
missing sync without waiting for a power cut at the wrong moment. The tests of one cluster run in order.
"""

import sys
from pathlib import Path

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    CliResult,
    ClusterCli,
    RunningCluster,
    etcdctl,
    wait_until_no_downgrade_is_enabled,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters import kubeadm
from tests.support.existing_clusters.adoption import CONFIRM, VERSION, AdoptableCluster, Binaries
from tests.support.existing_clusters.external_cluster import ExternalCluster
from tests.support.skips import needs_real_power_cuts

pytestmark = needs_real_power_cuts()

RESTORE = ("disaster-restore", "--snapshot", "latest", "--again", *CONFIRM)


def run_and_assert_synced(product: ClusterCli, flow: str, *words: str) -> CliResult:
    """Run a flow; assert that it succeeds, and leaves nothing unsynced after a step or in the worker's directories."""
    assert product.disk
    report = product.lab.directory / "unsynced"
    report.write_text("")
    product.disk.sync()
    for host in product.lab.hosts:
        host.sync_disks()
    program = (sys.executable, "-m", "tests.support.interruptions.sync_check_run", str(product.lab.directory))
    result = CliResult.from_process(product.start(*program, str(report), flow, str(product.file), *words, "--json"))
    assert result.code == 0, result.output
    lines = report.read_text().splitlines()
    assert lines or flow in ("snapshot-backup", "restore-keys"), "no step was checked"
    worker_paths = [product.disk.mount_point / path for path in product.disk.list_unsynced_paths()]
    problems = [line for line in lines if " " in line]
    problems += [f"worker {path}" for path in worker_paths if is_needed_on_worker(product, path)]
    assert not problems, "\n".join([f"not synced by {flow}:", *problems])
    return result


def is_needed_on_worker(product: ClusterCli, path: Path) -> bool:
    """Return whether a path is in the state directory or the store, except for locks."""
    if path.name.endswith(".lock"):
        return False
    return path.is_relative_to(product.state_dir) or path.is_relative_to(product.store_dir)


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Three empty hosts. Their data has its own disk, so that the syncs of etcd don't make up for ours."""
    product, hosts = make_product().with_real_power_cuts(), lab.boot_fresh_hosts(3, real_power_cuts=True)
    for host in hosts:
        host.add_disk(16384)
    hooks = {"before_restart": "true", "after_restart": "true"}
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings, maintenance=hooks)
    return RunningCluster(product, hosts)


def test_a_bootstrap_is_synced(cluster: RunningCluster) -> None:
    run_and_assert_synced(cluster.product, "bootstrap-cluster")


def test_a_backup_and_a_restore_of_keys_are_synced(cluster: RunningCluster) -> None:
    etcdctl(cluster.hosts[0], "put kept before")
    run_and_assert_synced(cluster.product, "snapshot-backup")
    etcdctl(cluster.hosts[0], "del kept")
    plan = run_and_assert_synced(cluster.product, "restore-keys", "--from", "latest", "--key", "kept").json["plan"]
    run_and_assert_synced(cluster.product, "restore-keys", "--apply", plan, *CONFIRM)


def test_a_restore_is_synced(cluster: RunningCluster) -> None:
    run_and_assert_synced(cluster.product, *RESTORE)


def test_a_replacement_is_synced(cluster: RunningCluster) -> None:
    cluster.hosts[1].exec("systemctl stop etcd")
    run_and_assert_synced(cluster.product, "replace-member", "etcd-02", *CONFIRM)


def test_a_downgrade_and_an_upgrade_are_synced(cluster: RunningCluster) -> None:
    cluster.update_etcd_settings(version=NEWEST_ETCD_VERSIONS["3.6"])
    run_and_assert_synced(cluster.product, "upgrade-cluster", "--downgrade")
    wait_until_no_downgrade_is_enabled(cluster)
    cluster.update_etcd_settings(version=NEWEST_ETCD_VERSIONS["3.7"])
    run_and_assert_synced(cluster.product, "upgrade-cluster", "--accept", "no-rehearsal")


@pytest.mark.parametrize("stage", ["trust", "issue", "retire"])
def test_a_rotation_of_the_ca_is_synced(cluster: RunningCluster, stage: str) -> None:
    run_and_assert_synced(cluster.product, "rotate-ca", "--stage", stage, *CONFIRM)


def test_a_removal_is_synced(cluster: RunningCluster) -> None:
    run_and_assert_synced(cluster.product, "remove-member", "etcd-03", *CONFIRM)


def test_the_end_of_a_cluster_is_synced(cluster: RunningCluster) -> None:
    run_and_assert_synced(cluster.product, "destroy-cluster", *CONFIRM)


def test_a_restore_of_static_pods_is_synced(lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries) -> None:
    product, hosts = make_product().with_real_power_cuts(), lab.boot_fresh_hosts(1, real_power_cuts=True)
    kubeadm.create_control_plane(hosts, etcd_binaries(VERSION), VERSION)
    ExternalCluster.discover(product, hosts, kubeadm.ETCDCTL, "/etc/kubernetes")
    product.run_ok("snapshot-backup")
    run_and_assert_synced(product, *RESTORE)


def test_an_adoption_and_its_return_are_synced(lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries) -> None:
    product, hosts = make_product().with_real_power_cuts(), lab.boot_fresh_hosts(3, real_power_cuts=True)
    AdoptableCluster.create("by hand", product, hosts, etcd_binaries(VERSION)).prepare()
    run_and_assert_synced(product, "adopt-cluster", *CONFIRM)
    run_and_assert_synced(product, "destroy-cluster", *CONFIRM)
