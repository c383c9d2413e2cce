"""prune-snapshots: remove the snapshots that no retention rule of the cluster file keeps.

snapshot-backup also does this at its end. Run this flow for stores that were unavailable then, to see what would be
removed (``--plan``), or to remove single snapshots by id.
"""

from __future__ import annotations

from flows.declarations.backups import PruneSnapshots
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.snapshots import PruneResult, apply_retention
from tasks.cluster.metrics import publish_metrics
from tasks.config.cluster import Cluster
from tasks.snapshots.catalog.repository import open_cluster_stores, select_stores


@cluster_flow(PruneSnapshots)
def prune_snapshots(cluster: Cluster, options: PruneSnapshots) -> PruneResult:
    spec = cluster
    with open_cluster_stores(spec) as stores:
        chosen = select_stores(stores, options.store)
        result = apply_retention(spec, chosen, named=options.remove, plan_only=options.plan_only)
        if not options.plan_only:
            publish_metrics(spec, stores=stores)
        return result
