"""What stays on a terminal of 80 x 45 after the main flows and diagnoses, compared with the files in ``tests/screens``.

Plans, diagnoses and reports are the product's own, for simulated hosts; the phases are only announced. After a change
of wording, run this file with ``UPDATE_SCREENS=1``, and read the diff.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest

from deployments.cli.output import print_report, show_progress
from flows.disaster_restore import plan_restore
from flows.reports.backup import BackupReport
from flows.reports.bootstrap import BootstrapReport, list_first_steps
from flows.reports.checks import CheckReport
from flows.reports.common import MemberModel, PhaseTiming, PlanModel
from flows.reports.monitoring import MonitoringReport
from flows.reports.restore import RestoredTimeline, RestoreReport
from flows.snapshot_backup import plan_backup
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tasks.base.findings import Finding
from tasks.base.messages import Command
from tasks.base.output.progress import report_phase
from tasks.base.output.report import Report
from tasks.data.copies import Loss, LossModel
from tasks.data.snapshots import CompletedBackup, Repository
from tasks.data.snapshots.capture.pipeline import TransferStats
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.health.advice.evidence import Evidence, NewestBackup
from tasks.health.registry import load_checks, run_checks, select_checks
from tasks.health.verdict import Verdict
from tasks.machines.plans.model import Plan
from tasks.machines.plans.render import announce_plan
from tasks.operations.backup.phases import Backup
from tasks.operations.backup.run import PublishedBackup
from tasks.operations.monitoring.access import describe_monitoring_access
from tasks.operations.monitoring.verification import ScrapeTarget
from tasks.operations.restore.summary import describe_restored_data
from tests.support.cli.terminal import draw_screen, run_on_terminal
from tests.support.members.member_facts import CLUSTER, Condition, make_cluster_state
from tests.support.members.verdicts import make_result, observe_members
from tests.support.monitoring.plans import make_monitored_cluster
from tests.support.plans import examples
from tests.support.restore.restores import make_rollback, make_state
from tests.support.screens import assert_is_screen
from tests.support.snapshots.samples import make_reachable_members
from tests.support.snapshots.store_builder import make_manifest

WIDTH, HEIGHT = 80, 45
BACKUP_TIME = datetime(2026, 12, 24, 14, 30, tzinfo=UTC)
SNAPSHOT_ID = "20261224T143000Z-6f3a9c1e"
INSPECTION = "check hosts and members"


class FinishedRun(NamedTuple):
    """A run without surprises: the phases before its plan, the plan if it has one, and its report."""

    first_phases: Sequence[str]
    plan: Plan | None
    report: Report
    shows_plan: bool = True


@pytest.fixture(autouse=True)
def newest_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """The screens are those of a current etcd, and don't change with each release of it."""
    monkeypatch.setitem(NEWEST_ETCD_VERSIONS, "3.6", CLUSTER.release.version)


def list_members() -> list[MemberModel]:
    state = make_cluster_state("runs", "runs", "runs")
    expiry = BACKUP_TIME.replace(year=2027)
    return [MemberModel.from_status(status, expiry) for status in state.statuses.values()]


def make_bootstrap_run() -> FinishedRun:
    plan = examples.plan_example_bootstrap()
    first_steps = tuple(list_first_steps(CLUSTER))
    report = BootstrapReport(
        plan=PlanModel.from_plan(plan), applied=True, members=list_members(), first_steps=first_steps
    )
    return FinishedRun((INSPECTION, "check the hosts before anything is changed"), plan, report)


def make_monitoring_run() -> FinishedRun:
    plan = examples.plan_example_monitoring()
    targets = [
        ScrapeTarget(host.name, f"http://{host.address}:2381/metrics", "up", "healthy") for host in CLUSTER.hosts
    ]
    access = describe_monitoring_access(make_monitored_cluster())
    report = MonitoringReport(
        plan=PlanModel.from_plan(plan),
        applied=True,
        host="10.0.0.21",
        targets=tuple(targets),
        access=replace(access, grafana_password_source="file:state/grafana-password"),
    )
    return FinishedRun((INSPECTION,), plan, report)


def make_backup_run() -> FinishedRun:
    stores = {name: DirectoryStore(name, Path("/srv", name), CLUSTER.name) for name in ("local", "offsite")}
    sources = make_reachable_members(*make_cluster_state("runs", "runs", "runs").statuses.values())
    backup = Backup(CLUSTER, Repository(CLUSTER, stores), sources, "scheduled")
    manifest = replace(make_manifest(BACKUP_TIME, b"data"), id=SNAPSHOT_ID, db_bytes=90 << 20, object_bytes=9 << 20)
    transferred = TransferStats(0, "", 0, "", {}, {}, held_seconds=0.8, seconds=1.0)
    backup.snapshot = CompletedBackup(
        dict.fromkeys(stores, manifest), {}, transferred, sources.choices[0], sources.best_address
    )
    plan = plan_backup(backup)
    report = BackupReport.from_backup(plan, backup, PublishedBackup(5.0, ""))
    return FinishedRun(("check the members",), plan, report, shows_plan=False)


def make_restore_run() -> FinishedRun:
    restore = make_rollback(make_state("runs", "runs", "runs", hooks=True))
    plan, timeline = plan_restore(restore), restore.data.timeline
    stored_copies = [replace(copy, snapshot="20261225T000000Z-0a0a0a0a") for copy in restore.initial_loss.compared]
    report = RestoreReport(
        cluster_argument="prod-a",
        plan=PlanModel.from_plan(plan),
        applied=True,
        restored=RestoredTimeline.from_timeline(timeline),
        members=list_members(),
        phases=[PhaseTiming(phase=phase.name, seconds=1.0) for phase in plan.phases],
        seconds_until_writable=3.0,
        seconds_until_verified=5.0,
        loss=LossModel.from_loss(Loss(tuple(stored_copies))),
        data_description=describe_restored_data(restore),
        has_new_ca=restore.replaces_ca,
        undo=Command("disaster-restore", "--snapshot", "20261225T000000Z-0a0a0a0a", "--plan", cluster=CLUSTER),
    )
    return FinishedRun((INSPECTION,), plan, report)


def make_check_run(conditions: Sequence[Condition]) -> FinishedRun:
    state = make_cluster_state(*conditions)
    backup = NewestBackup(SNAPSHOT_ID, BACKUP_TIME.timestamp(), BACKUP_TIME.timestamp() + 3600, data_position=(1, 1))
    observation = observe_members(Evidence(state, backup=backup))
    checks = [
        check for check in load_checks() if check.judge.__module__.endswith(("hosts", "clocks", "disks", "members"))
    ]
    results = run_checks(select_checks(checks, "members"), observation)
    results.append(make_result("backups/age", Finding.ok(f"the newest is {backup.text}")))
    if state.quorum:
        results.append(make_result("data", Finding.ok("all members have the same data at revision 100")))
        restarts = [Finding.ok("it would start again as it runs now", name) for name in state.views]
        results.append(make_result("restart", *restarts))
    verdict = Verdict(observation, results)
    report = CheckReport.from_findings(
        CLUSTER.name, verdict.findings, verdict.advice, verdict.promises, verdict.minor_findings
    )
    return FinishedRun((INSPECTION,), None, report)


def show_run(run: FinishedRun, clock: list[float]) -> None:
    """Print what the command line does, with one second for each phase."""

    def pass_phases(names: Sequence[str]) -> None:
        for name in names:
            with report_phase(name):
                clock[0] += 1

    with show_progress() as progress:
        pass_phases(run.first_phases)
        if run.plan:
            if run.shows_plan:
                announce_plan(run.plan)
            pass_phases([phase.name for stage in run.plan.stages for phase in stage.phases])
    print_report(run.report, as_json=False, shown_notes=progress.shown_notes)


def assert_screen_matches(name: str, make_run: Callable[[], FinishedRun]) -> None:
    clock = [1000.0]
    with use_cluster(CLUSTER):
        run = make_run()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("time.monotonic", lambda: clock[0])
        rows = draw_screen(run_on_terminal(lambda: show_run(run, clock), WIDTH), WIDTH)
    # A digest depends on certificates, which are new in each run.
    screen = re.sub(r"\(plan [0-9a-f]{12}\)", "(plan 0123456789ab)", "\n".join(rows)) + "\n"
    assert_is_screen(screen, f"{name}.txt")
    assert len(rows) <= HEIGHT


@pytest.mark.parametrize(
    ("name", "make_run"),
    [
        ("bootstrap-cluster", make_bootstrap_run),
        ("enable-monitoring", make_monitoring_run),
        ("snapshot-backup", make_backup_run),
        ("disaster-restore", make_restore_run),
    ],
)
def test_a_run_without_surprises_fits_its_screen(name: str, make_run: Callable[[], FinishedRun]) -> None:
    assert_screen_matches(name, make_run)


@pytest.mark.parametrize(
    ("diagnosis", "conditions"),
    [
        ("healthy", ("runs", "runs", "runs")),
        ("member-stopped", ("runs", "stopped", "runs")),
        ("member-without-data", ("runs", "runs", "emptied")),
        ("majority-unreachable", ("runs", "emptied", "off")),
        ("majority-without-data", ("runs", "emptied", "emptied")),
        ("no-data", ("emptied", "emptied", "emptied")),
    ],
)
def test_a_diagnosis_fits_its_screen(diagnosis: str, conditions: Sequence[Condition]) -> None:
    assert_screen_matches(f"check-cluster-{diagnosis}", lambda: make_check_run(conditions))
