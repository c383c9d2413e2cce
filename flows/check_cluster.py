"""check-cluster: check members, certificates, disks, backups, monitoring and drift. It changes no host.

A run of a deployment starts replace-member, if that is all that the cluster needs: see :mod:`tasks.health.repair`.

Manual equivalent: `etcdctl endpoint status`, `alarm list` and `endpoint hashkv`; on each host `systemctl status`, `df`
and `openssl x509 -enddate`; list the backups; open Prometheus's targets; compare the hosts with the cluster file,
and the leader's `/debug/vars` with `member list`.

The checks are declared in :mod:`tasks.health.checks` and :mod:`flows.checks`.

Prefect entrypoint: ``flows.check_cluster.check_cluster``
In a checkout, also: ``flows/check_cluster.py:check_cluster``
"""

from flows.declarations.clusters import CheckCluster
from flows.reports.checks import CheckReport
from flows.runtime.check_results import publish_check_failure, publish_health, publish_member_metrics
from flows.runtime.cluster_flow import cluster_flow
from flows.runtime.inspection import inspect_health, judge_cluster, list_checks
from flows.runtime.repair import prepare_repair
from tasks.base.config.cluster import Cluster
from tasks.base.run import current_run
from tasks.data.cluster.new_hosts import list_future_members
from tasks.health.verdict import Verdict

# Some checks import other flows. Loaded now, those get the same form as this one; later, they would import Prefect.
list_checks()


@cluster_flow(CheckCluster)
def check_cluster(cluster: Cluster, options: CheckCluster) -> CheckReport:
    with publish_check_failure(cluster):
        verdict = judge_cluster(inspect_health(cluster), deep=options.deep, accept=options.accept)
    verdict = publish_member_metrics(verdict)
    published = _judge_without_future_members(verdict, options)
    publish_health(published, prepare_repair(published))
    if published is not verdict:
        current_run().has_told_fault = True  # the run fails for those hosts, and that is no incident either
    return CheckReport.from_findings(
        cluster.name, verdict.findings, verdict.advice, verdict.promises, verdict.minor_findings, verdict.other_errors
    )


def _judge_without_future_members(verdict: Verdict, options: CheckCluster) -> Verdict:
    """Nobody is called for a host that is about to be added, and its diagnosis must not hide that of a member."""
    observation = verdict.observation
    future_names = list_future_members(observation.state, observation.catalogs) if observation.state else []
    if not future_names:
        return verdict
    cluster = observation.cluster.with_only_hosts({host.name for host in observation.cluster.hosts} - {*future_names})
    with publish_check_failure(cluster):
        return judge_cluster(inspect_health(cluster), deep=options.deep, accept=options.accept)
