"""Verify a monitoring host: configuration loaded, metrics from all members, alerts delivered."""

import shlex
import ssl
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from pydantic_core import from_json
lazy import httpx

from tasks.base.bounded_http import read_response
from tasks.base.config.cluster import Cluster, Host
from tasks.base.config.hosts import ClientCertificate
from tasks.base.polling import poll_for
from tasks.base.untrusted_input import defuse_foreign_text
from tasks.errors import AccessDenied, CommandFailed, HostUnreachable, raise_if_errors
from tasks.machines.pki.client import create_tls_context
from tasks.machines.plans.model import PlainAction, RunContext
from tasks.machines.ssh.scripts import FileWrite, remove_files_script
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.tunnel import open_http_client_via_host
from tasks.operations.monitoring.alertmanager import TEST_ALERT_LABEL, TEST_ALERT_NAME
from tasks.operations.monitoring.flow_metrics import (
    configured_limit_metrics,
    edit_remote_file,
    metrics_textfile_path,
    update_metrics_text,
)
from tasks.operations.monitoring.programs import ALERTMANAGER, PROMETHEUS, ProgramCli
from tasks.operations.monitoring.prometheus import SELF_MONITORING_JOBS
from tasks.operations.monitoring.rules import ETCD_SCRAPE_JOB, FLOWS_SCRAPE_JOB, promql_selector

POLL_SECONDS = 2.0  # seconds between two checks
_SCRAPE_TIMEOUT_SECONDS = 120.0  # a target is scraped within one interval; a busy host takes longer
_DELIVERY_TIMEOUT_SECONDS = 90.0
_RELOAD_METRICS = {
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
_DISCOVERY_SECONDS = 5


def scrape_targets_query(cluster_name: str, since: float = 0) -> str:
    """The PromQL expression for :func:`parse_scrape_targets`.

    Args:
        since: Unix time of Prometheus's last reload. Members not scraped since then are left out, since an older value
            may be from a previous address.
    """
    up = f"up{promql_selector(cluster_name)}"
    return f"({up} and timestamp({up}) > {since + _DISCOVERY_SECONDS:.0f})" if since else up


def parse_scrape_targets(
    members: Sequence[tuple[str, str]], samples: Sequence[PromqlSample]
) -> tuple[ScrapeTarget, ...]:
    """All members, and whether Prometheus gets their metrics. Pure."""
    up_by_member = {sample.labels.get("instance"): sample.value for sample in samples}

    def state(name: str) -> str:
        value = up_by_member.get(name)
        return "unknown" if value is None else "up" if value == 1 else "down"

    return tuple(ScrapeTarget(name, url, state(name)) for name, url in members)


#: Each run writes this metric, which shows that Prometheus scrapes the node_exporter that publishes the flows' metrics.
_WRITTEN_METRIC = "etcd_flows_written_timestamp_seconds"


def scrape_problems(
    action: VerifyScrapeTargets, samples: Sequence[PromqlSample], since: Mapping[str, float], written: float
) -> tuple[str, ...]:
    """Return what is not verified yet, one sentence each; empty if everything is. Pure.

    Args:
        since: Unix time of each program's last start or reload, by job, according to the host's clock.
        written: Unix time that this run wrote to the flows' metrics; 0 if it wrote none.
    """
    problems = []
    for job in SELF_MONITORING_JOBS.values():
        job_samples = [sample for sample in samples if sample.labels.get("job") == job]
        if not any(sample.labels.get("__name__") == "up" and sample.value == 1 for sample in job_samples):
            problems.append(f"the job {job} is not scraped")
        elif job in _RELOAD_METRICS and not any(
            sample.labels.get("__name__") == _RELOAD_METRICS[job] and sample.value >= since.get(job, 0)
            for sample in job_samples
        ):
            problems.append(f"{job} has not loaded its new configuration")
    if written and not any(
        sample.labels.get("__name__") == _WRITTEN_METRIC and sample.value >= int(written) for sample in samples
    ):
        problems.append("metrics from the flows do not arrive: Prometheus may be scraping a different node_exporter")
    member_samples = [sample for sample in samples if sample.labels.get("job") == ETCD_SCRAPE_JOB]
    unscraped_targets = [
        sample for sample in parse_scrape_targets(action.members, member_samples) if sample.state != "up"
    ]
    verbs = {"down": "can't scrape", "unknown": "has not yet scraped"}
    return (
        *problems,
        *(f"Prometheus {verbs[sample.state]} {sample.member} at {sample.url}/metrics" for sample in unscraped_targets),
    )


@dataclass(frozen=True)
class VerifyScrapeTargets(PlainAction):
    """Verify that Prometheus has loaded its configuration and gets metrics from all members.

    Args:
        members: Name and metrics URL of each.
        reload_markers: Paths of the files that mark a pending reload; they are removed after the verification.
    """

    cluster: str
    members: tuple[tuple[str, str], ...]
    prometheus: ProgramCli
    reload_markers: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Wait until everything is verified, then remove the markers of pending reloads.

        Raises:
            CommandFailed: The verification timed out.
        """
        jobs, names = "|".join(SELF_MONITORING_JOBS.values()), "|".join(("up", *_RELOAD_METRICS.values()))
        reload_times, written = _read_reload_times(shell, self), 0.0
        if self.members:
            written = time.time()
            update = configured_limit_metrics(context.cluster, datetime.fromtimestamp(written, UTC))
            path = metrics_textfile_path(self.cluster)
            edit_remote_file(
                shell, path, lambda text: update_metrics_text(context.cluster, text, (update,), lambda _: None)
            )
        # One selector for the programs: `or` ignores names when it compares labels, and would drop a second metric.
        expr = f'{{__name__=~"{names}", job=~"{jobs}"}} or '
        expr += scrape_targets_query(self.cluster, reload_times.get(SELF_MONITORING_JOBS[PROMETHEUS], 0))
        expr += f" or {_WRITTEN_METRIC}{promql_selector(self.cluster, job=FLOWS_SCRAPE_JOB)}"
        for _ in poll_for(_SCRAPE_TIMEOUT_SECONDS, interval=POLL_SECONDS):
            problems = scrape_problems(self, query_prometheus(shell, self.prometheus, expr), reload_times, written)
            if not problems:
                break
        if problems:
            raise CommandFailed(
                "verification failed: " + "; ".join(problems),
                host=shell.host.name,
                state="Prometheus and Alertmanager are running and configured",
                remedy="members: make sure that they are up, and that no firewall blocks the monitoring host. Other "
                "problems: see journalctl on that host. Then run again",
            )
        shell.run(remove_files_script(self.reload_markers), what="recording the verification")


def _read_reload_times(shell: Shell, action: VerifyScrapeTargets) -> dict[str, float]:
    """When each program was last started or reloaded, by job, from its marker. Unchanged programs have none."""
    script = "".join(f"stat -c '%n %Y' -- {shlex.quote(path)} 2>/dev/null || true\n" for path in action.reload_markers)
    times_by_path = dict(line.rsplit(" ", 1) for line in shell.run(script, what="reading notes").text.splitlines())
    times_by_service = {
        path.rpartition("/")[2].partition(".")[0]: float(timestamp) for path, timestamp in times_by_path.items()
    }
    return {
        job: times_by_service[program.service]
        for program, job in SELF_MONITORING_JOBS.items()
        if program.service in times_by_service
    }


_REQUESTS_METRIC = "alertmanager_notification_requests_total"
_FAILED_REQUESTS_METRIC = "alertmanager_notification_requests_failed_total"
_GIVEN_UP_METRIC = "alertmanager_notifications_failed_total"
_COUNTERS = (_REQUESTS_METRIC, _FAILED_REQUESTS_METRIC, _GIVEN_UP_METRIC)
_MAX_FAILED_REQUESTS = 4  # failed attempts, some seconds apart, after which the test has failed
_Counts = Mapping[tuple[str, str], float]


def _parse_counters(samples: Sequence[PromqlSample]) -> _Counts:
    return {
        (sample.labels.get("__name__", ""), sample.labels.get("receiver_name", "")): sample.value for sample in samples
    }


def _counter_increase(counter: str, receiver: str, before: _Counts, now: _Counts) -> float:
    return now.get((counter, receiver), 0) - before.get((counter, receiver), 0)


def _has_test_ended(receiver: str, before: _Counts, now: _Counts) -> bool:
    """Whether the test has a result: accepted, permanently rejected, or failed repeatedly."""
    given_up = (
        _counter_increase(_GIVEN_UP_METRIC, receiver, before, now) > 0
        or _counter_increase(_FAILED_REQUESTS_METRIC, receiver, before, now) >= _MAX_FAILED_REQUESTS
    )
    return given_up or _is_delivered(receiver, before, now)


def _is_delivered(receiver: str, before: _Counts, now: _Counts) -> bool:
    """Whether a request succeeded: there were more requests than failed ones."""
    return _counter_increase(_REQUESTS_METRIC, receiver, before, now) > _counter_increase(
        _FAILED_REQUESTS_METRIC, receiver, before, now
    )


def _test_alert_command(action: VerifyAlertReceivers, receiver: str) -> str:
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


def _delivery_error(shell: Shell, receiver: str, *, tried: bool) -> CommandFailed:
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
        digest: Content of that file after the test.
    """

    cluster: str
    receivers: tuple[tuple[str, str], ...]
    prometheus: ProgramCli
    alertmanager: ProgramCli
    record: str
    digest: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Send a separate test alert to each receiver, and wait until it is accepted.

        Alertmanager counts requests and failed requests per receiver; Prometheus scrapes these counters.

        Raises:
            CommandFailed: A receiver did not accept its test alert.
        """
        names = "|".join(qualified_name for _, qualified_name in self.receivers)
        counter_names = "|".join(_COUNTERS)
        expr = f'sum by (__name__, receiver_name) ({{__name__=~"{counter_names}", receiver_name=~"{names}"}})'
        before = _parse_counters(query_prometheus(shell, self.prometheus, expr))
        shell.run("".join(_test_alert_command(self, name) for name, _ in self.receivers), what="sending test alerts")
        for _ in poll_for(_DELIVERY_TIMEOUT_SECONDS, interval=POLL_SECONDS):
            now = _parse_counters(query_prometheus(shell, self.prometheus, expr))
            if all(_has_test_ended(qualified_name, before, now) for _, qualified_name in self.receivers):
                break
        now = _parse_counters(query_prometheus(shell, self.prometheus, expr))
        errors = [
            _delivery_error(
                shell, name, tried=_counter_increase(_FAILED_REQUESTS_METRIC, qualified_name, before, now) > 0
            )
            for name, qualified_name in self.receivers
            if not _is_delivered(qualified_name, before, now)
        ]
        raise_if_errors(errors, "test alerts did not arrive")
        shell.write_files([FileWrite(self.record, self.digest.encode(), 0o644)])


HEALTH_OK = "healthy"
HEALTH_NO_RESPONSE = "no response"
_HEALTH_TIMEOUT_SECONDS = 10.0
_HEALTH_PATHS = ("health", "livez", "readyz")


# Query the members' health from the monitoring host, over SSH: the responses that probes and load balancers there get.
#
# etcd's ``/health`` fails if the member has no leader, can't serve linearizable reads, or has an active alarm.
# ``/livez`` and ``/readyz`` exist only in newer versions (etcd.io/docs, operations guide, monitoring).


def summarize_health_responses(responses: Mapping[str, tuple[int, str]]) -> str:
    """Summary of a member's responses: :data:`HEALTH_OK`, or the failed endpoints with their reasons. Pure.

    Versions before 3.5.11 have no ``/livez`` and ``/readyz``.
    """
    supported = {path: response for path, response in responses.items() if response[0] != 404 or path == "health"}
    failures = [
        f"/{path}: {defuse_foreign_text(_parse_reason(text)) or status}"
        for path, (status, text) in supported.items()
        if status != 200
    ]
    return "; ".join(failures) or HEALTH_OK


def _parse_reason(text: str) -> str:
    try:
        return str(from_json(text)["reason"])[:200]
    except ValueError, LookupError, TypeError:
        return " ".join(text.split())[:200]


def probe_health_endpoints(cluster: Cluster, monitor_host: Host, files: ClientCertificate) -> dict[str, str | None]:
    """The health of each member, by name; None if the host's sshd does not allow forwarding."""
    return {host.name: _probe_member(host, monitor_host, files) for host in cluster.hosts}


def _probe_member(host: Host, monitor_host: Host, files: ClientCertificate) -> str | None:
    url = host.scrape_url
    try:
        verify = (
            _create_ssl_context(files) if url.startswith("https:") else False
        )  # member certificates are valid for loopback, too
        with open_http_client_via_host(monitor_host, url, verify, _HEALTH_TIMEOUT_SECONDS) as client:
            responses = {path: read_response(client, "GET", f"/{path}") for path in _HEALTH_PATHS}
    except AccessDenied:
        return None
    except (HostUnreachable, httpx.TransportError, OSError) as error:
        return f"{HEALTH_NO_RESPONSE} ({type(error).__name__})"
    return summarize_health_responses(
        {path: (response.status_code, response.text) for path, response in responses.items()}
    )


def _create_ssl_context(files: ClientCertificate) -> ssl.SSLContext:
    context = create_tls_context(files.ca)
    if files.cert:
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
    command = shlex.join([*prometheus.build_command("query", "instant"), "-o", "json", prometheus.url, expr])
    output = shell.run(f"{command} </dev/null\n", what="querying Prometheus")
    try:
        rows = from_json(output.stdout or b"[]")
        return tuple(
            PromqlSample({str(label): str(value) for label, value in row["metric"].items()}, float(row["value"][1]))
            for row in rows
        )
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise CommandFailed(
            "unexpected response from Prometheus",
            host=shell.host.name,
            state="nothing was changed",
            remedy=f"run `{command}` there and check its output",
        ) from error
