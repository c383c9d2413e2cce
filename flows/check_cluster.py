"""check-cluster: check members, certificates, disks, backups, monitoring and drift. It changes no host.

Manual equivalent: `etcdctl endpoint status`, `alarm list` and `endpoint hashkv`; on each host `systemctl status`, `df`
and `openssl x509 -enddate`; list the backups; open Prometheus's targets; compare the hosts with the cluster file,
and the leader's `/debug/vars` with `member list`.

Prefect entrypoint: ``flows.check_cluster.check_cluster``
In a checkout, also: ``flows/check_cluster.py:check_cluster``
"""

from __future__ import annotations

from dataclasses import replace

from flows.bootstrap_cluster import plan_bootstrap
from flows.declarations.clusters import CheckCluster
from flows.join_member import plan_join
from flows.reports.checks import CheckReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.health.advice.live import add_lock_owner
from tasks.health.checks.backups import assess_backups
from tasks.health.checks.certificates import certificate_findings
from tasks.health.checks.data import assess_data
from tasks.health.checks.drift import configuration_findings
from tasks.health.checks.inspection import HealthInspection, inspect_health
from tasks.health.checks.kubernetes import assess_kubernetes
from tasks.health.checks.member_health import select_health_errors
from tasks.health.checks.members import member_findings
from tasks.health.checks.monitoring import monitoring_findings
from tasks.health.checks.publishing import publish_check_failure, publish_health, publish_member_metrics
from tasks.health.checks.survival import survival_findings
from tasks.health.checks.verdict import Verdict
from tasks.health.checks.voters import assess_voters


@cluster_flow(CheckCluster)
def check_cluster(cluster: Cluster, options: CheckCluster) -> CheckReport:
    with publish_check_failure(cluster):
        verdict = judge_cluster(inspect_health(cluster), deep=options.deep)
    verdict = verdict.with_findings(publish_member_metrics(cluster, verdict.inspection))
    publish_health(verdict)
    return CheckReport.from_findings(
        cluster.name, verdict.findings, verdict.advice, verdict.promises, verdict.minor_findings
    )


def judge_cluster(inspection: HealthInspection, *, deep: bool = False) -> Verdict:
    """Run all checks. ``status`` and the overview page use this, too, so that there is one verdict.

    Args:
        deep: Compare all data, even if that stalls the clients of a large database.
    """
    is_deep = deep and not inspection.evidence.lock_owner  # no member is stalled during another run
    data = assess_data(inspection, deep=is_deep)  # all members have the same data
    # Backups must not be overdue, this machine must be able to restore them, and no copy may have writes that the
    # cluster lacks.
    backups = assess_backups(inspection, deep=is_deep, do_members_agree=data.do_members_agree)
    voters = assess_voters(inspection)  # raft has the members of the member list
    kubernetes = assess_kubernetes(inspection)  # with kubeadm: /readyz, one Secret, and its certificates
    evidence = replace(
        inspection.evidence,
        data_difference=data.difference,
        backup=backups.stores.newest,
        missing_data=backups.missing,
        wrong_voters=voters.wrong_voters,
        api_servers=kubernetes.statuses,
        kubernetes_certificates=kubernetes.certificates,
    )
    inspection = inspection.with_evidence(evidence)
    findings = [
        *member_findings(inspection),  # services, disks, clocks, quorum, alarms, latency, hooks
        *voters.findings,
        *kubernetes.findings,
        *certificate_findings(inspection),  # expiry, addresses
        *survival_findings(inspection, plan_join),  # each member would start again, and could be replaced
        *data.findings,
        *backups.findings,
        *monitoring_findings(inspection),  # Prometheus scrapes all members
        *configuration_findings(inspection, plan_bootstrap),  # a bootstrap would change nothing
    ]
    evidence = replace(evidence, health_errors=select_health_errors(findings))
    return Verdict(inspection.with_evidence(add_lock_owner(evidence)), findings, backups)
