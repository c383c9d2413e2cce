"""Publishing the result of check-cluster: metrics for Prometheus, an event, and the overview page."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

from flows.checks.monitoring import read_prometheus_expiry
from flows.runtime.heartbeat import call_heartbeats
from flows.runtime.overview import publish_backup_overview, publish_member_overview, publish_unknown_state
from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.next_steps import format_steps
from tasks.base.notifications.delivery import list_notified_receivers
from tasks.base.output.events import awaits_first_backup, publish_error, publish_event, publish_fault
from tasks.base.run import current_run, task
from tasks.errors import EtcdFlowsError, InputError
from tasks.health.checks.application_certificates import read_application_certificates
from tasks.health.incidents import build_check_results, describe_heartbeat_obstacle
from tasks.health.model import Check
from tasks.health.observe import Observation, everything
from tasks.health.promises import describe_reservation
from tasks.health.registry import run_checks
from tasks.health.verdict import Verdict
from tasks.operations.monitoring.flow_metrics import (
    application_cert_metrics,
    member_host_metrics,
    prometheus_cert_metrics,
)
from tasks.operations.monitoring.publishing import publish_metrics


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
def publish_member_metrics(verdict: Verdict) -> Verdict:
    """Publish metrics about hosts, certificates and stores; return the verdict, with a warning if that has failed."""
    check = Check("metrics", everything, _publish_metrics)
    return replace(verdict, results=[*verdict.results, *run_checks([check], verdict.observation)])


def _publish_metrics(observation: Observation) -> Iterator[Finding]:
    cluster, now = observation.cluster, datetime.now(UTC)
    member_names = observation.facts if observation.state else observation.views
    updates = [
        member_host_metrics(name, now, observation.cert_expiries.get(name, {}), observation.facts.get(name))
        for name in member_names
    ]
    updates += [prometheus_cert_metrics(name, expiry) for name, expiry in read_prometheus_expiry(observation).items()]
    updates.append(application_cert_metrics(cluster, read_application_certificates(observation)))
    if problem := publish_metrics(cluster, *updates, known_catalogs=observation.catalogs):
        remedy = (
            "until check-cluster can report to Prometheus again, alerts about backups, certificates and clocks use "
            "outdated values"
        )
        yield Finding.warning(Message("results are not reported to Prometheus: ", problem), remedy)


@task("publish-health")
def publish_health(verdict: Verdict, repair_step: Wording = "") -> None:
    """Send ``cluster.healthy`` or ``cluster.unhealthy``, update incidents and the overview page, call heartbeats.

    Args:
        repair_step: The next step, if the service has a part in the advised repair.
    """
    evidence, advice, promises = verdict.observation.evidence, verdict.advice, verdict.promises
    cluster = evidence.cluster
    errors = [finding for finding in verdict.findings if finding.level == "error"]
    summary: Wording = advice.text
    if advice.is_healthy and (causes := [promise.evidence for promise in promises if not promise.holds]):
        summary = Message(describe_reservation(promises, verdict.other_errors), ": ", causes[0])
    payload = {
        "errors": [Message(f"{error.host or cluster.name}: ", error.text) for error in errors],
        "diagnosis": advice.diagnosis,
        "advice": summary,
        "promises": {promise.name: promise.state for promise in promises},
    }
    has_no_backup = bool(evidence.backup and evidence.backup.stores_empty)
    results = build_check_results(
        verdict,
        current_run().started,
        repair_step=repair_step,
        fault_since=current_run().fault_since,
        awaits_first_backup=has_no_backup and awaits_first_backup(cluster),
    )
    if verdict.health == "healthy":
        publish_event("cluster.healthy", cluster.name, payload)
        current_run().report_checks(results)
    else:
        holds_all = advice.is_healthy and all(promise.holds for promise in promises)
        why = errors[0].summary if holds_all else summary
        remedies: list[Wording] = [
            format_steps(advice.steps, advice.alternatives),
            *(finding.remedy for _, finding in verdict.list_news(verdict.results)),
        ]
        next_step = next((remedy for remedy in remedies if remedy), Command("check-cluster", cluster=cluster))
        publish_fault("cluster.unhealthy", cluster.name, why, next_step, results=results, details=payload)
    publish_member_overview(verdict, current_run().started)
    publish_backup_overview(cluster)
    are_faults_reported = current_run().has_incidents and bool(list_notified_receivers(cluster))
    call_heartbeats(cluster, describe_heartbeat_obstacle(verdict, results, are_faults_reported=are_faults_reported))
