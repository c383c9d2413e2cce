"""The writes at the end of a member's log are restored, unless another copy shows that they were never committed.

The tests share the hosts, and each leaves a healthy cluster.
"""

import hashlib
import re
from typing import Any

import pytest

from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import STATE_FILE, RunningCluster, bootstrap_with_store, data_dir, lose_data
from tests.support.cli.fixtures import MakeProduct
from tests.support.timelines.splits import (
    CONFIRM,
    check,
    count_keys,
    list_keys_in_snapshot,
    read_status,
    start,
    write_keys,
)

KILL = "systemctl kill -s KILL etcd; systemctl stop etcd"
#: Otherwise, the advice is to start the member first.
KILL_AND_HOLD = f"{KILL}; sed -i s/^HELD=.*/HELD=yes/ {STATE_FILE}"


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """A restored one, whose logs can't replace a lost database. A leader that is cut off goes on for 5 s."""
    cluster = bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), etcd={"election_ms": 5000})
    cluster.product.run_ok("snapshot-backup")
    cluster.product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM)
    return cluster


def is_leader(host: LabHost) -> bool:
    status = read_status(host)
    return bool(status.get("leader") == status["header"]["member_id"])


def log_without_commit(hosts: list[LabHost], *requests: str) -> tuple[LabHost, list[LabHost]]:
    """Kill the followers, and send requests to the leader; returns that, once it has stepped down, and the others."""
    leader = next(filter(is_leader, hosts))
    followers = [host for host in hosts if host is not leader]
    for host in followers:
        host.exec(KILL)
    leader.exec("".join(f"! etcdctl --command-timeout=1s {request} & " for request in requests) + "wait")
    wait_until("the leader steps down", lambda: not read_status(leader).get("leader"), 60)
    return leader, followers


def list_changes(loss: dict[str, Any]) -> tuple[str | None, set[str]]:
    (logged,) = loss["logged"]
    return logged["obstacle"], {f"{change['action']} {change['key']}" for change in logged["changes"]}


def list_steps(report: dict[str, Any]) -> list[str]:
    return [f"{step['host']}/{step['name']}" for phase in report["plan"]["phases"] for step in phase["steps"]]


def hash_store(cluster: RunningCluster) -> dict[str, str]:
    files = [path for path in cluster.product.store_dir.rglob("*") if path.is_file()]
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


@pytest.mark.parametrize(
    ("is_running", "has_backup"),
    [(True, False), pytest.param(False, False, marks=pytest.mark.extended), (False, True)],
    ids=["it runs", "it is stopped", "a backup has all that is committed"],
)
def test_the_end_of_the_survivors_log_is_restored_but_not_stored(
    cluster: RunningCluster, *, is_running: bool, has_backup: bool
) -> None:
    product, hosts, prefix = cluster.product, cluster.hosts, f"survivor-{is_running}-{has_backup}"
    write_keys(hosts[0], prefix, 3)
    if has_backup:
        product.run_ok("snapshot-backup")
    survivor, others = log_without_commit(hosts, f"del {prefix}/1", f"put {prefix}-last/1 x")
    for host in others:
        lose_data(host)
    if not is_running:
        survivor.exec(KILL_AND_HOLD)

    stored_files = hash_store(cluster)
    plan = product.run_ok("disaster-restore", "--plan").json
    assert hash_store(cluster) == stored_files
    report = product.run_ok("disaster-restore", *CONFIRM).json
    assert (list_steps(plan), plan["loss"]) == (list_steps(report), report["loss"])
    assert list_changes(report["loss"]) == (None, {f"delete {prefix}/1", f"put {prefix}-last/1"})
    assert [(count_keys(host, prefix), count_keys(host, f"{prefix}-last")) for host in hosts] == [(2, 1)] * 3
    assert len(list_keys_in_snapshot(cluster, report["restored"]["snapshot"], prefix)) == 3
    check(cluster, "healthy")


@pytest.mark.parametrize(
    ("witness", "obstacle"),
    [
        ("backup", "later-data"),
        pytest.param("member", "later-data", marks=pytest.mark.extended),
        pytest.param("log", "other-entries", marks=pytest.mark.extended),
    ],
)
def test_the_deletions_of_a_leader_that_was_cut_off_are_named_and_not_applied(
    cluster: RunningCluster, witness: str, obstacle: str
) -> None:
    """The others have elected a new leader, and have not accepted any write since."""
    product, hosts, prefix = cluster.product, cluster.hosts, f"cut-off-{witness}"
    write_keys(hosts[0], prefix, 3)
    directory = data_dir(hosts[0])
    old_leader, others = log_without_commit(hosts, f"del {prefix}/ --prefix")
    old_leader.exec(KILL_AND_HOLD)
    start(others, others)
    if witness == "backup":
        product.run("snapshot-backup")
    others[0].exec(KILL)
    if witness == "log":
        others[0].exec(f"rm {directory}/member/snap/db")
    for host in others if witness == "backup" else others[1:]:
        lose_data(host)

    source = f"{old_leader.name}:{directory}"
    changes = {f"delete-range {prefix}/"}
    if witness == "backup":
        assert list_changes(product.run_ok("disaster-restore", "--plan").json["loss"]) == ("overtaken", changes)
    report = product.run_ok("disaster-restore", "--from-data-dir", source, *CONFIRM).json
    assert list_changes(report["loss"]) == (obstacle, changes)
    assert count_keys(old_leader, prefix) == 3
    check(cluster, "healthy")


def test_logs_whose_databases_are_lost_continue_the_backup(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    product.run_ok("snapshot-backup")  # the next one revokes its lease; neither that nor a grant is a client's write
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    write_keys(hosts[0], "logged", 20)
    directory = data_dir(hosts[0])
    for host in hosts:
        host.exec(f"{KILL}; rm {directory}/member/snap/db")
    hosts[0].exec(KILL_AND_HOLD)
    for host in hosts[1:]:  # etcd creates an empty database, and fails
        host.exec("systemctl start --no-block etcd")
        host.exec(f"until [ -s {directory}/member/snap/db ]; do sleep 0.1; done; sleep 1")
    loss = product.run_ok("disaster-restore", *CONFIRM).json["loss"]
    assert [copy["reason"] for copy in loss["unknown"]] == ["no-database"] * 3
    assert list_changes(loss) == (None, {f"put logged/{number}" for number in range(1, 21)})
    assert count_keys(hosts[0], "logged") == 20
    assert not [statement for statement in loss["statements"] if statement.startswith("lost: no")]
    check(cluster, "healthy")

    # The backup alone is other data, so this repeats no restore.
    loss = product.run_ok("disaster-restore", "--snapshot", backup, *CONFIRM).json["loss"]
    assert count_keys(hosts[0], "logged") == 0
    assert any(re.match(r"undone: .*, revisions \d+ to", statement) for statement in loss["statements"])
