"""Queues the messages of Prefect's server, in the order in which its automations have fired.

The server makes one attempt to send the start of a fault, since no worker may be left. Its events show which receivers
have accepted that; a pager's refusal leaves no event, so only an acceptance counts. It sends no end, which could
overtake its start: when a fault has ended, our code runs again. The watcher and each run of a deployment call this.
"""

import uuid
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from prefect.client.orchestration import SyncPrefectClient
from prefect.events import Event
from prefect.events.filters import EventFilter
from prefect.exceptions import ObjectNotFound
from pydantic import BaseModel, ValidationError
lazy from prefect.server.utilities.user_templates import render_user_template_sync

from flows.runtime.prefect.audiences import Audience, list_audiences, read_automations
from flows.runtime.prefect.message_queue import SharedQueue, hold_shared_lock, write_variable
from tasks.base.output.incidents import NOTIFY_RECEIVER, Notification, QueuedMessage

#: The server has tried to send a message within this time, and has stored its events about that.
SERVER_ATTEMPT_TIME = timedelta(seconds=45)
#: Within this time, it has stored all earlier events.
_STORAGE_TIME = timedelta(seconds=10)
#: The variable with the time of the last message that was queued.
_POSITION_NAME = "etcd_flows_server_messages"
_FIRED, _EXECUTED = "prefect.automation.triggered", "prefect.automation.action.executed"
_PAGE_SIZE = 50


class ServerMessage(BaseModel):
    """What an automation reports; the second line of its description. The texts are Jinja templates about a run.

    Attributes:
        title: The subject, without what it is about.
        file, pool: The cluster file or the work pool that it is about; both are empty if it is about a run.
    """

    notification: Notification
    title: str
    file: str = ""
    pool: str = ""

    def find_queue(self, audience: Audience) -> str:
        """Return the name of the queue in which it waits for an audience; empty if that does not get it."""
        if self.pool and audience.receiver != NOTIFY_RECEIVER:
            return audience.find_queue(min(audience.clusters)) if audience.pool == self.pool else ""
        return audience.find_queue(self.file or self.notification.cluster)


def start_following_server(client: SyncPrefectClient) -> None:
    """Have the server's messages queued from now on, unless they are already."""
    if not client.read_variable_by_name(_POSITION_NAME):
        _write_position(client, datetime.now(UTC))


def queue_server_messages(client: SyncPrefectClient) -> bool:
    """Queue the new ones for each receiver that has not accepted them; return whether none is left for a later call."""
    if not any(event.event == _FIRED for event in _read_events(client, _read_position(client))):
        return True
    with hold_shared_lock(client, _POSITION_NAME) as is_locked:
        return is_locked and _queue_new(client)


def _queue_new(client: SyncPrefectClient) -> bool:
    since, now, automations = _read_position(client), datetime.now(UTC), list(read_automations(client))
    # A receiver's copy of an automation may have delivered its message before the automation itself has fired.
    events, audiences = list(_read_events(client, since - SERVER_ATTEMPT_TIME)), list_audiences(automations)
    notes = {automation.name: automation.description.partition("\n")[2] for automation in automations}
    for firing in (event for event in events if event.event == _FIRED and event.occurred >= since):
        if now - firing.occurred < _STORAGE_TIME:
            return False
        if note := notes.get(firing.resource.name or ""):
            with suppress(ObjectNotFound, ValidationError):  # its run was deleted, or its description edited
                message = _render(client, firing, ServerMessage.model_validate_json(note))
                addressees = [
                    item for item in audiences if item.wants(message.notification) and message.find_queue(item)
                ]
                accepting = _list_accepting(firing, message, addressees, events)
                is_sent_by_server = message.notification.status == "open"
                if is_sent_by_server and accepting != addressees and now - firing.occurred < SERVER_ATTEMPT_TIME:
                    return False
                _queue(client, firing, message, addressees, accepting)
        _write_position(client, firing.occurred + timedelta.resolution)
    return True


def _queue(
    client: SyncPrefectClient,
    firing: Event,
    message: ServerMessage,
    addressees: Iterable[Audience],
    accepting: Collection[Audience],
) -> None:
    for audience in addressees:
        queue, notification = SharedQueue(client, message.find_queue(audience)), message.notification
        has_overtaken_end = any(  # that of the same fault's last occurrence, which closes this one
            (other.receiver, other.notification.id, other.notification.status)
            == (audience.receiver, notification.id, "resolved")
            for other in queue.read_with_sent_ends()
            if other.queued < firing.occurred <= (other.accepted or firing.occurred)
        )
        if audience not in accepting or has_overtaken_end:
            key = uuid.uuid5(firing.id, audience.name).hex  # the same if this process is killed, and another repeats it
            adapted = audience.adapt(notification, message.title)
            queue.put(QueuedMessage(key=key, receiver=audience.receiver, queued=firing.occurred, notification=adapted))


def _read_position(client: SyncPrefectClient) -> datetime:
    variable = client.read_variable_by_name(_POSITION_NAME)
    match variable and variable.value:
        case {"since": str(text)}:
            with suppress(ValueError):
                return datetime.fromisoformat(text).astimezone()
    _write_position(client, now := datetime.now(UTC))  # it was edited or deleted in the UI
    return now


def _write_position(client: SyncPrefectClient, since: datetime) -> None:
    write_variable(client, _POSITION_NAME, {"since": since.isoformat()})


def _read_events(client: SyncPrefectClient, since: datetime) -> Iterator[Event]:
    conditions = {"event": {"name": [_FIRED, _EXECUTED]}, "occurred": {"since": since}, "order": "ASC"}
    page = client.read_events(EventFilter.model_validate(conditions), limit=_PAGE_SIZE)
    yield from page.events
    while page.next_page:
        page = client.read_events_page(str(page.next_page))
        yield from page.events


def _render(client: SyncPrefectClient, firing: Event, message: ServerMessage) -> ServerMessage:
    if message.file or message.pool:
        return message
    resource_id = firing.payload["triggering_event"]["resource"]["prefect.resource.id"]
    run = client.read_flow_run(uuid.UUID(resource_id.rpartition(".")[2]))
    context = {"flow_run": run, "flow": client.read_flow(run.flow_id)}
    templates = message.notification.model_dump(include={"subject", "body", "cluster", "id"})
    texts = {name: render_user_template_sync(template, context) for name, template in templates.items()}
    return message.model_copy(update={"notification": message.notification.model_copy(update=texts)})


def _list_accepting(
    firing: Event, message: ServerMessage, audiences: Iterable[Audience], events: Sequence[Event]
) -> list[Audience]:
    """A message about a run is sent by copies of the automation, which have fired for the same event."""
    cause_id = firing.id if message.file or message.pool else firing.payload["triggering_event"]["id"]
    block_ids = {
        block.id.rpartition(".")[2]
        for event in events
        if event.event == _EXECUTED and event.payload.get("status_code", 200) < 300
        if any(related.id == f"prefect.event.{cause_id}" for related in event.related)
        for block in event.resources_in_role["block"]
    }
    return [audience for audience in audiences if not block_ids.isdisjoint(map(str, audience.blocks))]
