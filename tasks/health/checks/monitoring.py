"""Whether Prometheus on the monitoring host has metrics of the members; without them, no alert fires."""

from __future__ import annotations

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.base.run import task
from tasks.health.checks.inspection import HealthInspection
from tasks.machines.parallel import run_on_hosts
from tasks.operations.monitoring.files import monitoring_host
from tasks.operations.monitoring.tasks import read_scrape_targets
from tasks.operations.monitoring.verification import HEALTH_OK


@task("check-monitoring")
def monitoring_findings(inspection: HealthInspection) -> list[Finding]:
    """Ask Prometheus which members it scrapes. There is no finding without a monitoring host."""
    cluster = inspection.cluster
    if inspection.state is None or cluster.monitoring is None or cluster.monitoring.host is None:
        return []
    host = monitoring_host(cluster).host
    targets, errors = run_on_hosts([host], lambda _: read_scrape_targets.submit(cluster))
    remedy = Command("enable-monitoring", cluster=cluster)
    if errors:
        text: Wording = Message("alerts may not fire, since Prometheus does not respond: ", errors[host.name].message)
        return [Finding("warning", "monitoring", text, host.name, remedy)]
    # A member that is down is reported by the check of the members.
    unscraped_names = [
        target.member
        for target in targets[host.name]
        if target.state == "unknown" or (target.state == "down" and target.health == HEALTH_OK)
    ]
    if unscraped_names:
        text = f"Prometheus has no metrics from {', '.join(unscraped_names)}"
        return [
            Finding("warning", "monitoring", text, host.name, Message("unless etcd has only just started: ", remedy))
        ]
    return [Finding("ok", "monitoring", "Prometheus has metrics from all members", host.name)]
