"""Damaged files and interrupted restores: the advice names what is left, and following it ends.

Most tests share one cluster, and run in order. Each leaves it healthy.
"""

from pathlib import Path

import pytest

from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    KILLED_CLI,
    ClusterCli,
    RunningCluster,
    assert_healthy,
    bootstrap_with_store,
    data_dir,
    etcdctl,
    join_advice,
    lose_data,
    wait_for_crash_loop,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.snapshots.disk_faults import flip_byte

pytestmark = pytest.mark.extended  # a cluster of its own; tests/unit/advice/ has the decisions

CONFIRM = ("--confirm", "prod-a")


@pytest.fixture(scope="module")
def trio(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3))


def follow_advice(trio: RunningCluster) -> list[str]:
    """Follow the advice, assert that the cluster is healthy then, and return the names of the flows."""
    commands = trio.product.follow_advice()
    trio.product.check_members()
    assert_healthy(trio.hosts)
    return [command.split()[1] for command in commands]


def back_up_value(trio: RunningCluster, value: str) -> str:
    """Write a value, take a backup, and return its id."""
    etcdctl(trio.hosts[0], f"put kept {value}")
    return str(trio.product.run_ok("snapshot-backup").json["snapshot"])


def find_snapshot_file(product: ClusterCli, snapshot: str) -> Path:
    (path,) = product.store_dir.rglob(f"data/{snapshot}/snapshot.db*")
    return path


def test_databases_that_root_has_defragmented_need_no_restore(trio: RunningCluster) -> None:
    for host in trio.hosts:
        host.exec(f"systemctl stop etcd; /opt/bin/etcdutl defrag --data-dir {data_dir(host)}")
        host.exec("systemctl start --no-block etcd")
    for host in trio.hosts:
        wait_for_crash_loop(host)
    report = trio.product.run("check-cluster").json
    assert "permission denied" in join_advice(report)
    assert follow_advice(trio) == ["bootstrap-cluster"]


def test_data_that_two_interrupted_restores_have_left_is_restored(trio: RunningCluster) -> None:
    product, snapshot = trio.product, back_up_value(trio, "before-the-restores")
    restore = ("disaster-restore", "--snapshot", snapshot, "--again", "--accept", "no-safety-snapshot", *CONFIRM)
    for point in ("done/etcd-01/switch", "start/*/hold"):
        assert product.run(*restore, program=(*KILLED_CLI, point)).code < 0
    headline = product.run("check-cluster").json["headline"]
    assert headline.startswith("QUORUM LOST: A restore was interrupted"), headline
    # The second restore has prepared only a majority, so the last member can still be started for the first one.
    assert follow_advice(trio) == ["bootstrap-cluster", "disaster-restore"]
    assert etcdctl(trio.hosts[0], "get kept --print-value-only") == "before-the-restores\n"


def test_snapshots_that_a_restore_has_found_damaged_are_passed_over(trio: RunningCluster) -> None:
    product = trio.product
    intact, *damaged = (back_up_value(trio, value) for value in ("intact", "damaged", "newest"))
    for snapshot in damaged:
        flip_byte(find_snapshot_file(product, snapshot))
    for host in trio.hosts:
        lose_data(host)
    for next_snapshot in (damaged[0], intact):
        failure = product.run_printed_command(product.run("check-cluster").json["command"])
        assert f"--snapshot {next_snapshot}" in failure.errors[0]["remedy"], failure.output
    assert follow_advice(trio) == ["disaster-restore"]
    assert etcdctl(trio.hosts[0], "get kept --print-value-only") == "intact\n"


def test_new_machines_get_the_backup_before_a_damaged_one(trio: RunningCluster, lab: Lab) -> None:
    back_up_value(trio, "for-new-machines")
    flip_byte(find_snapshot_file(trio.product, back_up_value(trio, "damaged")))
    hosts = lab.boot_fresh_hosts(3)
    product = trio.product
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings)  # with their host keys
    assert product.run_printed_command(product.run("check-cluster").json["command"]).code == 1
    assert follow_advice(RunningCluster(product, hosts)) == ["bootstrap-cluster"]
    assert etcdctl(hosts[0], "get kept --print-value-only") == "for-new-machines\n"


#: Commands that damage ``$log``, in which the records of its entries start at the offsets in ``$entries``.
LOG_DAMAGE = {
    "zeros in the last record": "dd if=/dev/zero of=$log bs=1 count=16 seek=${entries##* } conv=notrunc",
    "wrong checksum at the end": "printf xx | dd of=$log bs=1 seek=$((${entries##* } + 30)) conv=notrunc",
    "cut off before applied entries": "truncate -s $(echo $entries | cut -d ' ' -f 9) $log",
    "emptied": "truncate -s 0 $log",
    "deleted": "rm -r ${log%/*}",
}


@pytest.mark.parametrize("damage", LOG_DAMAGE)
def test_the_first_advice_for_a_single_member_with_an_unusable_log_restores_all_keys(
    lab: Lab, product: ClusterCli, damage: str
) -> None:
    single = bootstrap_with_store(product, lab.boot_fresh_hosts(1))
    (host,) = single.hosts
    back_up_value(single, "first-value")
    host.exec("for number in $(seq 40); do etcdctl put key-$number value; done; etcdctl put kept last-value")
    keys = etcdctl(host, "get k --prefix")
    host.exec(f"""
        log=$(echo {data_dir(host)}/member/wal/*.wal)
        systemctl stop etcd
        entries=$(head -c 99999 $log | LC_ALL=C grep -aboP '\\x00[\\x00\\x81-\\x87]\\K\\x08\\x02\\x10' |
          cut -d: -f1 | xargs)
        {LOG_DAMAGE[damage]}
        systemctl start --no-block etcd
    """)
    wait_until("its start is over", lambda: product.run("check-cluster").json["diagnosis"] != "member-busy", 90)
    report = product.run("check-cluster").json
    assert str(report["command"]).startswith("etcd-flows disaster-restore "), join_advice(report)
    restore = product.run_printed_command(report["command"])
    assert restore.code == 0, restore.output
    assert etcdctl(host, "get k --prefix") == keys
    product.check_members()
