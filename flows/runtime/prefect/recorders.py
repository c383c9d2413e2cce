"""Keeps one recorder running for each cluster: which run of continuous-backup starts, and which one ends.

A schedule starts a run each hour, and each run that ends without another having taken over gets a successor from an
automation. Nobody has to find out whether an earlier run is alive: the newest one takes over. See design.md#recorders.

Prefect drops an automation's timers when it is updated, so ``serve`` and ``deploy`` also start a recorder for each
cluster that has none.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from typing import Any
from uuid import UUID

import httpx
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.client.schemas.filters import FlowRunFilter
from prefect.client.schemas.objects import FlowRun
from prefect.exceptions import PrefectException

from flows.declarations.backups import ContinuousBackup
from flows.runtime.prefect.crashes import publish_end_of_crashes
from tasks.base.run import current_run
from tasks.machines.parallel import start_in_daemon_thread

#: A recorder without a sign of life for this time gets a successor. Prefect sends a heartbeat every three minutes.
RECORDER_SILENCE = timedelta(minutes=4)
#: Name of the completed state of a recorder from which a newer run has taken over.
SUPERSEDED_STATE = "Superseded"
#: Tag of a run that `serve` or `deploy` starts, for a new schedule or for a cluster that lacks a recorder.
FIRST_RECORDER_TAG = "first-recorder"
#: Tag of the checks that the watcher starts, and of the repairs that checks start.
SERVICE_TAG = "started-by-service"
#: Label of such a check: when the watcher first saw the lost members, in ISO 8601.
FAULT_SINCE_LABEL = "etcd-flows.fault-since"
#: Seconds between two looks for a newer run.
_POLL_SECONDS = 20.0


def is_unattended(run: FlowRun) -> bool:
    """Whether a schedule, an automation or the service has started a run, so that nobody waits for its result."""
    is_by_automation = run.created_by is not None and run.created_by.type == "AUTOMATION"
    return run.auto_scheduled or is_by_automation or SERVICE_TAG in run.tags


def successor_skip_reason(client: SyncPrefectClient, run: FlowRun) -> str:
    """Why a run that an automation has started is not needed; empty if it is."""
    if run.deployment_id is None or run.start_time is None:
        return ""
    cluster, deployment = run.parameters["cluster"], client.read_deployment(run.deployment_id)
    schedules = [schedule for schedule in deployment.schedules if schedule.parameters.get("cluster") == cluster]
    if deployment.paused or not any(schedule.active for schedule in schedules):
        return f"skipped: no schedule of continuous-backup is on for {cluster}"
    if FIRST_RECORDER_TAG in run.tags:
        return ""
    # While all runs fail, the schedule would otherwise add another series of successors each hour.
    for other in _list_unattended_runs(client, run, run.start_time - RECORDER_SILENCE / 2):
        is_completed = other.state is not None and other.state.is_completed()
        if other.start_time and other.start_time < run.start_time and not is_completed:
            return "skipped: another run has just been started"
    return ""


@contextmanager
def yield_to_newer_recorder(run: FlowRun) -> Iterator[None]:
    """During the block, set ``superseded`` of the current run as soon as a newer one works on the same cluster."""
    superseded, ended = current_run().superseded, threading.Event()

    def watch() -> None:
        earlier_ids = set[UUID]()
        # The different settings create a separate client: threads must not share the one in the run's context.
        with get_client(sync_client=True, httpx_settings={"timeout": _POLL_SECONDS}) as client:
            with suppress(httpx.HTTPError, PrefectException):
                publish_end_of_crashes(client, run, ContinuousBackup.flow.name)
            while run.start_time and not ended.wait(_POLL_SECONDS):
                with suppress(httpx.HTTPError):
                    newer_runs = _list_unattended_runs(client, run, run.start_time)
                    running_ids = {other.id for other in newer_runs if other.state and other.state.is_running()}
                    if running_ids & earlier_ids:  # one that is skipped, or fails at once, is seen at most once
                        superseded.set()
                        return
                    earlier_ids = running_ids

    start_in_daemon_thread(watch, "newer-recorder")
    try:
        yield
    finally:
        ended.set()


def _list_unattended_runs(client: SyncPrefectClient, run: FlowRun, started_after: datetime) -> list[FlowRun]:
    """The other ones of this run's deployment and cluster."""
    conditions: dict[str, Any] = {
        "deployment_id": {"any_": [run.deployment_id]},
        "start_time": {"after_": started_after},
        "state": {"type": {"not_any_": ["SCHEDULED", "PENDING"]}},  # the filter takes their planned time as the start
        "tags": {"all_": [run.parameters["cluster"]]},  # a run adds that tag when it starts
    }
    runs = client.read_flow_runs(flow_run_filter=FlowRunFilter.model_validate(conditions))
    return [other for other in runs if other.id != run.id and is_unattended(other)]
