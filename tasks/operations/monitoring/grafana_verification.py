"""Verify Grafana through its HTTP API, over SSH: the login, the data source, the dashboards, and a query.

Sources: grafana.com/docs/grafana/latest, "HTTP API" (data source, folder/dashboard search) and "Grafana server CLI".
"""

import shlex
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from pydantic_core import from_json
lazy import httpx

from tasks.base.bounded_http import read_response
from tasks.base.config.cluster import Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.base.polling import poll_for
from tasks.errors import AccessDenied, CommandFailed, HostUnreachable
from tasks.machines.plans.model import PlainAction, RunContext
from tasks.machines.ssh.scripts import remove_files_script
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.tunnel import open_http_client_via_host
from tasks.operations.monitoring.actions import check_program_running
from tasks.operations.monitoring.grafana import (
    GRAFANA_ADMIN_USER,
    GRAFANA_DATASOURCE_UID,
    GRAFANA_PASSWORD_FILE,
    read_grafana_dashboards,
)
from tasks.operations.monitoring.programs import GRAFANA, pending_reload_path
from tasks.operations.monitoring.verification import POLL_SECONDS, scrape_targets_query

_VERIFICATION_SECONDS = 120.0
_REQUEST_SECONDS = 30.0
_MAX_ERROR_CHARS = 2000


class _PasswordRejected(Exception):
    """Grafana rejects the login. It must not be tried again as it is: five failures block it for minutes."""


@dataclass(frozen=True)
class VerifyGrafana(PlainAction):
    """Verify that Grafana accepts the password, has the data source and the dashboards, and gets the cluster's data.

    Args:
        url: The URL at which the monitoring host reaches Grafana.
        cli: The command that runs Grafana's command line there.
    """

    cluster: str
    url: str
    cli: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Wait until everything is verified, then remove the marker of the pending restart.

        Raises:
            CommandFailed: Grafana has exited, or the verification timed out.
        """
        try:
            problems = self._wait_for_grafana(shell)
        except AccessDenied as error:
            emit("warning", Message("Grafana is running, but was not verified: ", error.message), host=host.name)
            problems = ()
        if problems:
            raise CommandFailed(
                f"verification of Grafana failed: {'; '.join(problems)}",
                host=host.name,
                state="Prometheus gets the metrics; Grafana is running with its new configuration",
                remedy=f"see `journalctl -u {GRAFANA.service}` there, then run again",
            )
        shell.run(remove_files_script([pending_reload_path(GRAFANA)]), what="recording the verification")

    def _wait_for_grafana(self, shell: Shell) -> tuple[str, ...]:
        """Return the problems that remain. If Grafana has another password, it gets the current one."""
        password = shell.run(f"cat -- {GRAFANA_PASSWORD_FILE}\n", what="reading Grafana's password").stdout
        try:
            return self._wait_until_no_problems(shell, password)
        except _PasswordRejected:
            self._reset_password(shell)
        try:
            return self._wait_until_no_problems(shell, password)
        except _PasswordRejected:
            return (f"it rejects the login of {GRAFANA_ADMIN_USER}; after failed logins, it does so for five minutes",)

    def _wait_until_no_problems(self, shell: Shell, password: bytes) -> tuple[str, ...]:
        for _ in poll_for(_VERIFICATION_SECONDS, interval=POLL_SECONDS):
            problems = self._find_problems(shell, password)
            if not problems:
                break
        return problems

    def _reset_password(self, shell: Shell) -> None:
        """Grafana reads the password's file only when it creates its database, which outlives settings and removals."""
        command = shlex.join([*self.cli, "admin", "reset-admin-password", "--password-from-stdin"])
        script = f"as_user {GRAFANA.service} {command} <{GRAFANA_PASSWORD_FILE}\n"
        shell.run(script, timeout=_VERIFICATION_SECONDS, what="setting Grafana's password")
        emit("warning", f"Grafana had another password for {GRAFANA_ADMIN_USER}: it was reset", host=shell.host.name)

    def _find_problems(self, shell: Shell, password: bytes) -> tuple[str, ...]:
        try:
            with open_http_client_via_host(shell.host, self.url, False, _REQUEST_SECONDS) as client:
                client.auth = httpx.BasicAuth(GRAFANA_ADMIN_USER, password)
                return find_grafana_problems(client, self.cluster)
        except (HostUnreachable, httpx.TransportError) as error:
            check_program_running(shell, GRAFANA)
            return (f"no response at {self.url} ({type(error).__name__})",)
        except httpx.HTTPStatusError as error:
            if error.response.status_code == HTTPStatus.UNAUTHORIZED:
                raise _PasswordRejected from None
            return (
                f"{error.request.url.path}: status {error.response.status_code}, "
                f"{error.response.text[:_MAX_ERROR_CHARS]}",
            )
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            return (f"unexpected response from {self.url} ({error!r})",)


def find_grafana_problems(client: httpx.Client, cluster_name: str) -> tuple[str, ...]:
    """Return what Grafana lacks, one sentence each; empty if it has the dashboards and the cluster's data.

    Raises:
        httpx.HTTPStatusError: Grafana has no such data source, can't query it, or rejects the login.
    """
    _call_api(client, "GET", f"/api/datasources/uid/{GRAFANA_DATASOURCE_UID}")

    uids = [from_json(text)["uid"] for text in read_grafana_dashboards().values()]
    dashboards = _call_api(client, "GET", "/api/search", params={"dashboardUIDs": uids})
    missing_uids = set(uids) - {dashboard["uid"] for dashboard in dashboards}
    problems = [f"the dashboard {uid} is missing" for uid in sorted(missing_uids)]

    expr = scrape_targets_query(cluster_name)
    query = {"refId": "A", "datasource": {"uid": GRAFANA_DATASOURCE_UID}, "expr": expr, "instant": True}
    response = _call_api(client, "POST", "/api/ds/query", json={"queries": [query], "from": "now-5m", "to": "now"})
    frames = response["results"]["A"].get("frames", [])
    if not any(column for frame in frames for column in frame["data"]["values"]):
        problems.append(f"the query {expr} returns no data")
    return tuple(problems)


def _call_api(client: httpx.Client, method: str, path: str, **options: Any) -> Any:
    return from_json(read_response(client, method, path, **options).raise_for_status().content)
