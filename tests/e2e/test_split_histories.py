"""A cluster's history is split, or its keys are deleted: no write is lost without the operator's consent.

The tests share the hosts, and each leaves a healthy cluster.
"""

import re
import shlex
from pathlib import Path
from unittest import mock

import pytest
import yaml

from tests.lab.lab import Lab
from tests.lab.system import run
from tests.support.cli.cluster_cli import (
    KILLED_CLI,
    STATE_FILE,
    RunningCluster,
    bootstrap_with_store,
    data_dir,
    etcdctl,
    find_alternative,
    list_alternatives,
    lose_data,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.timelines.splits import (
    CONFIRM,
    SNAPSHOTS,
    check,
    count_keys,
    list_keys_in_snapshot,
    read_revision,
    reset_to_images,
    restore_by_hand,
    run_printed_command,
    save_images,
    split_data,
    start,
    write_keys,
)

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3))


@pytest.mark.parametrize("has_files", [False, True], ids=["in a safety snapshot", "in a prepared directory"])
def test_the_newest_writes_are_restored_if_the_survivor_is_lost_during_its_restore(
    cluster: RunningCluster, *, has_files: bool
) -> None:
    product, hosts, prefix = cluster.product, cluster.hosts, f"survivor-{has_files}"
    product.run_ok("snapshot-backup")
    write_keys(hosts[0], prefix, 5)
    lose_data(hosts[0])
    lose_data(hosts[1])
    if not has_files:
        hosts[2].exec(f"rm -r {data_dir(hosts[2])}/member")
    assert product.run("disaster-restore", *CONFIRM, program=(*KILLED_CLI, "done/etcd-01/unpack")).code < 0
    lose_data(hosts[2])
    run_printed_command(cluster, check(cluster, "members-held")["command"])
    assert count_keys(hosts[0], prefix) == 5
    check(cluster, "healthy")


def test_without_a_store_unpacked_data_is_kept_while_only_it_has_the_newest_writes(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    content = yaml.safe_load(product.file.read_text())
    product.write({key: value for key, value in content.items() if key != "snapshots"})
    save_images(hosts)
    write_keys(hosts[0], "unpacked", 20)
    lose_data(hosts[0])
    lose_data(hosts[1])
    assert product.run("disaster-restore", *CONFIRM, program=(*KILLED_CLI, "done/etcd-01/unpack")).code < 0
    reset_to_images(hosts[1:])
    run_printed_command(cluster, list_alternatives(check(cluster, "newer-data-elsewhere"))[-1])
    product.bootstrap()
    product.write(content)
    run_printed_command(cluster, find_alternative(check(cluster, "data-missing"), "disaster-restore"))
    assert count_keys(hosts[0], "unpacked") == 20
    check(cluster, "healthy")


def test_backups_count_again_after_all_hosts_were_reset_to_before_a_restore(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    product.run_ok("snapshot-backup")
    save_images(hosts)
    product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM)
    reset_to_images(hosts)
    write_keys(hosts[0], "reset", 5)
    assert "the cluster lacks writes that are in" in product.run("snapshot-backup").json["failed_afterwards"][0]
    assert "it is unclear which snapshot is the latest" in product.run("show", "latest", program=SNAPSHOTS).output

    confirmation = find_alternative(check(cluster, "data-missing"), "snapshot-backup")
    assert run_printed_command(cluster, confirmation).json["warnings"][0].startswith("given up, but still stored")
    check(cluster, "healthy")
    for host in hosts:
        lose_data(host)
    run_printed_command(cluster, check(cluster, "no-data")["command"])
    assert count_keys(hosts[0], "reset") == 5


def test_the_only_host_that_was_not_reset_is_stored_before_it_is_rebuilt(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    save_images(hosts)
    product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM)
    write_keys(hosts[2], "third", 5)
    reset_to_images(hosts[:2])
    restore_command, *_, rebuild_command = list_alternatives(check(cluster, "newer-data-elsewhere"))
    assert "--from-data-dir etcd-03:" in restore_command
    assert product.run("replace-member", hosts[2].name, *CONFIRM).code == 3
    run_printed_command(cluster, rebuild_command)
    assert count_keys(hosts[2], "third") == 0
    run_printed_command(cluster, find_alternative(check(cluster, "data-missing"), "disaster-restore"))
    assert count_keys(hosts[0], "third") == 5
    check(cluster, "healthy")


def test_a_member_that_was_restored_by_hand_is_not_backed_up(cluster: RunningCluster) -> None:
    product, host = cluster.product, cluster.hosts[2]
    directory, peer_url = data_dir(host), f"https://{host.address}:2380"
    host.exec(
        "etcdctl snapshot save /root/hand.db; systemctl stop etcd; rm -rf /root/hand;"
        " /opt/bin/etcdutl snapshot restore /root/hand.db --data-dir "
        f"/root/hand --name {host.name}"
        f" --initial-cluster {host.name}={peer_url} --initial-advertise-peer-urls {peer_url}"
        " --bump-revision 5000000000 --mark-compacted;"
        f" rm -r {directory}/member; mv /root/hand/member {directory}; chown -R etcd:etcd {directory}/member"
    )
    start([host], [host])
    write_keys(host, "alone", 3)
    write_keys(cluster.hosts[0], "majority", 5)
    assert product.run_ok("snapshot-backup").json["stores"]["local"]["source"] != host.name
    _, rebuild_command = list_alternatives(check(cluster, "two-clusters"))
    stored = run_printed_command(cluster, rebuild_command).json["previous_data"]

    restore_command, confirmation = list_alternatives(check(cluster, "data-missing"))
    assert stored in restore_command
    output = product.run_ok("etcdctl", stored, "--", "get", "alone/3", program=SNAPSHOTS, as_json=False)
    assert output.stdout.split() == ["alone/3", "x"]
    run_printed_command(cluster, confirmation)
    check(cluster, "healthy")
    assert count_keys(host, "majority") == 5


def test_a_reset_is_noticed_although_the_revision_is_higher_again(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    save_images(hosts)
    write_keys(hosts[0], "first", 2)
    first = product.run_ok("snapshot-backup").json["snapshot"]
    reset_to_images(hosts)
    write_keys(hosts[0], "second", 5)
    assert first in find_alternative(check(cluster, "data-missing"), "disaster-restore")
    assert product.run("snapshot-backup").code == 1
    etcdctl(hosts[0], "compact $(etcdctl get x -w fields | sed -n 's/^\"Revision\" : //p')")
    assert first in find_alternative(check(cluster, "data-missing"), "disaster-restore"), (
        "the backup has recorded what the hash has shown"
    )
    assert product.run("prune-snapshots", "--remove", first).code == 3

    for host in hosts:
        lose_data(host)
    refusal = product.run("disaster-restore", *CONFIRM).errors[0]
    commands = re.findall(
        r"UTC, revision \d+, \d+ keys; [^:]+: `?(etcd-flows \S+ \S+ --snapshot \S+ --plan)", refusal["remedy"]
    )
    assert len(commands) == 2, refusal
    (lost,) = run_printed_command(cluster, commands[1]).json["loss"]["lost"]
    assert lost["snapshot"] in commands[0]
    assert (count_keys(hosts[0], "first"), count_keys(hosts[0], "second")) == (2, 0)
    check(cluster, "healthy")


@pytest.mark.parametrize("amount", [1, 5], ids=["behind the backup", "ahead of it"])
def test_a_restore_asks_if_the_last_member_was_reset_unnoticed(cluster: RunningCluster, amount: int) -> None:
    product, hosts = cluster.product, cluster.hosts
    save_images(hosts)
    write_keys(hosts[0], f"stored-{amount}", 3)
    stored = product.run_ok("snapshot-backup").json["snapshot"]
    reset_to_images(hosts)
    write_keys(hosts[0], f"unseen-{amount}", amount)
    hosts[0].exec("systemctl stop etcd")
    lose_data(hosts[1])
    lose_data(hosts[2])
    hosts[0].exec("systemctl start --no-block etcd")
    remedy = product.run("disaster-restore", *CONFIRM).errors[0]["remedy"]
    assert "--from-data-dir etcd-01:" in remedy
    assert f"--snapshot {stored}" in remedy
    previous = product.run_ok("disaster-restore", "--snapshot", stored, *CONFIRM).json["safety_snapshot"]
    assert count_keys(hosts[0], f"stored-{amount}") == 3
    key = f"unseen-{amount}/1"
    assert key in product.run_ok("etcdctl", previous, "--", "get", key, program=SNAPSHOTS, as_json=False).stdout


def test_data_that_this_machine_has_no_space_to_read_is_not_taken_for_damaged(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    product.run_ok("snapshot-backup")
    write_keys(hosts[0], "unread", 3)
    hosts[0].exec(f"systemctl stop etcd; sed -i s/^HELD=.*/HELD=yes/ {STATE_FILE}")  # as an interrupted restore does
    lose_data(hosts[1])
    lose_data(hosts[2])
    scratch = product.directory / "small"
    scratch.mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", "size=300M,mode=700", "tmpfs", scratch)  # enough for a snapshot, not for a log
    try:
        command = check(cluster, "majority-without-data")["command"]
        with mock.patch.dict(product.environ, TMPDIR=str(scratch)):
            failure = product.run_printed_command(command)
    finally:
        run("umount", scratch)
    assert "the data of etcd-01 may be the newest, and could not be read" in failure.output
    run_printed_command(cluster, check(cluster, "majority-without-data")["command"])
    assert count_keys(hosts[1], "unread") == 3


def test_a_member_is_stored_before_it_is_rebuilt_if_its_hash_cannot_be_compared(cluster: RunningCluster) -> None:
    """The others were reset, have passed its revision, and were compacted: only its own data shows its writes."""
    product, hosts = cluster.product, cluster.hosts
    save_images(hosts)
    write_keys(hosts[2], "passed", 3)
    hosts[2].exec("systemctl stop etcd")
    reset_to_images(hosts[:2])
    write_keys(hosts[0], "further", 6)
    etcdctl(hosts[0], "compact $(etcdctl get x -w fields | sed -n 's/^\"Revision\" : //p')")
    stored = product.run_ok("replace-member", hosts[2].name, *CONFIRM).json["previous_data"]
    assert f"is pinned as {stored}" in str(check(cluster, "healthy")["findings"])
    product.run_ok("unpin", stored, program=SNAPSHOTS)
    assert "is pinned as" not in str(check(cluster, "healthy")["findings"])
    assert (
        "passed/3"
        in product.run_ok("etcdctl", stored, "--", "get", "passed/3", program=SNAPSHOTS, as_json=False).stdout
    )


def test_without_a_store_the_directory_of_a_rebuilt_member_is_offered_when_all_other_data_is_gone(
    cluster: RunningCluster,
) -> None:
    product, hosts = cluster.product, cluster.hosts
    content = yaml.safe_load(product.file.read_text())
    product.write({key: value for key, value in content.items() if key != "snapshots"})
    product.bootstrap(*CONFIRM)
    write_keys(hosts[2], "left", 3)
    left_dir = data_dir(hosts[2])
    hosts[2].exec("systemctl stop etcd")
    product.run_ok("replace-member", hosts[2].name, *CONFIRM)
    check(cluster, "healthy")
    hosts[2].exec(f"systemctl stop etcd; rm -r {data_dir(hosts[2])}/member")
    lose_data(hosts[0])
    lose_data(hosts[1])

    remedy = product.run("disaster-restore", *CONFIRM).errors[0]["remedy"]
    assert "replace-member or remove-member has left it behind" in remedy
    assert f"--from-data-dir etcd-03:{left_dir} " in remedy
    product.run_ok("disaster-restore", "--from-data-dir", f"etcd-03:{left_dir}", *CONFIRM)
    assert count_keys(hosts[0], "left") == 3
    product.write(content)
    product.bootstrap(*CONFIRM)
    check(cluster, "healthy")


def test_a_member_of_an_idle_cluster_is_compared_although_its_revision_is_that_of_the_compaction(
    cluster: RunningCluster,
) -> None:
    product, hosts = cluster.product, cluster.hosts
    write_keys(hosts[0], "idle", 1)
    etcdctl(hosts[2], f"compact {read_revision(hosts[0])} --physical")
    hosts[2].exec("systemctl stop etcd")
    assert product.run_ok("replace-member", hosts[2].name, *CONFIRM).json["previous_data_verdict"] == "equal"


def test_members_that_serve_together_with_different_data_are_all_stored(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    backup = product.run_ok("snapshot-backup").json["snapshot"]
    first_revision = split_data(hosts, "all")
    report = check(cluster, "data-differs")
    difference = f"the data differs from the others' after revision {first_revision - 1}"
    assert sorted(report["details"]) == [
        f"etcd-01, etcd-02: at revision {read_revision(hosts[0])}; {difference}",
        f"etcd-03: at revision {read_revision(hosts[2])}; {difference}",
    ]
    assert "--from-data-dir etcd-03:" in list_alternatives(report)[0]
    (refusal,) = product.run("destroy-cluster", "--delete-data", *CONFIRM).errors
    assert refusal["message"].startswith("the members have different data")

    result = product.run_ok("disaster-restore", "--snapshot", backup, *CONFIRM).json
    snapshots = {len(lost["copies"]): lost["snapshot"] for lost in result["loss"]["lost"]}
    assert len(result["loss"]["lost"]) == 2, "the snapshot of the refused run has no writes of its own"
    assert len(list_keys_in_snapshot(cluster, snapshots[1], "third-all")) == 10
    assert len(list_keys_in_snapshot(cluster, snapshots[2], "others-all")) == 40
    assert snapshots[2] in result["undo"]
    check(cluster, "healthy")


def test_each_side_is_offered_if_no_majority_has_the_same_data(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    first_revision = split_data(hosts, "sides")
    lose_data(hosts[1])
    start([], hosts[::2])
    revisions = (first_revision, read_revision(hosts[2]))
    keep_first, keep_third = sorted(list_alternatives(check(cluster, "data-differs")))
    assert "--from-data-dir etcd-03:" in keep_third

    (planned,) = product.run_ok("disaster-restore", *shlex.split(keep_first)[3:]).json["loss"]["lost"]
    (lost,) = run_printed_command(cluster, keep_first).json["loss"]["lost"]
    assert planned == lost | {"snapshot": ""}
    assert (lost["first_revision"], lost["last_revision"]) == revisions
    assert len(list_keys_in_snapshot(cluster, lost["snapshot"], "third-sides")) == 10
    assert count_keys(hosts[2], "others-sides") == 40
    check(cluster, "healthy")


@pytest.mark.parametrize("flags", ["", "--bump-revision 1000000000 --mark-compacted"], ids=["plain", "bumped"])
def test_no_data_is_missing_after_a_restore_by_hand_of_the_newest_snapshot(
    cluster: RunningCluster, tmp_path: Path, flags: str
) -> None:
    product, hosts = cluster.product, cluster.hosts
    files, snapshot_ids = [tmp_path / "older.db", tmp_path / "newest.db"], []
    for file in files:
        write_keys(hosts[0], "by-hand", 2)
        etcdctl(hosts[0], "del by-hand/1")
        snapshot_ids.append(product.run_ok("snapshot-backup").json["snapshot"])
        product.run_ok("fetch", snapshot_ids[-1], str(file), program=SNAPSHOTS)
    restore_by_hand(hosts, files[0], flags)
    write_keys(hosts[0], "by-hand", 5)
    assert snapshot_ids[1] in check(cluster, "data-missing")["headline"]

    restore_by_hand(hosts, files[1], flags)
    write_keys(hosts[0], "by-hand", 5)
    assert f"has all data of {snapshot_ids[1]}" in str(check(cluster, "healthy")["findings"])
    newest = product.run_ok("snapshot-backup").json["snapshot"]
    etcdctl(hosts[0], f"compact {read_revision(hosts[0])}")
    assert snapshot_ids[1] not in str(check(cluster, "healthy")["findings"]), "the backup has recorded it"
    assert newest in product.run_ok("show", "latest", program=SNAPSHOTS).output
    product.run_ok("disaster-restore", "--snapshot", "latest", *CONFIRM)


def test_the_last_backup_before_a_mass_deletion_is_pinned(cluster: RunningCluster) -> None:
    product, host = cluster.product, cluster.hosts[0]
    key_count = 60 + len(etcdctl(host, "get '' --from-key --keys-only").split())  # more than earlier tests have left
    write_keys(host, "many", key_count)
    complete_snapshot = product.run_ok("snapshot-backup").json["snapshot"]
    etcdctl(host, "del many/ --prefix")
    (warning,) = product.run_ok("snapshot-backup").json["warnings"]
    assert product.run_ok("snapshot-backup").json["warnings"] == []
    assert "it is pinned" in product.run("prune-snapshots", "--remove", complete_snapshot).output
    assert "many keys were deleted" in product.run("status").output
    assert "many keys were deleted" in str(check(cluster, "healthy")["findings"])

    compare_command = warning.partition("to see what was deleted: ")[2].partition(";")[0]
    assert product.run_ok("restore-keys", *shlex.split(compare_command)[3:]).json["counts"]["add"]["keys"] == key_count
    product.run_ok("unpin", complete_snapshot, program=SNAPSHOTS)
    assert "many keys were deleted" not in str(check(cluster, "healthy")["findings"])
