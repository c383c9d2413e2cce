"""``etcd-flows status``: all clusters at a glance. Needs no SSH: members are queried on their client ports."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path

import click

from deployments.cli.cluster_files import discover_cluster_files, use_cluster_file
from deployments.cli.command_builder import CommandWithProgress, json_option
from deployments.cli.output import print_report
from tasks.advice.evidence import Evidence
from tasks.checks.member_health import member_health_findings, select_health_errors
from tasks.checks.summary import ClusterHealth, ClusterOverview
from tasks.config.cluster import Cluster, MemberEndpoint
from tasks.errors import EtcdFlowsError, InputError
from tasks.etcd.connect import connect_endpoint, list_member_endpoints
from tasks.etcd.endpoints import read_endpoint_cert_expiries
from tasks.etcd.members import ClusterView
from tasks.messages import NO_CLUSTER, Command, Message, join_messages
from tasks.output.blocks import Block, CommandLine, Table, Text, Tone
from tasks.output.report import RenderOnly, Report, ReportPart, Seconds
from tasks.parallel import in_thread, run_on_hosts
from tasks.snapshots.catalog.sidecars import VerificationLevel

#: Seconds between two refreshes with ``--watch``.
STATUS_REFRESH_SECONDS = 5.0


class ClusterStatus(ReportPart):
    """A cluster; values are null if they are unknown."""

    cluster: str
    state: ClusterHealth
    diagnosis: str | None
    """As in `check-cluster`, from what the client ports show; with SSH, that may find the cause of it."""
    members: int
    responding: int
    version: str | None
    db_bytes: int | None
    quota_bytes: int | None
    backup_seconds: Seconds | None
    """Age of the newest backup."""
    backup_level: VerificationLevel | None
    """How far that backup was verified."""
    verified_seconds_ago: Seconds | None
    """Since that backup was last found valid; null unless it was opened or restored."""
    lost_seconds: Seconds | None
    """Changes that would be lost if all members were lost now."""
    drill_seconds_ago: Seconds | None
    """Age of the last drill that succeeded."""
    drill_seconds: Seconds | None
    """Duration of that drill."""
    certificate_days: float | None
    """Days until the first certificate expires."""
    attention: list[str | Message]
    """What needs attention; `check-cluster` says what to do."""
    overview: RenderOnly[ClusterOverview]

    @classmethod
    def from_overview(cls, overview: ClusterOverview) -> ClusterStatus:
        """Describe what was read from a cluster."""
        return cls(
            cluster=overview.cluster,
            state=overview.state,
            diagnosis=overview.diagnosis,
            members=overview.members,
            responding=overview.responding,
            version=overview.version,
            db_bytes=overview.db_bytes,
            quota_bytes=overview.quota_bytes,
            backup_seconds=overview.backup_seconds,
            backup_level=overview.backup_level,
            verified_seconds_ago=overview.verified_seconds_ago,
            lost_seconds=overview.lost_seconds,
            drill_seconds_ago=overview.drill_seconds_ago,
            drill_seconds=overview.drill_seconds,
            certificate_days=overview.certificate_days,
            attention=overview.attention,
            overview=overview,
        )


class StatusReport(Report):
    """Output of ``status``."""

    clusters: list[ClusterStatus]

    @property
    def exit_code(self) -> int:
        """1 if a cluster or its backups are not healthy."""
        return 0 if all(status.state == "healthy" for status in self.clusters) else 1

    def render(self) -> Iterator[Block]:
        """Yield one row per cluster, then what needs attention."""
        rows = [status.overview.cells for status in self.clusters]
        tones: list[Tone] = ["ok" if status.state == "healthy" else "error" for status in self.clusters]
        narrow_columns = ("cluster", "state", "last backup", "at risk")
        yield Table.of(rows[0].keys(), [row.values() for row in rows], narrow_columns=narrow_columns, row_tones=tones)
        for status in self.clusters:
            if status.attention:
                yield Text("")
                yield Text(Message(f"{status.cluster}: ", join_messages("; ", status.attention)), "warning")
                yield CommandLine(Command("check-cluster", cluster=status.overview.argument), indent=2)


@click.command("status", cls=CommandWithProgress, examples=("", "prod-a prod-b --watch"))
@click.argument("cluster_names", nargs=-1, metavar="[CLUSTER]...")
@click.option("--watch", is_flag=True, help="Refresh every five seconds.")
@json_option
def run_status(cluster_names: Sequence[str], *, watch: bool, as_json: bool) -> int:
    """Show all clusters at a glance.

    One line for each: health, size, newest backup, what a loss would cost, last drill. Needs no SSH.
    """
    cluster_names = cluster_names or _list_all_clusters()
    while True:
        with ThreadPoolExecutor(min(32, len(cluster_names))) as pool:
            overviews = list(pool.map(read_cluster_overview, cluster_names))
        if watch:
            click.clear()
        report = StatusReport(clusters=[ClusterStatus.from_overview(overview) for overview in overviews])
        exit_code = print_report(report, as_json=as_json)
        if not watch:
            return exit_code
        time.sleep(STATUS_REFRESH_SECONDS)


def _list_all_clusters() -> list[str]:
    if files := discover_cluster_files(os.environ):
        return [str(file) for file in files]
    remedy = Message("give the path of one, or write one: ", Command("init", "--help", cluster=NO_CLUSTER))
    raise InputError("there is no cluster file here", remedy=remedy)


def read_cluster_overview(cluster_name: str) -> ClusterOverview:
    """Query the members and read the stores of a cluster. Never raises: errors are added to ``attention``."""
    overview = ClusterOverview(Path(cluster_name).stem, cluster_name)
    try:
        with use_cluster_file(cluster_name) as cluster:
            _add_members_and_backups(cluster, overview)
    except EtcdFlowsError as error:
        overview.attention.append(error.message)
    return overview


def _add_members_and_backups(cluster: Cluster, overview: ClusterOverview) -> None:
    overview.cluster = cluster.name
    for read in (partial(_query_members, cluster, overview), partial(overview.add_backups, cluster)):
        try:
            read()
        except EtcdFlowsError as error:
            overview.attention.append(error.message)


def _query_members(cluster: Cluster, overview: ClusterOverview) -> None:
    views, expiries = dict[str, ClusterView](), list[datetime]()

    def query(endpoint: MemberEndpoint) -> None:
        with connect_endpoint(endpoint) as client:
            # Not `view()`: it needs an answer from the leader. The status has the alarms, too.
            views[endpoint.name] = ClusterView(client.status(), client.list_members(), alarms=())
        expiries.extend(read_endpoint_cert_expiries(endpoint).values())

    errors = run_on_hosts(list_member_endpoints(cluster), in_thread(query)).errors
    health_errors = select_health_errors(member_health_findings(cluster, views, errors, quotas={}))
    evidence = replace(Evidence.from_client_ports(cluster, views, errors), health_errors=health_errors)
    overview.add_members(evidence, expiries)
