"""What a restore says that it has lost or stored is true.

The tests share the hosts, and each leaves a healthy cluster.
"""

from pathlib import Path

import pytest

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    KILLED_CLI,
    PAUSED_CLI,
    STATE_FILE,
    CliResult,
    RunningCluster,
    bootstrap_with_store,
    data_dir,
    etcdctl,
    lose_data,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.timelines.splits import (
    CONFIRM,
    IMAGE_PATHS,
    SNAPSHOTS,
    check,
    count_keys,
    list_keys_in_snapshot,
    read_revision,
    reset_to_images,
    run_printed_command,
    save_images,
    write_keys,
)

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3))


def test_a_restore_that_loses_nothing_says_so(cluster: RunningCluster) -> None:
    cluster.product.run_ok("snapshot-backup")
    loss = cluster.product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM).json["loss"]
    assert loss["statements"] == ["lost: nothing"]


def test_a_reset_member_that_cannot_be_compared_with_the_newest_backup_is_stored(cluster: RunningCluster) -> None:
    """Its revision is lower, and the backup was compacted past it: nothing shows that it has writes of its own."""
    product, hosts = cluster.product, cluster.hosts
    save_images(hosts)
    write_keys(hosts[0], "compacted", 6)
    etcdctl(hosts[0], f"compact {read_revision(hosts[0])}")
    product.run_ok("snapshot-backup")
    reset_to_images(hosts)
    write_keys(hosts[0], "uncompared", 2)
    hosts[0].exec("systemctl stop etcd")
    lose_data(hosts[1])
    lose_data(hosts[2])
    hosts[0].exec("systemctl start --no-block etcd")
    loss = product.run_ok("disaster-restore", *CONFIRM).json["loss"]
    (not_compared,) = loss["not_compared"]
    assert len(list_keys_in_snapshot(cluster, not_compared["snapshot"], "uncompared")) == 2
    assert loss["statements"][0].startswith("unknown: whether etcd-01 had other writes: that data is not newer")
    assert count_keys(hosts[0], "compacted") == 6
    check(cluster, "healthy")


def test_the_rollback_of_a_compacted_cluster_names_the_lost_revisions(cluster: RunningCluster) -> None:
    product, host = cluster.product, cluster.hosts[0]
    write_keys(host, "kept", 1)
    product.run_ok("snapshot-backup")
    write_keys(host, "undone", 3)
    revision = read_revision(host)
    etcdctl(host, f"compact {revision}")
    report = product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM).json
    assert report["loss"]["statements"] == [
        f"undone: 3 writes, revisions {revision - 2} to {revision} (earlier ones could not be compared); "
        f"kept in snapshot {report['safety_snapshot']}"
    ]


@pytest.mark.parametrize(
    ("reset_count", "is_serving"), [(3, True), (3, False), (2, True)], ids=["all, serving", "all, stopped", "two"]
)
def test_writes_after_the_newest_backup_are_unknown_if_most_members_were_reset(
    cluster: RunningCluster, reset_count: int, is_serving: bool
) -> None:
    """Also if the restored backup is an older one, whose data the members have, or if one member has the newest."""
    product, hosts = cluster.product, cluster.hosts
    write_keys(hosts[0], "older", 1)
    older = product.run_ok("snapshot-backup").json["snapshot"]
    save_images(hosts)
    write_keys(hosts[0], "newest", 2)
    newest = product.run_ok("snapshot-backup").json["snapshot"]
    for host in hosts[reset_count:]:
        host.exec("systemctl stop etcd")
    write_keys(hosts[0], "unknown", 2)
    reset_to_images(hosts[:reset_count])
    for host in () if is_serving else hosts:
        host.exec(f"systemctl stop etcd; sed -i s/^HELD=.*/HELD=yes/ {STATE_FILE}")
    loss = product.run_ok("disaster-restore", "--snapshot", older, *CONFIRM).json["loss"]
    assert loss["unknown"] == [{"name": host.name, "reason": "outdated"} for host in hosts[:reset_count]], loss
    assert f"nothing shows what was written after snapshot {newest}" in str(loss["statements"])
    check(cluster, "healthy")


def start_writing(host: LabHost) -> None:
    """Count up the key ``last``, until a write fails, or is the first one on restored data.

    It starts above all earlier counts: one of them is in the restored data, and must not seem to be the last write.
    """
    host.exec(
        "rm -f /root/stopped; (start=$(date +%s)000; n=$start;"
        " while n=$((n + 1)); old=$(etcdctl put last $n --prev-kv) &&"
        ' [ $n = $((start + 1)) -o "${old##*[!0-9]}" = $((n - 1)) ];'
        " do echo $n >/root/acknowledged; sleep 0.1; done; touch /root/stopped)"
        " </dev/null >/dev/null 2>&1 &"
    )


def assert_has_last_write(cluster: RunningCluster, snapshot_id: str) -> None:
    acknowledged = cluster.hosts[0].exec("until [ -e /root/stopped ]; do sleep 0.1; done; cat /root/acknowledged")
    stored = cluster.product.run_ok("etcdctl", snapshot_id, "--", "get", "last", program=SNAPSHOTS, as_json=False)
    assert int(stored.stdout.split()[1]) >= int(acknowledged)


def test_the_restore_of_a_member_that_accepts_writes_stores_the_later_ones(cluster: RunningCluster) -> None:
    source = f"etcd-02:{data_dir(cluster.hosts[1])}"
    start_writing(cluster.hosts[0])
    plan = cluster.product.run_ok("disaster-restore", "--from-data-dir", source, "--plan").json
    assert plan["loss"]["later_writes"]
    report = cluster.product.run_ok("disaster-restore", "--from-data-dir", source, *CONFIRM).json
    assert_has_last_write(cluster, report["safety_snapshot"])
    check(cluster, "healthy")


def test_all_writes_until_the_members_are_stopped_are_stored(cluster: RunningCluster) -> None:
    start_writing(cluster.hosts[0])
    report = cluster.product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM).json
    assert_has_last_write(cluster, report["safety_snapshot"])
    check(cluster, "healthy")


@pytest.mark.parametrize("has_files", [True, False], ids=["after the restore", "first, if its files were replaced"])
def test_the_survivor_of_a_cluster_that_is_down_is_stored(cluster: RunningCluster, *, has_files: bool) -> None:
    product, survivor = cluster.product, cluster.hosts[2]
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    directory = data_dir(survivor)
    survivor.exec(f"rm -rf /root/older; cp -a {directory}/member /root/older")
    write_keys(survivor, "survivor", 5)
    for host in cluster.hosts[:2]:
        lose_data(host)
    if not has_files:
        survivor.exec(f"rm -r {directory}/member; mv /root/older {directory}/member")
    report = product.run_ok("disaster-restore", "--snapshot", backup, *CONFIRM).json
    assert any(phase["phase"] == "store the members' current data" for phase in report["phases"]) != has_files
    assert count_keys(survivor, "survivor") == 0
    assert len(list_keys_in_snapshot(cluster, report["safety_snapshot"], "survivor")) == 5
    check(cluster, "healthy")


@pytest.mark.parametrize(
    ("point", "diagnosis"),
    [("done/etcd-01/switch", "restore-interrupted"), ("done/etcd-03/gate", "restore-unfinished")],
)
def test_the_last_writes_are_stored_although_the_restore_was_killed_after_its_commit(
    cluster: RunningCluster, point: str, diagnosis: str
) -> None:
    product = cluster.product
    restore = ("disaster-restore", "--snapshot", product.run_ok("snapshot-backup").json["snapshot"], *CONFIRM)
    start_writing(cluster.hosts[0])
    assert product.run(*restore, program=(*KILLED_CLI, point)).code < 0
    command = check(cluster, diagnosis)["command"]
    assert command in product.run(*restore).errors[0]["remedy"]
    report = run_printed_command(cluster, command).json
    (stored,) = report["previous_data"]
    assert [lost["snapshot"] for lost in report["loss"]["lost"]] == [stored]
    assert_has_last_write(cluster, stored)
    check(cluster, "healthy")


def test_the_run_that_finishes_a_restore_says_which_host_was_reset(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    restore = ("disaster-restore", "--snapshot", product.run_ok("snapshot-backup").json["snapshot"], *CONFIRM)
    save_images(hosts)
    write_keys(hosts[0], "interrupted", 2)
    assert product.run(*restore, program=(*KILLED_CLI, "done/etcd-03/gate")).code < 0
    hosts[2].exec(f"systemctl kill -s KILL etcd; systemctl stop etcd; cd /; rm -rf {IMAGE_PATHS}")
    hosts[2].exec(f"cd /root/image; cp -a --parents {IMAGE_PATHS} /")
    product.run_ok("replace-member", hosts[2].name, *CONFIRM)
    report = run_printed_command(cluster, check(cluster, "restore-unfinished")["command"]).json
    assert report["loss"]["unknown"] == [{"name": hosts[2].name, "reason": "outdated"}]
    check(cluster, "healthy")


def test_the_run_that_finishes_a_restore_says_that_all_members_were_reset(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    save_images(hosts)
    write_keys(hosts[0], "finished", 2)
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    reset_to_images(hosts)
    killed_cli = (*KILLED_CLI, "done/etcd-01/switch")
    assert product.run("disaster-restore", "--snapshot", backup, *CONFIRM, program=killed_cli).code < 0
    loss = run_printed_command(cluster, check(cluster, "restore-interrupted")["command"]).json["loss"]
    assert loss["unknown"] == [{"name": host.name, "reason": "outdated"} for host in hosts], loss
    check(cluster, "healthy")


def test_the_data_of_a_host_that_is_lost_during_a_restore_is_unknown(cluster: RunningCluster, tmp_path: Path) -> None:
    product, host, flag = cluster.product, cluster.hosts[2], tmp_path / "continue"
    backup, directory = product.run_ok("snapshot-backup").json["snapshot"], data_dir(host)
    restore = ("disaster-restore", str(product.file), "--snapshot", backup, *CONFIRM, "--json")
    process = product.start(*PAUSED_CLI, "done/etcd-01/switch", str(flag), *restore)
    wait_until("the restore is committed", (tmp_path / "continue.paused").exists, 120)
    host.power_cut()
    flag.touch()
    report = CliResult.from_process(process).json
    assert report["loss"]["unknown"] == [{"name": f"{host.name}:{directory}", "reason": "unreachable"}]
    host.boot()
    run_printed_command(cluster, check(cluster, "restore-interrupted")["command"])
    check(cluster, "healthy")
