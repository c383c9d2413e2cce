"""Events and metrics about a restore, for Prefect's automations and for Prometheus."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

from tasks.base.messages import Command
from tasks.base.output.events import publish_event, publish_fault, publish_passed
from tasks.base.run import current_run
from tasks.errors import EtcdFlowsError
from tasks.machines.plans.model import RunContext
from tasks.operations.monitoring.flow_metrics import restore_result_metrics
from tasks.operations.monitoring.publishing import publish_metrics
from tasks.operations.restore.model import Milestone, Restore


@contextmanager
def publish_start_and_failure(restore: Restore, context: RunContext) -> Iterator[None]:
    """Send ``restore.started`` before the block, and ``restore.failed`` if it raises an error."""
    publish_event("restore.started", restore.cluster.name, _event_payload(restore))
    try:
        yield
    except EtcdFlowsError as error:
        cluster, details = restore.cluster, {**_event_payload(restore), "state": error.state}
        remedy = error.remedy or Command("check-cluster", cluster=cluster)
        publish_fault("restore.failed", cluster.name, error.summary, remedy, cause=current_run().id, details=details)
        _publish_outage_metrics(restore, context, succeeded=False)
        raise


def publish_completion(restore: Restore, context: RunContext) -> None:
    """Send ``restore.completed``, and publish how long the outage took."""
    seconds = restore.measure_outage(context.outcome, Milestone.WRITABLE)
    publish_event("restore.completed", restore.cluster.name, {**_event_payload(restore), "seconds": seconds})
    publish_passed(restore.cluster.name, ("restore.failed",), ("restore.interrupted",))
    _publish_outage_metrics(restore, context, succeeded=True)


def _event_payload(restore: Restore) -> dict[str, str]:
    timeline = restore.data.timeline
    return {
        "restore": str(timeline.number),
        "snapshot": restore.data.source.name,
        "requested_by": timeline.requested_by,
        "reason": timeline.reason,
    }


def _publish_outage_metrics(restore: Restore, context: RunContext, *, succeeded: bool) -> None:
    """Publish metrics, if members were stopped. The stores are not read, since that could take long."""
    outcome = context.outcome
    if not outcome.has_started(Milestone.STOPPED):
        return
    until_writable = restore.measure_outage(outcome, Milestone.WRITABLE)
    until_verified = restore.measure_outage(outcome, Milestone.VERIFIED)
    update = restore_result_metrics(
        datetime.now(UTC), succeeded=succeeded, writable=until_writable, verified=until_verified
    )
    publish_metrics(context.cluster, update, read_stores=False)
