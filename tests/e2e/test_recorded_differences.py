"""Whoever sees that the cluster lacks the writes of a snapshot records it, so that no compaction hides it.

The tests share the hosts, and each leaves a healthy cluster.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import yaml

from tasks.data.snapshots.format.signing import SIGNING_KEY_FILE
from tests.lab.lab import Lab
from tests.lab.system import run
from tests.support.cli.cluster_cli import RunningCluster, bootstrap_with_store, find_alternative
from tests.support.cli.fixtures import MakeProduct
from tests.support.timelines.splits import (
    SNAPSHOTS,
    check,
    compact_history,
    confirm_current_data,
    count_keys,
    list_snapshot_ids,
    reset_to_images,
    run_printed_command,
    save_images,
    write_keys,
)

#: The number of writes that only the backup has.
LOST_WRITES = 3


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Its retention keeps as little as it can. Its members don't wait for each other's hashes when they start."""
    product = make_product()
    retention = {"last": 1, "hourly": 0, "daily": 0, "weekly": 0, "monthly": 0, "min_verified": 1}
    settings = product.snapshot_settings | {"retention": retention}
    running = bootstrap_with_store(
        product, lab.boot_fresh_hosts(3), snapshots=settings, etcd={"corruption_checks": False}
    )
    content = yaml.safe_load(product.file.read_text())
    content["snapshots"]["signing"] = {"trusted_keys": [product.run_ok("key", program=SNAPSHOTS).json["public_key"]]}
    product.write(content)
    return running


def reset_to_before_backup(cluster: RunningCluster, prefix: str) -> str:
    """Write keys, back them up, and reset all members to before that; returns the id of the backup."""
    save_images(cluster.hosts)
    write_keys(cluster.hosts[0], prefix, LOST_WRITES)
    backup_id: str = cluster.product.run_ok("snapshot-backup").json["snapshot"]
    reset_to_images(cluster.hosts)
    return backup_id


def hide_the_reset(cluster: RunningCluster) -> None:
    """Afterwards, the cluster has a higher revision than the backup, and no hash or key that shows the reset."""
    write_keys(cluster.hosts[0], "later", LOST_WRITES + 2)
    cluster.hosts[0].exec("etcdctl del --prefix later/")
    compact_history(cluster.hosts[0])


@contextmanager
def use_unlisted_key(cluster: RunningCluster) -> Iterator[None]:
    key_file = cluster.product.state_dir / SIGNING_KEY_FILE
    listed_key_file = key_file.rename(key_file.with_name("listed"))
    try:
        yield
    finally:
        listed_key_file.replace(key_file)


@pytest.mark.parametrize(
    "other_writes",
    [pytest.param(0, id="lower revision"), pytest.param(LOST_WRITES, id="other hash", marks=pytest.mark.extended)],
)
def test_what_a_check_has_seen_stays_until_the_operator_decides(cluster: RunningCluster, other_writes: int) -> None:
    product, host, prefix = cluster.product, cluster.hosts[0], f"lost-{other_writes}"
    backup_id = reset_to_before_backup(cluster, prefix)
    write_keys(host, "other", other_writes)
    assert backup_id in check(cluster, "data-missing")["headline"]

    hide_the_reset(cluster)
    assert backup_id in check(cluster, "data-missing")["headline"]
    for _ in range(3):
        assert backup_id in product.run("snapshot-backup").json["failed_afterwards"][0]
    product.run_ok("prune-snapshots")
    assert "until you have decided" in product.run("prune-snapshots", "--remove", backup_id).output

    run_printed_command(cluster, find_alternative(check(cluster, "data-missing"), "disaster-restore"))
    assert count_keys(host, prefix) == LOST_WRITES
    check(cluster, "healthy")


@pytest.mark.extended
def test_a_plan_records_nothing(cluster: RunningCluster) -> None:
    product = cluster.product
    backup_id = reset_to_before_backup(cluster, "planned")
    files = sorted(product.store_dir.rglob("*"))
    assert backup_id in product.run("disaster-restore", "--plan").output
    product.run_ok("disaster-restore", "--snapshot", backup_id, "--plan")
    product.run("prune-data-dirs", "--plan")
    product.run("replace-member", cluster.hosts[2].name, "--plan")
    assert sorted(product.store_dir.rglob("*")) == files
    confirm_current_data(cluster)


@pytest.mark.extended
def test_a_machine_that_cannot_write_to_the_store_says_that_it_has_recorded_nothing(cluster: RunningCluster) -> None:
    store_dir = cluster.product.store_dir
    backup_id = reset_to_before_backup(cluster, "read-only")
    run("mount", "--bind", "-o", "ro", store_dir, store_dir)
    try:
        report = check(cluster, "data-missing")
    finally:
        run("umount", store_dir)
    assert f"{backup_id} could not be recorded" in str(report["findings"])
    assert "could not be recorded" not in str(check(cluster, "data-missing")["findings"])
    confirm_current_data(cluster)


@pytest.mark.extended
def test_a_machine_whose_key_is_not_listed_sets_a_pin(cluster: RunningCluster) -> None:
    product = cluster.product
    backup_id = reset_to_before_backup(cluster, "unlisted")
    with use_unlisted_key(cluster):
        check(cluster, "data-missing")
    hide_the_reset(cluster)

    for _ in range(2):
        product.run_ok("snapshot-backup")
    assert backup_id in list_snapshot_ids(cluster)
    assert f"is pinned as {backup_id}" in str(check(cluster, "healthy")["findings"])
    product.run_ok("unpin", backup_id, program=SNAPSHOTS)
    assert backup_id not in str(check(cluster, "healthy")["findings"])


@pytest.mark.extended
def test_an_equal_hash_ends_a_recorded_difference(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    save_images(hosts)
    write_keys(hosts[0], "returned", LOST_WRITES)
    backup_id = product.run_ok("snapshot-backup").json["snapshot"]
    save_images(hosts, "newest")
    reset_to_images(hosts)
    check(cluster, "data-missing")

    reset_to_images(hosts, "newest")
    check(cluster, "healthy")
    hide_the_reset(cluster)
    check(cluster, "healthy")
    product.run_ok("snapshot-backup")
    assert backup_id not in list_snapshot_ids(cluster)
