"""The health of hosts and members."""

from __future__ import annotations

from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.base.run import task
from tasks.health.checks.hooks import restore_hook_findings
from tasks.health.checks.hosts import host_health_findings
from tasks.health.checks.inspection import HealthInspection
from tasks.health.checks.latency import NETWORK_CHECK, member_metrics_findings, round_trip_findings
from tasks.health.checks.member_health import member_health_findings
from tasks.machines.etcd.client_port import measure_read_delay
from tasks.machines.etcd.tasks import get_member_metrics
from tasks.machines.parallel import in_thread, run_on_hosts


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
    findings += _network_findings(inspection)
    findings += restore_hook_findings(inspection.evidence)
    return findings


def _network_findings(inspection: HealthInspection) -> list[Finding]:
    """Measure the round trips to the leader; not while the cluster has a more urgent problem."""
    cluster, views = inspection.cluster, inspection.views
    leader_names = [name for name, view in views.items() if view.status.is_leader]
    if len(views) < 2 or len(leader_names) != 1 or not inspection.advice.is_healthy:
        return []
    read_delays, errors = run_on_hosts(map(cluster.member, views), in_thread(measure_read_delay))
    if errors:
        return [
            Finding("skipped", NETWORK_CHECK, Message("not measured: ", error.message), name)
            for name, error in errors.items()
        ]
    return list(round_trip_findings(cluster, leader_names[0], read_delays))
