"""Members that have their data, but do not start or serve: the printed advice is followed, and it ends.

The tests share one cluster, and run in order. Each leaves it healthy.
"""

import shutil
from typing import Any

import pytest
import yaml

from flows.runtime.inspection import inspect_health
from tasks.base.config.load import load_cluster
from tasks.base.run import Run
from tasks.machines.ssh.shell import close_all_connections
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    STATE_FILE,
    RunningCluster,
    assert_healthy,
    data_dir,
    etcdctl,
    join_advice,
    list_alternatives,
    lose_data,
    read_state_file,
    wait_for_crash_loop,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.members.verdicts import check_backups

pytestmark = pytest.mark.extended  # a cluster of its own

DROP_IN = "/etc/systemd/system/etcd.service.d/recovery.conf"


@pytest.fixture(scope="module")
def trio(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Three members, whose first bootstrap has failed because of a setting, which was corrected then."""
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    for host in hosts:
        host.add_disk(2048)
    etcd = {"start_timeout": 20, "extra": {"ETCD_MAX_REQUEST_BYTES": "10MB"}}
    product.write_cluster_file(hosts, snapshots=product.snapshot_settings, etcd=etcd)
    trio = RunningCluster(product, hosts)
    assert product.run("bootstrap-cluster").code == 1
    report = check(trio)
    assert (report["diagnosis"], "10MB" in report["details"][0]) == ("never-served", True), join_advice(report)
    trio.update_etcd_settings(extra={"ETCD_MAX_REQUEST_BYTES": "10485760"})
    assert follow_advice(trio) == ["bootstrap-cluster"]
    return trio


def check(trio: RunningCluster) -> dict[str, Any]:
    """Return the report of check-cluster."""
    return trio.product.run("check-cluster").json


def follow_advice(trio: RunningCluster) -> list[str]:
    """Run what check-cluster advises until the cluster is healthy, and return the names of these commands."""
    names = list[str]()
    while (report := check(trio))["diagnosis"] != "healthy":
        assert report["command"], report["headline"]
        assert len(names) < 4, names
        result = trio.product.run_printed_command(report["command"])
        assert result.code == 0, result.output
        names.append(report["command"].split()[1])
    assert_healthy(trio.hosts)
    return names


def member_id(trio: RunningCluster, host: LabHost) -> str:
    """Return the id of a host's member, as the others list it."""
    lines = etcdctl(trio.others(host)[0], "member list").splitlines()
    return next(line.partition(",")[0] for line in lines if host.name in line)


def remove_and_add_by_hand(trio: RunningCluster, host: LabHost) -> None:
    """Give a stopped member another id in the member list. etcd refuses both changes for seconds after a restart."""
    other = trio.others(host)[0]
    peer_url = f"https://{host.address}:2380"
    for change in (f"remove {member_id(trio, host)}", f"add {host.name} --peer-urls={peer_url}"):
        other.exec(f"until etcdctl member {change}; do sleep 1; done")


def test_a_first_bootstrap_that_has_failed_is_finished_after_the_correction(trio: RunningCluster) -> None:
    assert trio.product.bootstrap().json["plan"]["empty"]


def test_a_member_with_a_damaged_database_is_replaced_and_its_directory_is_kept(trio: RunningCluster) -> None:
    host = trio.hosts[2]
    database = f"{data_dir(host)}/member/snap/db"
    host.exec(f"systemctl stop etcd; dd if=/dev/urandom of={database} bs=16K count=1 conv=notrunc")
    assert check(trio)["details"] == [f"{host.name}: the first pages of its database are damaged"]
    failure = trio.product.run("bootstrap-cluster")
    assert (failure.code, "replace-member" in failure.errors[0]["remedy"]) == (1, True), failure.output
    assert follow_advice(trio) == ["replace-member"]
    host.exec(f"test -s {database}")


def test_without_a_read_there_is_no_quorum_and_the_connection_comes_first(trio: RunningCluster) -> None:
    first, partitioned_host, emptied_host = trio.hosts
    partitioned_host.partition_from(first, emptied_host)
    lose_data(emptied_host)
    try:
        report = check(trio)
        assert (report["diagnosis"], report["command"]) == ("peers-unreachable", "")
        assert report["headline"].startswith("QUORUM LOST: Members are cut off from each other")
        refusal = trio.product.run("replace-member", emptied_host.name, "--confirm", "prod-a")
        assert (refusal.code, "etcd-flows replace-member" in refusal.output) == (3, False), refusal.output
    finally:
        partitioned_host.reconnect()
    wait_until(
        "a quorum", lambda: all(h.exec_result("etcdctl get x").returncode == 0 for h in (first, partitioned_host)), 90
    )
    assert follow_advice(trio) == ["replace-member"]


def test_a_member_that_was_added_again_with_its_old_data_is_replaced(trio: RunningCluster) -> None:
    host = trio.hosts[1]
    host.exec("systemctl stop etcd")
    remove_and_add_by_hand(trio, host)
    assert "before the member was removed and added again" in check(trio)["details"][0]
    assert follow_advice(trio) == ["replace-member"]


def test_a_member_that_was_rebuilt_by_hand_is_healthy_whatever_its_files_say(trio: RunningCluster) -> None:
    host = trio.hosts[0]
    directory, state = data_dir(host), host.read(STATE_FILE)
    host.exec(f"systemctl stop etcd; cd {directory}; rm -r member; mv timeline.json /root; touch start-empty")
    remove_and_add_by_hand(trio, host)
    older = state.replace(f"TIMELINE={read_state_file(host)['TIMELINE']}", "TIMELINE=20200101000000")
    host.write(STATE_FILE, older.replace("STATE=new", "STATE=existing"))
    host.exec("systemctl start etcd")
    assert follow_advice(trio) == []
    host.write(STATE_FILE, state)
    host.exec(f"mv /root/timeline.json {directory}")  # without it and its log, a restore would ask whose data this is


def test_a_read_only_filesystem_is_named_before_etcd_is_started(trio: RunningCluster) -> None:
    host = trio.hosts[2]
    host.exec("systemctl stop etcd; mount -o remount,ro /var/lib/etcd")
    report = check(trio)
    assert (report["diagnosis"], report["members"]) == ("disk-unwritable", [host.name])
    table = trio.product.run("check-cluster", "--verbose", as_json=False).stdout
    assert "all hosts" not in next(line for line in table.splitlines() if "etcd is inactive" in line)
    assert trio.product.run("replace-member", host.name, "--confirm", "prod-a").code == 3
    host.exec("mount -o remount,rw /var/lib/etcd")
    assert follow_advice(trio) == ["bootstrap-cluster"]


def test_a_full_disk_is_named_before_etcd_is_started(trio: RunningCluster) -> None:
    host = trio.hosts[2]
    host.exec("systemctl stop etcd")
    host.exec("cd /var/lib/etcd; fallocate -l $(($(df -B1 --output=avail . | tail -n 1) - 1000000)) filler")
    diagnosis = check(trio)["diagnosis"]
    host.exec("rm /var/lib/etcd/filler")
    assert diagnosis == "disk-unwritable"
    assert follow_advice(trio) == ["bootstrap-cluster"]


def test_the_disk_space_that_a_command_needs_is_asked_for_first(trio: RunningCluster) -> None:
    host = trio.hosts[2]
    lose_data(host)
    host.exec("cd /var/lib/etcd; fallocate -l $(($(df -B1 --output=avail . | tail -n 1) - 200000000)) 0-filler")
    report = check(trio)
    assert [step["kind"] for step in report["steps"]] == ["space", "run"]
    assert trio.product.run_printed_command(report["command"]).code == 3
    host.exec("rm /var/lib/etcd/0-filler")
    assert follow_advice(trio) == ["replace-member"]


def test_force_new_cluster_in_a_drop_in_has_to_be_deleted_before_any_restart(trio: RunningCluster) -> None:
    host = trio.hosts[0]
    host.exec(f"mkdir -p $(dirname {DROP_IN})")
    host.write(DROP_IN, "[Service]\nExecStart=\nExecStart=/opt/bin/etcd --force-new-cluster\n")
    report = check(trio)
    assert (report["diagnosis"], DROP_IN in report["headline"]) == ("host-blocked", True)
    assert trio.product.run("bootstrap-cluster").code == 3
    host.exec(f"rm {DROP_IN}; systemctl daemon-reload")
    assert follow_advice(trio) == []


def restore_by_hand(host: LabHost) -> None:
    """Stop a member, and replace its data with that of a cluster of its own."""
    directory, peer_url = data_dir(host), f"https://{host.address}:2380"
    options = f"--name {host.name} --initial-cluster {host.name}={peer_url} --initial-advertise-peer-urls {peer_url}"
    host.exec(
        f"etcdctl snapshot save /root/db; systemctl stop etcd; cd {directory}; rm -r member;"
        f" /opt/bin/etcdutl snapshot restore /root/db --data-dir /root/alone {options};"
        " mv /root/alone/member .; chown -R etcd: ."
    )


def test_a_stopped_member_that_was_restored_by_hand_is_not_started(trio: RunningCluster) -> None:
    host = trio.hosts[1]
    restore_by_hand(host)
    assert "the data is of another etcd cluster" in check(trio)["details"][0]
    assert trio.product.run("bootstrap-cluster").code == 3
    assert not host.exec("pidof etcd", check=False)
    assert follow_advice(trio) == ["replace-member"]


def test_two_clusters_that_both_serve_get_one_command_and_one_alternative(trio: RunningCluster) -> None:
    host = trio.hosts[1]
    directory = data_dir(host)
    restore_by_hand(host)
    host.exec("systemctl start etcd")
    report = check(trio)
    assert report["headline"].startswith("TWO CLUSTERS serve clients: etcd-01, etcd-03 (revision")
    assert [f"--from-data-dir {host.name}:{directory}" in command for command in list_alternatives(report)] == [True]
    assert follow_advice(trio) == ["replace-member"]


def test_members_that_restart_during_a_check_are_not_taken_for_reset(trio: RunningCluster) -> None:
    trio.product.run_ok("snapshot-backup")
    try:
        with Run():
            inspection = inspect_health(load_cluster(trio.product.file).cluster)
            for host in trio.hosts:
                host.exec("systemctl stop etcd")
            backups = check_backups(inspection)
    finally:
        close_all_connections()
    assert [finding.level for finding in backups.findings if finding.check == "backups"] == ["ok"]
    assert follow_advice(trio) == ["bootstrap-cluster"]


def test_a_majority_in_a_crash_loop_is_restored_from_the_survivor(trio: RunningCluster) -> None:
    """One member fails at once. The other one runs most of the time, like one that fails when a leader reaches it."""
    etcdctl(trio.hosts[0], "put kept in-the-survivor")
    etcdctl(trio.hosts[2], "get kept")
    slow_host = trio.hosts[1]
    slow_host.exec(f"mkdir -p $(dirname {DROP_IN})")
    slow_start = "/bin/sh -c 'sleep 10; exec /opt/bin/etcd'"
    slow_host.write(DROP_IN, f"[Service]\nRestartSec=1\nExecStart=\nExecStart={slow_start}\n")
    slow_host.exec("systemctl daemon-reload")
    for host in trio.hosts[:2]:
        log = f"{data_dir(host)}/member/wal/*.wal"
        host.exec(f"systemctl stop etcd; for f in {log}; do echo damaged >$f; done; systemctl start --no-block etcd")
    for host in trio.hosts[:2]:
        wait_for_crash_loop(host)
    assert follow_advice(trio) == ["disaster-restore"]
    assert etcdctl(trio.hosts[0], "get kept --print-value-only") == "in-the-survivor\n"
    slow_host.exec(f"rm {DROP_IN}; systemctl daemon-reload")


def test_members_that_recover_during_a_restore_keep_their_writes(trio: RunningCluster) -> None:
    """A hook stands in for an operator who repairs the hosts while the data is copied."""
    product, content = trio.product, trio.product.file.read_text()
    for host in trio.hosts:
        host.exec(f"systemctl stop etcd; touch /run/blocked; mkdir -p $(dirname {DROP_IN})")
        host.write(DROP_IN, "[Service]\nExecStartPre=/usr/bin/test ! -e /run/blocked\n")
        host.exec("systemctl daemon-reload; systemctl start --no-block etcd")
    hooks = [{"name": host.name, "machine": host.name, "command": "rm /run/blocked"} for host in trio.hosts]
    hooks[-1]["command"] += "; until etcdctl put kept recovered; do sleep 1; done"
    product.write(yaml.safe_load(content) | {"restore": {"before_stop": hooks}})
    try:
        refusal = product.run("disaster-restore", "--accept", "failed-start", "--confirm", "prod-a")
    finally:
        product.file.write_text(content)
        for host in trio.hosts:
            host.exec(f"rm -f /run/blocked {DROP_IN}; systemctl daemon-reload")
    assert "accepted writes until it was stopped" in refusal.output
    wait_until("all serve", lambda: all(h.exec_result("etcdctl get x").returncode == 0 for h in trio.hosts), 90)
    assert etcdctl(trio.hosts[0], "get kept --print-value-only") == "recovered\n"


def test_emptied_hosts_are_not_reported_as_having_writes(trio: RunningCluster) -> None:
    for host in trio.hosts[:2]:
        lose_data(host)
    notes = trio.product.run_ok("disaster-restore", "--plan").json["plan"]["notes"]
    assert not [note for note in notes if "may have writes" in note]
    assert follow_advice(trio) == ["disaster-restore"]


@pytest.mark.parametrize("survivor", ["running", "stopped"])
def test_the_survivor_is_restored_while_the_store_is_not_mounted(trio: RunningCluster, survivor: str) -> None:
    product, host = trio.product, trio.hosts[2]
    product.run_ok("snapshot-backup")
    etcdctl(host, f"put kept {survivor}")
    for other in trio.others(host):
        lose_data(other)
    if survivor == "stopped":  # and held, as by an interrupted restore: otherwise it is started first
        host.exec(f"systemctl stop etcd; sed -i s/^HELD=.*/HELD=yes/ {STATE_FILE}")
    unmounted = product.store_dir.rename(product.directory / "unmounted")
    try:
        report = check(trio)
        assert report["steps"][0]["kind"] == "store"
        result = product.run_printed_command(list_alternatives(report)[0])
        assert result.code == 0, result.output
    finally:
        shutil.rmtree(product.store_dir, ignore_errors=True)
        unmounted.rename(product.store_dir)
    assert etcdctl(trio.hosts[0], "get kept --print-value-only") == f"{survivor}\n"
    assert follow_advice(trio) == []


def test_members_that_all_have_new_addresses_are_restored_from_their_own_data(trio: RunningCluster) -> None:
    trio.product.run_ok("snapshot-backup")
    etcdctl(trio.hosts[0], "put kept after-the-backup")
    content = yaml.safe_load(trio.product.file.read_text())
    for host, entry in zip(trio.hosts, content["hosts"], strict=True):
        host.exec("systemctl stop etcd; ip address flush dev eth0; systemctl start --no-block etcd")
        entry["address"] = host.address2
    trio.product.write(content)
    refusal = trio.product.run("bootstrap-cluster")
    assert (refusal.code, "disaster-restore" in refusal.errors[0]["remedy"]) == (3, True), refusal.output
    result = trio.product.run_printed_command(check(trio)["command"])
    assert result.code == 0, result.output
    assert check(trio)["diagnosis"] == "healthy"
    assert {etcdctl(host, "get kept --print-value-only") for host in trio.hosts} == {"after-the-backup\n"}
