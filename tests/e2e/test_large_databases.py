"""A database above the size at which members are spared a full hash: nothing that differs is called healthy.

The tests share the hosts, and each leaves a healthy cluster.
"""

import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

from tasks.base.config.load import load_cluster
from tasks.data.snapshots import open_repository
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    CLI,
    KILLED_CLI,
    STATE_FILE,
    RunningCluster,
    bootstrap_with_store,
    etcdctl,
    lose_data,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.timelines.splits import (
    CONFIRM,
    SNAPSHOTS,
    check,
    confirm_current_data,
    corrupt_value,
    list_keys_in_snapshot,
    read_revision,
    read_status,
    reset_to_images,
    restore_by_hand,
    run_printed_command,
    save_images,
    split_data,
    write_keys,
)

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1800)]

DATABASE_MIB = 310


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Like kubeadm's, its members don't compare their data themselves; a low snapshot count keeps their logs short."""
    settings = {"corruption_checks": False, "extra": {"ETCD_MAX_WALS": "1"}, "snapshot_count": 100}
    running = bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), etcd=settings)
    running.hosts[0].exec(
        "yes $(head -c 30000 /dev/urandom | base64 -w0) | head -c 1048576 >/root/value;"
        f" for n in $(seq {DATABASE_MIB}); do etcdctl put large/$n </root/value; done",
        timeout=600,
    )
    assert read_status(running.hosts[0])["dbSize"] > 300 << 20
    return running


def compact(hosts: list[LabHost], revision: int | None = None) -> None:
    """Compact at this revision, or the current one. On a busy machine, that takes longer than etcdctl's 5 s."""
    etcdctl(hosts[0], f"--command-timeout=50s compact {revision or read_revision(hosts[0])} --physical")


def list_levels(report: dict[str, Any], name: str) -> list[str]:
    return [finding["level"] for finding in report["findings"] if finding["check"] == name]


def write_until_stored(cluster: RunningCluster) -> None:
    """Write a key, and wait until the continuous backup has stored that change."""
    write_keys(cluster.hosts[0], "followed", 1)
    revision = read_revision(cluster.hosts[0])

    def is_stored() -> bool:
        with open_repository(load_cluster(cluster.product.file).cluster) as repository:
            return any(segment.until == revision for segment in repository.catalogs[0].segments)

    wait_until("the change is stored", is_stored, 120)


def test_a_changed_value_is_never_called_healthy(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    corrupt_value(hosts[1])
    product.check_members()
    output = product.run("check-cluster", as_json=False).stdout
    assert "healthy" not in output
    assert "the members' data was not compared" in output
    assert "--deep" in output

    compact(hosts)
    wait_until("all have compacted", lambda: product.run("check-cluster").json["diagnosis"] == "data-differs", 60)
    report = run_printed_command(cluster, check(cluster, "data-differs")["command"]).json
    assert report["previous_data_outvoted"]
    confirm_current_data(cluster)
    write_keys(hosts[0], "repaired", 1)  # the current revision is compacted already
    compact(hosts)
    wait_until("all have compacted", lambda: list_levels(check(cluster, "healthy"), "data") == ["ok", "skipped"], 60)


def test_the_writes_of_a_member_that_was_rebuilt_are_reported_as_outvoted(cluster: RunningCluster) -> None:
    split_data(cluster.hosts, "rebuilt")
    assert check(cluster, "data-differs", "--deep")["members"] == [cluster.hosts[2].name]
    stored = run_printed_command(cluster, check(cluster, "data-differs")["command"]).json["previous_data"]
    assert len(list_keys_in_snapshot(cluster, stored, "third-rebuilt")) == 10
    compact(cluster.hosts)
    assert f"which is kept as {stored}" in str(check(cluster, "healthy")["findings"])
    confirm_current_data(cluster)


def test_a_reset_of_all_members_is_found_by_the_deep_check_and_stays_known(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    save_images(hosts)
    write_keys(hosts[0], "first", 2)
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    assert list_levels(check(cluster, "healthy", "--deep"), "backups") == ["ok"]
    reset_to_images(hosts)
    write_keys(hosts[0], "second", 5)
    assert "skipped" in list_levels(check(cluster, "healthy"), "backups")
    assert backup in check(cluster, "data-missing", "--deep")["headline"]
    compact(hosts)
    confirm_current_data(cluster)


def test_a_restore_by_hand_of_the_newest_backup_is_recognized(cluster: RunningCluster, tmp_path: Path) -> None:
    product, hosts = cluster.product, cluster.hosts
    write_keys(hosts[0], "by-hand", 3)
    earlier_revision = read_revision(hosts[0]) - 1
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    product.run_ok("fetch", backup, str(tmp_path / "backup.db"), program=SNAPSHOTS)
    restore_by_hand(hosts, tmp_path / "backup.db")
    write_keys(hosts[0], "by-hand", 5)
    compact(hosts, earlier_revision)
    assert f"has all data of {backup}" in str(check(cluster, "healthy")["findings"])
    product.run_ok("snapshot-backup")
    product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM)


@pytest.mark.parametrize("survivor_state", ["running", "stopped"])
def test_a_survivor_with_a_new_user_wins_over_the_continuous_backup(
    cluster: RunningCluster, survivor_state: str
) -> None:
    product, hosts = cluster.product, cluster.hosts
    content = yaml.safe_load(product.file.read_text())
    product.write(content | {"snapshots": content["snapshots"] | {"continuous": {"interval": "1s"}}})
    product.run_ok("snapshot-backup")
    follower = product.start(*CLI, "continuous-backup", str(product.file))
    try:
        write_until_stored(cluster)
        etcdctl(hosts[0], f"user add {survivor_state} --no-password")
        write_until_stored(cluster)
    finally:
        follower.kill()
    lose_data(hosts[1])
    lose_data(hosts[2])
    if survivor_state == "stopped":
        hosts[0].exec(f"systemctl stop etcd; sed -i s/^HELD=.*/HELD=yes/ {STATE_FILE}")
    product.run_ok("disaster-restore", *CONFIRM)
    assert survivor_state in etcdctl(hosts[2], "user list").split()
    product.write(content)
    product.bootstrap(*CONFIRM)


def test_clients_write_again_before_a_corrupt_member_is_copied(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    cluster.update_etcd_settings(corruption_checks=True, extra={"ETCD_COMPACT_HASH_CHECK_TIME": "2s"})
    product.bootstrap(*CONFIRM)
    first_revision = split_data(hosts, "alarm")
    etcdctl(hosts[0], f"compact {first_revision + 20}")  # the third may lack the newest revision
    wait_until("etcd raises the alarm", lambda: "CORRUPT" in hosts[0].exec("etcdctl alarm list"), 60)
    report = check(cluster, "member-corrupt")
    assert report["headline"].startswith("The cluster refuses writes (alarm CORRUPT): the data on etcd-03 differs")

    words = shlex.split(report["command"])
    assert product.run(words[1], *words[3:], program=(*KILLED_CLI, "done/etcd-03/directory")).code < 0
    write_keys(hosts[0], "meanwhile", 1)
    run_printed_command(cluster, check(cluster, "member-not-listed")["command"])
    (stored,) = re.findall(
        r"outvoted the data of etcd-03, which is kept as (\S+):", str(check(cluster, "healthy")["findings"])
    )
    assert len(list_keys_in_snapshot(cluster, stored, "third-alarm")) == 10
    comparison = product.run_ok("restore-keys", "--from", stored, "--prefix", "third-alarm/").json
    assert comparison["counts"]["add"]["keys"] == 10
    product.run_ok("disaster-restore", "--snapshot", stored, "--accept", "corrupt", *CONFIRM)
    assert len(etcdctl(hosts[0], "get third-alarm/ --prefix --keys-only").split()) == 10
    check(cluster, "healthy", "--deep")
