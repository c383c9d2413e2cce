"""What a restore reports, as text and as Markdown."""

from dataclasses import replace

import pytest

from flows.reports.common import MemberModel, PhaseTiming, PlanModel
from flows.reports.restore import RestoredTimeline, RestoreReport
from tasks.base.output.markdown import format_markdown
from tasks.base.output.plain import format_plain, format_state_message
from tasks.base.run import Run
from tasks.data.copies import Loss, LossModel
from tasks.machines.plans.model import Outcome, PhaseRecord
from tasks.operations.restore.model import Milestone
from tests.support.members.member_facts import Condition
from tests.support.plans.examples import plan_example_restore
from tests.support.restore.restores import SNAPSHOT, make_compared_copy, make_restore, make_state

UNDO = "etcd-flows disaster-restore prod-a --snapshot 20261225T000000Z-0a0a0a0a --plan"


def make_report(**changes: object) -> RestoreReport:
    state = make_state("runs", "runs", "runs")
    timeline = replace(make_restore(state).data.timeline, requested_by="J. Doe", reason="a bad write")
    report = RestoreReport(
        cluster_argument="prod-a",
        plan=PlanModel.from_plan(plan_example_restore()),
        applied=True,
        restored=RestoredTimeline.from_timeline(timeline),
        members=[MemberModel.from_status(status) for status in state.statuses.values()],
        phases=[PhaseTiming(phase="stop all members", seconds=3.3)],
        seconds_until_writable=20.5,
        seconds_until_verified=29.0,
        undo=UNDO,
        data_description="the state of 14:30; 20 keys",
    )
    return report.model_copy(update=changes)


def test_the_text_and_the_state_message_have_the_loss_and_the_command_that_undoes_it() -> None:
    copy = make_compared_copy("etcd-01:/data", 252, 100, snapshot="20261225T000000Z-0a0a0a0a")
    report = make_report(loss=LossModel.from_loss(Loss((copy,))))
    lines = [
        f"prod-a: restored from {SNAPSHOT}; 3 members, leader etcd-01",
        "restored   the state of 14:30; 20 keys",
        "undone     152 writes; kept in snapshot 20261225T000000Z-0a0a0a0a",
        "outage     clients could write 20.5 s after the members were stopped",
        f"to undo this: {UNDO}",
    ]
    assert [line.strip() for line in format_plain(report.render()).splitlines() if line] == lines
    assert format_state_message(report.render(), failed=False).split("\n  | ") == lines
    assert "undone: 152 writes, revisions 101 to 252" in format_plain(report.render_details())
    assert report.exit_code == 0


@pytest.mark.parametrize(
    ("others", "expected"),
    [("runs", "17.0 s after the members were stopped"), ("emptied", "150.0 s after the start of this run")],
)
def test_the_outage_starts_with_the_run_if_the_cluster_was_down(others: Condition, expected: str) -> None:
    restore, plan = make_restore(make_state("runs", others, others)), plan_example_restore()
    phases = {phase.milestone: phase for phase in plan.phases}
    stop = PhaseRecord(phases[Milestone.STOPPED], 1133.0, 1134.0, succeeded=True)
    start = PhaseRecord(phases[Milestone.WRITABLE], 1140.0, 1150.0, succeeded=True)
    with Run() as run:
        run.started_monotonic = 1000.0
        seconds = restore.measure_outage(Outcome(plan, [stop, start]), Milestone.WRITABLE)
    report = make_report(seconds_until_writable=seconds, was_down=restore.was_down)
    assert f"clients could write {expected}" in format_plain(report.render())


@pytest.mark.parametrize(("seconds", "words"), [(36.0, "API was unavailable for up to 36.0 s"), (None, "is unknown")])
def test_with_kubeadm_the_outage_is_that_of_the_api(seconds: float | None, words: str) -> None:
    text = format_plain(make_report(has_api_servers=True, seconds_without_api=seconds).render())
    assert words in text
    assert "clients could write" not in text


def test_the_markdown_has_the_members_the_phases_and_who_has_asked_why() -> None:
    report = make_report()
    markdown = format_markdown([*report.render(), *report.render_details()])
    assert "| etcd-01 |" in markdown
    assert "| stop all members | 3.3 |" in markdown
    assert "requested by J. Doe: a bad write" in markdown
    assert f"\n`{UNDO}`\n" in markdown, "inline code wraps; a code block is cut off"


def test_a_failed_hook_is_reported_with_the_command_that_runs_it_again() -> None:
    report = make_report(hooks_failed={"start-app": "on app: exit code 1"})
    text = format_plain(report.render())
    assert "hook start-app FAILED on app: exit code 1" in text
    assert "etcd-flows bootstrap-cluster prod-a" in text
    assert report.exit_code == 1


def test_a_host_that_has_missed_the_restore_is_reported_with_the_command_that_advises() -> None:
    report = make_report(missing=["etcd-03"])
    text = format_plain(report.render())
    assert "etcd-03 has failed, and lacks the restored data" in text
    assert "etcd-flows check-cluster prod-a" in text
    assert report.exit_code == 1
