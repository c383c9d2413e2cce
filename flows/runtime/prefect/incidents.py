"""The open incidents of all clusters, in Prefect's variables, and the events by which automations report them."""

import hashlib
import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import count

from prefect.client.orchestration import SyncPrefectClient
from prefect.events import Event, Resource
from prefect.exceptions import ObjectNotFound
from pydantic import ValidationError

from tasks.base.output.events import EVENT_NAME_PREFIX, EventName, build_message_payload, describe_resource
from tasks.base.output.incidents import CheckResults, IncidentKey, OpenIncident, Severity, plan_incident_changes

_INCIDENT_TAG = "etcd-flows-incident"
_PAGE_SIZE = 200


def read_incidents(client: SyncPrefectClient, cluster_name: str = "") -> Iterator[OpenIncident]:
    """Yield the open incidents of a cluster, or of all."""
    tags = [_INCIDENT_TAG, cluster_name] if cluster_name else [_INCIDENT_TAG]
    for offset in count(step=_PAGE_SIZE):
        request = {"variables": {"tags": {"all_": tags}}, "offset": offset, "limit": _PAGE_SIZE}
        variables = client.request("POST", "/variables/filter", json=request).json()
        for variable in variables:
            with suppress(ValidationError):  # edited in the UI; it is replaced if the fault lasts
                yield OpenIncident.model_validate(variable["value"])
        if len(variables) < _PAGE_SIZE:
            return


def apply_check_results(client: SyncPrefectClient, results: CheckResults, run_url: str = "") -> None:
    """Open and resolve incidents. This is safe to repeat.

    The event comes first: if the run is killed in between, a repeated message is better than a missing one.

    Args:
        run_url: The page of the run that has the results; empty if it has none.
    """
    cluster_name = results.cluster
    for incident, text, is_end in plan_incident_changes(read_incidents(client, cluster_name), results):
        body = f"{text}\nRun: {run_url}" if run_url else text
        payload = build_message_payload(cluster_name, incident.key, incident.kind, body, is_end=is_end)
        event: EventName = "incident.resolved" if is_end else "incident.opened"
        send_message_event(client, event, cluster_name, incident.kind.severity, payload)
        name = _format_variable_name(cluster_name, incident.key)
        if is_end:
            with suppress(ObjectNotFound):  # another run has seen the end, too
                client.delete_variable_by_name(name)
        else:
            _write_variable(client, name, incident)


def send_message_event(
    client: SyncPrefectClient, name: EventName, cluster_name: str, severity: Severity, payload: dict[str, str]
) -> None:
    """Send an event with a message, and wait until the server has it."""
    resource = Resource(describe_resource(cluster_name, severity))
    event = Event(event=f"{EVENT_NAME_PREFIX}{name}", resource=resource, payload=payload)
    client.request("POST", "/events", json=[event.model_dump(mode="json")])


def _format_variable_name(cluster_name: str, key: IncidentKey) -> str:
    digest = hashlib.sha256(json.dumps([cluster_name, *key]).encode()).hexdigest()[:16]
    return f"etcd_flows_incident_{digest}"


def _write_variable(client: SyncPrefectClient, name: str, incident: OpenIncident) -> None:
    fields = {"name": name, "value": incident.model_dump(mode="json"), "tags": [_INCIDENT_TAG, incident.cluster]}
    if client.read_variable_by_name(name):
        client.request("PATCH", "/variables/name/{name}", path_params={"name": name}, json=fields)
    else:
        client.request("POST", "/variables/", json=fields)
