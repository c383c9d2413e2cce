"""The phases of add-member and replace-member, and when they stop waiting for a learner."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from flows.join_member import plan_join
from flows.reports.members import JoinReport
from tasks.base.config.snapshots import StoreSettings
from tasks.data.cluster.state import ClusterState, build_cluster_state
from tasks.errors import CommandFailed, HealthCheckFailed, Refused
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.install.actions import StartMember
from tasks.machines.install.binaries import ActivateRelease, InstallRelease
from tasks.machines.install.data_dirs import CreateEmptyDataDir, SwitchToEmptyDataDir, build_state_file
from tasks.machines.plans.model import Outcome, PhaseRecord, Plan
from tasks.operations.membership.join_phases import check_quorum_without
from tasks.operations.membership.learner import LearnerProgress, StallDetector
from tasks.operations.monitoring.targets import PublishedMembers
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
from tests.support.cli.outputs import assert_matches_schema
from tests.support.members.join_plans import plan_join_of, prepare_join_of, recover_from
from tests.support.members.member_facts import (
    CLUSTER,
    CURRENT_TIMELINE,
    HOSTS,
    Condition,
    make_cluster_state,
    make_cluster_views,
    make_member_facts,
    make_state_with_versions,
)
from tests.support.plans.examples import plan_example_addition, plan_example_replacement

#: From the learner's start to the end, for a cluster without alarms.
AFTER_START = ["catch up etcd-03", "check quorum", "promote learner", "compare members", "check etcd-03"]


def list_labels(plan: Plan) -> list[str]:
    """The first task run of each phase, as Prefect's graph shows it."""
    return [phase.labels[0] for phase in plan.phases]


def with_store(state: ClusterState, directory: Path) -> ClusterState:
    snapshots = CLUSTER.snapshots.replace(stores=(StoreSettings(name="local", directory=directory),))
    return replace(state, cluster=replace(CLUSTER, snapshots=snapshots))


def test_a_member_that_is_too_old_gets_the_version_of_the_others_after_it_has_left_its_data() -> None:
    plan = plan_join_of(make_state_with_versions("runs 3.7.4, runs 3.7.4, too-old 3.5.36"), "etcd-03")
    assert [step.action.activate for step in plan.steps if isinstance(step.action, InstallRelease)] == [False]
    (start,) = (phase for phase in plan.phases if phase.name == "start etcd-03")
    assert [type(step.action) for step in start.steps] == [SwitchToEmptyDataDir, ActivateRelease, StartMember]


def test_a_member_is_removed_before_its_replacement_is_added_and_the_quorum_is_checked_before_each_change() -> None:
    plan = plan_example_replacement()
    assert [phase.task for phase in plan.phases] == [
        "install-etcd",
        "compare-members",
        "stop-member",
        "check-quorum",
        "remove-member",
        "create-directory",
        "check-quorum",
        "add-learner",
        "start-member",
        "catch-up-member",
        "check-quorum",
        "promote-learner",
        "compare-members",
        "check-member",
    ]


@pytest.mark.parametrize("condition", ["emptied", "new", "old", "corrupt", "damaged"])
def test_the_run_that_follows_an_approval_has_the_same_plan(condition: Condition, tmp_path: Path) -> None:
    state = with_store(make_cluster_state("runs", "runs", condition), tmp_path)
    later_join = prepare_join_of(state, "etcd-03", identity=ClusterIdentity(20261223010000, "other", "other"))
    assert plan_join(later_join).digest == plan_join_of(state, "etcd-03").digest


def test_no_task_is_named_after_the_host_that_only_runs_etcdctl() -> None:
    plan = plan_join_of(make_cluster_state("runs", "runs", "emptied"), "etcd-03")
    assert "etcd-01/remove-etcd-03" in [step.key for step in plan.steps]
    assert not [label for label in list_labels(plan)[1:] if "etcd-01" in label]


def test_a_new_member_is_added_without_a_removal() -> None:
    plan = plan_example_addition()
    assert plan.phases[0].task == "install-etcd"
    assert list_labels(plan)[1:] == [
        "create directory etcd-03",
        "check quorum",
        "add learner",
        "start etcd-03",
        *AFTER_START,
    ]


def test_a_running_learner_is_only_waited_for_and_promoted() -> None:
    facts = {host.name: make_member_facts(host) for host in HOSTS}
    state_file = replace(build_state_file(HOSTS[2], facts["etcd-03"], CURRENT_TIMELINE), joins=True)
    facts["etcd-03"] = replace(facts["etcd-03"], state=state_file.to_bytes().decode())
    views = {
        name: replace(view, members=(*view.members[:2], replace(view.members[2], learner=True)))
        for name, view in make_cluster_views(("runs", "runs", "stopped")).items()
    }
    assert list_labels(plan_join_of(build_cluster_state(CLUSTER, facts, views=views), "etcd-03")) == AFTER_START


def test_a_member_that_runs_at_the_address_of_the_broken_one_is_updated_after_the_removal() -> None:
    swapped_urls = {HOSTS[1].name: (HOSTS[2].peer_url,), HOSTS[2].name: (HOSTS[1].peer_url,)}
    state = make_cluster_state("runs", "runs", "emptied")
    views = {
        name: replace(
            view,
            members=tuple(
                replace(entry, peer_urls=swapped_urls.get(entry.name, entry.peer_urls)) for entry in view.members
            ),
        )
        for name, view in state.views.items()
    }
    moved_facts = state.facts["etcd-02"]
    environ = {**(moved_facts.service.environ or {}), "ETCD_INITIAL_ADVERTISE_PEER_URLS": HOSTS[1].peer_url}
    facts = {**state.facts, "etcd-02": replace(moved_facts, service=replace(moved_facts.service, environ=environ))}
    plan = plan_join_of(build_cluster_state(CLUSTER, facts, views=views), "etcd-03")
    changes = [phase.task for phase in plan.phases if phase.task in ("remove-member", "update-address", "add-learner")]
    assert changes == ["remove-member", "update-address", "add-learner"]


def test_data_that_the_others_may_lack_is_stored_between_the_stop_and_the_removal(tmp_path: Path) -> None:
    plan = plan_join_of(with_store(make_cluster_state("runs", "runs", "old"), tmp_path), "etcd-03")
    assert list_labels(plan)[2:6] == ["stop etcd-03", "store data", "check quorum", "remove member"]


def test_a_corrupt_member_is_stored_and_removed_and_the_alarm_is_cleared_before_the_copy(tmp_path: Path) -> None:
    plan = plan_join_of(with_store(make_cluster_state("runs", "runs", "corrupt"), tmp_path), "etcd-03")
    expected_order = ["compare-members", "stop-member", "store-data", "remove-member", "clear-alarm", "add-learner"]
    assert [phase.task for phase in plan.phases if phase.task in expected_order][:6] == expected_order
    assert str(plan.notes[0]).startswith("the cluster refuses writes until")


def test_add_member_refuses_a_listed_member_that_is_unhealthy() -> None:
    with pytest.raises(Refused, match="already a member, but it is not healthy"):
        plan_join_of(make_cluster_state("runs", "runs", "emptied"), "etcd-03", "add-member")


def test_a_failure_without_a_learner_names_the_command_that_resumes() -> None:
    preparation, _, checks = plan_join_of(make_cluster_state("runs", "runs", "emptied"), "etcd-03").stages
    for stage in (preparation, checks):
        error = recover_from(stage, CommandFailed("it failed"))
        assert error.state == "the other members are running; the previous data is unchanged"
        assert error.command == "etcd-flows replace-member prod-a etcd-03 --confirm prod-a"


def test_the_quorum_check_does_not_count_the_member_that_is_replaced() -> None:
    quorum = make_cluster_state("runs", "stopped", "runs").quorum
    check_quorum_without(HOSTS[1], quorum)
    for insufficient_quorum in (quorum, None):
        with pytest.raises(HealthCheckFailed, match="no quorum without etcd-03"):
            check_quorum_without(HOSTS[2], insufficient_quorum)


def test_the_report_has_members_and_timings_and_matches_its_schema() -> None:
    state = make_cluster_state("runs", "runs", "emptied")
    join = prepare_join_of(state, "etcd-03")
    plan = plan_join(join)
    outcome = Outcome(plan, [PhaseRecord(plan.phases[0], 1.0, 3.0, succeeded=True)])
    members = PublishedMembers(CLUSTER, tuple(state.statuses.values()), state.facts)
    report = JoinReport.from_outcome(plan, join, outcome, members, seconds=4.0)
    assert str(report).startswith("prod-a: etcd-03 is a full member now, after 4.0 s")
    assert report.to_json()["phases"] == [{"phase": "prepare etcd-03", "seconds": 2.0}]
    assert [member_model.name for member_model in report.members] == ["etcd-01", "etcd-02"]
    for published_report in (report, JoinReport.not_applied(plan, HOSTS[2])):
        assert_matches_schema("replace-member", json.dumps(published_report.to_json()))


LEARNER = MemberStatus("etcd-03", "", "c3", "b2", "c", "3.6.16", 0, 0, None, 900, 500, 2, True, 100, ())
PEER = replace(LEARNER, raft_index=9000)


def observe_learner(peer_status: MemberStatus | None, entries_per_second: int) -> tuple[int, str] | None:
    """Observe a learner every 5 s for ten minutes; return when and why the wait fails."""
    detector = StallDetector("etcd-01", idle_seconds=60.0, last_progress_at=0.0)
    for now in range(0, 600, 5):
        status = replace(LEARNER, raft_applied=500 + entries_per_second * now)
        if reason := detector.observe(LearnerProgress("active", 9, 0, 0, 1000, status), peer_status, now):
            return now, reason
    return None


def test_a_learner_that_applies_entries_is_waited_for() -> None:
    assert observe_learner(PEER, entries_per_second=1) is None


def test_the_wait_fails_if_the_learner_makes_no_progress() -> None:
    assert observe_learner(PEER, entries_per_second=0) == (65, "the learner is not catching up: no progress for 60 s")


def test_the_wait_fails_if_the_member_to_compare_with_does_not_respond() -> None:
    reason = "etcd-01 does not respond, so it is unknown if the learner has caught up"
    assert observe_learner(None, entries_per_second=1) == (65, reason)


def test_members_without_a_name_are_recorded_with_that_of_their_host() -> None:
    """etcd 3.5 lists no name for a member that has never started."""
    conditions: tuple[Condition, ...] = ("runs", "runs", "emptied")
    views = {
        name: replace(view, members=tuple(replace(entry, name="") for entry in view.members))
        for name, view in make_cluster_views(conditions).items()
    }
    state = build_cluster_state(CLUSTER, make_cluster_state(*conditions).facts, views=views)
    actions = [step.action for phase in plan_join_of(state, "etcd-03").phases for step in phase.steps]
    (timeline,) = [action.timeline for action in actions if isinstance(action, CreateEmptyDataDir)]
    assert timeline.members == CURRENT_TIMELINE.members
