"""The queues of messages that all workers share, in Prefect's variables: one may see a fault, and another its end.

Each cluster has one, and so has the block of ``--notify``. A command leaves its messages in the state directory; they
are moved here before another one is queued or sent, so that all have one order.
"""

import hashlib
import json
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from typing import Any

import httpx
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.exceptions import ObjectNotFound, PrefectException
from pydantic import ValidationError

from flows.runtime.prefect.audiences import Audience, list_audiences, read_automations, send_through_block
from tasks.base.config.cluster import Cluster
from tasks.base.notifications.delivery import (
    LocalQueue,
    Sender,
    address_message,
    deliver_messages,
    list_senders,
    queue_notification,
)
from tasks.base.output.incidents import NOTIFY_RECEIVER, News, Notification, QueuedMessage
from tasks.errors import InputError, PkiError

_MESSAGE_TAG = "etcd-flows-message"
_PAGE_SIZE = 200
_API_TIMEOUT_SECONDS = 15.0
#: Characters of JSON that a variable holds.
_MAX_VALUE_LENGTH = 5000
#: A lock of this age is that of a process that was killed: an attempt to send takes less.
_LOCK_LEASE = timedelta(seconds=120)
#: A sent end is remembered for this time, in which a message that the server has sent just before it is queued.
_END_MEMORY = timedelta(minutes=5)


def read_variables(client: SyncPrefectClient, *tags: str) -> Iterator[dict[str, Any]]:
    """Yield the variables that have all these tags, as the API returns them. An empty tag is ignored."""
    for offset in count(step=_PAGE_SIZE):
        request = {"variables": {"tags": {"all_": [*filter(None, tags)]}}, "offset": offset, "limit": _PAGE_SIZE}
        variables = client.request("POST", "/variables/filter", json=request).json()
        yield from variables
        if len(variables) < _PAGE_SIZE:
            return


def write_variable(client: SyncPrefectClient, name: str, value: dict[str, Any], *tags: str) -> None:
    """Create or replace a variable."""
    fields = {"name": name, "value": value, "tags": tags}
    if client.read_variable_by_name(name):
        client.request("PATCH", "/variables/name/{name}", path_params={"name": name}, json=fields)
    else:
        client.request("POST", "/variables/", json=fields)


@contextmanager
def hold_shared_lock(client: SyncPrefectClient, subject: str) -> Iterator[bool]:
    """Create a variable, which the server lets only one process do; the block gets False if another one has."""

    def release(lock_id: object) -> None:
        """By its id, since another process may have taken the lock over."""
        with suppress(httpx.HTTPStatusError):
            client.request("DELETE", "/variables/{id}", path_params={"id": str(lock_id)})

    name, own_id = f"etcd_flows_sending_{hashlib.sha256(subject.encode()).hexdigest()[:16]}", ""
    holder = client.read_variable_by_name(name)
    if holder and holder.created and datetime.now(UTC) - holder.created > _LOCK_LEASE:
        release(holder.id)
        holder = None
    try:
        own_id = "" if holder else client.request("POST", "/variables/", json={"name": name, "value": ""}).json()["id"]
    except httpx.HTTPStatusError as error:
        if error.response.status_code != httpx.codes.CONFLICT:
            raise
    try:
        yield bool(own_id)
    finally:
        if own_id:
            release(own_id)


def list_filled_queues(client: SyncPrefectClient) -> set[str]:
    """Return the names of the queues that have waiting messages, or remember an end."""
    return {tag for variable in read_variables(client, _MESSAGE_TAG) for tag in variable["tags"]} - {_MESSAGE_TAG}


class SharedQueue:
    """See :class:`tasks.base.notifications.delivery.MessageQueue`. Its methods raise the errors of Prefect's client."""

    def __init__(self, client: SyncPrefectClient, name: str) -> None:
        self._client = client
        self._name = name

    def read(self) -> list[QueuedMessage]:
        """Return those that wait."""
        return [message for message in self.read_with_sent_ends() if not message.accepted]

    def read_with_sent_ends(self) -> list[QueuedMessage]:
        """Return all, in the order of the server's clock: those of workers may differ."""
        variables, messages = read_variables(self._client, _MESSAGE_TAG, self._name), []
        for variable in sorted(variables, key=lambda variable: datetime.fromisoformat(variable["created"])):
            with suppress(ValidationError):  # edited in the UI
                messages.append(QueuedMessage.model_validate(variable["value"]))
        return messages

    def put(self, message: QueuedMessage) -> None:
        """Store a message. One that is too long loses its middle: the fault comes first, and the next step last."""
        value, body = message.model_dump(mode="json"), message.notification.body
        kept = min(len(body), _MAX_VALUE_LENGTH) // 2
        while len(json.dumps(value)) > _MAX_VALUE_LENGTH and kept > 1:
            kept = kept * 9 // 10
            value["notification"]["body"] = f"{body[:kept]} [...] {body[-kept:]}"
        write_variable(self._client, _format_name(message), value, _MESSAGE_TAG, self._name)

    def remove(self, message: QueuedMessage) -> None:
        """Delete its variable; that of an end, only when it is removed again."""
        if message.notification.status == "resolved" and not message.accepted:
            self.put(message.model_copy(update={"accepted": datetime.now(UTC)}))
            return
        with suppress(ObjectNotFound):
            self._client.delete_variable_by_name(_format_name(message))

    def lock(self, receiver_name: str) -> AbstractContextManager[bool]:
        """See :func:`hold_shared_lock`."""
        return hold_shared_lock(self._client, f"{self._name} {receiver_name}")


def open_own_client() -> SyncPrefectClient:
    """Return a client for this thread: its settings make it another one than that in a run's context."""
    return get_client(sync_client=True, httpx_settings={"timeout": _API_TIMEOUT_SECONDS})


def queue_news(client: SyncPrefectClient, news: News, cluster: Cluster | None, *, is_for_receivers: bool) -> None:
    """Queue a message for the block of ``--notify``, and for the receivers.

    Args:
        cluster: None if its file is invalid; then the receivers are those that were last registered.
        is_for_receivers: False if these get it in another way.
    """
    message, title = news.to_notification(), news.to_payload()["title"]
    if cluster and is_for_receivers:
        queue_notification(SharedQueue(client, cluster.name), cluster, message)
    for audience in list_audiences(read_automations(client)):
        is_left = audience.receiver == NOTIFY_RECEIVER or (is_for_receivers and not cluster)
        if is_left and audience.wants(message) and (name := audience.find_queue(news.cluster)):
            SharedQueue(client, name).put(address_message(audience.receiver, audience.adapt(message, title)))


def deliver_shared_messages(source: Cluster | str, patience_seconds: float = 0) -> list[QueuedMessage]:
    """Send the messages of one queue, and return those that still wait; see :func:`deliver_messages`.

    Args:
        source: A cluster; or the name of its file, if that is invalid; or :data:`NOTIFY_RECEIVER`.
    """
    with open_own_client() as client:
        filled_names = list_filled_queues(client)
        name = source.name if isinstance(source, Cluster) else source
        is_file_name = name == source != NOTIFY_RECEIVER
        if not (filled_names if is_file_name else name in filled_names):
            return []
        audiences = list_audiences(read_automations(client))
        if is_file_name:
            name = next((audience.clusters[name] for audience in audiences if name in audience.clusters), name)
        registered = {item.receiver: item for item in audiences if name in item.list_queues()}
        senders: dict[str, Sender] = {key: partial(send_through_block, item) for key, item in registered.items() if key}
        if isinstance(source, Cluster):
            senders = {
                key: partial(_send_or_use_block, send, registered.get(key))
                for key, send in list_senders(source).items()
            }
        queue = SharedQueue(client, name)
        for message in queue.read_with_sent_ends():
            if message.accepted and datetime.now(UTC) - message.accepted > _END_MEMORY:
                queue.remove(message)
        return deliver_messages(queue, senders, patience_seconds)


def take_local_messages(cluster: Cluster) -> bool:
    """Move the messages of commands on this machine to the end of the shared queue; return whether there were any."""
    local = LocalQueue(cluster)
    with suppress(OSError, PkiError):  # flows also work without a state directory
        names = list_senders(cluster).keys() & {message.receiver for message in local.read()}
        for name in names:
            with local.lock(name) as is_locked, open_own_client() as client:
                for message in local.read() if is_locked else ():
                    if message.receiver == name:
                        SharedQueue(client, cluster.name).put(message)
                        local.remove(message)
        return bool(names)
    return False


def deliver_behind_shared_messages(cluster: Cluster) -> list[QueuedMessage]:
    """If the server responds and has messages about a cluster, send those of commands after them."""
    with suppress(httpx.HTTPError, PrefectException), open_own_client() as client:
        if cluster.name in list_filled_queues(client) and take_local_messages(cluster):
            return deliver_shared_messages(cluster)
    return []


def _send_or_use_block(send: Sender, audience: Audience | None, message: Notification) -> None:
    try:
        send(message)
    except InputError:  # this process lacks a secret
        if audience is None:
            raise
        send_through_block(audience, message)


def _format_name(message: QueuedMessage) -> str:
    return f"etcd_flows_message_{message.key}"
