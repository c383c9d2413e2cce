"""``etcd-flows pause``: pause a cluster's scheduled runs and alerts until a given time."""

import shlex
from collections.abc import Iterator
from datetime import UTC, datetime

import click
from pydantic_core import from_json
lazy from prefect.client.orchestration import get_client
lazy from prefect.variables import Variable

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.output import print_report
from deployments.server.api import configure_prefect_client, translate_api_errors
from tasks.base.config.cluster import Cluster
from tasks.base.config.problems import InvalidConfigValue
from tasks.base.config.times import parse_future_time
from tasks.base.config.units import parse_duration
from tasks.base.output.blocks import Block, Headline, Text
from tasks.base.output.report import RenderOnly, Report
from tasks.errors import EtcdFlowsError, InputError
from tasks.machines.ssh.shell import Shell, open_shell
from tasks.operations.monitoring.programs import ALERTMANAGER, ProgramCli, get_program_cli
lazy from flows.runtime.prefect.overview import update_overview_page
lazy from flows.runtime.prefect.pauses import label_upcoming_runs, pause_variable_name

_SILENCE_AUTHOR = "etcd-flows"


class PauseReport(Report):
    """Output of ``pause``."""

    cluster: str
    until: str | None
    """ISO 8601; null if the cluster is not paused any more."""
    alerts_silenced: bool
    """Whether alerts were silenced. They can't be if the cluster file names no monitoring host, or if Alertmanager is
    not installed there.
    """
    has_alertmanager: RenderOnly[bool]

    def render(self) -> Iterator[Block]:
        """Yield what is paused, and what the operator has to do about alerts."""
        if self.until is None:
            reminder = "" if self.has_alertmanager else "; if you silenced its alerts yourself, end that silence"
            yield Headline(f"{self.cluster}: no longer paused{reminder}")
            return
        paused = "no scheduled runs and no alerts" if self.alerts_silenced else "no scheduled runs"
        end = datetime.fromisoformat(self.until)
        yield Headline(f"{self.cluster}: {paused} until {end:%Y-%m-%d %H:%M} UTC; active runs continue")
        if not self.alerts_silenced:
            yield Text("if it has alerts, silence them yourself: etcd-flows has installed no Alertmanager for it")


@click.command(
    "pause",
    cls=CommandWithProgress,
    examples=("prod-a --until 2h", "prod-a --until '2026-12-20 06:00 UTC'", "prod-a --until now"),
)
@cluster_argument
@click.option(
    "--until",
    required=True,
    metavar="TIME",
    help="A time with its zone, a duration such as 2h, or `now` to end the pause.",
)
@json_option
def run_pause(cluster_name: str, until: str, *, as_json: bool) -> int:
    """Pause a cluster's scheduled runs and alerts.

    They resume automatically at the time set with --until. Active runs, and runs that people start, are not affected.
    """
    cluster = load_cluster_with_secrets(cluster_name)
    end = _parse_end(until, datetime.now(UTC))
    _pause_schedules(cluster, end)
    has_alertmanager = False
    if monitoring_host := cluster.monitoring_host:
        alertmanager = get_program_cli(monitoring_host, ALERTMANAGER)
        try:
            with open_shell(monitoring_host.host) as shell:
                # Any version: the cluster file may already name a newer one than that which sends the alerts.
                has_alertmanager = shell.run(f"ls -d {ALERTMANAGER.release_dir('*')}\n", check=False).ok
                if has_alertmanager:
                    _replace_silence(cluster.name, alertmanager, shell, end)
        except EtcdFlowsError as error:
            runs = f"paused until {end:%Y-%m-%d %H:%M} UTC" if end else "active again"
            error.state = f"scheduled runs are {runs}, but alerts may not be"
            raise
    report = PauseReport(
        cluster=cluster.name,
        until=end.isoformat() if end else None,
        alerts_silenced=has_alertmanager and end is not None,
        has_alertmanager=has_alertmanager,
    )
    return print_report(report, as_json=as_json)


def _parse_end(text: str, now: datetime) -> datetime | None:
    """The end of the pause: a time, or a duration from now (``2h``); None for ``now``."""
    if text == "now":
        return None
    try:
        end = (now + parse_duration(text)).replace(microsecond=0)
    except InvalidConfigValue:
        end = parse_future_time(text, now)
    if end <= now:
        raise InputError(f"{text!r} is in the past", remedy="give a future time, or `now` to end the pause")
    return end


def _pause_schedules(cluster: Cluster, end: datetime | None) -> None:
    url = configure_prefect_client()
    with translate_api_errors(url, "it is unknown whether scheduled runs are paused"):
        value = (end or datetime.now(UTC)).isoformat()
        Variable.set(pause_variable_name(cluster.name), value, tags=[cluster.name], overwrite=True)
        with get_client(sync_client=True) as client:
            label_upcoming_runs(client, cluster.source.stem if cluster.source else cluster.name, end)
            update_overview_page(client)


def _replace_silence(cluster_name: str, alertmanager: ProgramCli, shell: Shell, end: datetime | None) -> None:
    """Replace the silence that this command created for the cluster in Alertmanager."""
    matcher = f"cluster={cluster_name}"
    output = shell.run(
        f"{shlex.join([*alertmanager.amtool_command('silence', 'query'), '-o', 'json', matcher])}\n",
        what="asking for silences",
    )
    previous_ids = [
        silence["id"] for silence in from_json(output.text or "[]") if silence.get("createdBy") == _SILENCE_AUTHOR
    ]
    if end is not None:
        options = [
            f"--end={end:%Y-%m-%dT%H:%M:%SZ}",
            f"--author={_SILENCE_AUTHOR}",
            f"--comment=paused by {_SILENCE_AUTHOR}",
            matcher,
        ]
        shell.run(
            f"{shlex.join([*alertmanager.amtool_command('silence', 'add'), *options])}\n", what="silencing alerts"
        )
    if previous_ids:
        shell.run(
            f"{shlex.join([*alertmanager.amtool_command('silence', 'expire'), *previous_ids])}\n",
            what="ending an earlier silence",
        )
