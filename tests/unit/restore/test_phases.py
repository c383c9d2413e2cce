"""The stages and phases of a restore: exactly, for typical clusters, and as properties, for all conditions of hosts."""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from flows.disaster_restore import plan_restore
from tasks.base.config.cluster import RestoreHook, RestoreHooks
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import CommandFailed
from tasks.machines.hosts.facts import FileFact
from tasks.machines.install.actions import StartMember
from tasks.machines.install.binaries import InstallRelease
from tasks.machines.install.data_dirs import StopAndHoldMember, WriteStateFile
from tasks.machines.install.host_steps import unstored_data_path
from tasks.machines.plans.model import NoLock, Outcome, PhaseFailure, Plan, RunContext, Stage, Step
from tasks.machines.timelines import rules
from tasks.machines.timelines.record import Timeline, timeline_data_dir
from tasks.operations.restore.hooks import RunHook, list_waiting_hooks
from tasks.operations.restore.model import Restore, choose_first_hosts
from tasks.operations.restore.previous_data import list_unstored_data_dirs
from tasks.operations.restore.unpack import UnpackSnapshot
from tests.support.members.member_facts import (
    BASIC_CONDITIONS,
    CURRENT_TIMELINE,
    OLD_TIMELINE,
    Condition,
    make_member_facts,
)
from tests.support.plans.examples import plan_example_bootstrap_from_snapshot, plan_example_restore
from tests.support.plans.outline import outline_plan
from tests.support.restore.restores import RESTORED_TIMELINE, make_restore, make_state
from tests.support.restore.sources import change_source

pytestmark = pytest.mark.slow

ALL = "etcd-01 etcd-02 etcd-03"
STOP = "-- on failure: the run stops; no member was stopped"
TAKE_ANOTHER = STOP.replace("the run", "another host gets the data first, if a copy has failed; otherwise the run")
ROLL_BACK = "-- on failure: the members are started on their previous data"
ROLL_BACK_SOME = "-- on failure: the members that have previous data are started on it"
FINISH = "-- on failure: the restore continues without hosts that have stopped responding, if they are a minority"
FINISH_WITH_FIRST = FINISH.replace("responding", "responding, or can't take the data")
FAIL_LATER = "-- on failure: the run continues, and then fails; the previous data stays on the hosts"
WARN = "-- on failure: the run continues with a warning"


def test_a_named_snapshot_is_restored_by_stopping_all_members_then_starting_them_one_by_one() -> None:
    assert outline_plan(plan_example_restore()) == [
        "check-storage",
        f"install-etcd {ALL}",
        f"copy-data {ALL} & trial-start",
        STOP,
        "run-stop-hooks app",
        f"stop-member {ALL}",
        ROLL_BACK,
        "start-member etcd-01",
        "start-member etcd-02",
        "start-member etcd-03",
        f"verify-data {ALL}",
        "run-start-hooks app",
        FINISH,
        "store-previous-data",
        FAIL_LATER,
        "back-up",
        WARN,
    ]


def test_hosts_get_another_version_after_the_last_rollback_and_before_any_gets_the_data() -> None:
    state = make_state("runs", "runs", "new")
    plan = plan_restore(make_restore(replace(state, cluster=state.cluster.with_version("3.7.4"))))
    outline = outline_plan(plan)
    assert outline[outline.index(f"{ROLL_BACK_SOME}: etcd-01, etcd-02") + 1 :][:2] == [
        "switch-version etcd-01 etcd-02",
        "start-member etcd-01",
    ]
    assert [step.action.activate for step in plan.steps if isinstance(step.action, InstallRelease)] == [
        False,
        False,
        True,
    ]


def test_without_a_quorum_all_are_stopped_and_compared_but_a_majority_gets_the_data_first() -> None:
    restore = make_restore(make_state("emptied", "runs", "new", hooks=True), named=False)
    assert outline_plan(plan_restore(restore)) == [
        f"install-etcd {ALL}",
        "copy-data etcd-01 etcd-02 & trial-start",
        TAKE_ANOTHER,
        "run-stop-hooks app",
        "stop-member etcd-01 etcd-02",
        "check-revision etcd-02",
        f"{ROLL_BACK_SOME}: etcd-02",
        "start-member etcd-01",
        "start-member etcd-02",
        "verify-data etcd-01 etcd-02",
        "run-start-hooks app",
        "copy-data etcd-03",
        "start-member etcd-03",
        "verify-data etcd-01 etcd-03",
        FINISH_WITH_FIRST,
        "back-up",
        WARN,
    ]


@pytest.mark.parametrize(
    ("conditions", "holder", "failed", "expected"),
    [
        (("runs", "runs", "runs"), "etcd-03", (), ALL),
        (("emptied", "emptied", "runs"), "", (), "etcd-01 etcd-02"),
        (("emptied", "emptied", "runs"), "etcd-03", (), "etcd-01 etcd-03"),
        (("emptied", "emptied", "runs"), "etcd-03", ("etcd-01",), "etcd-02 etcd-03"),
        (("emptied", "emptied", "runs"), "etcd-03", ("etcd-03",), "etcd-01 etcd-02"),
        (("off", "emptied", "stopped"), "etcd-03", (), "etcd-02 etcd-03"),
        (("emptied", "emptied", "emptied", "stopped", "runs"), "etcd-05", (), "etcd-01 etcd-02 etcd-05"),
    ],
)
def test_clients_wait_for_a_majority_that_includes_the_host_with_the_data(
    conditions: tuple[Condition, ...], holder: str, failed: tuple[str, ...], expected: str
) -> None:
    hosts = choose_first_hosts(make_state(*conditions), len(conditions) // 2 + 1, holder, failed)
    assert " ".join(host.name for host in hosts) == expected


@pytest.mark.parametrize(
    ("machines", "expected"),
    [
        ("app etcd-01", ""),
        ("app etcd-03 etcd-01", "1 2"),
        ("address-of-etcd-03 app", "0 1"),
        ("node:etcd-01 node:etcd-03 app node:etcd-01 node:etcd-03", "1 4"),
        ("node:etcd-01 node:etcd-03 etcd-03 node:etcd-01 node:etcd-03", "1 2 3 4"),
    ],
)
def test_a_hook_waits_for_the_member_of_its_host_and_for_the_operators_hooks_before_it(
    machines: str, expected: str
) -> None:
    cluster = make_state("emptied", "emptied", "runs").cluster
    later_host = cluster.host("etcd-03")
    hooks = [
        RestoreHook(
            str(number),
            replace(later_host, name=machine.removeprefix("node:").replace("address-of-etcd-03", later_host.address)),
            "true",
            1.0,
            is_built_in=machine.startswith("node:"),
        )
        for number, machine in enumerate(machines.split())
    ]
    assert (
        list_waiting_hooks(replace(cluster, restore=RestoreHooks((), tuple(hooks))), [later_host]) == expected.split()
    )


def test_a_lost_host_is_in_no_phase() -> None:
    assert outline_plan(plan_restore(make_restore(make_state("off", "stopped", "stopped")))) == [
        "install-etcd etcd-02 etcd-03",
        "copy-data etcd-02 etcd-03 & trial-start",
        STOP,
        "stop-member etcd-02 etcd-03",
        ROLL_BACK,
        "start-member etcd-02",
        "start-member etcd-03",
        "verify-data etcd-02 etcd-03",
        FINISH,
        "store-previous-data",
        FAIL_LATER,
        "back-up",
        WARN,
    ]


def test_the_data_of_another_tool_is_recorded_before_its_members_are_stopped() -> None:
    assert outline_plan(plan_restore(make_restore(make_state("by hand", "by hand", "by hand")))) == [
        f"install-etcd {ALL}",
        f"record-timeline {ALL}",
        f"assign-data {ALL}",
        f"copy-data {ALL} & trial-start",
        STOP,
        f"stop-member {ALL}",
        ROLL_BACK,
        "start-member etcd-01",
        "start-member etcd-02",
        "start-member etcd-03",
        f"verify-data {ALL}",
        FINISH,
        "store-previous-data",
        FAIL_LATER,
        "back-up",
        WARN,
    ]


def test_a_cluster_from_a_snapshot_has_no_outage_stage() -> None:
    assert outline_plan(plan_example_bootstrap_from_snapshot()) == [
        f"install-etcd {ALL}",
        f"copy-data {ALL} & trial-start",
        "-- on failure: the run stops; no member was started",
        "start-member etcd-01",
        "start-member etcd-02",
        "start-member etcd-03",
        f"verify-data {ALL}",
        FINISH,
    ]


def test_no_hold_is_lifted_if_a_member_was_held_before_this_run() -> None:
    restore = make_restore(make_state("runs", "held", "stopped"))
    plan = plan_restore(restore)
    outage = plan.stages[1]
    context = RunContext(restore.cluster, NoLock(plan), Outcome(plan))
    assert outage.on_failure
    assert outage.on_failure.summary == "the members stay stopped, since etcd-02 was already held by an earlier restore"
    with pytest.raises(CommandFailed) as failure:
        outage.on_failure.run(context, PhaseFailure(outage.phases[0], CommandFailed("no")))
    assert context.outcome.records == []
    assert failure.value.state == outage.on_failure.summary
    assert failure.value.command == "etcd-flows check-cluster prod-a"


# --- properties -------------------------------------------------------------------------------------------------------

#: A host in one of these conditions has to be corrected before any restore.
REFUSED: tuple[Condition, ...] = ("unmounted", "foreign")
USABLE = tuple(condition for condition in BASIC_CONDITIONS if condition not in REFUSED)
#: For five hosts, whose combinations would take too long otherwise: without variants of broken and unreachable hosts.
DISTINCT = tuple(
    condition for condition in USABLE if condition not in ("corrupt", "damaged", "removed", "denied", "reinstalled")
)


def can_be_restored(state: ClusterState) -> bool:
    """Whether a host responds, all others are declared lost, and none of those is known to serve clients."""
    has_obstacles = bool(state.blocking_errors.keys() - {*state.lost_hosts} or state.unmounted)
    return bool(state.facts) and not has_obstacles and all(host.reach != "cut" for host in state.observed.hosts)


def is_switch(step: Step) -> bool:
    return isinstance(step.action, WriteStateFile) and step.action.state.timeline == RESTORED_TIMELINE


def steps_of(stages: Sequence[Stage]) -> tuple[Step, ...]:
    return Plan("", "", tuple(stages)).steps


def commit_stage_index(plan: Plan) -> int:
    return next(n for n, stage in enumerate(plan.stages) if any(map(is_switch, steps_of([stage]))))


def assert_all_are_held_before_the_commit_stage(plan: Plan, state: ClusterState) -> None:
    earlier_steps = steps_of(plan.stages[: commit_stage_index(plan)])
    held_hosts = {step.host for step in earlier_steps if isinstance(step.action, StopAndHoldMember)}
    can_run = {host.name for host in state.observed.hosts if host.reach == "on" and (host.runs or host.etcd)}
    assert held_hosts == can_run


def assert_the_previous_data_stays_current_before_the_commit_stage(plan: Plan, state: ClusterState) -> None:
    """No earlier step starts a member or changes its timeline, and nothing rolls back from the first switch on."""
    commit = commit_stage_index(plan)
    for step in steps_of(plan.stages[:commit]):
        assert not isinstance(step.action, StartMember)
        if isinstance(step.action, WriteStateFile) and state.facts[step.host].state:
            assert step.action.state.timeline == state.member(step.host).runs
    assert is_switch(plan.stages[commit].phases[0].steps[0])
    recoveries = [line for line in outline_plan(Plan("", "", plan.stages[commit:])) if line.startswith("--")]
    assert recoveries[0] in (FINISH, FINISH_WITH_FIRST)
    assert recoveries[1:] in ([WARN], [FAIL_LATER, WARN])


def assert_members_start_one_per_phase(plan: Plan, state: ClusterState) -> None:
    starts = [phase for phase in plan.phases if any(isinstance(step.action, StartMember) for step in phase.steps)]
    assert sorted(phase.hosts for phase in starts) == [(name,) for name in sorted(state.facts)]
    assert not any(phase.meanwhile for phase in starts)


def assert_the_trial_start_ends_before_any_hook_or_hold(plan: Plan) -> None:
    rows = [phase for stage in plan.stages for phase in stage.phases]
    trial = next(n for n, phase in enumerate(rows) if phase.meanwhile and phase.meanwhile.task == "trial-start")
    steps_until_then = [step for phase in rows[: trial + 1] for step in phase.steps]
    assert not any(isinstance(step.action, RunHook | StopAndHoldMember) for step in steps_until_then)


def prescribed_steps(restore: Restore) -> list[tuple[str, str]]:
    """What the rules prescribe, without the holds of hosts that have no state file: those can't start etcd anyway."""
    state, source = restore.state, (restore.data.source.timeline, restore.data.source.revision)
    attempt = rules.RestoreAttempt(
        RESTORED_TIMELINE, source, restore.request.choice.is_explicit, True, state.quorum is None
    )
    all_members = not rules.has_split_brain_risk(state.observed)
    start = rules.state_at_restore_start(state.observed._replace(store=(source,)), attempt, all_members=all_members)
    steps, _ = rules.sequence(start, lambda view: rules.next_restore_step(view, attempt))
    return [(step.what, step.host.name) for step in steps if step.what != "hold" or step.host.runs]


def plan_as_rule_steps(plan: Plan, state: ClusterState) -> Iterator[tuple[str, str]]:
    """The steps that change a host's timelines; the rules know no others, such as installing or waiting.

    The rules change one host at a time, while the plan prepares, and then holds and stops, all hosts in parallel. Such
    a phase is read host by host, in the order of its steps. So the order of its hosts is compared only as it is shown;
    the order of phases, and of the steps of each host, is compared as it is run.

    The plan holds and stops in one idempotent step. The rules omit the part that a host does not need.
    """
    switch_words = itertools.chain(["commit"], itertools.repeat("switch"))
    for step in plan.steps:
        if isinstance(step.action, UnpackSnapshot):
            yield "prepare", step.host
        elif isinstance(step.action, StopAndHoldMember):
            if not state.member(step.host).held:
                yield "hold", step.host
            if state.member(step.host).etcd:
                yield "stop", step.host
        elif is_switch(step):
            yield next(switch_words), step.host
        elif isinstance(step.action, StartMember):
            yield "start", step.host


def assert_safe_plans(state: ClusterState) -> None:
    """Check the restore of a named snapshot, and that of the newest data."""
    for named in (True, False):
        restore = make_restore(state, named=named)
        plan = plan_restore(restore)
        assert_all_are_held_before_the_commit_stage(plan, state)
        assert_the_previous_data_stays_current_before_the_commit_stage(plan, state)
        assert_members_start_one_per_phase(plan, state)
        assert_the_trial_start_ends_before_any_hook_or_hold(plan)
        assert list(plan_as_rule_steps(plan, state)) == prescribed_steps(restore)


@pytest.mark.parametrize("members", [1, 3, pytest.param(5, marks=[pytest.mark.extended, pytest.mark.timeout(900)])])
def test_every_combination_of_conditions_is_restored_safely_and_as_the_rules_say(members: int) -> None:
    combinations = list(itertools.combinations_with_replacement(USABLE if members < 5 else DISTINCT, members))
    checked_count = 0
    for conditions in combinations:
        state = make_state(*conditions, hooks=True)
        if not can_be_restored(state):
            continue
        try:
            assert_safe_plans(state)
        except Exception as error:
            error.add_note(f"the hosts: {conditions}")
            raise
        checked_count += 1
    assert checked_count > 0.8 * len(combinations)


def test_the_backup_of_a_cluster_without_writes_can_be_the_newest_data() -> None:
    restore = make_restore(make_state("runs", "runs", "runs"), named=False)
    data = replace(restore.data, source=change_source(restore.data.source, revision=0))
    assert replace(restore, data=data).start_order == restore.cluster.hosts


@given(st.sampled_from([3, 5]).flatmap(lambda n: st.lists(st.sampled_from(USABLE), min_size=n, max_size=n)))
def test_hosts_in_any_order_are_restored_safely_and_as_the_rules_say(conditions: list[Condition]) -> None:
    state = make_state(*conditions, hooks=True)
    assume(can_be_restored(state))
    assert_safe_plans(state)


@pytest.mark.parametrize(
    ("noted", "replaced", "timeline_of_others", "is_unstored"),
    [
        (OLD_TIMELINE, False, CURRENT_TIMELINE, True),
        (OLD_TIMELINE, True, CURRENT_TIMELINE, True),
        (OLD_TIMELINE, False, OLD_TIMELINE, True),
        (CURRENT_TIMELINE, False, CURRENT_TIMELINE, False),
    ],
    ids=["committed", "committed, then rebuilt", "committed, then the others were reset", "not committed"],
)
def test_a_noted_directory_is_left_to_store_only_after_the_commit(
    noted: Timeline, replaced: bool, timeline_of_others: Timeline, is_unstored: bool
) -> None:
    state = make_state("runs", "runs", "runs")
    host, *others = state.cluster.hosts
    other_facts = {other.name: make_member_facts(other, timeline=timeline_of_others) for other in others}
    facts, path = state.facts[host.name], timeline_data_dir(host, noted.number)
    note = FileFact(unstored_data_path(host), "file", content=f"{path}\n".encode())
    data_dir = replace(
        facts.data_dir,
        all=(*make_member_facts(host, timeline=OLD_TIMELINE, replaced=replaced).data_dir.all, *facts.data_dir.all),
    )
    facts = replace(facts, data_dir=data_dir, files={**facts.files, note.path: note})
    unstored = list_unstored_data_dirs(
        build_cluster_state(state.cluster, {**other_facts, host.name: facts}, {}, state.views)
    )
    assert unstored == [f"{host.name}:{path}"] * is_unstored


def test_writes_while_a_plan_waits_for_approval_do_not_change_it() -> None:
    restore = make_restore(make_state("runs", "runs", "runs"))
    after_writes = replace(restore, data=replace(restore.data, revision_bump=restore.data.revision_bump + 1))
    assert plan_restore(after_writes).digest == plan_restore(restore).digest


def test_only_a_member_whose_open_files_are_gone_is_stored_before_it_is_stopped() -> None:
    restore = make_restore(make_state("runs", "runs", "runs"))
    facts = dict(restore.state.facts)
    facts["etcd-02"] = replace(facts["etcd-02"], data_dir=replace(facts["etcd-02"].data_dir, users=()))
    outline = outline_plan(plan_restore(replace(restore, state=replace(restore.state, facts=facts))))
    assert outline[outline.index(STOP) - 1] == "safety-snapshot etcd-02"
