"""The queue of messages that all workers share, in Prefect's variables: one may see a fault, and another its end."""

import hashlib
import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Any

import httpx
from prefect.client.orchestration import SyncPrefectClient, get_client
from prefect.exceptions import ObjectNotFound
from pydantic import ValidationError

from tasks.base.output.incidents import QueuedMessage

_MESSAGE_TAG = "etcd-flows-message"
_PAGE_SIZE = 200
_API_TIMEOUT_SECONDS = 15.0
#: Characters of JSON that a variable holds.
_MAX_VALUE_LENGTH = 5000
#: A lock of this age is that of a process that was killed: an attempt to send takes less.
_LOCK_LEASE = timedelta(seconds=90)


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


def list_clusters_with_messages(client: SyncPrefectClient) -> set[str]:
    """Return the names of the clusters that have waiting messages."""
    return {tag for variable in read_variables(client, _MESSAGE_TAG) for tag in variable["tags"]} - {_MESSAGE_TAG}


class SharedQueue:
    """See :class:`tasks.base.notifications.delivery.MessageQueue`. Its methods raise the errors of Prefect's client."""

    def __init__(self, client: SyncPrefectClient, cluster_name: str) -> None:
        self._client = client
        self._cluster_name = cluster_name

    def read(self) -> list[QueuedMessage]:
        """Return all, in the order of the server's clock: those of workers may differ."""
        variables, messages = read_variables(self._client, _MESSAGE_TAG, self._cluster_name), []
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
        write_variable(self._client, _format_name(message), value, _MESSAGE_TAG, self._cluster_name)

    def remove(self, message: QueuedMessage) -> None:
        """Delete its variable."""
        with suppress(ObjectNotFound):
            self._client.delete_variable_by_name(_format_name(message))

    @contextmanager
    def lock(self, receiver_name: str) -> Iterator[bool]:
        """Create a variable, which the server lets only one process do."""
        name = f"etcd_flows_sending_{hashlib.sha256(f'{self._cluster_name} {receiver_name}'.encode()).hexdigest()[:16]}"
        holder = self._client.read_variable_by_name(name)
        if holder and holder.created and datetime.now(UTC) - holder.created > _LOCK_LEASE:
            self._release(str(holder.id))
            holder = None
        lock_id = "" if holder else self._acquire(name)
        try:
            yield bool(lock_id)
        finally:
            if lock_id:
                self._release(lock_id)

    def _acquire(self, name: str) -> str:
        try:
            return str(self._client.request("POST", "/variables/", json={"name": name, "value": ""}).json()["id"])
        except httpx.HTTPStatusError as error:
            if error.response.status_code != httpx.codes.CONFLICT:
                raise
            return ""

    def _release(self, lock_id: str) -> None:
        """By its id, since another process may have taken the lock over."""
        with suppress(httpx.HTTPStatusError):
            self._client.request("DELETE", "/variables/{id}", path_params={"id": lock_id})


@contextmanager
def open_shared_queue(cluster_name: str) -> Iterator[SharedQueue]:
    """Yield the queue with its own client: threads must not share the one in a run's context."""
    with get_client(sync_client=True, httpx_settings={"timeout": _API_TIMEOUT_SECONDS}) as client:
        yield SharedQueue(client, cluster_name)


def _format_name(message: QueuedMessage) -> str:
    return f"etcd_flows_message_{message.key}"
