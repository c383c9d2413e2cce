"""The runs of replace-member in Prefect: reading the earlier ones, starting one, and ending one that waits in vain."""

from datetime import UTC, datetime
from typing import Any

import httpx
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.filters import FlowFilter, FlowRunFilter
from prefect.client.schemas.objects import FlowRun, State
from prefect.context import FlowRunContext
from prefect.exceptions import PrefectException
from prefect.runtime import flow_run
from prefect.states import Completed

from flows.declarations.clusters import ReplaceMember
from flows.declarations.deployments import DEFAULT_WORK_POOL, NOT_APPROVED_PREFIX, deployment_name
from flows.runtime.prefect.pauses import read_pause_end
from flows.runtime.prefect.recorders import SERVICE_TAG
from flows.runtime.prefect.schedules import SKIPPED_STATE
from tasks.base.output.events import publish_passed
from tasks.health.repair import REPAIR_INTERVAL, PastReplacement

#: Seconds for which a repair waits for approval.
APPROVAL_SECONDS = 24 * 3600.0
#: What the functions of this module raise if Prefect's API can't be used.
API_ERRORS = (httpx.HTTPError, PrefectException)


def is_started_by_service() -> bool:
    """Whether the service has started the current run."""
    return SERVICE_TAG in flow_run.tags


def read_repair_history(cluster_name: str) -> tuple[bool, list[PastReplacement]]:
    """Return whether the current run's cluster is paused, and its other recent replacements."""
    with get_client(sync_client=True) as client:
        is_paused, runs = read_pause_end(client, cluster_name) is not None, _list_replacement_runs(client)
    return is_paused, [
        PastReplacement(run.parameters["member"], state.timestamp if state.is_final() else None, state.is_completed())
        for run in runs
        if (state := run.state) and _has_wanted_to_replace(run)
    ]


def _has_wanted_to_replace(run: FlowRun) -> bool:
    """Runs that have only shown a plan, were not needed, or were refused before they asked anybody, don't count."""
    was_refused = run.state_name in ("BadInput", "Refused") and not run.name.startswith(NOT_APPROVED_PREFIX)
    return not (run.parameters.get("plan_only") or run.state_name == SKIPPED_STATE or was_refused)


def start_repair(member: str, reason: str) -> None:
    """Start replace-member for the current run's cluster; only once if two checks do that at the same time."""
    context, cluster = FlowRunContext.get(), str(flow_run.parameters["cluster"])
    pool = (context and context.flow_run and context.flow_run.work_pool_name) or DEFAULT_WORK_POOL
    parameters = {
        "cluster": cluster,
        "member": member,
        "requested_by": "the service",
        "reason": reason,
        "approval_seconds": APPROVAL_SECONDS,
    }
    with get_client(sync_client=True) as client:
        deployment = client.read_deployment_by_name(deployment_name(ReplaceMember.flow.name, cluster, pool))
        previous_id = max((f"{run.created} {run.id}" for run in _list_replacement_runs(client)), default="")
        key = f"repair {cluster} {datetime.now(UTC):%F} {previous_id}"
        client.create_flow_run_from_deployment(
            deployment.id, parameters=parameters, tags=[SERVICE_TAG], idempotency_key=key
        )


def end_waiting_repairs() -> None:
    """End the repairs of the current run's cluster that wait for approval."""
    state: State[Any] = Completed(name=SKIPPED_STATE, message="skipped: the fault has gone, and nothing was changed")
    with get_client(sync_client=True) as client:
        for run in _list_replacement_runs(client):
            if SERVICE_TAG in run.tags and run.state and run.state.is_paused():
                client.set_flow_run_state(run.id, state, force=True)


def resolve_failed_repair() -> None:
    """End the incident about a failed repair, which has the name of the cluster's file: a person has finished it."""
    publish_passed(str(flow_run.parameters["cluster"]), ("run.failed", ReplaceMember.flow.name))


def _list_replacement_runs(client: SyncPrefectClient) -> list[FlowRun]:
    # One that was started that early may have waited for approval, and ended recently.
    since = datetime.now(UTC) - 3 * REPAIR_INTERVAL
    conditions: dict[str, Any] = {"expected_start_time": {"after_": since}, "id": {"not_any_": [flow_run.id]}}
    flows = FlowFilter.model_validate({"name": {"any_": [ReplaceMember.flow.name]}})
    runs = list[FlowRun]()
    while page := client.read_flow_runs(
        flow_filter=flows, flow_run_filter=FlowRunFilter.model_validate(conditions), offset=len(runs)
    ):
        runs += page
    own_runs = (run for run in runs if run.parameters.get("cluster") == flow_run.parameters["cluster"])
    # A request can switch off the validation of its parameters.
    return [run for run in own_runs if run.deployment_id and "member" in run.parameters]
