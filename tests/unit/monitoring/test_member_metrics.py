"""Enabling the metrics of running members, on simulated hosts."""

from dataclasses import replace
from pathlib import Path
from typing import Literal

import pytest

from tasks.errors import Refused
from tasks.machines.pki.authority import create_ca
from tasks.machines.plans.model import Plan
from tasks.operations.monitoring.member_metrics import plan_member_metrics
from tests.support.config import etcd_specs as specs
from tests.support.hosts.simulation import NOW, SimulatedHosts
from tests.support.members.bootstrap_plans import apply_bootstrap


def make_hosts(tmp_path: Path, scheme: Literal["http", "https"] = "http") -> SimulatedHosts:
    """Three running members without metrics, whose cluster file now has metrics on another network."""
    cluster = specs.make_cluster()
    cluster = replace(cluster, pki=cluster.pki.replace(state_dir=tmp_path / "state"))
    hosts = SimulatedHosts(cluster, create_ca(cluster.pki, cluster.name, NOW))
    apply_bootstrap(hosts)
    members = tuple(
        replace(host, metrics_address=host.address.replace("10.0.", "10.9."), metrics_scheme=scheme)
        for host in cluster.hosts
    )
    hosts.cluster, hosts.auth_enabled = replace(cluster, hosts=members), scheme == "https"
    hosts.set_responding("etcd-01", "etcd-02", "etcd-03", leader="etcd-01")
    return hosts


def plan_metrics(hosts: SimulatedHosts) -> Plan:
    return plan_member_metrics(hosts.inspect(), "enable-monitoring", hosts.authority)


def test_members_are_restarted_one_at_a_time_and_the_leader_last(tmp_path: Path) -> None:
    _, *restarts = plan_metrics(make_hosts(tmp_path)).phases
    assert [phase.hosts for phase in restarts] == [("etcd-02",), ("etcd-03",), ("etcd-01",)]
    assert all(phase.undo for phase in restarts)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_interrupted_run_is_completed_and_leaves_nothing_for_bootstrap_cluster(
    tmp_path: Path, scheme: Literal["http", "https"]
) -> None:
    hosts = make_hosts(tmp_path, scheme)
    applied_steps = set()
    while not (plan := plan_metrics(hosts)).empty:  # each run ends after the first step that no earlier run has reached
        for step in plan.steps:
            hosts.apply_step(step)
            if step.key not in applied_steps:
                applied_steps.add(step.key)
                break
    assert {key for key in applied_steps if key.endswith("/restart")} == {f"{name}/restart" for name in hosts.facts}
    assert hosts.plan().empty


def test_no_member_is_restarted_while_another_is_down(tmp_path: Path) -> None:
    hosts = make_hosts(tmp_path)
    hosts.stop(hosts.cluster.host("etcd-03"))
    hosts.set_responding("etcd-01", "etcd-02", leader="etcd-01")
    with pytest.raises(Refused, match="etcd-03 is not healthy"):
        plan_metrics(hosts)


def test_other_changes_matter_only_if_a_member_has_to_be_restarted(tmp_path: Path) -> None:
    hosts = make_hosts(tmp_path)
    apply_bootstrap(hosts)
    hosts.cluster = replace(hosts.cluster, etcd=hosts.cluster.etcd.replace(log_level="debug"))
    assert plan_metrics(hosts).empty
