"""The data of a member from which the majority differs is kept, is called outvoted, and is never the default.

The tests share the hosts, and each leaves a healthy cluster.
"""

import re
import shlex
from typing import Any

import pytest

from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import RunningCluster, bootstrap_with_store, etcdctl, list_alternatives, lose_data
from tests.support.cli.fixtures import MakeProduct
from tests.support.timelines.splits import (
    CONFIRM,
    SNAPSHOTS,
    check,
    compact_history,
    confirm_current_data,
    corrupt_value,
    count_keys,
    run_printed_command,
    split_data,
    write_keys,
)


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Like kubeadm's, its members don't compare their data themselves."""
    return bootstrap_with_store(make_product(), lab.boot_fresh_hosts(3), etcd={"corruption_checks": False})


def rebuild_as_advised(cluster: RunningCluster) -> str:
    """Returns the id of the snapshot that has the previous data of the member."""
    report = run_printed_command(cluster, check(cluster, "data-differs")["command"]).json
    assert (report["previous_data_verdict"], report["previous_data_outvoted"]) == ("different", True)
    return str(report["previous_data"])


def list_reminders(cluster: RunningCluster) -> list[dict[str, Any]]:
    return [finding for finding in check(cluster, "healthy")["findings"] if "outvoted" in finding["text"]]


def compare_keys_as_advised(cluster: RunningCluster, reminder: dict[str, Any]) -> str:
    (command,) = re.findall(r"to see which keys differ: `?(etcd-flows [^;`]+)", reminder["remedy"])
    _, verb, _, *words = shlex.split(command)
    return cluster.product.run_ok(verb, *words, as_json=False).stdout


def test_a_changed_value_is_kept_and_is_offered_last_after_a_total_loss(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    product.run_ok("snapshot-backup")
    corrupt_value(hosts[1])
    outvoted_id = rebuild_as_advised(cluster)
    (reminder,) = list_reminders(cluster)
    assert outvoted_id in reminder["text"]
    assert "precious" in compare_keys_as_advised(cluster, reminder)
    assert etcdctl(hosts[1], "get precious --print-value-only") == "good-value\n"

    write_keys(hosts[0], "later", 2)
    compact_history(hosts[0])
    backup = product.run_ok("snapshot-backup").json
    assert outvoted_id in str(backup["warnings"])
    assert product.run("prune-snapshots", "--remove", outvoted_id).code == 3
    assert outvoted_id not in product.run_ok("show", "latest", program=SNAPSHOTS).output

    for host in hosts:
        lose_data(host)
    refusal = product.run_printed_command(check(cluster, "no-data")["command"])
    first_choice, last_choice = refusal.errors[0]["remedy"].split(backup["snapshot"] + " --plan")
    assert "OUTVOTED" not in first_choice
    assert re.search(f"OUTVOTED.* --snapshot {outvoted_id}", last_choice)
    assert "OUTVOTED" in product.run_ok("disaster-restore", "--snapshot", outvoted_id, "--plan", as_json=False).output

    loss = product.run_ok("disaster-restore", "--snapshot", backup["snapshot"], *CONFIRM).json["loss"]
    assert outvoted_id in str([*loss["lost"], *loss["not_compared"]])
    assert etcdctl(hosts[1], "get precious --print-value-only") == "good-value\n"
    assert list_reminders(cluster) == []


@pytest.mark.extended
def test_the_reminder_ends_when_the_operator_confirms_the_data_of_the_cluster(cluster: RunningCluster) -> None:
    corrupt_value(cluster.hosts[2])
    outvoted_id = rebuild_as_advised(cluster)
    assert outvoted_id in str(confirm_current_data(cluster)["warnings"])
    assert list_reminders(cluster) == []


@pytest.mark.extended
def test_the_writes_of_a_member_that_two_reset_ones_have_outvoted_can_be_restored(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    split_data(hosts, "unseen")
    outvoted_id = rebuild_as_advised(cluster)
    compact_history(hosts[0])
    (reminder,) = list_reminders(cluster)
    assert "third-unseen/10" in compare_keys_as_advised(cluster, reminder)

    lose_data(hosts[0])
    lose_data(hosts[1])
    refusal = product.run("disaster-restore", *CONFIRM)
    assert (refusal.code, "outvoted" in refusal.errors[0]["message"]) == (3, True)
    product.run_ok("disaster-restore", "--snapshot", outvoted_id, *CONFIRM)
    assert count_keys(hosts[0], "third-unseen") == 10
    assert list_reminders(cluster) == []


@pytest.mark.extended
def test_data_is_missing_if_a_backup_agrees_with_the_member_that_was_outvoted(cluster: RunningCluster) -> None:
    product, hosts = cluster.product, cluster.hosts
    backup_ids: list[str] = []
    split_data(hosts, "seen", lambda: backup_ids.append(product.run_ok("snapshot-backup").json["snapshot"]))
    outvoted_id = rebuild_as_advised(cluster)
    compact_history(hosts[0])

    report = check(cluster, "data-missing")
    assert report["headline"].startswith(f"DATA MISSING: the cluster lacks writes that are in {backup_ids[0]}")
    assert outvoted_id in list_alternatives(report)[-1]
    assert "OUTVOTED" in report["alternatives"][-1]["text"]
    run_printed_command(cluster, next(command for command in list_alternatives(report) if backup_ids[0] in command))
    assert count_keys(hosts[0], "third-seen") == 10
    assert list_reminders(cluster) == []
