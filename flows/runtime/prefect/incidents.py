"""The open incidents of all clusters, in Prefect's variables, and the messages and events about them."""

import hashlib
import json
import logging
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime

import httpx
from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.actions import LogCreate
from prefect.client.schemas.filters import FlowRunFilter, LogFilter
from prefect.client.schemas.objects import FlowRun
from prefect.client.schemas.sorting import LogSort
from prefect.events import Event, Resource
from prefect.exceptions import ObjectNotFound
from pydantic import ValidationError

from flows.declarations.deployments import NOT_APPROVED_PREFIX
from flows.runtime.prefect.links import is_link_for_others
from flows.runtime.prefect.logs import RESULT_LOGGER_NAME
from flows.runtime.prefect.message_queue import SharedQueue, queue_news, read_variables, write_variable
from tasks.base.config.cluster import Cluster
from tasks.base.output.events import EVENT_NAME_PREFIX, EventName, describe_resource
from tasks.base.output.incidents import (
    REMINDER_INTERVAL,
    CheckResults,
    IncidentKey,
    News,
    OpenIncident,
    QueuedMessage,
    plan_incident_changes,
)

_INCIDENT_TAG = "etcd-flows-incident"


def read_incidents(client: SyncPrefectClient, cluster_name: str = "") -> Iterator[OpenIncident]:
    """Yield the open incidents of a cluster, or of all."""
    for variable in read_variables(client, _INCIDENT_TAG, cluster_name):
        with suppress(ValidationError):  # edited in the UI; it is replaced if the fault lasts
            yield OpenIncident.model_validate(variable["value"])


def apply_check_results(
    client: SyncPrefectClient, results: CheckResults, cluster: Cluster | None, run_url: str = ""
) -> None:
    """Open and resolve incidents. This is safe to repeat.

    The message comes first: if the run is killed in between, a repeated message is better than a missing one.

    Args:
        cluster: See :func:`queue_news`.
        run_url: The page of the run that has the results; empty if it has none.
    """
    cluster_name, incidents = results.cluster, list(read_incidents(client, results.cluster))
    if cluster and incidents and results.faults:
        names = {receiver.name for receiver in cluster.receivers}
        orphans = [message for message in SharedQueue(client, cluster.name).read() if message.receiver not in names]
        incidents = [_remind_if_orphaned(incident, orphans) for incident in incidents]
    for incident, text, is_end in plan_incident_changes(incidents, results):
        if text:
            body = f"{text}\nRun: {run_url}" if is_link_for_others(run_url) else text
            news = News(cluster_name, incident.key, incident.kind, body, is_end)
            publish_news(client, "incident.resolved" if is_end else "incident.opened", news, cluster)
        _store_incident(client, incident, is_end=is_end)


def _remind_if_orphaned(incident: OpenIncident, orphans: Iterable[QueuedMessage]) -> OpenIncident:
    """If its last message waits for a receiver that has been replaced, the present ones may not know of it."""
    message_id = News(incident.cluster, incident.key, incident.kind, "").to_notification().id
    if any(orphan.notification.id == message_id and orphan.queued >= incident.reported for orphan in orphans):
        return incident.model_copy(update={"reported": incident.reported - REMINDER_INTERVAL})
    return incident


def publish_news(
    client: SyncPrefectClient, name: EventName, news: News, cluster: Cluster | None, *, is_for_receivers: bool = True
) -> None:
    """Queue a message (see :func:`queue_news`), and send its event, for the automations of users."""
    queue_news(client, news, cluster, is_for_receivers=is_for_receivers)
    resource = Resource(describe_resource(news.cluster, news.kind.severity))
    event = Event(event=f"{EVENT_NAME_PREFIX}{name}", resource=resource, payload=news.to_payload())
    with suppress(httpx.HTTPStatusError):  # or the caller would queue the message again and again
        client.request("POST", "/events", json=[event.model_dump(mode="json")])


def publish_notice(client: SyncPrefectClient, news: News, cluster: Cluster | None, run_id: str) -> None:
    """Publish that a run waits for approval, or its result.

    The waiting is an incident, whose causes are the ids of the runs: no code of a run executes when it is rejected.
    """
    if cluster and news.is_announcement:
        close_ended_approvals(client, cluster, applied_run_id=run_id)
    publish_news(client, "announcement" if news.is_announcement else "notice", news, cluster)
    if not news.is_announcement:
        earlier = (incident for incident in read_incidents(client, news.cluster) if incident.key == news.key)
        run_ids, now = {run_id, *(cause for incident in earlier for cause in incident.causes)}, datetime.now(UTC)
        incident = OpenIncident(
            cluster=news.cluster,
            key=news.key,
            kind=news.kind,
            summary="a plan waits for approval",
            opened=now,
            reported=now,
            causes=tuple(run_ids),
        )
        _store_incident(client, incident, is_end=False)


def close_ended_approvals(client: SyncPrefectClient, cluster: Cluster, applied_run_id: str = "") -> None:
    """End each incident about approvals whose runs have all ended, in whatever way; or have applied their plan.

    The log of each run that has ended while it waited gets a line that says so.
    """
    for incident in read_incidents(client, cluster.name):
        if incident.key.event != "notice":
            continue
        runs = client.read_flow_runs(flow_run_filter=FlowRunFilter.model_validate({"id": {"any_": incident.causes}}))
        states = {run.id: run.state for run in runs if run.state and str(run.id) != applied_run_id}
        for run in runs:
            _log_end_of_waiting(client, run)
        if all(state.is_final() for state in states.values()):
            ends = [f"Run {run_id} is {state.name}: {state.message or ''}" for run_id, state in states.items()]
            ends += [f"Run {applied_run_id} was approved."] if applied_run_id in incident.causes else []
            lines = [f"{cluster.name}: {incident.key.check} no longer waits for approval."]
            text = "\n".join([*lines, *(end.partition("\n")[0].removesuffix(": ") for end in ends)])
            news = News(cluster.name, incident.key, incident.kind, text, is_end=True)
            publish_news(client, "announcement", news, cluster)
            _store_incident(client, incident, is_end=True)


def _log_end_of_waiting(client: SyncPrefectClient, run: FlowRun) -> None:
    """Add the last line to the log of a run that has ended without running again; only once."""
    if not (run.state and run.state.is_final() and run.name.startswith(NOT_APPROVED_PREFIX)):
        return
    logger = f"prefect.flow_runs.{RESULT_LOGGER_NAME}"
    own_logs = LogFilter.model_validate({"flow_run_id": {"any_": [run.id]}})
    if any(log.name == logger for log in client.read_logs(own_logs, limit=1, sort=LogSort.TIMESTAMP_DESC)):
        return
    # An automation may not have given a cancelled run its message yet.
    reason = run.state.message or "the plan was rejected: it was not applied"
    text = f"No longer waiting for approval: {reason}"
    fields = {"name": logger, "level": logging.INFO, "message": text, "timestamp": datetime.now(UTC)}
    client.create_logs([LogCreate.model_validate({**fields, "flow_run_id": run.id})])


def _store_incident(client: SyncPrefectClient, incident: OpenIncident, *, is_end: bool) -> None:
    name = _format_variable_name(incident.cluster, incident.key)
    if is_end:
        with suppress(ObjectNotFound):  # another run has seen the end, too
            client.delete_variable_by_name(name)
    else:
        write_variable(client, name, incident.model_dump(mode="json"), _INCIDENT_TAG, incident.cluster)


def _format_variable_name(cluster_name: str, key: IncidentKey) -> str:
    digest = hashlib.sha256(json.dumps([cluster_name, *key]).encode()).hexdigest()[:16]
    return f"etcd_flows_incident_{digest}"
