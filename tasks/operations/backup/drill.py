"""Choosing the state for a restore drill, and publishing its result."""

import random
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.artifacts import publish_blocks
from tasks.base.output.blocks import Notes, Table
from tasks.base.output.events import awaits_first_backup, publish_error, publish_event, publish_fault, publish_passed
from tasks.base.output.progress import emit
from tasks.base.output.units import format_duration, format_size, format_time
from tasks.base.run import current_run, is_mistake_in_form, task
from tasks.data.copies import find_snapshot
from tasks.data.snapshots import Catalog, CatalogEntry, Repository
from tasks.data.snapshots.verify import DrillOutcome, DrillRecord
from tasks.errors import (
    EtcdFlowsError,
    InputError,
)
from tasks.operations.monitoring.flow_metrics import run_result_metrics
from tasks.operations.monitoring.publishing import publish_metrics


def choose_drill_state(repository: Repository, selector: str) -> CatalogEntry:
    """Find the snapshot or the point in time to restore, and announce it.

    Args:
        selector: The state to restore, as ``--snapshot`` takes it. ``random`` is a random point in time; the newest
            snapshot if there is none.
    """
    if selector == "random":
        selector = _random_selector(repository.catalogs)
    entry = find_snapshot(repository.catalogs, selector)
    name = f"{entry.id}, the state at {entry.recovery_target}," if entry.recovery_target else entry.id
    emit(
        "info",
        f"restoring {name} from {entry.store} (database {format_size(entry.manifest.db_bytes)}) in a scratch directory",
    )
    return entry


def _random_selector(catalogs: Iterable[Catalog]) -> str:
    now = datetime.now(UTC).timestamp()  # the recorder's clock may be ahead
    windows = [(start, min(end, now)) for catalog in catalogs for start, end in catalog.recovery_windows]
    windows = [(start, end) for start, end in windows if end - start > 2]
    if not windows:
        return "latest"
    start, end = random.choice(windows)  # noqa: S311 - nothing depends on it
    # The time is given in whole seconds, as in the option. Rounded down, the time must still be after the first
    # snapshot.
    return f"at {format_time(random.uniform(start + 1, end))}"  # noqa: S311


def build_drills_table(records: Iterable[DrillRecord], title: str = "") -> Table:
    """One row per drill, in the given order."""
    rows = [
        (
            f"{record.ended_at:%Y-%m-%d %H:%M}",
            record.snapshot_id,
            format_size(record.db_bytes),
            format_duration(record.seconds),
            Message("FAILED: ", record.problem) if record.problem else "passed",
        )
        for record in records
    ]
    return Table.of(("when (UTC)", "snapshot", "database", "took", "result"), rows, title=title)


#: Maximum rows in the artifact with the history of drills.
_MAX_HISTORY_ROWS = 100


@contextmanager
def publish_drill_errors(cluster: Cluster) -> Iterator[None]:
    """Publish an error that ends the block as a failed drill."""
    try:
        yield
    except EtcdFlowsError as error:
        if isinstance(error, InputError) and current_run().deployed and awaits_first_backup(cluster):
            current_run().has_told_fault = True  # there is nothing to restore yet, which is no fault
        elif not is_mistake_in_form(error):
            publish_error("drill.failed", cluster, error)
            publish_metrics(cluster, run_result_metrics("drill", datetime.now(UTC), None))
        raise


@task("publish-result")
def publish_drill_result(
    cluster: Cluster, entry: CatalogEntry, outcome: DrillOutcome, earlier_drills: Sequence[DrillRecord]
) -> Wording:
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
    if outcome.damage:
        why = Message(f"snapshot {outcome.snapshot} can't be restored: ", outcome.damage)
        backup, drill = Command("snapshot-backup", cluster=cluster), Command("restore-drill", cluster=cluster)
        next_step = Message("take a new backup with ", backup.in_backticks, ", and restore that: ", drill)
        publish_fault("drill.failed", cluster.name, why, next_step, cause=outcome.snapshot, details=payload)
    else:
        publish_event("drill.completed", cluster.name, payload)
        publish_passed(cluster.name, ("drill.failed",))
    return metrics_error
