"""Whether a member may be removed, and the phases of remove-member."""

from dataclasses import replace
from pathlib import Path

import pytest

from flows.remove_member import plan_removal
from flows.reports.common import PlanModel
from flows.reports.members import RemovalReport
from tasks.base.config.snapshots import StoreSettings
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.state import build_cluster_state
from tasks.errors import Refused
from tasks.machines.etcd.members import MemberListEntry
from tasks.machines.hosts.facts import DataDirProcess, HostFacts
from tasks.machines.plans.model import Plan
from tasks.operations.membership.checks import quorum_loss_errors
from tasks.operations.membership.removal import prepare_removal, split_off_foreign_host
from tests.support.members.member_facts import (
    CLUSTER,
    CURRENT_TIMELINE,
    HOSTS,
    Condition,
    make_cluster_state,
    make_cluster_views,
    make_member_facts,
)
from tests.support.plans.examples import plan_example_removal


def make_quorum(member_count: int, healthy_numbers: str) -> Quorum:
    hosts = HOSTS[:member_count]
    entries = {
        host.name: MemberListEntry(f"a{n}", host.name, (host.peer_url,), (host.client_url,), False)
        for n, host in enumerate(hosts, 1)
    }
    healthy = tuple(host.name for n, host in enumerate(hosts, 1) if str(n) in healthy_numbers)
    return Quorum(tuple(entries.values()), healthy, (), (CLUSTER.release.version,), 1, entries)


@pytest.mark.parametrize(
    ("member_count", "healthy_numbers", "message"),
    [
        (3, "123", ""),
        (3, "23", ""),
        (3, "12", "a quorum without etcd-01 needs 2"),
        (2, "12", ""),
        (1, "1", "is the only member"),
    ],
)
def test_a_removal_is_refused_unless_the_others_have_a_quorum(
    member_count: int, healthy_numbers: str, message: str
) -> None:
    errors = quorum_loss_errors(CLUSTER, HOSTS[0], make_quorum(member_count, healthy_numbers))
    assert [message in str(error) for error in errors] == ([True] if message else [])


def plan_last_member_removal(host_facts: HostFacts | None, condition: Condition = "stopped") -> Plan:
    """The plan to remove etcd-03, whose address leads to a host with these facts; None if it is unreachable."""
    facts = {host.name: make_member_facts(host) for host in HOSTS[:2]}
    if host_facts:
        facts[HOSTS[2].name] = host_facts
    facts, foreign_reason = split_off_foreign_host(CLUSTER, HOSTS[2], facts)
    state = build_cluster_state(CLUSTER, facts, views=make_cluster_views(("runs", "runs", condition)))
    return plan_removal(prepare_removal(state, HOSTS[2], str(foreign_reason)))


def test_the_data_is_compared_and_the_leadership_moved_before_the_member_is_removed_and_stopped() -> None:
    plan = plan_example_removal()
    assert [(phase.task, phase.hosts) for phase in plan.phases] == [
        ("compare-members", ("etcd-01", "etcd-02", "etcd-03")),
        ("move-leadership", ("etcd-03",)),
        ("remove-member", ("etcd-01",)),
        ("stop-member", ("etcd-03",)),
        ("uninstall-etcd", ("etcd-03",)),
    ]
    assert not any(stage.on_failure for stage in plan.stages)
    assert "with 2 members, the cluster tolerates 0 failures; with 3, it tolerates 1" in plan.notes


def test_after_an_interruption_a_removed_member_is_only_stopped_and_uninstalled() -> None:
    plan = plan_last_member_removal(make_member_facts(HOSTS[2]), "removed")
    assert [phase.task for phase in plan.phases] == ["stop-member", "uninstall-etcd"]


@pytest.mark.parametrize(("condition", "is_stored"), [("runs", True), ("removed", True), ("emptied", False)])
def test_a_snapshot_is_taken_before_the_data_of_the_removed_member_stops_counting(
    condition: Condition, is_stored: bool
) -> None:
    snapshots = CLUSTER.snapshots.replace(stores=(StoreSettings(name="local", directory=Path("/backups")),))
    state = make_cluster_state("runs", "runs", condition, cluster=replace(CLUSTER, snapshots=snapshots))
    tasks = [phase.task for phase in plan_removal(prepare_removal(state, HOSTS[2])).phases]
    assert (tasks[-3:] == ["stop-member", "safety-snapshot", "uninstall-etcd"]) == is_stored


def test_the_member_of_an_unreachable_host_is_removed_with_a_warning() -> None:
    plan = plan_last_member_removal(None)
    assert [phase.task for phase in plan.phases] == ["compare-members", "remove-member"]
    report = RemovalReport(plan=PlanModel.from_plan(plan), applied=True, member="etcd-03", next="delete it")
    assert "etcd stays installed there. Make sure that the host stays off\nnow delete it" in str(report)
    assert plan_last_member_removal(None, "removed").empty


def facts_with_timeline(**changes: str) -> HostFacts:
    """Facts of the last host, whose data may be that of another cluster or member."""
    timeline = replace(CURRENT_TIMELINE.for_member(HOSTS[2].name), **changes)  # type: ignore[arg-type]
    return make_member_facts(HOSTS[2], record=timeline.to_bytes().decode())


def facts_with_docker_container() -> HostFacts:
    facts, process = make_member_facts(HOSTS[2]), DataDirProcess(7, "etcd", "/docker/0123456789ab", "/d")
    return replace(facts, data_dir=replace(facts.data_dir, users=(process,)))


@pytest.mark.parametrize(
    ("host_facts", "reason"),
    [
        (facts_with_timeline(cluster="prod-b", uuid="uuid-2"), "belongs to the cluster 'prod-b', not to 'prod-a'"),
        (facts_with_timeline(uuid="uuid-2"), "belongs to another cluster that is also called 'prod-a'"),
        (facts_with_docker_container(), "etcd-flows did not start"),
    ],
)
def test_the_host_of_another_cluster_is_not_changed(host_facts: HostFacts, reason: str) -> None:
    """The address is mistyped, or was given to another machine after the member's host was lost."""
    plan = plan_last_member_removal(host_facts)
    assert HOSTS[2].name not in plan.hosts
    assert plan.phases[-1].task == "remove-member"
    assert reason in plan.notes[-1]
    assert plan_last_member_removal(host_facts, "removed").empty, "it never was a member"


def test_a_removal_is_refused_if_another_member_of_the_cluster_has_the_address() -> None:
    with pytest.raises(Refused, match="this host is the member 'etcd-09'"):
        plan_last_member_removal(facts_with_timeline(member="etcd-09"))
