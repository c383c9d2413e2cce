"""Verify a monitoring host: configuration loaded, metrics from all members, alerts delivered."""

from __future__ import annotations

import json
import shlex
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from tasks.config.cluster import Cluster, Host
from tasks.config.commands import format_command
from tasks.errors import AccessDenied, CommandFailed, HostUnreachable, raise_if_errors
from tasks.monitoring.alertmanager import TEST_ALERT_LABEL, TEST_ALERT_NAME
from tasks.monitoring.flow_metrics import (
    configured_limit_metrics,
    edit_remote_file,
    metrics_textfile_path,
    update_metrics_text,
)
from tasks.monitoring.programs import ALERTMANAGER, PROMETHEUS, ProgramCli
from tasks.monitoring.prometheus import SELF_MONITORING_JOBS
from tasks.monitoring.rules import ETCD_SCRAPE_JOB, FLOWS_SCRAPE_JOB, promql_selector
from tasks.pki.client import ClientCertPaths
from tasks.plans.model import PlainAction, RunContext
from tasks.ssh.scripts import FileWrite
from tasks.ssh.shell import Shell
from tasks.ssh.tunnel import open_http_client_via_host

_PAUSE = 2.0  # seconds between two checks
_SCRAPED_SECONDS = 120.0  # a target is scraped within one interval; a busy host takes longer
_DELIVERY_SECONDS = 90.0
_RELOADED = {
    SELF_MONITORING_JOBS[PROMETHEUS]: "prometheus_config_last_reload_success_timestamp_seconds",
    SELF_MONITORING_JOBS[ALERTMANAGER]: "alertmanager_config_last_reload_success_timestamp_seconds",
}


@dataclass(frozen=True)
class ScrapeTarget:
    """A member as Prometheus sees it.

    Args:
        state: ``up``, ``down``, or ``unknown`` to Prometheus.
        health: What the member reported to the monitoring host; None if it was not queried.
    """

    member: str
    url: str
    state: str
    health: str | None = None

    @property
    def is_healthy(self) -> bool:
        """Whether the member is scraped and, if it was queried, healthy."""
        return self.state == "up" and self.health in (None, HEALTH_OK)


#: Maximum seconds until Prometheus scrapes changed targets (discovery manager, ``updatert``).
_DISCOVERED = 5


def scrape_targets_query(cluster: str, since: float = 0) -> str:
    """The PromQL expression for :func:`parse_scrape_targets`.

    Args:
        since: Unix time of Prometheus's last reload. Members not scraped since then are left out, since an older value
            may be from a previous address.
    """
    up = f"up{promql_selector(cluster)}"
    return f"({up} and timestamp({up}) > {since + _DISCOVERED:.0f})" if since else up


def parse_scrape_targets(
    members: Sequence[tuple[str, str]], samples: Sequence[PromqlSample]
) -> tuple[ScrapeTarget, ...]:
    """All members, and whether Prometheus gets their metrics. Pure."""
    seen = {one.labels.get("instance"): one.value for one in samples}

    def state(name: str) -> str:
        value = seen.get(name)
        return "unknown" if value is None else "up" if value == 1 else "down"

    return tuple(ScrapeTarget(name, url, state(name)) for name, url in members)


#: Written by each run; shows that Prometheus scrapes the node_exporter that publishes the flows' metrics.
_WRITTEN = "etcd_flows_written_timestamp_seconds"


def scrape_problems(
    action: VerifyScrapeTargets, samples: Sequence[PromqlSample], since: Mapping[str, float], written: float
) -> tuple[str, ...]:
    """The problems found, as text; empty if everything is verified. Pure.

    Args:
        since: Unix time of each program's last start or reload, by job, according to the host's clock.
        written: Unix time that this run wrote to the flows' metrics; 0 if it wrote none.
    """
    found = []
    for job in SELF_MONITORING_JOBS.values():
        mine = [one for one in samples if one.labels.get("job") == job]
        if not any(one.labels.get("__name__") == "up" and one.value == 1 for one in mine):
            found.append(f"the job {job} is not scraped")
        elif job in _RELOADED and not any(
            one.labels.get("__name__") == _RELOADED[job] and one.value >= since.get(job, 0) for one in mine
        ):
            found.append(f"{job} has not loaded its new configuration")
    if written and not any(one.labels.get("__name__") == _WRITTEN and one.value >= int(written) for one in samples):
        found.append("metrics from the flows do not arrive: Prometheus may be scraping a different node_exporter")
    members = [one for one in samples if one.labels.get("job") == ETCD_SCRAPE_JOB]
    bad = [one for one in parse_scrape_targets(action.members, members) if one.state != "up"]
    said = {"down": "can't scrape", "unknown": "has not yet scraped"}
    return (*found, *(f"Prometheus {said[one.state]} {one.member} at {one.url}/metrics" for one in bad))


@dataclass(frozen=True)
class VerifyScrapeTargets(PlainAction):
    """Verify that Prometheus has loaded its configuration and gets metrics from all members, given by name and URL."""

    cluster: str
    members: tuple[tuple[str, str], ...]
    prometheus: ProgramCli
    notes: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Wait until everything is verified, then remove the notes.

        Raises:
            CommandFailed: The verification timed out.
        """
        jobs, names = "|".join(SELF_MONITORING_JOBS.values()), "|".join(("up", *_RELOADED.values()))
        since, written = _since(shell, self), 0.0
        if self.members:
            written = time.time()
            update = configured_limit_metrics(materials.cluster, datetime.fromtimestamp(written, UTC))
            path = metrics_textfile_path(self.cluster)
            edit_remote_file(
                shell, path, lambda text: update_metrics_text(materials.cluster, text, (update,), lambda _: None)
            )
        # One selector for the programs: `or` ignores names when it compares labels, and would drop a second metric.
        expr = f'{{__name__=~"{names}", job=~"{jobs}"}} or '
        expr += scrape_targets_query(self.cluster, since.get(SELF_MONITORING_JOBS[PROMETHEUS], 0))
        expr += f" or {_WRITTEN}{promql_selector(self.cluster, job=FLOWS_SCRAPE_JOB)}"
        left = poll_until_no_problems(
            _SCRAPED_SECONDS,
            lambda: scrape_problems(self, query_prometheus(shell, self.prometheus, expr), since, written),
        )
        if left:
            raise CommandFailed(
                "verification failed: " + "; ".join(left),
                host=shell.host.name,
                state="Prometheus and Alertmanager are running and configured",
                remedy="members: make sure that they serve metrics on that address "
                f"(`{format_command('bootstrap-cluster')}`) and that no firewall "
                "blocks the monitoring host. Other problems: see journalctl on that host. Then run again",
            )
        shell.run(f"rm -f -- {shlex.join(self.notes)}\n", what="recording the verification")


def _since(shell: Shell, action: VerifyScrapeTargets) -> dict[str, float]:
    """When each program was last started or reloaded, from its note. Programs without a note were not changed."""
    script = "".join(f"stat -c '%n %Y' -- {shlex.quote(note)} 2>/dev/null || true\n" for note in action.notes)
    read = dict(line.rsplit(" ", 1) for line in shell.run(script, what="reading notes").text.splitlines())
    names = {note.rpartition("/")[2].partition(".")[0]: float(at) for note, at in read.items()}
    return {job: names[one.service] for one, job in SELF_MONITORING_JOBS.items() if one.service in names}


def poll_until_no_problems(seconds: float, look: Callable[[], tuple[str, ...]]) -> tuple[str, ...]:
    """Poll until nothing is missing; returns what is still missing after the timeout."""
    end = time.monotonic() + seconds
    while left := look():
        if time.monotonic() >= end:
            return left
        time.sleep(_PAUSE)
    return ()


_TRIED = "alertmanager_notification_requests_total"
_FAILED = "alertmanager_notification_requests_failed_total"
_GIVEN_UP = "alertmanager_notifications_failed_total"
_COUNTERS = (_TRIED, _FAILED, _GIVEN_UP)
_OFTEN = 4  # failed attempts, some seconds apart, after which the test has failed
_Counts = Mapping[tuple[str, str], float]


def _counts(samples: Sequence[PromqlSample]) -> _Counts:
    return {(one.labels.get("__name__", ""), one.labels.get("receiver_name", "")): one.value for one in samples}


def _more(counter: str, receiver: str, before: _Counts, now: _Counts) -> float:
    return now.get((counter, receiver), 0) - before.get((counter, receiver), 0)


def _judged(receiver: str, before: _Counts, now: _Counts) -> bool:
    """Whether the test has a result: accepted, permanently rejected, or failed repeatedly."""
    given_up = _more(_GIVEN_UP, receiver, before, now) > 0 or _more(_FAILED, receiver, before, now) >= _OFTEN
    return given_up or _taken(receiver, before, now)


def _taken(receiver: str, before: _Counts, now: _Counts) -> bool:
    """Whether a request succeeded: there were more requests than failed ones."""
    return _more(_TRIED, receiver, before, now) > _more(_FAILED, receiver, before, now)


def _test_alert(action: VerifyAlertReceivers, receiver: str) -> str:
    words = [*action.alertmanager.amtool_command("alert", "add"), f"alertname={TEST_ALERT_NAME}"]
    words += [f"cluster={action.cluster}", f"{TEST_ALERT_LABEL}={receiver}", "severity=info"]
    words += [
        f'--annotation=summary="test alert from etcd-flows to {receiver}; nothing is wrong with {action.cluster}"'
    ]
    # A unique label for each run: Alertmanager repeats a known alert only after hours.
    return (
        f'{shlex.join(words)} "{TEST_ALERT_LABEL}_at=$(date +%s)" '
        '--end="$(date -u -d "@$(($(date +%s) + 60))" +%Y-%m-%dT%H:%M:%SZ)" </dev/null\n'
    )


def _not_delivered(shell: Shell, receiver: str, *, tried: bool) -> CommandFailed:
    how = "Alertmanager did not send it in time"
    if tried:
        how = "Alertmanager could not reach the receiver, or the receiver refused the alert"
    return CommandFailed(
        f"a test alert to receiver {receiver} was not delivered: {how}",
        host=shell.host.name,
        state="Prometheus and Alertmanager are running and configured; alerts to this receiver do not arrive",
        remedy=f"`journalctl -u {ALERTMANAGER.service}` there shows why; correct the receiver in the cluster file and "
        "run again",
    )


@dataclass(frozen=True)
class VerifyAlertReceivers(PlainAction):
    """Send a test alert to each receiver, and verify that it is accepted.

    Args:
        receivers: Name in the cluster file, and name in Alertmanager.
        record: File that records the successful test.
        proven: Content of that file after the test.
    """

    cluster: str
    receivers: tuple[tuple[str, str], ...]
    prometheus: ProgramCli
    alertmanager: ProgramCli
    record: str
    proven: str

    def apply(self, shell: Shell, host: Host, materials: RunContext) -> None:
        """Send a separate test alert to each receiver, and wait until it is accepted.

        Alertmanager counts requests and failed requests per receiver; Prometheus scrapes these counters.

        Raises:
            CommandFailed: A receiver did not accept its test alert.
        """
        names = "|".join(full for _, full in self.receivers)
        counted = "|".join(_COUNTERS)
        expr = f'sum by (__name__, receiver_name) ({{__name__=~"{counted}", receiver_name=~"{names}"}})'
        before = _counts(query_prometheus(shell, self.prometheus, expr))
        shell.run("".join(_test_alert(self, name) for name, _ in self.receivers), what="sending test alerts")

        def left() -> tuple[str, ...]:
            now = _counts(query_prometheus(shell, self.prometheus, expr))
            return tuple(name for name, full in self.receivers if not _judged(full, before, now))

        poll_until_no_problems(_DELIVERY_SECONDS, left)
        now = _counts(query_prometheus(shell, self.prometheus, expr))
        errors = [
            _not_delivered(shell, name, tried=_more(_FAILED, full, before, now) > 0)
            for name, full in self.receivers
            if not _taken(full, before, now)
        ]
        raise_if_errors(errors, "test alerts did not arrive")
        shell.write_files([FileWrite(self.record, self.proven.encode(), 0o644)])


HEALTH_OK = "healthy"
HEALTH_NO_RESPONSE = "no response"
_TIMEOUT = 10.0
_PATHS = ("health", "livez", "readyz")


# Query the members' health from the monitoring host, over SSH: the responses that probes and load balancers there get.
#
# etcd's ``/health`` fails if the member has no leader, can't serve linearizable reads, or has an active alarm.
# ``/livez`` and ``/readyz`` exist only in newer versions (etcd.io/docs, operations guide, monitoring).


def summarize_health_responses(answers: Mapping[str, tuple[int, str]]) -> str:
    """Summary of a member's responses: :data:`HEALTH_OK`, or the failed endpoints with their reasons. Pure.

    Versions before 3.5.11 have no ``/livez`` and ``/readyz``.
    """
    known = {path: answer for path, answer in answers.items() if answer[0] != 404 or path == "health"}
    bad = [f"/{path}: {_reason(text) or status}" for path, (status, text) in known.items() if status != 200]
    return "; ".join(bad) or HEALTH_OK


def _reason(text: str) -> str:
    try:
        return str(json.loads(text)["reason"])
    except (ValueError, LookupError, TypeError):
        return " ".join(text.split())[:200]


def probe_health_endpoints(cluster: Cluster, watcher: Host, files: ClientCertPaths) -> dict[str, str | None]:
    """The health of each member, by name; None if the host's sshd does not allow forwarding."""
    return {host.name: _health(host, watcher, files) for host in cluster.hosts}


def _health(host: Host, watcher: Host, files: ClientCertPaths) -> str | None:
    import httpx

    url = host.scrape_url
    try:
        verify = _trust(files) if url.startswith("https:") else False  # member certificates are valid for loopback, too
        with open_http_client_via_host(watcher, url, verify, _TIMEOUT) as client:
            answers = {path: client.get(f"/{path}") for path in _PATHS}
    except AccessDenied:
        return None
    except (HostUnreachable, httpx.TransportError, OSError) as error:
        return f"{HEALTH_NO_RESPONSE} ({type(error).__name__})"
    return summarize_health_responses({path: (answer.status_code, answer.text) for path, answer in answers.items()})


def _trust(files: ClientCertPaths) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(files.ca))
    context.load_cert_chain(files.cert, files.key)
    return context


@dataclass(frozen=True)
class PromqlSample:
    """The current value of a series."""

    labels: Mapping[str, str]
    value: float


def query_prometheus(shell: Shell, prometheus: ProgramCli, expr: str) -> tuple[PromqlSample, ...]:
    """Evaluate a PromQL expression.

    Raises:
        CommandFailed: Prometheus does not respond.
    """
    words = shlex.join([*prometheus.build_command("query", "instant"), "-o", "json", prometheus.url, expr])
    output = shell.run(f"{words} </dev/null\n", what="querying Prometheus")
    try:
        rows = json.loads(output.stdout or b"[]")
        return tuple(
            PromqlSample({str(k): str(v) for k, v in row["metric"].items()}, float(row["value"][1])) for row in rows
        )
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise CommandFailed(
            "unexpected response from Prometheus",
            host=shell.host.name,
            state="nothing was changed",
            remedy=f"run `{words}` there and check its output",
        ) from error
