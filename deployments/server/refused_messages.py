"""Queues the messages that Prefect's server has sent in vain, which it would never repeat.

The server has to try first, since no worker may be left. Its events show which automations have fired, and which
receivers have accepted the message. That a pager has refused one leaves no event, so only an acceptance counts.
"""

import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from prefect.client.orchestration import SyncPrefectClient
from prefect.events import Event
from prefect.events.filters import EventFilter
from prefect.exceptions import ObjectNotFound
lazy from prefect.server.utilities.user_templates import render_user_template_sync

from deployments.server.automations import INCIDENT_AUTOMATIONS, AutomationSpec, build_automation_specs
from deployments.server.notifications import name_audience
from flows.runtime.prefect.message_queue import SharedQueue
from tasks.base.config.cluster import Cluster
from tasks.base.notifications.delivery import list_addressees
from tasks.base.output.incidents import Notification, QueuedMessage

#: The server has tried to send a message within this time, and has stored its events about that.
SERVER_ATTEMPT_TIME = timedelta(seconds=45)
#: A new watcher starts this far back, for what its predecessor had yet to see.
_HANDOVER_TIME = timedelta(minutes=3)
_FIRED, _EXECUTED = "prefect.automation.triggered", "prefect.automation.action.executed"
_PAGE_SIZE = 50


@dataclass
class RefusedMessages:
    """Follows the server's messages about the clusters of a work pool."""

    client: SyncPrefectClient
    pool: str
    _since: datetime = field(default_factory=lambda: datetime.now(UTC) - _HANDOVER_TIME)
    #: The audiences and ids of faults that were queued. Their ends may have overtaken them, so these are queued, too.
    _late_faults: set[tuple[str, str]] = field(default_factory=set)

    def queue_new(self, clusters: Mapping[str, Cluster]) -> None:
        """Queue those that were refused since the last call; the clusters are by the names of their files."""
        until, events = datetime.now(UTC) - SERVER_ATTEMPT_TIME, list(self._read_events())
        firings = [event for event in events if event.event == _FIRED and self._since <= event.occurred < until]
        specs = {spec.name: spec for spec in build_automation_specs(clusters, self.pool)} if firings else {}
        for firing in firings:
            spec = specs.get(firing.resource.name or "")
            if spec and spec.subject and spec not in INCIDENT_AUTOMATIONS:  # a run has queued those, if it could
                with suppress(ObjectNotFound):  # its run was deleted
                    self._queue(firing, spec, _list_accepting_blocks(firing, spec, events), clusters)
            self._since = firing.occurred
        self._since = max(self._since, until)

    def _read_events(self) -> Iterator[Event]:
        # A receiver's copy of an automation may have delivered its message before the automation itself has fired.
        since = self._since - SERVER_ATTEMPT_TIME
        conditions = {"event": {"name": [_FIRED, _EXECUTED]}, "occurred": {"since": since}, "order": "ASC"}
        page = self.client.read_events(EventFilter.model_validate(conditions), limit=_PAGE_SIZE)
        yield from page.events
        while page.next_page:
            page = self.client.read_events_page(str(page.next_page))
            yield from page.events

    def _queue(
        self, firing: Event, spec: AutomationSpec, accepting_blocks: Sequence[str], clusters: Mapping[str, Cluster]
    ) -> None:
        message = spec.to_notification() if spec.cluster or spec.pool else self._describe_run(firing, spec)
        files = sorted(clusters) if spec.pool else clusters.keys() & {spec.cluster or message.cluster}
        audiences = {
            name_audience(receiver, self.pool): (SharedQueue(self.client, clusters[file].name), receiver.name)
            for file in files
            for receiver in list_addressees(clusters[file], message)
        }
        for audience, (queue, receiver_name) in audiences.items():
            is_late = (audience, message.id) in self._late_faults or any(
                (waiting.receiver, waiting.notification.id) == (receiver_name, message.id) for waiting in queue.read()
            )
            if not any(block.startswith(audience) for block in accepting_blocks) or (spec.ends and is_late):
                key = uuid.uuid5(firing.id, audience).hex  # the same for all watchers
                queue.put(QueuedMessage(key=key, receiver=receiver_name, queued=firing.occurred, notification=message))
                (self._late_faults.discard if spec.ends else self._late_faults.add)((audience, message.id))

    def _describe_run(self, firing: Event, spec: AutomationSpec) -> Notification:
        resource_id = firing.payload["triggering_event"]["resource"]["prefect.resource.id"]
        run = self.client.read_flow_run(uuid.UUID(resource_id.rpartition(".")[2]))
        context, template = {"flow_run": run, "flow": self.client.read_flow(run.flow_id)}, spec.to_notification()
        texts = template.model_dump(include={"subject", "body", "cluster", "id"})
        return template.model_copy(update={name: render_user_template_sync(texts[name], context) for name in texts})


def _list_accepting_blocks(firing: Event, spec: AutomationSpec, events: Sequence[Event]) -> list[str]:
    """A message about a run is sent by copies of the automation, which have fired for the same event."""
    cause_id = firing.id if spec.cluster or spec.pool else firing.payload["triggering_event"]["id"]
    return [
        block.name or ""
        for event in events
        if event.event == _EXECUTED and event.payload.get("status_code", 200) < 300
        if any(related.id == f"prefect.event.{cause_id}" for related in event.related)
        for block in event.resources_in_role["block"]
    ]
