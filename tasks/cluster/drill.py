"""Publishing the result of a restore drill: its event, its metrics, and the history of drills."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime

from tasks.cluster.metrics import publish_metrics
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.monitoring.flow_metrics import run_result_metrics
from tasks.output.artifacts import publish_blocks
from tasks.output.blocks import Notes
from tasks.output.events import publish_event
from tasks.output.units import format_duration
from tasks.run import task
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.verify.drill import DrillOutcome, DrillRecord, build_drills_table

#: Maximum rows in the artifact with the history of drills.
_MAX_HISTORY_ROWS = 100


@contextmanager
def publish_drill_errors(cluster: Cluster) -> Iterator[None]:
    """Publish an error that ends the block as a failed drill."""
    try:
        yield
    except EtcdFlowsError as error:
        publish_event("drill.failed", cluster.name, {"why": error.message})
        publish_metrics(cluster, run_result_metrics("drill", datetime.now(UTC), None))
        raise


@task("publish-result")
def publish_drill_result(
    cluster: Cluster, entry: CatalogEntry, outcome: DrillOutcome, earlier_drills: Sequence[DrillRecord]
) -> str:
    """Publish a drill that has a result. Returns why its metrics could not be written; empty if they were."""
    now = datetime.now(UTC)
    metrics_error = publish_metrics(
        cluster, run_result_metrics("drill", now, None if outcome.damage else outcome.seconds)
    )

    history = [
        DrillRecord(now, outcome.snapshot, entry.manifest.db_bytes, outcome.seconds, outcome.damage),
        *earlier_drills,
    ]
    rto_seconds = cluster.drill.rto_seconds
    notes = [] if rto_seconds is None else [f"target: {format_duration(rto_seconds)}"]
    blocks = (build_drills_table(history[:_MAX_HISTORY_ROWS]), Notes(notes))
    publish_blocks("drills", cluster.name, blocks, f"Restore drills of {cluster.name}")

    payload = {"snapshot": outcome.snapshot, "seconds": round(outcome.seconds, 1)}
    publish_event("drill.failed" if outcome.damage else "drill.completed", cluster.name, payload)
    return metrics_error
