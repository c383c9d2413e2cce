"""The health of hosts and members."""

from __future__ import annotations

from tasks.checks.hooks import restore_hook_findings
from tasks.checks.hosts import host_health_findings
from tasks.checks.inspection import HealthInspection
from tasks.checks.latency import member_metrics_findings
from tasks.checks.member_health import member_health_findings
from tasks.etcd.tasks import get_member_metrics
from tasks.findings import Finding
from tasks.messages import Message
from tasks.parallel import run_on_hosts
from tasks.run import task


@task("check-members")
def member_findings(inspection: HealthInspection) -> list[Finding]:
    """Check services, disks, clocks, quorum, alarms and hooks; read latencies, watchers and leases from the members."""
    cluster, state, views = inspection.cluster, inspection.state, inspection.views
    metrics, metric_errors = run_on_hosts(map(cluster.member, views), get_member_metrics.submit)
    quotas = {name: member_metrics.quota for name, member_metrics in metrics.items()}
    findings = host_health_findings(cluster, state.facts, state.host_errors) if state else []
    findings += member_health_findings(cluster, views, inspection.member_errors, quotas)
    findings += inspection.restart_hook_findings
    findings += member_metrics_findings(cluster, metrics)
    if not cluster.is_externally_managed:  # another tool may not have enabled metrics
        for name, error in metric_errors.items():
            findings.append(
                Finding("warning", "latency", Message("not measured: ", error.message), name, error.remedy or "")
            )
    findings += restore_hook_findings(inspection.evidence)
    return findings
