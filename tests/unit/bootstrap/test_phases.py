"""The exact phases of a bootstrap."""

from dataclasses import replace
from pathlib import Path

from tasks.machines.pki.authority import create_ca
from tests.support.config import etcd_specs
from tests.support.hosts.simulation import NOW, SimulatedHosts
from tests.support.members.bootstrap_plans import plan_heartbeat_change
from tests.support.plans.examples import plan_example_bootstrap
from tests.support.plans.outline import outline_plan

ALL = "etcd-01 etcd-02 etcd-03"


def test_the_members_of_a_new_cluster_start_together_after_all_hosts_are_prepared() -> None:
    assert outline_plan(plan_example_bootstrap()) == [
        f"install-etcd {ALL}",
        f"create-directory {ALL}",
        f"assign-data {ALL}",
        f"start-member {ALL}",
        f"wait-for-member {ALL}",
    ]


def test_a_changed_setting_restarts_one_member_at_a_time_and_each_can_be_rolled_back(tmp_path: Path) -> None:
    pki = etcd_specs.make_cluster().pki.replace(state_dir=tmp_path / "pki")
    hosts = SimulatedHosts(replace(etcd_specs.make_cluster(), pki=pki), create_ca(pki, "prod-a", NOW))
    plan_heartbeat_change(hosts)
    hosts.set_responding(*ALL.split(), leader="etcd-02")
    plan = hosts.plan()
    assert outline_plan(plan) == [
        f"check-member {ALL}",
        "restart-member etcd-01",
        "restart-member etcd-03",
        "restart-member etcd-02",
    ]
    assert [{step.host for step in phase.undo} for phase in plan.phases[1:]] == [{"etcd-01"}, {"etcd-03"}, {"etcd-02"}]
