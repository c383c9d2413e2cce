"""Under the lock, a plan is computed again, and compared with the one that was shown."""

from itertools import takewhile

import pytest

from flows.runtime.apply import PlanChanged, apply_plan
from flows.runtime.approval_model import Approval, ApprovalNeeded, ApprovalRequest
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.machines.hosts.lock import read_lock_owners
from tasks.machines.plans.model import Phase, Plan, make_plan
from tests.support.plans.local_hosts import LocalHosts


def plan_of(*phases: Phase) -> Plan:
    return make_plan("a-flow", "prod-a", phases)


def approval_of(plan: Plan) -> ApprovalRequest:
    return ApprovalRequest(60.0, "", "", Approval("prod-a", "a test"), plan.digest)


def test_an_unchanged_plan_is_recomputed_under_the_lock_and_applied(hosts: LocalHosts) -> None:
    plan = plan_of(hosts.phase("stop", destructive=True))

    def replan(facts: None) -> Plan:
        assert all(read_lock_owners(hosts.cluster.hosts)[0].values())
        return plan.with_notes("recomputed")

    outcome = apply_plan(hosts.cluster, plan, hosts.lock(), replan, exact=True, approval=approval_of(plan))
    assert outcome
    assert (outcome.plan.notes, hosts.log) == (("recomputed",), ["stop"])
    assert not any(read_lock_owners(hosts.cluster.hosts)[0].values())


def test_an_empty_plan_locks_no_host(hosts: LocalHosts) -> None:
    assert apply_plan(hosts.cluster, plan_of(), hosts.lock(), lambda _: plan_of(hosts.phase("never"))) is None
    assert not (hosts.root / "a").exists()


def test_a_harmless_change_is_printed_and_applied_instead_of_the_plan_that_was_shown(hosts: LocalHosts) -> None:
    shown_plan, current_plan = plan_of(hosts.phase("shown")), plan_of(hosts.phase("current"))
    events: list[ProgressEvent] = []
    with subscribe_to_progress(events.append):
        apply_plan(hosts.cluster, shown_plan, hosts.lock(), lambda _: current_plan)
    assert hosts.log == ["current"]
    before_first_phase = "\n".join(str(event.text) for event in takewhile(lambda event: event.kind != "phase", events))
    before_change, _, after_change = before_first_phase.partition("the plan was recomputed")
    assert "1. shown" in before_change
    assert "1. current" in after_change


@pytest.mark.parametrize(("destructive", "exact"), [(True, False), (False, True)])
def test_a_change_is_refused_if_it_is_destructive_or_the_plan_has_to_be_exact(
    hosts: LocalHosts, *, destructive: bool, exact: bool
) -> None:
    current_plan = plan_of(hosts.phase("current", destructive=destructive))
    with pytest.raises(PlanChanged):
        apply_plan(hosts.cluster, plan_of(hosts.phase("shown")), hosts.lock(), lambda _: current_plan, exact=exact)
    assert hosts.log == []


def test_a_plan_that_has_changed_since_its_approval_needs_another_one(hosts: LocalHosts) -> None:
    plan, current_plan = plan_of(hosts.phase("shown")), plan_of(hosts.phase("current"))
    with pytest.raises(ApprovalNeeded) as question:
        apply_plan(hosts.cluster, plan, hosts.lock(), lambda _: current_plan, exact=True, approval=approval_of(plan))
    assert (question.value.plan, hosts.log) == (current_plan, [])


def test_no_host_is_locked_with_the_approval_of_another_plan(hosts: LocalHosts) -> None:
    plan = plan_of(hosts.phase("shown"))
    with pytest.raises(ApprovalNeeded):
        apply_plan(hosts.cluster, plan, hosts.lock(), lambda _: plan, approval=approval_of(plan_of()))
    assert not (hosts.root / "a").exists()
