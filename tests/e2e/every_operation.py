"""Every step of the flows that work on a running cluster, with a kill after it or a power cut before it.

Part of ``make interruptions``; :mod:`tests.e2e.test_members` and :mod:`tests.e2e.test_maintenance` have a sample of it.
"""

from dataclasses import replace

import pytest

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.lab import Lab
from tests.support.cli.cluster_cli import (
    RunningCluster,
    assert_healthy,
    bootstrap_with_store,
    lose_data,
    wait_until_no_downgrade_is_enabled,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.existing_clusters.adoption import VERSION, AdoptableCluster, Binaries
from tests.support.interruptions.injection import (
    KILLED,
    POWER_CUT,
    InterruptedRun,
    RecordProperty,
    interrupt,
    rerun_to_success,
)
from tests.support.skips import needs_real_power_cuts

pytestmark = needs_real_power_cuts()

CONFIRM = ("--confirm", "prod-a")
#: They only read, or are interrupted by :mod:`tests.e2e.every_interruption`.
LEFT_OUT = {"compare", "gate", "account", "release"}
#: Flows with their arguments; each starts from the state that the previous one left.
ROUNDS = {
    "replacement": [("replace-member", "etcd-02", *CONFIRM)],
    "members": [("add-member", "etcd-04", *CONFIRM), ("remove-member", "etcd-04", *CONFIRM)],
    "maintenance": [("maintain-cluster", "--all")],
    "certificates": [("renew-certificates", "--all")],
    "ca": [("rotate-ca", "--stage", stage, *CONFIRM) for stage in ("trust", "issue", "retire")],
    "upgrade": [("upgrade-cluster", "--downgrade"), ("upgrade-cluster", "--accept", "no-rehearsal")],
}


@pytest.fixture(scope="module")
def running_cluster(lab: Lab, make_product: MakeProduct) -> RunningCluster:
    """Three members, and a fourth host that is not a member yet."""
    hosts = lab.boot_fresh_hosts(4, real_power_cuts=True)
    running_cluster = bootstrap_with_store(make_product().with_real_power_cuts(), hosts[:3])
    running_cluster.product.write_cluster_file(hosts)
    running_cluster.hosts = hosts
    return running_cluster


def planned_steps(running_cluster: RunningCluster, flow: str, *words: str) -> list[tuple[str, str]]:
    """Host and name of each step to be interrupted that a flow would take now."""
    plan = running_cluster.product.run_ok(flow, *words, "--plan").json["plan"]
    host_steps = (step for phase in plan["phases"] for step in phase["steps"] if step["name"] not in LEFT_OUT)
    return list(dict.fromkeys((step["host"], step["name"]) for step in host_steps if step["host"]))


@pytest.mark.parametrize("rounds", ROUNDS.values(), ids=ROUNDS)
def test_an_operation_interrupted_at_any_step_ends_healthy_on_the_next_run(
    running_cluster: RunningCluster, record_property: RecordProperty, rounds: list[tuple[str, ...]]
) -> None:
    grows = rounds == ROUNDS["members"]
    members = running_cluster.hosts if grows else running_cluster.hosts[:3]
    running_cluster.product.write_cluster_file(
        members, snapshots=running_cluster.product.snapshot_settings, ssh={"connect_timeout": 3}
    )
    number, has_steps_left = 0, True
    while has_steps_left:
        has_steps_left = False
        for flow, *words in rounds:
            if flow == "replace-member":
                lose_data(running_cluster.hosts[1])
            if flow == "upgrade-cluster":
                wait_until_no_downgrade_is_enabled(running_cluster)
                running_cluster.update_etcd_settings(
                    version=NEWEST_ETCD_VERSIONS["3.6" if "--downgrade" in words else "3.7"]
                )
            steps = planned_steps(running_cluster, flow, *words)
            if number < len(steps):
                has_steps_left = True
                kind = POWER_CUT if number % 2 else KILLED
                point = f"{'done' if kind is KILLED else 'start'}/{'/'.join(steps[number])}"
                run = interrupt(running_cluster.product, running_cluster.hosts, [(point, kind)], *words, flow=flow)
                rerun_to_success(run, running_cluster.product, record_property, *words)
            else:
                running_cluster.product.run_ok(flow, *words)
            members = running_cluster.hosts if flow == "add-member" else running_cluster.hosts[:3]
            assert_healthy(members)
        number += 1


#: Steps at which an adoption is interrupted, and then the return to the previous setup. Some occur only the first time.
MOVES = {
    "etcdadm": [("timeline", "note"), ("release", "remove"), ("stop", "put-back"), ("start", "start"), ("restart", "")],
    "by hand": [("keep", "stop"), ("stop", "put-back"), ("config", "forget"), ("finish", "remove"), ("start", "")],
}


@pytest.mark.parametrize("tool", MOVES)
def test_an_interrupted_adoption_can_be_finished_or_undone(
    tool: str, lab: Lab, make_product: MakeProduct, etcd_binaries: Binaries, record_property: RecordProperty
) -> None:
    """Without a step for the return, the adoption is not finished, but undone."""
    product, hosts = make_product().with_real_power_cuts(), lab.boot_fresh_hosts(3, real_power_cuts=True)
    adoption = AdoptableCluster.create(tool, product, hosts, etcd_binaries(VERSION))
    adoption.prepare()
    adoption.update_cluster_file("ssh", connect_timeout=3)
    members = adoption.members()

    def interrupt_flow(flow: str, step: str, *, power: bool) -> InterruptedRun:
        point = (f"start/etcd-02/{step}", POWER_CUT) if power else (f"done/etcd-02/{step}", KILLED)
        return interrupt(adoption.product, adoption.hosts, [point], *CONFIRM, flow=flow)

    for number, (adoption_step, return_step) in enumerate(MOVES[tool]):
        adoption.external.etcdctl(adoption.hosts[0], f"put kept {number}")
        run = interrupt_flow("adopt-cluster", adoption_step, power=number % 2 == 1)
        if return_step:
            rerun_to_success(run, adoption.product, record_property, *CONFIRM)
            adoption.assert_adopted()
            run = interrupt_flow("destroy-cluster", return_step, power=number % 2 == 0)
        rerun_to_success(replace(run, flow="destroy-cluster"), adoption.product, record_property, *CONFIRM)
        adoption.assert_not_adopted()
        assert (adoption.members(), adoption.external.value("kept")) == (members, [str(number)] * 3)
