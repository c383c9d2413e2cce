"""``etcd-flows status``: the verdict of check-cluster for all clusters, at a glance."""

import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import click

from deployments.cli import flow_runner
from deployments.cli.cluster_files import discover_cluster_files, use_cluster_file
from deployments.cli.command_builder import CommandWithExamples, json_option
from deployments.cli.output import print_report, show_slow_work
from flows.runtime.inspection import inspect_health, judge_cluster
from tasks.base.config.cluster import Cluster
from tasks.base.messages import NO_CLUSTER, Command, Message, Wording, join_messages
from tasks.base.output.blocks import Block, CommandLine, Table, Text, Tone
from tasks.base.output.progress import EARLY_PROGRESS_SECONDS, report_if_slow
from tasks.base.output.promises import PROMISE_LEGEND, ClusterHealth, Promise, combine_promises, format_promise_signs
from tasks.base.output.report import RenderOnly, Report, ReportPart, Seconds
from tasks.base.output.units import format_age, format_duration, format_size, plural
from tasks.base.run import Run
from tasks.data.snapshots import VerificationLevel
from tasks.errors import EtcdFlowsError, InputError
from tasks.health.promises import MIN_MEMBERS_TO_SURVIVE
from tasks.health.summary import find_backup_figures, read_member_figures
from tasks.health.verdict import Verdict
from tasks.machines.etcd.connect import list_member_endpoints

#: Seconds between two refreshes with ``--watch``. Each is a check, in which small databases are hashed.
STATUS_REFRESH_SECONDS = 60.0
_NO_SSH = "no host could be read over SSH from this machine"


class ClusterStatus(ReportPart):
    """A cluster; values are null if they are unknown."""

    cluster: str
    state: ClusterHealth
    promises: tuple[Promise, ...]
    """The cluster's promises, as `check-cluster` reports them."""
    diagnosis: str | None = None
    """The name of the diagnosis, as `check-cluster` reports it."""
    members: int = 0
    responding: int = 0
    version: str | None = None
    db_bytes: int | None = None
    quota_bytes: int | None = None
    backup_seconds: Seconds | None = None
    """Age of the newest backup."""
    backup_level: VerificationLevel | None = None
    """How far that backup was verified."""
    verified_seconds_ago: Seconds | None = None
    """The time since that backup was last found valid; null unless it was opened or restored."""
    lost_seconds: Seconds | None = None
    """Changes that would be lost if all members were lost now."""
    drill_seconds_ago: Seconds | None = None
    """Age of the last drill that succeeded."""
    drill_seconds: Seconds | None = None
    """Duration of that drill."""
    certificate_days: float | None = None
    """Days until the first certificate expires."""
    attention: list[Wording]
    """What needs attention; `check-cluster` says what to do."""
    argument: RenderOnly[str]

    @classmethod
    def from_verdict(cls, verdict: Verdict, argument: str) -> ClusterStatus:
        """Describe a cluster that was checked; ``argument`` is how commands name it."""
        observation, advice, now = verdict.observation, verdict.advice, time.time()
        figures = read_member_figures(observation)
        latest, drill = find_backup_figures(observation.catalogs)
        attention: list[Wording] = [] if advice.is_healthy else [advice.summary]
        attention += [doubt.evidence for doubt in verdict.doubts]
        attention += [finding.summary for _, finding in verdict.list_news(verdict.results)]
        return cls(
            cluster=observation.cluster.name,
            state=verdict.health,
            promises=verdict.promises,
            diagnosis=advice.diagnosis,
            members=observation.member_count,
            responding=len(observation.views),
            version=figures.version,
            db_bytes=figures.db_bytes,
            quota_bytes=figures.quota_bytes,
            backup_seconds=now - latest.taken_at.timestamp() if latest else None,
            backup_level=latest.level if latest else None,
            verified_seconds_ago=now - latest.verified_at
            if latest and latest.verified and latest.verified_at
            else None,
            lost_seconds=now - latest.as_of if latest else None,
            drill_seconds_ago=now - drill.ended_at.timestamp() if drill else None,
            drill_seconds=drill.seconds if drill else None,
            certificate_days=figures.certificate_days,
            attention=list(dict.fromkeys(attention)),
            argument=argument,
        )

    @classmethod
    def from_error(cls, error: EtcdFlowsError, argument: str) -> ClusterStatus:
        """Describe a cluster that could not be checked; ``argument`` is how commands name it."""
        promises = combine_promises((), error.message)
        name = Path(argument).stem
        return cls(cluster=name, state="unknown", promises=promises, attention=[error.message], argument=argument)

    def format_cells(self) -> dict[str, str]:
        """Return the line of this cluster, by heading."""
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
            "promises": format_promise_signs(self.promises),
            "etcd": self.version or "-",
            "data, quota": usage,
            "last backup": backup,
            "at risk": "-" if self.lost_seconds is None else format_age(self.lost_seconds),
            "last drill, took": drill,
            "certificate": "-" if self.certificate_days is None else f"{self.certificate_days:.0f} d",
        }


class StatusReport(Report):
    """Output of ``status``."""

    clusters: list[ClusterStatus]

    @property
    def exit_code(self) -> int:
        """1 if a cluster or its backups are not healthy."""
        return 0 if all(status.state == "healthy" for status in self.clusters) else 1

    def render(self) -> Iterator[Block]:
        """Yield one row per cluster, then what needs attention."""
        rows = [status.format_cells() for status in self.clusters]
        tones: list[Tone] = ["ok" if status.state == "healthy" else "error" for status in self.clusters]
        narrow_columns = ("cluster", "state", "promises", "last backup", "at risk")
        yield Table.of(rows[0].keys(), [row.values() for row in rows], narrow_columns=narrow_columns, row_tones=tones)
        yield Text(PROMISE_LEGEND)
        for status in self.clusters:
            if status.attention:
                yield Text("")
                yield Text(Message(f"{status.cluster}: ", join_messages("; ", status.attention)), "warning")
                yield CommandLine(Command("check-cluster", cluster=status.argument), indent=2)


@click.command("status", cls=CommandWithExamples, examples=("", "prod-a prod-b --watch"))
@click.argument("cluster_names", nargs=-1, metavar="[CLUSTER]...")
@click.option("--watch", is_flag=True, help="Refresh every minute.")
@json_option
def run_status(cluster_names: Sequence[str], *, watch: bool, as_json: bool) -> int:
    """Show all clusters at a glance.

    One line for each: the promises of check-cluster, size, newest backup, what a loss would cost, last drill. Without
    SSH, it shows what the client ports and the stores tell.
    """
    cluster_names = cluster_names or _list_all_clusters()
    flow_runner.import_flow("check_cluster")  # loads its checks without Prefect
    while True:
        with (
            show_slow_work(quiet=as_json),
            report_if_slow(f"checking {plural(len(cluster_names), 'cluster')}", EARLY_PROGRESS_SECONDS),
            ThreadPoolExecutor(min(32, len(cluster_names))) as pool,
        ):
            report = StatusReport(clusters=list(pool.map(read_cluster_status, cluster_names)))
        if watch:
            click.clear()
        exit_code = print_report(report, as_json=as_json)
        if not watch:
            return exit_code
        time.sleep(STATUS_REFRESH_SECONDS)


def _list_all_clusters() -> list[str]:
    if files := discover_cluster_files(os.environ):
        return [str(file) for file in files]
    remedy = Message("give the path of one, or write one: ", Command("init", "--help", cluster=NO_CLUSTER))
    raise InputError("there is no cluster file here", remedy=remedy)


def read_cluster_status(cluster_name: str) -> ClusterStatus:
    """Check a cluster. Never raises: an error makes its state unknown."""
    try:
        with use_cluster_file(cluster_name) as cluster, closing(Run()) as run, run:
            run.is_plan_only = True  # so that it writes no marks to the stores
            return ClusterStatus.from_verdict(_judge_with_or_without_ssh(cluster), cluster_name)
    except EtcdFlowsError as error:
        return ClusterStatus.from_error(error, cluster_name)


def _judge_with_or_without_ssh(cluster: Cluster) -> Verdict:
    observation = inspect_health(cluster)
    if not cluster.hosts or observation.facts:
        return judge_cluster(observation)
    without_hosts = replace(cluster, hosts=(), endpoints=list_member_endpoints(cluster))
    doubts = [Promise("can be restored", "unknown", _NO_SSH)]
    if len(cluster.hosts) >= MIN_MEMBERS_TO_SURVIVE:
        doubts.append(Promise("survives a failure", "unknown", _NO_SSH))
    return replace(judge_cluster(inspect_health(without_hosts)), doubts=doubts)
