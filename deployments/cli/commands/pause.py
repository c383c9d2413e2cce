"""``etcd-flows pause``: pause a cluster's scheduled runs and alerts until a given time."""

from __future__ import annotations

import json
import shlex
from datetime import UTC, datetime
from typing import Annotated, TypedDict

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.output import print_result
from deployments.server.api import configure_prefect_client, translate_api_errors
from tasks.config.cluster import Cluster
from tasks.config.values import InvalidConfigValue, parse_duration_setting
from tasks.errors import EtcdFlowsError, InputError
from tasks.monitoring.programs import ALERTMANAGER, ProgramCli, get_program_cli
from tasks.snapshots.catalog.recovery_target import parse_utc_time
from tasks.ssh.shell import Shell, open_shell

_MINE = "etcd-flows"


class PausedJson(TypedDict):
    """Output of ``pause``."""

    cluster: str
    until: Annotated[str | None, "ISO 8601; null if the cluster is not paused any more."]
    alerts_silenced: Annotated[bool, "False if the cluster file names no monitoring host."]


def run_pause(cluster: str, until: str, *, as_json: bool) -> int:
    """Pause a cluster, or end its pause; returns the exit code."""
    spec, end = load_cluster_with_secrets(cluster), _end(until, datetime.now(UTC))
    _schedules(spec, end)
    if spec.monitoring_host is not None:
        try:
            with open_shell(spec.monitoring_host.host) as shell:
                _alerts(spec.name, get_program_cli(spec.monitoring_host, ALERTMANAGER), shell, end)
        except EtcdFlowsError as error:
            runs = f"paused until {end:%Y-%m-%d %H:%M} UTC" if end else "active again"
            error.state = f"scheduled runs are {runs}, but alerts may not be"
            raise
    paused: PausedJson = {
        "cluster": spec.name,
        "until": end.isoformat() if end else None,
        "alerts_silenced": spec.monitoring_host is not None and end is not None,
    }
    mine = "" if spec.monitoring_host else "; if you silenced its alerts yourself, end that silence"
    text = f"{spec.name}: no longer paused{mine}"
    if end:
        more = "" if spec.monitoring_host else "\nsilence its alerts yourself: the cluster file has no monitoring host"
        what = "no scheduled runs" if more else "no scheduled runs and no alerts"
        text = f"{spec.name}: {what} until {end:%Y-%m-%d %H:%M} UTC; active runs continue{more}"
    return print_result(paused, text, as_json=as_json)


def _end(text: str, now: datetime) -> datetime | None:
    """The end of the pause: a time, or a duration from now (``2h``); None for ``now``."""
    if text == "now":
        return None
    try:
        end: datetime = (now + parse_duration_setting(text)).replace(microsecond=0)
    except InvalidConfigValue:
        end = parse_utc_time(text)
    if end <= now:
        raise InputError(f"{text!r} is in the past", remedy="give a future time, or `now` to end the pause")
    return end


def _schedules(spec: Cluster, end: datetime | None) -> None:
    url = configure_prefect_client()
    from prefect.variables import Variable

    from flows.runtime.prefect.schedules import pause_variable_name

    with translate_api_errors(url, "it is unknown whether scheduled runs are paused"):
        value = (end or datetime.now(UTC)).isoformat()
        Variable.set(pause_variable_name(spec.name), value, tags=[spec.name], overwrite=True)


def _alerts(cluster: str, ask: ProgramCli, shell: Shell, end: datetime | None) -> None:
    """Replace the silence that this command created for the cluster in Alertmanager."""
    only = f"cluster={cluster}"
    said = shell.run(
        f"{shlex.join([*ask.amtool_command('silence', 'query'), '-o', 'json', only])}\n", what="asking for silences"
    )
    old = [each["id"] for each in json.loads(said.text or "[]") if each.get("createdBy") == _MINE]
    if end is not None:
        more = [f"--end={end:%Y-%m-%dT%H:%M:%SZ}", f"--author={_MINE}", f"--comment=paused by {_MINE}", only]
        shell.run(f"{shlex.join([*ask.amtool_command('silence', 'add'), *more])}\n", what="silencing alerts")
    if old:
        shell.run(f"{shlex.join([*ask.amtool_command('silence', 'expire'), *old])}\n", what="ending an earlier silence")
