"""preflight-cluster: check whether hosts are ready for a bootstrap, without changing them."""

from __future__ import annotations

from flows.declarations.clusters import PreflightCluster
from flows.reports.common import CheckResult
from flows.runtime.cluster_flow import cluster_flow
from tasks.cluster.facts import gather_facts
from tasks.config.cluster import Cluster
from tasks.preflight.checks import validate_waiver_names
from tasks.preflight.run import run_preflight_checks


@cluster_flow(PreflightCluster)
def preflight_cluster(cluster: Cluster, options: PreflightCluster) -> CheckResult:
    waived = validate_waiver_names(options.waive)
    spec = cluster
    spec, facts, errors = gather_facts(spec)
    return CheckResult(spec.name, run_preflight_checks(spec, facts, errors, waived), good="ready")
