"""Plans of upgrade-cluster: from the versions that the members run to that of the cluster file."""

from unittest.mock import Mock

import pytest

from flows.upgrade_cluster import plan_upgrade
from tasks.errors import CommandFailed, EtcdFlowsError, HostUnreachable, Refused
from tasks.machines.hosts.lock import ClusterLock
from tasks.machines.plans.executor import run_stages
from tasks.machines.plans.model import Outcome, PhaseFailure, RunContext, Stage, Step, make_plan
from tasks.machines.plans.phases import ClusterPhase
from tasks.operations.upgrades.actions import RunDowngradeCommand
from tasks.operations.upgrades.versions import version_change_path
from tests.support.members.member_facts import CLUSTER
from tests.support.members.versions import NEWEST_3_5, NEWEST_3_6, NEWEST_3_7, make_state_with_versions
from tests.support.plans.examples import plan_example_upgrade


@pytest.mark.parametrize(
    ("running", "target", "path"),
    [
        (["3.6.17"], "3.6.17", []),
        (["3.5.9", "3.5.36"], "3.7.4", [NEWEST_3_5, NEWEST_3_6, "3.7.4"]),
        (["3.5.36", NEWEST_3_6], "3.7.4", [NEWEST_3_6, "3.7.4"]),
        (["3.6.17"], "3.6.12", ["3.6.12"]),
        (["3.7.4"], "3.6.12", ["3.6.12"]),
        (["3.7.4"], "3.5.36", [NEWEST_3_6, "3.5.36"]),
        (["3.6.17", "3.7.4"], "3.6.17", ["3.6.17"]),
        (["3.6.17", "3.7.4"], "3.6.12", ["3.6.12"]),
        (["3.6.12", "3.7.4"], "3.5.36", ["3.6.12", "3.5.36"]),
    ],
)
def test_the_path_skips_no_minor_version(running: list[str], target: str, path: list[str]) -> None:
    assert version_change_path(running, target) == tuple(path)


def restarted_hosts(stage: Stage) -> list[str]:
    return [step.host for phase in stage.phases for step in phase.steps if step.name == "restart"]


def task_names(stage: Stage) -> list[str]:
    return [phase.task for phase in stage.phases]


PREPARATION = ["compare-members", "safety-snapshot", "install-etcd"]
RESTARTS = ["check-member", "restart-member", "restart-member", "restart-member"]


def test_an_upgrade_is_rehearsed_and_then_passes_through_each_minor_version() -> None:
    plan = plan_example_upgrade()
    assert [(stage.title, task_names(stage)) for stage in plan.stages] == [
        ("", ["rehearse-upgrade"]),
        (
            f"from etcd {NEWEST_3_5} to {NEWEST_3_6}",
            [*PREPARATION, "check-v2-keys", "record-voters", *RESTARTS, "await-format"],
        ),
        (f"from etcd {NEWEST_3_6} to {NEWEST_3_7}", [*PREPARATION, *RESTARTS, "await-format", "compare-members"]),
    ]
    assert all(stage.on_failure and stage.plan_remaining for stage in plan.stages[1:])
    assert plan.stages[0].plan_remaining, "the cluster can change during a rehearsal"


def test_a_downgrade_is_enabled_before_the_first_restart() -> None:
    (stage,) = plan_upgrade(make_state_with_versions("3.6.17", "3.7.4", "3.7.4", "3.7.4")).stages
    assert task_names(stage) == [*PREPARATION, "enable-downgrade", "await-format", *RESTARTS, "compare-members"]


@pytest.mark.parametrize(
    ("running", "accept"),
    [
        (["3.6.12", "3.6.12", "3.6.12"], []),
        (["3.6.17", "3.5.36", "3.5.36"], []),
        (["3.5.36", "3.5.36", "3.5.36"], ["no-rehearsal"]),
    ],
    ids=["patch release", "already started", "overridden"],
)
def test_the_rehearsal_is_left_out(running: list[str], accept: list[str]) -> None:
    assert plan_upgrade(make_state_with_versions("3.6.17", *running), accept).phases[0].task == "compare-members"


def test_nothing_is_planned_if_all_members_have_the_version() -> None:
    plan = plan_upgrade(make_state_with_versions("3.6.17", "3.6.17", "3.6.17", "3.6.17"))
    assert (plan.stages, plan.notes) == ((), ())


def test_each_member_is_restarted_once_for_each_version_the_leader_last() -> None:
    _, *stages = plan_upgrade(make_state_with_versions("3.7.4", "3.5.36", "3.5.36", "3.5.36")).stages
    for stage, previous_version in zip(stages, ["3.5.36", NEWEST_3_6], strict=True):
        assert restarted_hosts(stage) == ["etcd-02", "etcd-03", "etcd-01"]
        first_undo_steps = [phase.undo[0].summary for phase in stage.phases if phase.undo]
        assert first_undo_steps == [f"use the programs of etcd {previous_version}"] * 2  # not the last one's


@pytest.mark.parametrize(
    ("task", "error"),
    [("install-etcd", CommandFailed("disk full")), ("restart-member", HostUnreachable("no route to host"))],
)
def test_nothing_is_rolled_back_after_an_error_that_the_next_run_can_continue_from(
    task: str, error: EtcdFlowsError
) -> None:
    state = make_state_with_versions("3.6.17", "3.6.17", "3.5.36", "3.5.36")
    plan = plan_upgrade(state)
    (stage,) = plan.stages
    failure = PhaseFailure(next(phase for phase in stage.phases if phase.task == task), error)
    context, text = RunContext(state.cluster, Mock(spec=ClusterLock), Outcome(plan)), str(error)
    assert stage.on_failure
    with pytest.raises(type(error)) as excinfo:
        stage.on_failure.run(context, failure)
    assert (str(excinfo.value), context.outcome.records) == (text, [])


def test_the_stages_that_are_planned_again_replace_the_forecast() -> None:
    started = list[str]()

    def phase(name: str) -> ClusterPhase:
        return ClusterPhase(name, name, (Step("", name, name),), lambda _: started.append(name))

    first = Stage(phase("first"), plan_remaining=lambda _: [Stage(phase("planned again"))])
    plan = make_plan("upgrade-cluster", "prod-a", [first, phase("forecast")])
    run_stages(plan.stages, RunContext(CLUSTER, Mock(spec=ClusterLock), Outcome(plan)))
    assert started == ["first", "planned again"]


def test_an_interrupted_run_is_continued_with_the_members_that_are_left() -> None:
    (stage,) = plan_upgrade(make_state_with_versions("3.6.17", "3.6.17", "3.5.36", "3.6.17")).stages
    assert (stage.title, restarted_hosts(stage)) == ("from etcd 3.5.36 to 3.6.17", ["etcd-02"])


@pytest.mark.parametrize(("target", "changed_hosts"), [("3.6.17", ["etcd-02", "etcd-03"]), ("3.5.36", ["etcd-01"])])
def test_what_was_prepared_for_a_restart_is_undone_first(target: str, changed_hosts: list[str]) -> None:
    """Otherwise its next restart, perhaps after a crash, would start the other version."""
    (stage,) = plan_upgrade(make_state_with_versions(target, "3.6.17", "3.5.36", "3.5.36", installed="3.6.17")).stages
    cleanup = stage.phases[2]
    assert (cleanup.steps[0].key, cleanup.steps[0].summary) == ("etcd-03/use", "use the programs of etcd 3.5.36")
    assert restarted_hosts(stage) == changed_hosts
    configured_hosts = [step.host for phase in stage.phases[3:] for step in phase.steps if step.name == "config"]
    assert configured_hosts == changed_hosts, "its settings are those of the version that it will run"


def test_a_prepared_restart_is_undone_even_if_all_members_have_the_version() -> None:
    (phase,) = plan_upgrade(make_state_with_versions("3.5.36", "3.5.36", "3.5.36", "3.5.36", installed="3.6.17")).phases
    assert [step.key for step in phase.steps] == ["etcd-03/use", "etcd-03/config"]


def test_a_member_that_an_interrupted_run_has_left_broken_is_rolled_back_first() -> None:
    (stage,) = plan_upgrade(
        make_state_with_versions("3.6.17", "3.6.17", "3.5.36", "3.5.36", installed="3.6.17", last="stopped")
    ).stages
    assert [phase.name for phase in stage.phases] == ["return etcd-03 to etcd 3.5.36"]
    assert restarted_hosts(stage) == ["etcd-03"]
    assert stage.plan_remaining
    with pytest.raises(Refused, match="Start etcd"):
        plan_upgrade(make_state_with_versions("3.6.17", "3.5.36", "3.5.36", "3.5.36", last="stopped"))


@pytest.mark.parametrize(
    ("target", "running", "enabled", "commands"),
    [
        ("3.6.17", ["3.7.4", "3.7.4", "3.7.4"], "", ["enable 3.6"]),
        ("3.6.17", ["3.7.4", "3.7.4", "3.7.4"], "3.6.0", []),  # interrupted before the first restart
        ("3.6.17", ["3.6.17", "3.7.4", "3.7.4"], "3.6.0", []),
        ("3.6.17", ["3.6.17", "3.7.4", "3.7.4"], "", []),  # an upgrade that is given up
        ("3.7.4", ["3.6.17", "3.7.4", "3.7.4"], "3.6.0", ["cancel"]),  # a downgrade that is given up
        ("3.6.12", ["3.6.17", "3.6.17", "3.6.17"], "", []),
        ("3.5.36", ["3.7.4", "3.7.4", "3.7.4"], "", ["enable 3.6", "enable 3.5"]),
    ],
)
def test_a_downgrade_is_enabled_once_and_cancelled_if_it_is_given_up(
    target: str, running: list[str], enabled: str, commands: list[str]
) -> None:
    actions = [
        step.action for step in plan_upgrade(make_state_with_versions(target, *running, downgrade=enabled)).steps
    ]
    assert [action.command for action in actions if isinstance(action, RunDowngradeCommand)] == commands
