"""prune-snapshots: remove the snapshots that no retention rule of the cluster file keeps.

snapshot-backup also does this at its end. Run this flow for stores that were unavailable then, to see what would be
removed (``--plan``), or to remove single snapshots by id.

By hand, this is: list each store, pick the snapshots to keep, and delete the others, each one's manifest first.

Prefect entrypoint: ``flows.prune_snapshots.prune_snapshots``
In a checkout, also: ``flows/prune_snapshots.py:prune_snapshots``
"""

from flows.declarations.backups import PruneSnapshots
from flows.reports.prune import PruneReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.overrides import Override
from tasks.base.run import task
from tasks.data.retention import PruneReview
from tasks.data.snapshots import Repository
from tasks.operations.monitoring.publishing import publish_metrics

_publish_metrics = task("publish-metrics")(publish_metrics)


@cluster_flow(PruneSnapshots)
def prune_snapshots(cluster: Cluster, options: PruneSnapshots) -> PruneReport:
    with Repository.connect(cluster) as repository:
        selected = repository.select([options.store]) if options.store else repository
        # This also computes and publishes the plan.
        review = PruneReview.of_stores(
            selected, options.remove, allows_mass_removal=Override.MASS_REMOVAL in options.accept
        )
        if not options.plan_only:
            review = review.apply()  # one task for each store
            _publish_metrics(cluster, repository=repository)
    return PruneReport.from_review(review, applied=not options.plan_only)
