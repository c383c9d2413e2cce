"""Starts a recorder for each cluster that should have one and has none.

An automation starts the successor of a recorder, but Prefect drops its timers whenever it is updated, as by an upgrade.
"""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from functools import partial
from uuid import UUID

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.filters import FlowRunFilter
from prefect.client.schemas.objects import FlowRun, StateType

from deployments.server.registered import iter_all_pages, read_registered_deployments
from flows.declarations.backups import ContinuousBackup
from flows.runtime.prefect.recorders import FIRST_RECORDER_TAG, RECORDER_SILENCE, SERVICE_TAG

#: A run that was due before this has ended, whatever its state says.
_LONGEST_RUN = timedelta(minutes=ContinuousBackup.from_parameters(ContinuousBackup.flow.scheduled_parameters).minutes)
_STARTING_STATES = (StateType.SCHEDULED, StateType.PENDING)


def start_missing_recorders(client: SyncPrefectClient, pool: str, *, replaces_running: bool = False) -> list[str]:
    """Start them for the clusters of a work pool whose schedule is on, and return the names of these.

    Args:
        replaces_running: Whether runs that have started don't count: they may have been killed, or have old secrets.
    """
    started, now = list[str](), datetime.now(UTC)
    for deployment in read_registered_deployments(client, flow_name=ContinuousBackup.flow.name).values():
        if deployment.placement.pool != pool or deployment.fields["paused"]:
            continue
        deployment_id = UUID(deployment.fields["id"])
        due = {"after_": now - _LONGEST_RUN, "before_": now}
        conditions = FlowRunFilter.model_validate(
            {"deployment_id": {"any_": [deployment_id]}, "expected_start_time": due}
        )
        runs = iter_all_pages(partial(client.read_flow_runs, flow_run_filter=conditions))
        covered = _list_covered_clusters(runs, now, replaces_running=replaces_running)
        for key, schedule in deployment.schedules.items():
            if schedule["active"] and key.cluster_name not in covered:
                tags = [FIRST_RECORDER_TAG, SERVICE_TAG]
                client.create_flow_run_from_deployment(deployment_id, parameters=schedule["parameters"], tags=tags)
                started.append(key.cluster_name)
    return started


def _list_covered_clusters(runs: Iterable[FlowRun], now: datetime, *, replaces_running: bool) -> set[str]:
    """A run that has failed soon after its start counts, too: the next one would only fail in the same way."""

    def counts(run: FlowRun) -> bool:
        is_recent = now - (run.expected_start_time or now) < RECORDER_SILENCE
        is_alive = run.state_type == StateType.RUNNING or is_recent
        return run.state_type in _STARTING_STATES or (is_alive and not replaces_running)

    return {str(run.parameters.get("cluster")) for run in runs if counts(run)}
