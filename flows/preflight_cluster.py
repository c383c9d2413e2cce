"""preflight-cluster: check whether hosts are ready for a bootstrap, without changing them.

Manual equivalent: on each host, check memory, disks, the clock and free ports, and connect to all other hosts.

Prefect entrypoint: ``flows.preflight_cluster.preflight_cluster``
In a checkout, also: ``flows/preflight_cluster.py:preflight_cluster``
"""

from flows.declarations.clusters import PreflightCluster
from flows.reports.checks import PreflightReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import EARLY_PROGRESS_SECONDS, report_if_slow
from tasks.base.run import task
from tasks.data.cluster.facts import gather_facts
from tasks.health.preflight import run_preflight_checks

inspect_hosts = task("inspect-hosts")(report_if_slow("reading the hosts", EARLY_PROGRESS_SECONDS)(gather_facts))


@cluster_flow(PreflightCluster)
def preflight_cluster(cluster: Cluster, options: PreflightCluster) -> PreflightReport:
    cluster, facts, host_errors = inspect_hosts(cluster)
    findings = run_preflight_checks(cluster, facts, host_errors, options.accept)
    return PreflightReport(cluster=cluster.name, findings=findings)
