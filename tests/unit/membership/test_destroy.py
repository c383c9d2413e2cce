"""The phases of destroy-cluster and its report. For adopted clusters, see :mod:`tests.unit.adoption.test_adoption`."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from flows.destroy_cluster import plan_destroy
from flows.reports.members import DestroyReport
from tasks.base.config.snapshots import StoreSettings
from tasks.errors import Refused
from tasks.machines.hosts.facts import ServiceFact
from tasks.machines.plans.model import Outcome
from tests.support.hosts.simulation import SimulatedHosts
from tests.support.members.bootstrap_plans import apply_bootstrap, new_hosts
from tests.support.members.member_facts import make_cluster_state
from tests.support.plans.examples import plan_example_destruction

__all__ = ["new_hosts"]


@pytest.fixture
def hosts(new_hosts: Callable[..., SimulatedHosts], tmp_path: Path) -> SimulatedHosts:
    """A running cluster with a store."""
    hosts = new_hosts()
    apply_bootstrap(hosts)
    store = StoreSettings(name="local", directory=tmp_path)
    hosts.cluster = replace(hosts.cluster, snapshots=hosts.cluster.snapshots.replace(stores=(store,)))
    return hosts


@pytest.mark.parametrize("delete_data", [True, False])
def test_a_snapshot_is_stored_before_the_members_are_stopped(delete_data: bool) -> None:
    """Also if the data is kept: a later run that deletes it finds no member to read it from."""
    plan = plan_example_destruction(delete_data=delete_data)
    storing = ["safety-snapshot", "verify-copies"] if delete_data else ["safety-snapshot"]
    assert [phase.task for phase in plan.phases] == [*storing, "stop-member", "uninstall-etcd"]
    assert not any(stage.on_failure for stage in plan.stages), "nothing is stopped if the snapshot fails"


def test_without_a_store_the_plan_warns_that_no_snapshot_is_stored(hosts: SimulatedHosts) -> None:
    hosts.cluster = replace(hosts.cluster, snapshots=hosts.cluster.snapshots.replace(stores=()))
    plan = plan_destroy(hosts.inspect(), delete_data=True)
    assert [phase.task for phase in plan.phases] == ["stop-member", "uninstall-etcd"]
    assert str(plan.notes[-1]).endswith("(no new one is stored first)")


def test_no_snapshot_is_planned_once_an_earlier_run_has_stopped_the_members(hosts: SimulatedHosts) -> None:
    for name, facts in hosts.facts.items():
        hosts.facts[name] = replace(facts, service=ServiceFact(known=True))
    plan = plan_destroy(hosts.inspect(), delete_data=True)
    assert [phase.task for phase in plan.phases] == ["verify-copies", "uninstall-etcd"]


def test_an_unfinished_restore_is_refused_unless_the_data_is_deleted() -> None:
    state = make_cluster_state("runs", "runs", "held")
    assert not plan_destroy(state, delete_data=True).empty
    with pytest.raises(Refused, match="a restore is unfinished on etcd-03"):
        plan_destroy(state, delete_data=False)


def test_the_report_names_the_snapshot_or_warns_that_it_could_not_be_stored(hosts: SimulatedHosts) -> None:
    plan = plan_destroy(hosts.inspect(), delete_data=True)
    stored_report = DestroyReport.from_outcome(
        hosts.cluster, plan, Outcome(plan, safety_snapshot="s-1"), delete_data=True
    )
    assert "stored first: s-1" in str(stored_report)
    assert "--from-snapshot s-1" in str(stored_report)
    not_stored = DestroyReport.from_outcome(hosts.cluster, plan, Outcome(plan), delete_data=True)
    assert "NO snapshot could be stored first" in str(not_stored)
