"""A plan's digest stands for everything that it would do: an approval must not fit another plan."""

from dataclasses import dataclass, replace

import pytest

from tasks.machines.plans.model import PlainAction, Plan, Step, concatenate_plans, make_plan
from tasks.machines.plans.phases import HostPhase


@dataclass(frozen=True)
class Keep(PlainAction):
    path: str


@dataclass(frozen=True)
class Delete(PlainAction):
    path: str


STEP = Step("a", "data", "keep the data", Keep("/old"))


def plan_of(step: Step, *notes: str) -> Plan:
    return make_plan("a-flow", "prod-a", [HostPhase("clean-host", "clean up", (step,))], notes)


@pytest.mark.parametrize(
    ("step", "is_same_plan"),
    [
        pytest.param(replace(STEP, why="another reason"), True, id="another reason"),
        pytest.param(replace(STEP, host="b"), False, id="another host"),
        pytest.param(replace(STEP, action=Keep("/new")), False, id="another path"),
        pytest.param(replace(STEP, action=Delete("/old")), False, id="another action with the same fields"),
    ],
)
def test_the_digest_changes_with_what_is_done(step: Step, is_same_plan: bool) -> None:
    assert (plan_of(step).digest == plan_of(STEP).digest) is is_same_plan


def test_two_plans_that_are_shown_as_one_keep_all_steps_and_notes() -> None:
    other_step = replace(STEP, host="b")
    plan = concatenate_plans(plan_of(STEP, "first"), plan_of(other_step, "second"))
    assert (plan.steps, plan.notes) == ((STEP, other_step), ("first", "second"))
    assert [phase.task for phase in plan.phases] == ["clean-host", "clean-host"]
