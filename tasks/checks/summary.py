"""One line per cluster: for ``etcd-flows status``, and for the overview page in Prefect's UI."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Literal

from tasks.advice.diagnoses import diagnose
from tasks.advice.evidence import Evidence
from tasks.advice.model import Advice
from tasks.checks.retention import retention_findings
from tasks.config.cluster import Cluster
from tasks.config.etcd import CERTIFICATE_WARNING_DAYS
from tasks.copies.latest import find_latest_stored_state
from tasks.errors import EtcdFlowsError, to_single_line
from tasks.etcd.endpoints import get_quota_bytes
from tasks.etcd.quota import is_database_nearly_full
from tasks.messages import Command, Message
from tasks.monitoring.flow_metrics import MetricUpdate, last_drill_metrics, max_backup_age_seconds
from tasks.output.artifacts import format_artifact
from tasks.output.blocks import Block, Notes
from tasks.output.next_steps import render_steps
from tasks.output.overview_line import LinePart, LineSubject
from tasks.output.units import format_age, format_duration, format_size
from tasks.run import current_run
from tasks.snapshots.catalog.choices import build_snapshot_list
from tasks.snapshots.catalog.lost_keys import list_reported_lost_keys
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.newer_data import newer_data_errors
from tasks.snapshots.catalog.repository import open_repository
from tasks.snapshots.catalog.sidecars import VerificationLevel
from tasks.snapshots.verify.findings import stored_backup_findings

ClusterHealth = Literal["healthy", "backups degraded", "degraded", "no quorum", "unknown"]


@dataclass
class ClusterOverview:
    """The current state of a cluster. A field is None if it is unknown or does not apply; ``attention`` says why.

    Args:
        backup_seconds, drill_seconds_ago: Age of the newest backup, and of the last drill that succeeded.
        verified_seconds_ago: Since the newest backup was last found valid, if it is verified.
        lost_seconds: If all members were lost now: how old the restored data would be.
        are_backups_degraded: Whether the newest backup is too old, missing from a store or not known to be readable,
            a kept one is damaged or unread, the last drill has failed, a store can't be read, or retention needs
            a decision.
        attention: What needs attention.
    """

    cluster: str
    argument: str  # as commands take the cluster
    state: ClusterHealth = "unknown"
    diagnosis: str | None = None
    members: int = 0
    responding: int = 0
    version: str | None = None
    db_bytes: int | None = None
    quota_bytes: int | None = None
    backup_seconds: float | None = None
    backup_level: VerificationLevel | None = None
    verified_seconds_ago: float | None = None
    lost_seconds: float | None = None
    drill_seconds_ago: float | None = None
    drill_seconds: float | None = None
    certificate_days: float | None = None
    are_backups_degraded: bool = False
    attention: list[str | Message] = field(default_factory=list)

    def add_members(self, evidence: Evidence, expiries: Iterable[datetime]) -> None:
        """Add the diagnosis, and the version, database size and certificate expiry that the members report.

        Args:
            expiries: When their certificates expire.
        """
        cluster, statuses, advice = evidence.cluster, evidence.state.statuses.values(), diagnose(evidence)
        self.members, self.responding, self.diagnosis = len(cluster.members), len(statuses), advice.diagnosis
        if advice.is_healthy:
            self.state = "healthy"
        else:
            self.attention += _list_problems(evidence, advice)
        if evidence.is_quorum_lost:
            self.state = "no quorum"
        elif statuses and not advice.is_healthy:
            self.state = "degraded"
        if not statuses:
            return
        largest = max(statuses, key=lambda status: status.db_bytes)
        self.version = " to ".join(sorted({status.version for status in statuses}))
        self.db_bytes, self.quota_bytes = largest.db_bytes, get_quota_bytes(cluster, largest)
        self.certificate_days = min(
            ((expiry - datetime.now(UTC)).total_seconds() / 86400 for expiry in expiries), default=None
        )
        self.attention += self.list_approaching_limits()

    def list_approaching_limits(self) -> list[str]:
        """Return what will soon stop a cluster that works now: a full database, or a certificate that expires."""
        limits = []
        if self.db_bytes and self.quota_bytes and is_database_nearly_full(self.db_bytes, self.quota_bytes):
            limits.append("the database is nearly full")
        if self.certificate_days is not None and self.certificate_days < CERTIFICATE_WARNING_DAYS:
            limits.append(f"a certificate is valid only until {self.certificate_end}")
        return limits

    def add_backups(self, cluster: Cluster) -> None:
        """Read the stores, and add the age of the newest backup and of the last drill. Call it after ``add_members``.

        This is also the one place that updates the list of snapshots in Prefect's UI.

        Raises:
            EtcdFlowsError: There is no backup, or no store can be read.
        """
        if not cluster.snapshots.stores:
            self.attention.append("there are no backups: the cluster file has no store")
            return
        now = time.time()
        with open_repository(cluster) as repository:
            for error in repository.failed.values():
                self._add_backup_problem(_describe_with_remedy(error.message, error.remedy))
            if current_run().has_ui and repository.catalogs:  # without any, the previous list is the best there is
                current_run().publish_snapshots(build_snapshot_list(repository, datetime.fromtimestamp(now, UTC)))
            self.attention += [lost_keys.text for lost_keys in list_reported_lost_keys(repository.catalogs)]
            catalogs = repository.catalogs
            for finding in (*stored_backup_findings(cluster, catalogs), *retention_findings(cluster, catalogs)):
                if finding.level == "skipped":
                    self.attention.append(finding.text)
                elif finding.level != "ok":
                    self._add_backup_problem(_describe_with_remedy(finding.text, finding.remedy))
            latest = find_latest_stored_state(catalogs)
            for newer_data in newer_data_errors(catalogs, latest):
                self._add_backup_problem(_describe_with_remedy(newer_data.message, newer_data.remedy))
        self._add_ages(cluster, latest, last_drill_metrics(catalogs), now)

    def _add_ages(self, cluster: Cluster, latest: CatalogEntry, drill: MetricUpdate | None, now: float) -> None:
        self.backup_seconds, self.backup_level = now - latest.taken_at.timestamp(), latest.level
        if latest.verified and latest.verified_at:
            self.verified_seconds_ago = now - latest.verified_at
        self.lost_seconds = now - latest.as_of
        if self.backup_seconds > max_backup_age_seconds(cluster):
            self._add_backup_problem("the newest backup is too old")
        drill_values = (
            {sample.name.removeprefix("etcd_flows_drill_"): sample.value for sample in drill.samples} if drill else {}
        )
        if "succeeded_timestamp_seconds" in drill_values:
            self.drill_seconds_ago = now - drill_values["succeeded_timestamp_seconds"]
            self.drill_seconds = drill_values["duration_seconds"]

    def _add_backup_problem(self, problem: str | Message) -> None:
        self.attention.append(problem)
        self.are_backups_degraded = True
        if self.state == "healthy":
            self.state = "backups degraded"

    @property
    def certificate_end(self) -> str:
        """The date on which the first certificate expires; ``-`` if it is unknown."""
        if self.certificate_days is None:
            return "-"
        return f"{datetime.now(UTC) + timedelta(days=self.certificate_days):%Y-%m-%d}"

    @property
    def cells(self) -> dict[str, str]:
        """The line of this cluster, by heading."""
        responding = "" if self.responding == self.members else f", {self.responding}/{self.members}"
        drill = "never"
        if self.drill_seconds_ago is not None and self.drill_seconds is not None:
            drill = f"{format_age(self.drill_seconds_ago)}, {format_duration(self.drill_seconds)}"
        usage = "-"
        if self.db_bytes and self.quota_bytes:
            usage = f"{format_size(self.db_bytes)}, {self.db_bytes / self.quota_bytes:.0%}"
        backup = "-" if self.backup_seconds is None else f"{format_age(self.backup_seconds)}, {self.backup_level}"
        if self.verified_seconds_ago is not None:
            backup += f" {format_age(self.verified_seconds_ago)} ago"
        return {
            "cluster": self.cluster,
            "state": self.state + responding,
            "etcd": self.version or "-",
            "data, quota": usage,
            "last backup": backup,
            "at risk": "-" if self.lost_seconds is None else format_age(self.lost_seconds),
            "last drill, took": drill,
            "certificate": "-" if self.certificate_days is None else f"{self.certificate_days:.0f} d",
        }


def _list_problems(evidence: Evidence, advice: Advice) -> list[str | Message]:
    """The diagnosis, and then what the members that respond have reported."""
    reports = [error.summary for error in evidence.health_errors if error.host not in evidence.state.member_errors]
    return list(dict.fromkeys([advice.summary, *map(Message, reports)]))


def publish_member_overview(overview: ClusterOverview, observed: datetime, advice: Advice | None = None) -> None:
    """Show the state of a cluster's members on the overview page in Prefect's UI.

    Args:
        observed: When the run started to read it; the overview page keeps what another run has read later.
        advice: Its headline is shown in the cluster's row, and its steps follow the overview's ``attention``.
    """
    _publish_part(overview, "members", observed, overview.cells["state"], {}, advice)


def _describe_with_remedy(problem: str | Message, remedy: str | Message | None) -> str | Message:
    return Message(problem, "; what to do: ", remedy) if remedy else problem


def publish_backup_overview(cluster: Cluster) -> None:
    """Read the stores; update the list of snapshots, and the backups on the overview page, if there is a UI."""
    if not current_run().has_ui:
        return
    now, overview = datetime.now(UTC), ClusterOverview(cluster.name, cluster.cli_argument)
    try:
        overview.add_backups(cluster)
    except EtcdFlowsError as error:
        overview.attention.append(error.message)

    def format_time(seconds_ago: float) -> str:  # not an age: the overview page is read long after it was written
        return f"{now - timedelta(seconds=seconds_ago):%b %d %R}"

    cells = {"last drill": "never"}
    if overview.lost_seconds is not None:  # with continuous-backup, later than the last snapshot
        cells["last backup"] = format_time(overview.lost_seconds)
    if overview.drill_seconds_ago is not None:
        cells["last drill"] = format_time(overview.drill_seconds_ago)
    _publish_part(overview, "backups", now, "backups degraded" if overview.are_backups_degraded else "", cells)


def announce_change(cluster: Cluster, flow: str) -> None:
    """On the overview page, replace the advice with the run that changes the cluster; it stays after a kill."""
    current_run().changed.add("members")
    overview = ClusterOverview(cluster.name, cluster.cli_argument)
    overview.attention.append(
        Message(f"{flow} has started. If that run has ended, run: ", Command("check-cluster", cluster=cluster))
    )
    _publish_part(overview, "members", datetime.now(UTC), "being changed", {})


def _publish_part(
    overview: ClusterOverview,
    subject: LineSubject,
    observed: datetime,
    state: str,
    cells: dict[str, str],
    advice: Advice | None = None,
) -> None:
    run = current_run()
    if not run.has_ui:
        return
    blocks: list[Block] = [Notes([to_single_line(line) for line in overview.attention])]
    if advice:
        blocks += render_steps(advice.steps, advice.alternatives, indent=0)
    part = LinePart(
        cluster=overview.cluster,
        subject=subject,
        run=run.id,
        observed=observed,
        state=state,
        attention=format_artifact(blocks).strip(),
        cells=cells,
        headline=run.format_message(advice.headline) if advice else "",
    )
    run.publish_line(part)
