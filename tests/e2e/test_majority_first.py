"""A restore sends the data while it reads it; and after a loss of the quorum, clients wait only for a majority.

The tests share the hosts, and run in order.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tasks.operations.restore.early_copy import MIN_BYTES
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import CLI, KILLED_CLI, etcdctl, lose_data, read_state_file
from tests.support.cli.fixtures import MakeProduct
from tests.support.restore.scenario import (
    AFTER,
    RestoreScenario,
    assert_one_cluster,
    fetch_snapshot,
    prepare_scenario,
)

RESTORE = ("disaster-restore", "--confirm", "prod-a")
EARLY = "it gets the data while that is read"
#: Each hook records how many members have published their URL. The second is on the host that gets the data last.
COUNT_MEMBERS = "etcdctl put hooked 1; etcdctl del hooked; etcdctl member list | grep -c :2379 >>/root/started"
HOOKS = [{"name": f"count-{name}", "machine": name, "command": COUNT_MEMBERS} for name in ("etcd-01", "etcd-02")]
RESTORE_HOOKS = {
    "before_stop": [{"name": "stop", "machine": "etcd-03", "command": "true"}],
    "after_verification": HOOKS,
}


@pytest.fixture(scope="module")
def scenario(lab: Lab, make_product: MakeProduct) -> RestoreScenario:
    """The history has enough bytes for an early copy."""
    scenario = prepare_scenario(make_product(), lab.boot_fresh_hosts(3), restore=RESTORE_HOOKS)
    put = "head -c 1000000 /dev/urandom | etcdctl put ballast"
    scenario.hosts[0].exec(f"for i in $(seq {MIN_BYTES // 900_000}); do {put}; done; etcdctl del ballast")
    return scenario


def list_unverified_copies(scenario: RestoreScenario) -> list[str]:
    return [host.name for host in scenario.hosts if host.exec("find /var/lib/etcd -maxdepth 1 -name '.*.part'")]


def lose_quorum(scenario: RestoreScenario) -> None:
    scenario.write_later_changes()
    for host in scenario.hosts[:2]:
        lose_data(host)


@contextmanager
def failing_copy(host: LabHost) -> Iterator[None]:
    """The host responds, and can be held and compared, but a program fails that only the copy needs."""
    host.exec("mount --bind /bin/false /usr/bin/truncate")
    try:
        yield
    finally:
        host.exec("umount /usr/bin/truncate")


def test_a_refused_restore_removes_what_it_has_sent_and_a_plan_sends_nothing(scenario: RestoreScenario) -> None:
    product = scenario.product
    (directory := product.directory / "large").mkdir()
    file = fetch_snapshot(scenario.hosts[0], directory)
    assert EARLY not in product.run_ok("disaster-restore", "--file", str(file), "--plan", as_json=False).output

    file.write_bytes(file.read_bytes()[:-32])
    processes = [host.exec("pidof etcd") for host in scenario.hosts]
    result = product.run(*RESTORE, "--file", str(file), as_json=False)
    assert (result.code, "has no checksum" in result.output) == (3, True), result.output
    assert list_unverified_copies(scenario) == []
    assert [host.exec("pidof etcd") for host in scenario.hosts] == processes


def test_clients_are_started_when_a_majority_serves_and_the_last_host_follows(scenario: RestoreScenario) -> None:
    lose_quorum(scenario)
    output = scenario.product.run_ok(*RESTORE, as_json=False).output
    assert {line.split(":")[0].strip() for line in output.splitlines() if EARLY in line} == {"etcd-01", "etcd-03"}, (
        output
    )
    assert [host.read("/root/started") for host in scenario.hosts[:2]] == ["2\n", "3\n"]
    assert list_unverified_copies(scenario) == []
    assert_one_cluster(scenario.hosts, AFTER)


@pytest.mark.extended  # test_robustness.py interrupts a restore, too
def test_after_a_kill_clients_are_started_before_the_last_member_is_rebuilt(scenario: RestoreScenario) -> None:
    lose_quorum(scenario)
    for host in scenario.hosts:
        host.exec("rm -f /root/started")
    assert scenario.product.run(*RESTORE, program=(*KILLED_CLI, "done/etcd-03/gate")).code < 0
    assert scenario.product.run("check-cluster").json["diagnosis"] == "clients-stopped"
    flows = [command.split()[1] for command in scenario.product.follow_advice()]
    assert flows == ["bootstrap-cluster", "replace-member", "bootstrap-cluster"]
    assert [host.read("/root/started") for host in scenario.hosts[:2]] == ["2\n", "3\n"]
    assert_one_cluster(scenario.hosts, AFTER)


def test_another_host_is_taken_if_a_copy_fails(scenario: RestoreScenario) -> None:
    """The first one is held all the same, and gets another attempt."""
    lose_quorum(scenario)
    with failing_copy(scenario.hosts[0]):
        result = scenario.product.run(*RESTORE)
    assert (result.code, result.json.get("missing")) == (1, ["etcd-01"]), result.output
    assert read_state_file(scenario.hosts[0])["HELD"] == "yes"
    assert etcdctl(scenario.hosts[1], "get later --print-value-only") == "1\n"
    scenario.product.follow_advice()
    assert_one_cluster(scenario.hosts, AFTER)


@pytest.mark.extended  # the test before has a failing copy, too
def test_no_member_is_stopped_if_too_few_hosts_can_take_the_data(scenario: RestoreScenario) -> None:
    lose_quorum(scenario)
    process = scenario.hosts[2].exec("pidof etcd")
    with failing_copy(scenario.hosts[0]), failing_copy(scenario.hosts[1]):
        result = scenario.product.run(*RESTORE)
    assert (result.code, "no member was stopped" in result.output) == (1, True), result.output
    assert scenario.hosts[2].exec("pidof etcd") == process
    scenario.product.follow_advice()
    assert_one_cluster(scenario.hosts, AFTER)


@pytest.mark.extended  # every_restore.py kills a restore at each step, with little data
def test_the_next_restore_removes_what_a_killed_one_has_sent(scenario: RestoreScenario) -> None:
    lose_quorum(scenario)
    assert scenario.product.run(*RESTORE, program=(*KILLED_CLI, "start/*/push")).code < 0
    assert list_unverified_copies(scenario)
    scenario.product.follow_advice()
    assert list_unverified_copies(scenario) == []
    assert_one_cluster(scenario.hosts, AFTER)


@pytest.mark.extended  # it needs five hosts
def test_two_of_five_members_are_rebuilt_after_a_kill(lab: Lab, make_product: MakeProduct) -> None:
    """The restore before that is not interrupted."""
    scenario = prepare_scenario(make_product(), lab.boot_fresh_hosts(5))
    for program in (CLI, (*KILLED_CLI, "done/etcd-05/gate")):
        for host in scenario.hosts[:4]:
            lose_data(host)
        assert (scenario.product.run(*RESTORE, program=program).code == 0) == (program == CLI)
        scenario.product.follow_advice()
        assert_one_cluster(scenario.hosts, AFTER)
