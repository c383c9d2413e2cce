"""prune-data-dirs: remove data directories that are no longer in use, after storing their data as snapshots.

Manual equivalent: check that the data in use has a verified backup, copy each old directory to a store, test
that copy, and delete the directory.

Prefect entrypoint: ``flows.prune_data_dirs.prune_data_dirs``
In a checkout, also: ``flows/prune_data_dirs.py:prune_data_dirs``
"""

from collections.abc import Collection, Mapping

from flows.declarations.backups import PruneDataDirs
from flows.reports.members import PruneDataDirsReport
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.run import task
from tasks.data.cluster.facts import raise_host_errors, warn_unreachable_hosts
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.plans.model import Plan, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.maintenance.old_data_dirs import (
    DataDirPruning,
    find_old_data,
    list_pruning_notes,
    plan_old_data_removal,
    plan_old_data_storage,
    plan_old_data_verification,
)
from tasks.operations.monitoring.publishing import publish_host_metrics

FLOW = PruneDataDirs.flow.name

_publish_metrics = task("publish-metrics")(publish_host_metrics)


@cluster_flow(PruneDataDirs)
def prune_data_dirs(cluster: Cluster, options: PruneDataDirs) -> PruneDataDirsReport:
    state = inspect_cluster(cluster)
    if not state.facts:
        raise_host_errors(state.host_errors)
    warn_unreachable_hosts(state.host_errors)
    pruning = find_old_data(state, options.keep)
    plan = plan_pruning(pruning, options.accept)
    publish_plan(plan)
    check_needs(state.cluster, plan, state.facts, plan_only=options.plan_only)
    if options.plan_only or plan.empty:
        return PruneDataDirsReport.from_plan(plan, pruning, applied=False)

    def replan(facts: Mapping[str, HostFacts]) -> Plan:
        return plan_pruning(find_old_data(refresh_state(state, facts), options.keep), options.accept)

    reachable = state.cluster.with_only_hosts(state.facts)
    apply_plan(reachable, plan, cluster_lock(reachable, FLOW), replan, exact=True)
    _publish_metrics(state.cluster, state.facts)
    return PruneDataDirsReport.from_plan(plan, pruning, applied=True)


def plan_pruning(pruning: DataDirPruning, accept: Collection[str] = ()) -> Plan:
    """Return the phases that remove the old directories; none is removed before all are stored and opened."""
    storage = plan_old_data_storage(pruning, accept)
    phases = [
        storage,
        plan_old_data_verification(storage, accept),
        plan_old_data_removal(pruning),
    ]
    return make_plan(FLOW, pruning.state.cluster.name, phases, list_pruning_notes(pruning))
