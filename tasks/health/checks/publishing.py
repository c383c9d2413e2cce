"""Publishing the result of check-cluster: metrics for Prometheus, an event, and the overview page."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import CERTIFICATE_WARNING_DAYS
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.events import publish_error, publish_event, publish_fault
from tasks.base.run import current_run, task
from tasks.errors import EtcdFlowsError, InputError
from tasks.health.checks.inspection import HealthInspection
from tasks.health.checks.overview import publish_backup_overview, publish_member_overview, publish_unknown_state
from tasks.health.checks.promises import describe_reservation
from tasks.health.checks.verdict import Verdict
from tasks.machines.parallel import run_on_hosts
from tasks.operations.monitoring.flow_metrics import member_host_metrics, prometheus_cert_metrics
from tasks.operations.monitoring.publishing import publish_metrics
from tasks.operations.monitoring.tasks import read_prometheus_cert_expiry


@contextmanager
def publish_check_failure(cluster: Cluster) -> Iterator[None]:
    """Publish the cluster as unhealthy if the block raises an error; the error is raised again."""
    try:
        yield
    except InputError:
        raise  # reported at the end of a deployment's run, as an invalid cluster file is
    except EtcdFlowsError as error:
        publish_error("cluster.unhealthy", cluster, error)
        publish_unknown_state(cluster, error, current_run().started)
        publish_backup_overview(cluster)
        raise


@task("publish-metrics")
def publish_member_metrics(cluster: Cluster, inspection: HealthInspection) -> list[Finding]:
    """Publish metrics about hosts, certificates and stores.

    Returns:
        A finding about Prometheus's client certificate, if there is one, and a warning if publishing has failed.
    """
    now = datetime.now(UTC)
    member_names = inspection.facts if inspection.state else inspection.views
    updates = [
        member_host_metrics(name, now, inspection.cert_expiries.get(name, {}), inspection.facts.get(name))
        for name in member_names
    ]
    findings = []
    if cluster.monitoring_host:
        host = cluster.monitoring_host.host
        # A monitoring host that does not respond is reported by the check of the monitoring.
        expiries, _ = run_on_hosts([host], lambda _: read_prometheus_cert_expiry.submit(cluster))
        if expiry := expiries.get(host.name):
            updates.append(prometheus_cert_metrics(host.name, expiry))
            findings.append(_prometheus_cert_finding(cluster, host.name, expiry, now))
    if problem := publish_metrics(cluster, *updates):
        text = Message("results are not reported to Prometheus: ", problem)
        remedy = (
            "until check-cluster can report to Prometheus again, alerts about backups, certificates and clocks use "
            "outdated values"
        )
        findings.append(Finding("warning", "metrics", text, None, remedy))
    return findings


def _prometheus_cert_finding(cluster: Cluster, host_name: str, expiry: datetime, now: datetime) -> Finding:
    verb = "expires" if expiry > now else "expired"
    text = f"Prometheus's client certificate {verb} on {expiry:%Y-%m-%d}"
    if expiry - now < timedelta(days=CERTIFICATE_WARNING_DAYS):
        return Finding("warning", "certificates", text, host_name, Command("renew-certificates", cluster=cluster))
    return Finding("ok", "certificates", text, host_name)


@task("publish-health")
def publish_health(verdict: Verdict) -> None:
    """Send ``cluster.healthy`` or ``cluster.unhealthy``, and update the overview page."""
    cluster, advice, promises = verdict.inspection.cluster, verdict.advice, verdict.promises
    errors = [finding for finding in verdict.findings if finding.level == "error"]
    summary: Wording = advice.text
    if advice.is_healthy and (reservation := describe_reservation(promises)):
        summary = Message(f"{reservation}: ", next(promise.evidence for promise in promises if not promise.holds))
    payload = {
        "errors": [Message(f"{error.host or cluster.name}: ", error.text) for error in errors],
        "diagnosis": advice.diagnosis,
        "advice": summary,
        "promises": {promise.name: promise.state for promise in promises},
    }
    if verdict.health == "healthy":
        publish_event("cluster.healthy", cluster.name, payload)
    else:
        holds_all = advice.is_healthy and all(promise.holds for promise in promises)
        why = errors[0].summary if holds_all else summary
        failed_checks = sorted({f"{error.check} {error.host}" for error in errors})
        cause = " ".join((advice.diagnosis, *advice.members, *failed_checks, *(promise.state for promise in promises)))
        command = Command("check-cluster", cluster=cluster)
        publish_fault("cluster.unhealthy", cluster.name, why, command, cause=cause, details=payload)
    publish_member_overview(verdict, current_run().started)
    publish_backup_overview(cluster)
