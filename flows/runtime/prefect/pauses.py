"""The pause of a cluster's scheduled runs.

Its end is stored in a Prefect variable, so that nobody has to switch schedules on again. Prefect's scheduler knows
nothing about it: runs still start, and are then skipped.
"""

import re
from datetime import UTC, datetime, timedelta
from typing import Any

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.filters import FlowFilter, FlowRunFilter
from prefect.client.schemas.objects import FlowRun, State
from prefect.client.schemas.sorting import FlowRunSort
from prefect.states import Scheduled

from flows.declarations import FLOWS_BY_NAME
from flows.declarations.options import DEPLOYMENT_TAG, SHARED_DEPLOYMENT_TAG

#: Name of the scheduled state of a run that is due during a pause.
WILL_BE_SKIPPED_STATE = "WillBeSkipped"
_VARIABLE_PREFIX = "etcd_flows_paused_"
#: A worker may already be taking a run that is due within this time. Scheduling it again would start it twice.
_WORKER_LEAD = timedelta(seconds=30)


def pause_variable_name(cluster_name: str) -> str:
    """Name of the variable with the end of the pause; Prefect allows lower-case letters, digits and ``_``."""
    return f"{_VARIABLE_PREFIX}{re.sub('[^a-z0-9]', '_', cluster_name.lower())}"


def read_pause_end(client: SyncPrefectClient, cluster_name: str) -> datetime | None:
    """The end of the pause of a cluster's scheduled runs; None if they are not paused."""
    variable = client.read_variable_by_name(pause_variable_name(cluster_name))
    return _parse_end(variable.value) if variable else None


def read_pause_ends(client: SyncPrefectClient) -> dict[str, datetime]:
    """The ends of all current pauses, by :func:`pause_variable_name`."""
    conditions = {"variables": {"name": {"like_": f"{_VARIABLE_PREFIX}%"}}, "sort": "NAME_ASC"}
    variables = list[dict[str, Any]]()
    while page := client.request("POST", "/variables/filter", json={**conditions, "offset": len(variables)}).json():
        variables += page
    return {variable["name"]: end for variable in variables if (end := _parse_end(variable["value"]))}


def _parse_end(value: object) -> datetime | None:
    """None for a pause that has ended, and for a variable that was made invalid in the UI."""
    try:
        end = datetime.fromisoformat(str(value))
        return end if end > datetime.now(UTC) else None
    except ValueError, TypeError:
        return None


def describe_pause(end: datetime) -> str:
    """Say until when a cluster is paused."""
    return f"paused until {end.astimezone(UTC):%Y-%m-%d %H:%M} UTC"


def label_upcoming_runs(client: SyncPrefectClient, file_name: str, end: datetime | None) -> None:
    """Show in the states of a cluster's scheduled runs which of them will be skipped.

    Prefect creates only the next few runs of a schedule, so each skipped run does this again.

    Args:
        file_name: The runs' parameter ``cluster``.
        end: The end of the pause; None if there is none.
    """
    for run in _list_upcoming_runs(client, file_name):
        due = run.next_scheduled_start_time
        state: State[None] = Scheduled(scheduled_time=due)
        if end and due and due < end:
            message = f"{file_name} is {describe_pause(end)}"
            state = Scheduled(scheduled_time=due, name=WILL_BE_SKIPPED_STATE, message=message)
        was_labelled = run.state_name == WILL_BE_SKIPPED_STATE
        if state.message != (run.state.message if run.state and was_labelled else None):
            client.set_flow_run_state(run.id, state, force=True)


def _list_upcoming_runs(client: SyncPrefectClient, file_name: str) -> list[FlowRun]:
    paused_flows = [name for name, flow in FLOWS_BY_NAME.items() if not flow.always_running]
    conditions = {
        "tags": {"all_": [DEPLOYMENT_TAG, "auto-scheduled"], "any_": [file_name, SHARED_DEPLOYMENT_TAG]},
        "state": {"type": {"any_": ["SCHEDULED"]}},
        "expected_start_time": {"after_": datetime.now(UTC) + _WORKER_LEAD},
    }
    runs = list[FlowRun]()
    while page := client.read_flow_runs(
        flow_filter=FlowFilter.model_validate({"name": {"any_": paused_flows}}),
        flow_run_filter=FlowRunFilter.model_validate(conditions),
        sort=FlowRunSort.ID_DESC,
        offset=len(runs),
    ):
        runs += page
    return [run for run in runs if run.parameters.get("cluster") == file_name]
