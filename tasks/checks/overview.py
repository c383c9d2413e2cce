"""Keeping a cluster's line on the overview page current: after each check, and after each change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime

from tasks.checks.inspection import HealthInspection, inspect_health
from tasks.checks.member_health import select_health_errors
from tasks.checks.members import member_findings
from tasks.checks.promises import Promise
from tasks.checks.summary import ClusterOverview, publish_backup_overview, publish_member_overview
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.findings import Finding
from tasks.messages import Message
from tasks.run import current_run, task


@task("update-overview")
def update_overview(cluster: Cluster) -> None:
    """Read again what this run has changed, and publish it. What can't be read is shown there, and raises no error."""
    if "members" in current_run().changed:
        observed = datetime.now(UTC)
        try:
            inspection = inspect_health(cluster)
            findings = member_findings(inspection)
            evidence = replace(inspection.evidence, health_errors=select_health_errors(findings))
            publish_inspection(inspection.with_evidence(evidence), findings, observed)
        except EtcdFlowsError as error:
            publish_unknown_state(cluster, error, observed)
    publish_backup_overview(cluster)


def format_errors(cluster: Cluster, findings: Sequence[Finding]) -> list[str | Message]:
    """Return one sentence for each finding that is an error."""
    return [
        Message(f"{finding.host or cluster.name}: ", finding.text) for finding in findings if finding.level == "error"
    ]


def publish_inspection(
    inspection: HealthInspection, findings: Sequence[Finding], observed: datetime, promises: Sequence[Promise] = ()
) -> None:
    """Publish the state of the members, with the advice; if there is none, with the errors that were found.

    Args:
        promises: Those about the members, if a check has judged them.
    """
    cluster, advice = inspection.cluster, inspection.advice
    overview = ClusterOverview(cluster.name, cluster.cli_argument)
    expiries = [expiry for by_cert in inspection.readable_cert_expiries.values() for expiry in by_cert.values()]
    overview.add_members(inspection.evidence, expiries)
    if not advice.is_healthy:
        overview.attention = [*advice.details, *overview.list_approaching_limits()]
        publish_member_overview(overview, observed, advice)
        return
    overview.attention = [*format_errors(cluster, findings), *overview.list_approaching_limits()]
    for promise in (promise for promise in promises if not promise.holds):
        overview.state = "degraded" if promise.state == "broken" or overview.state == "degraded" else "unknown"
        overview.attention.append(Message(f"{promise.name}: {promise.state}: ", promise.evidence))
    publish_member_overview(overview, observed)


def publish_unknown_state(cluster: Cluster, error: EtcdFlowsError, observed: datetime) -> None:
    """Publish why the state of the members could not be read."""
    publish_member_overview(ClusterOverview(cluster.name, cluster.cli_argument, attention=[error.message]), observed)
