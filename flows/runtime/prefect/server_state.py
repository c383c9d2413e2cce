"""What the overview page shows, but no run observes: pauses, schedules that are off, and runs that wait for approval.

People change these in the UI, where none of our code runs.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.filters import FlowRunFilter

from flows.declarations.backups import ContinuousBackup, SnapshotBackup
from flows.declarations.clusters import CheckCluster
from flows.declarations.deployments import FILE_SCHEDULES_KEY, NOT_APPROVED_PREFIX
from flows.declarations.options import DEPLOYMENT_TAG
from flows.runtime.prefect.pauses import read_pause_ends

#: The flows without whose schedule a cluster needs attention. The check notices if any other has stopped.
_VITAL_FLOWS = [options.flow.name for options in (SnapshotBackup, ContinuousBackup, CheckCluster)]
_PAGE_SIZE = 200


class StoppedSchedule(NamedTuple):
    """A deployment that starts no runs for a cluster, although its file has a schedule."""

    file_name: str
    deployment_name: str
    deployment_id: UUID


class UnapprovedRun(NamedTuple):
    """A run that waits for approval; ``member`` is empty unless it is about one."""

    file_name: str
    name: str
    id: UUID
    flow: str
    member: str = ""

    def does(self, command: Sequence[str]) -> bool:
        """Whether a command, given as its name and its words, would start a second run of this kind."""
        return command[0] == self.flow and (not self.member or self.member in command)


@dataclass(frozen=True)
class ServerState:
    """That state, for all clusters.

    Args:
        pause_ends: By the name of their variable.
    """

    pause_ends: Mapping[str, datetime] = field(default_factory=dict)
    stopped_schedules: Sequence[StoppedSchedule] = ()
    unapproved_runs: Sequence[UnapprovedRun] = ()


def read_server_state(client: SyncPrefectClient) -> ServerState:
    """Read it, in a stable order."""
    return ServerState(
        read_pause_ends(client), sorted(_find_stopped_schedules(client)), sorted(_find_unapproved_runs(client))
    )


def _find_stopped_schedules(client: SyncPrefectClient) -> Iterator[StoppedSchedule]:
    """As JSON: Prefect's own objects take seconds for some hundred schedules."""
    conditions = {"flows": {"name": {"any_": _VITAL_FLOWS}}, "deployments": {"tags": {"all_": [DEPLOYMENT_TAG]}}}
    deployments = list[dict[str, Any]]()
    while len(deployments) % _PAGE_SIZE == 0:
        body = {**conditions, "limit": _PAGE_SIZE, "offset": len(deployments)}
        if not (page := client.request("POST", "/deployments/filter", json=body).json()):
            break
        deployments += page
    for deployment in deployments:
        for file_name in _list_unscheduled_clusters(deployment):
            yield StoppedSchedule(file_name, deployment["name"], UUID(deployment["id"]))


def _list_unscheduled_clusters(deployment: Mapping[str, Any]) -> set[str]:
    """A schedule may be switched off or deleted, or the deployment paused. One of the operator's own replaces ours."""

    def get_cluster(schedule: Mapping[str, Any]) -> str:
        return str({**deployment["parameters"], **(schedule["parameters"] or {})}.get("cluster"))

    declared = (deployment["parameter_openapi_schema"] or {}).get(FILE_SCHEDULES_KEY, {}).values()
    active = [schedule for schedule in deployment["schedules"] if schedule["active"] and not deployment["paused"]]
    return {*map(get_cluster, declared)} - {*map(get_cluster, active)}


def _find_unapproved_runs(client: SyncPrefectClient) -> Iterator[UnapprovedRun]:
    """By their name, which they have from just before they are suspended until they run again."""
    conditions = {
        "name": {"like_": NOT_APPROVED_PREFIX},
        "state": {"type": {"any_": ["RUNNING", "PAUSED", "SCHEDULED", "PENDING"]}},
    }
    for run in client.read_flow_runs(flow_run_filter=FlowRunFilter.model_validate(conditions)):
        name, flow = run.name.removeprefix(NOT_APPROVED_PREFIX), client.read_flow(run.flow_id).name
        yield UnapprovedRun(str(run.parameters.get("cluster")), name, run.id, flow, run.parameters.get("member", ""))
