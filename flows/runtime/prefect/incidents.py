"""The open incidents of all clusters, in Prefect's variables, and the messages and events about them."""

import hashlib
import json
from collections.abc import Iterator
from contextlib import suppress

from prefect.client.orchestration import SyncPrefectClient
from prefect.events import Event, Resource
from prefect.exceptions import ObjectNotFound
from pydantic import ValidationError

from flows.runtime.prefect.links import is_link_for_others
from flows.runtime.prefect.message_queue import SharedQueue, read_variables, write_variable
from tasks.base.config.cluster import Cluster
from tasks.base.notifications.delivery import list_notified_receivers, queue_notification
from tasks.base.notifications.sending import check_receiver_secrets
from tasks.base.output.events import EVENT_NAME_PREFIX, SENDER_LABEL, EventName, describe_resource
from tasks.base.output.incidents import CheckResults, IncidentKey, News, OpenIncident, plan_incident_changes
from tasks.errors import InputError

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
        cluster: See :func:`publish_news`.
        run_url: The page of the run that has the results; empty if it has none.
    """
    cluster_name = results.cluster
    for incident, text, is_end in plan_incident_changes(read_incidents(client, cluster_name), results):
        if text:
            body = f"{text}\nRun: {run_url}" if is_link_for_others(run_url) else text
            news = News(cluster_name, incident.key, incident.kind, body, is_end)
            publish_news(client, "incident.resolved" if is_end else "incident.opened", news, cluster)
        name = _format_variable_name(cluster_name, incident.key)
        if is_end:
            with suppress(ObjectNotFound):  # another run has seen the end, too
                client.delete_variable_by_name(name)
        else:
            write_variable(client, name, incident.model_dump(mode="json"), _INCIDENT_TAG, incident.cluster)


def publish_news(client: SyncPrefectClient, name: EventName, news: News, cluster: Cluster | None) -> None:
    """Queue a message for the receivers, and send its event, for ``--notify`` and other automations.

    Args:
        cluster: None if the run has no valid cluster file. Then, and if it lacks the secrets of all receivers, the
            event asks Prefect's server to send the message, with the receivers that were last registered.
    """
    if cluster:
        queue_notification(SharedQueue(client, cluster.name), cluster, news.to_notification())
    sender = "run" if cluster and _can_reach_anybody(cluster) else "server"
    resource = Resource({**describe_resource(news.cluster, news.kind.severity), SENDER_LABEL: sender})
    event = Event(event=f"{EVENT_NAME_PREFIX}{name}", resource=resource, payload=news.to_payload())
    client.request("POST", "/events", json=[event.model_dump(mode="json")])


def _can_reach_anybody(cluster: Cluster) -> bool:
    for receiver in list_notified_receivers(cluster):
        with suppress(InputError):
            check_receiver_secrets(receiver)
            return True
    return False


def _format_variable_name(cluster_name: str, key: IncidentKey) -> str:
    digest = hashlib.sha256(json.dumps([cluster_name, *key]).encode()).hexdigest()[:16]
    return f"etcd_flows_incident_{digest}"
