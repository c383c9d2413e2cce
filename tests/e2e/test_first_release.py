"""What release 0.1.0 has written to hosts, a store and a cluster file keeps working.

The old code is run, so its keys exist only during the test.
"""

import sys
from pathlib import Path

import pytest
import yaml

from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.ci.first_release import switch_to_first_release
from tests.support.cli.cluster_cli import (
    CLI,
    CliResult,
    ClusterCli,
    RunningCluster,
    assert_healthy,
    find_alternative,
    lose_data,
)
from tests.support.timelines.splits import (
    CONFIRM,
    SNAPSHOTS,
    check,
    compact_history,
    count_keys,
    read_revision,
    reset_to_images,
    run_printed_command,
    save_images,
    write_keys,
)


@pytest.fixture
def old_cluster(lab: Lab, product: ClusterCli, tmp_path: Path) -> RunningCluster:
    """A cluster that 0.1.0 has created, with the command line of that release."""
    old_product, hosts = switch_to_first_release(product, tmp_path), lab.boot_fresh_hosts(3)
    process = old_product.start(sys.executable, "-c", "import tasks; print(tasks.__file__)")
    assert CliResult.from_process(process).stdout.startswith(str(tmp_path))
    old_product.write_cluster_file(hosts, snapshots=product.snapshot_settings)
    old_product.bootstrap(as_json=False)
    return RunningCluster(old_product, hosts)


def store_changes(cluster: RunningCluster, prefix: str) -> None:
    """Write three keys while continuous-backup runs, and wait until it has stored them."""
    product = cluster.product
    content = yaml.safe_load(product.file.read_text())
    content["snapshots"]["continuous"] = {"interval": "1s"}
    product.write(content)
    recorder = product.start(*CLI, "continuous-backup", str(product.file))
    try:
        write_keys(cluster.hosts[0], prefix, 3)
        state = f"at revision {read_revision(cluster.hosts[0])}"
        wait_until(
            "they are stored", lambda: product.run("show", state, program=SNAPSHOTS, as_json=False).code == 0, 60
        )
    finally:
        recorder.kill()


def test_a_cluster_with_a_past_is_healthy_and_is_restored_with_its_stored_changes(
    old_cluster: RunningCluster, product: ClusterCli
) -> None:
    old_product, hosts = old_cluster.product, old_cluster.hosts
    write_keys(hosts[0], "backed-up", 3)
    old_product.run_ok("snapshot-backup", as_json=False)
    old_product.run_ok("pin", "latest", "--reason", "audit", program=SNAPSHOTS, as_json=False)
    write_keys(hosts[0], "undone", 3)
    old_product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM, as_json=False)
    hosts[2].exec("systemctl stop etcd")
    old_product.run_ok("replace-member", hosts[2].name, *CONFIRM, as_json=False)
    old_product.run_ok("verify-snapshots", as_json=False)
    store_changes(old_cluster, "changed")

    cluster = RunningCluster(product, hosts)
    findings = check(cluster, "healthy")["findings"]
    assert [finding for finding in findings if finding["check"] == "backups" and finding["level"] == "warning"] == []
    pids = [host.exec("systemctl show -p MainPID etcd") for host in hosts]
    product.bootstrap()  # writes this release's unit and wrapper
    assert [host.exec("systemctl show -p MainPID etcd") for host in hosts] == pids
    assert product.bootstrap("--plan").json["plan"]["phases"] == []
    assert len(product.run_ok("list", "--pinned", program=SNAPSHOTS).json["snapshots"]) == 1
    product.run_ok("restore-drill")

    for host in hosts:
        host.exec("systemctl kill -s KILL etcd; systemctl stop etcd")
    for host in hosts:
        lose_data(host)
    run_printed_command(cluster, check(cluster, "no-data")["command"])
    assert [count_keys(hosts[0], prefix) for prefix in ("backed-up", "undone", "changed")] == [3, 0, 3]
    assert_healthy(hosts)


def test_a_difference_that_it_has_recorded_still_counts(old_cluster: RunningCluster, product: ClusterCli) -> None:
    old_product, hosts = old_cluster.product, old_cluster.hosts
    save_images(hosts)
    write_keys(hosts[0], "lost", 2)
    old_product.run_ok("snapshot-backup", as_json=False)
    reset_to_images(hosts)
    write_keys(hosts[0], "other", 5)
    assert old_product.run("snapshot-backup", as_json=False).code == 1
    compact_history(hosts[0])

    cluster = RunningCluster(product, hosts)
    run_printed_command(cluster, find_alternative(check(cluster, "data-missing"), "disaster-restore"))
    assert count_keys(hosts[0], "lost") == 2
