"""A restore stores the previous data once, after the switch, and its report says where that is.

The tests share the hosts, and each leaves a healthy cluster.
"""

import json
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    PAUSED_CLI,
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
    SNAPSHOTS,
    check,
    count_keys,
    list_keys_in_snapshot,
    list_snapshot_ids,
    run_printed_command,
    write_keys,
)


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3))


@contextmanager
def refuse_new_objects(cluster: RunningCluster) -> Iterator[None]:
    """Put files where the store has to create folders; its snapshots can still be listed."""
    (data,) = cluster.product.store_dir.glob("*/data")
    data.rename(data.with_name("hidden"))
    data.touch()
    try:
        yield
    finally:
        data.unlink()
        data.with_name("hidden").rename(data)


def test_a_serving_cluster_is_stored_once_and_only_dropped_keys_are_offered(cluster: RunningCluster) -> None:
    product, host = cluster.product, cluster.hosts[0]
    for name, ttl in (("short", 3600), ("long", 90_000)):
        lease = json.loads(etcdctl(host, f"lease grant {ttl} -w json"))["ID"]
        etcdctl(host, f"put {name}/1 x --lease {lease:x}")
    write_keys(host, "deleted", 2)
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    write_keys(host, "undone", 3)
    earlier_ids = list_snapshot_ids(cluster)

    result = product.run_ok("disaster-restore", "--snapshot", backup, *CONFIRM)
    report = result.json
    phases = [phase["phase"] for phase in report["phases"]]
    assert phases.index("store the previous data") > phases.index("verify the restored data")
    assert len(set(list_snapshot_ids(cluster)) - set(earlier_ids)) == 2, "the previous data, and the restored data"
    assert len(list_keys_in_snapshot(cluster, report["safety_snapshot"], "undone")) == 3
    assert [len(lost["copies"]) for lost in report["loss"]["lost"]] == [3]

    assert report["loss"]["leased_keys"] == 1
    host.exec("etcdctl del deleted/ --prefix; etcdctl del long/1")
    _, verb, _, *words = shlex.split(report["restore_leased_keys"])
    digest = product.run_ok(verb, *words).json["digest"]
    product.run_ok(verb, "--apply", digest, *CONFIRM)
    assert [count_keys(host, prefix) for prefix in ("short", "long", "deleted")] == [1, 0, 0]


def test_no_member_is_stopped_if_no_store_accepts_an_object(cluster: RunningCluster, tmp_path: Path) -> None:
    product, host = cluster.product, cluster.hosts[0]
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    product.run_ok("fetch", backup, str(tmp_path / "saved.db"), program=SNAPSHOTS)
    pid = host.exec("systemctl show -p MainPID --value etcd")
    with refuse_new_objects(cluster):
        (error,) = product.run("disaster-restore", "--file", str(tmp_path / "saved.db"), *CONFIRM).errors
    assert "--accept no-safety-snapshot" in error["remedy"]
    assert host.exec("systemctl show -p MainPID --value etcd") == pid


def test_no_member_is_stopped_if_this_machine_has_no_space_for_the_previous_data(cluster: RunningCluster) -> None:
    product, host = cluster.product, cluster.hosts[0]
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    write_keys(host, "no-space", 1)
    pid, scratch = host.exec("systemctl show -p MainPID --value etcd"), product.directory / "small"
    scratch.mkdir(mode=0o700, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=700,size=250m", "none", scratch], check=True)
    try:
        (error,) = product.run("disaster-restore", "--snapshot", backup, *CONFIRM, TMPDIR=str(scratch)).errors
    finally:
        subprocess.run(["umount", scratch], check=True)
    assert "is needed" in error["message"]
    assert "--accept no-safety-snapshot" in error["remedy"]
    assert host.exec("systemctl show -p MainPID --value etcd") == pid


def test_the_undo_names_the_directory_if_the_store_fails_after_the_switch(
    cluster: RunningCluster, tmp_path: Path
) -> None:
    product, host, flag = cluster.product, cluster.hosts[0], tmp_path / "continue"
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    write_keys(host, "unstored", 3)
    restore = ("disaster-restore", str(product.file), "--snapshot", backup, *CONFIRM, "--json")
    process = product.start(*PAUSED_CLI, "done/etcd-01/switch", str(flag), *restore)
    wait_until("the restore is committed", (tmp_path / "continue.paused").exists, 120)
    with refuse_new_objects(cluster):
        flag.touch()
        result = CliResult.from_process(process)
    assert (result.code, bool(result.json["storage_error"]), result.json["safety_snapshot"]) == (1, True, "")
    assert "--from-data-dir" in result.json["undo"]
    check(cluster, "restore-unfinished")

    run_printed_command(cluster, result.json["undo"])
    assert count_keys(host, "unstored") == 3
    check(cluster, "healthy")


@pytest.mark.parametrize("count", [3, pytest.param(2, marks=pytest.mark.extended)])
def test_members_whose_databases_were_deleted_are_stored_before_they_are_stopped(
    cluster: RunningCluster, count: int
) -> None:
    product, hosts = cluster.product, cluster.hosts
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    write_keys(hosts[0], "open", 3)
    for host in hosts[:count]:
        host.exec(f"rm {data_dir(host)}/member/snap/db")
    statements = product.run_ok("disaster-restore", "--snapshot", backup, "--plan").json["loss"]["statements"]
    assert any(text.startswith("lost: whatever clients write") for text in statements) == (count == len(hosts))
    report = product.run_ok("disaster-restore", "--snapshot", backup, *CONFIRM).json
    assert len(list_keys_in_snapshot(cluster, report["safety_snapshot"], "open")) == 3
    assert [lost["snapshot"] for lost in report["loss"]["lost"]] == [report["safety_snapshot"]]
    check(cluster, "healthy")


@pytest.mark.extended
def test_the_data_of_a_member_without_a_leader_is_dated_by_its_last_write(cluster: RunningCluster) -> None:
    product, survivor = cluster.product, cluster.hosts[2]
    lease = json.loads(etcdctl(survivor, "lease grant 600 -w json"))["ID"]
    etcdctl(survivor, f"put locks/1 x --lease {lease:x}")
    for host in cluster.hosts[:2]:
        lose_data(host)
    survivor.exec(f"sleep 3; touch -d '2026-12-24 14:30 UTC' {data_dir(survivor)}/member/snap/db")
    plan = product.run_ok("disaster-restore", "--plan", as_json=False).stdout
    assert "the state of 2026-12-24 14:30:00 UTC" in plan
    assert "1 key below locks/" in plan
    report = product.run_ok("disaster-restore", *CONFIRM).json
    assert f"--from {report['restored']['snapshot']} --leased-up-to 600" in report["restore_leased_keys"]
    check(cluster, "healthy")
