"""Keeping a cluster's line on the overview page current: after each check, change and failure."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime

from flows.runtime.inspection import inspect_health, judge_cluster, judge_stores
from flows.runtime.overview_line import LinePart, LineSubject, OverviewWriter
from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.blocks import Notes
from tasks.base.output.incidents import CheckResults
from tasks.base.output.next_steps import render_steps
from tasks.base.output.promises import Promise, summarize_promises
from tasks.base.run import current_run, task
from tasks.data.snapshots import Catalog, open_repository
from tasks.errors import EtcdFlowsError, InputError, LockHeld, Refused, to_single_line
from tasks.health.advice.evidence import NewestBackup
from tasks.health.advice.model import Advice
from tasks.health.advice.newest_backup import summarize_backups
from tasks.health.incidents import list_passed_store_checks
from tasks.health.summary import find_backup_figures
from tasks.health.verdict import Verdict
from tasks.operations.backup.snapshot_choices import build_snapshot_list


def update_overview(cluster: Cluster, error: Exception | None) -> None:
    """Check again what the current run has changed, or has reason to doubt, and publish it.

    Args:
        error: What has ended the run; None if it has succeeded, or waits for approval.
    """
    changed = current_run().changed
    # Bad input and another run's lock say nothing about the cluster; a refusal may be about a store.
    exit_code = error.exit_code if isinstance(error, EtcdFlowsError) else EtcdFlowsError.exit_code
    has_problem = error is not None and exit_code != InputError.exit_code and not isinstance(error, LockHeld)
    has_failed = has_problem and exit_code != Refused.exit_code
    checks_members = "members" in changed or has_failed or _contradicts_page(cluster)
    if changed or has_problem or checks_members:
        _check_again(cluster, checks_members=checks_members)


def _contradicts_page(cluster: Cluster) -> bool:
    """Whether the current run saw all members serve, and the page does not call them healthy, or the reverse."""
    run = current_run()
    if run.saw_all_members_serve is None or not isinstance(run, OverviewWriter):
        return False
    part = run.read_line(cluster.name, "members")
    return part is not None and run.saw_all_members_serve != (part.state == "healthy")


@task("update-overview")
def _check_again(cluster: Cluster, *, checks_members: bool) -> None:
    """What can't be read is shown on the page, and raises no error."""
    if checks_members:
        observed = datetime.now(UTC)
        try:
            publish_member_overview(judge_cluster(inspect_health(cluster)), observed)
        except EtcdFlowsError as error:
            publish_unknown_state(cluster, error, observed)
    publish_backup_overview(cluster)


def publish_member_overview(verdict: Verdict, observed: datetime) -> None:
    """Publish the state of the members, with the advice and the other problems.

    Args:
        observed: When the run started to read it; the overview page keeps what another run has read later.
    """
    advice = None if verdict.advice.is_healthy else verdict.advice
    attention = [
        *verdict.advice.details,
        *_describe_findings(finding for _, finding in verdict.list_news(verdict.member_results)),
    ]
    cluster, promises = verdict.observation.cluster, verdict.member_promises
    _publish_part(cluster, "members", observed, verdict.member_health, attention, promises=promises, advice=advice)


def publish_unknown_state(cluster: Cluster, error: EtcdFlowsError, observed: datetime) -> None:
    """Publish why the state of the members could not be read."""
    _publish_part(cluster, "members", observed, "unknown", [error.message])


def announce_change(cluster: Cluster, flow: str) -> None:
    """On the overview page, replace the advice with the run that changes the cluster; it stays after a kill."""
    current_run().changed.add("members")
    note = Message(f"{flow} has started. If that run has ended, run: ", Command("check-cluster", cluster=cluster))
    _publish_part(cluster, "members", datetime.now(UTC), "being changed", [note])


def publish_backup_overview(cluster: Cluster) -> None:
    """Read the stores; update the list of snapshots, and the backups on the overview page, if there is a UI."""
    if not current_run().has_ui:
        return
    now = datetime.now(UTC)
    verdict = judge_stores(cluster, *_read_and_publish_snapshots(cluster, now))
    current_run().report_checks(CheckResults(cluster.name, passed=list_passed_store_checks(verdict), observed=now))
    latest, drill = find_backup_figures(verdict.observation.catalogs)
    # Times, not ages: the overview page is read long after it was written.
    are_all_read = len(verdict.observation.catalogs) == len(cluster.snapshots.stores)
    cells = {"last drill": "never"} if are_all_read else {"last backup": "unknown", "last drill": "unknown"}
    if drill:
        cells["last drill"] = f"{drill.ended_at:%b %d %R}"
    if latest:  # with continuous-backup, later than the last snapshot
        cells["last backup"] = f"{datetime.fromtimestamp(latest.as_of, UTC):%b %d %R}"
    promises = verdict.store_promises
    attention = _describe_findings(finding for finding in verdict.findings if finding.is_problem)
    _publish_part(cluster, "backups", now, summarize_promises(promises), attention, promises=promises, cells=cells)


def _read_and_publish_snapshots(cluster: Cluster, now: datetime) -> tuple[NewestBackup | None, Sequence[Catalog]]:
    """The newest backup and the catalogs. This is the one place that updates the list of snapshots in Prefect's UI."""
    if not cluster.snapshots.stores:
        return None, ()
    try:
        with open_repository(cluster) as repository:
            if repository.catalogs:  # without any, the previous list is the best there is
                current_run().publish_snapshots(build_snapshot_list(repository, now))
            return summarize_backups(repository), repository.catalogs
    except EtcdFlowsError as error:
        return NewestBackup(problems=(error,), stores_missing=True), ()


def _describe_findings(findings: Iterable[Finding]) -> list[Wording]:
    return [
        Message(finding.summary, "; what to do: ", finding.remedy) if finding.remedy else finding.summary
        for finding in findings
    ]


def _publish_part(
    cluster: Cluster,
    subject: LineSubject,
    observed: datetime,
    state: str,
    attention: Iterable[Wording],
    *,
    promises: Sequence[Promise] = (),
    cells: Mapping[str, str] | None = None,
    advice: Advice | None = None,
) -> None:
    run = current_run()
    if not (run.has_ui and isinstance(run, OverviewWriter)):
        return
    steps, alternatives = (advice.steps, advice.alternatives) if advice else ((), ())
    part = LinePart(
        cluster=cluster.name,
        file_name=cluster.source.stem if cluster.source else cluster.name,
        subject=subject,
        run=run.id,
        observed=observed,
        state=state,
        commands=tuple((step.command.name, *step.command.words) for step in (*steps, *alternatives) if step.command),
        cells=dict(cells or {}),
        headline=run.format_message(advice.headline) if advice else "",
        promises=tuple((promise.name, promise.state) for promise in promises),
    )
    notes = Notes([to_single_line(line) for line in attention])
    run.publish_line(part, [notes], [*render_steps(steps, alternatives, indent=0)])
