"""Whether a run that a schedule has started should still do its work, and whether a run has started in time."""

from datetime import UTC, datetime, timedelta
from typing import Any

from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.filters import (
    FlowRunFilter,
    FlowRunFilterDeploymentId,
    FlowRunFilterExpectedStartTime,
    FlowRunFilterTags,
)
from prefect.client.schemas.objects import FlowRun
from prefect.context import FlowRunContext
from prefect.runtime import flow_run

from flows.declarations import FLOWS
from flows.runtime.load import load_cluster_parameter
from flows.runtime.prefect.overview import update_overview_page
from flows.runtime.prefect.pauses import describe_pause, label_upcoming_runs, read_pause_end
from flows.runtime.prefect.recorders import is_unattended, successor_skip_reason
from tasks.base.output.events import publish_event
from tasks.base.output.units import format_duration

#: Name of the completed state of a run that was not needed.
SKIPPED_STATE = "Skipped"
#: A run that waited longer than this for a worker may no longer be wanted.
MAX_START_DELAY = timedelta(hours=1)


def format_late_start(due: datetime, started: datetime) -> str:
    """Say by how much a run started late, if it may no longer be wanted; otherwise return nothing."""
    late = started - due
    return format_duration(late.total_seconds()) if late > MAX_START_DELAY else ""


def describe_run_lateness() -> str:
    """Say by how much this run of a deployment started late; empty if it was in time.

    Only the clock of Prefect's server is used.
    """
    context = FlowRunContext.get()
    run = context.flow_run if context else None
    if run is None or run.created is None or run.expected_start_time is None or run.state is None:
        return ""
    return format_late_start(max(run.created, run.expected_start_time), run.state.timestamp)


def scheduled_run_skip_reason() -> str:
    """Why this scheduled run is skipped; empty if it is not, or if a person started it, for example with Retry."""
    context = FlowRunContext.get()
    run = context.flow_run if context else None
    if run is None or run.run_count > 1 or not is_unattended(run):
        return ""
    info = next(declaration.flow for declaration in FLOWS if declaration.flow.name == flow_run.flow_name)
    if not run.auto_scheduled:
        with get_client(sync_client=True) as client:
            return successor_skip_reason(client, run) if info.always_running else ""
    name = load_cluster_parameter(str(run.parameters["cluster"])).cluster.name
    with get_client(sync_client=True) as client:
        until = None if info.always_running else read_pause_end(client, name)
        if until:
            publish_event("schedule.paused", name, {"until": until.isoformat()})
            label_upcoming_runs(client, str(run.parameters["cluster"]), until)
            update_overview_page(client)  # the last check gets older
            return f"skipped: {name} is {describe_pause(until)}"
        if _is_outdated(client, run):
            return "skipped: a newer run of the same schedule is already due"
    if info.skip_if_late and (late := describe_run_lateness()):
        return f"skipped: it could not start until {late} after the scheduled time"
    return ""


def _is_outdated(client: SyncPrefectClient, run: FlowRun) -> bool:
    """Whether a newer run of the same schedule is due: after hours without a worker, all missed runs start at once."""
    due: Any = {"after_": run.expected_start_time, "before_": datetime.now(UTC)}
    newer = FlowRunFilter(
        deployment_id=FlowRunFilterDeploymentId(any_=[run.deployment_id] if run.deployment_id else []),
        tags=FlowRunFilterTags(all_=["auto-scheduled"]),
        expected_start_time=FlowRunFilterExpectedStartTime.model_validate(due),
    )
    offset = 0
    while page := client.read_flow_runs(flow_run_filter=newer, offset=offset):  # a shared deployment may have many
        if any(other.id != run.id and other.parameters == run.parameters for other in page):
            return True
        offset += len(page)
    return False
