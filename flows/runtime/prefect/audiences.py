"""The receivers as Prefect's server knows them, from `deploy` or `serve`: with their secrets, in blocks.

The server needs them for the faults during which no code of ours runs. Runs need them for the block of ``--notify``,
and if they have no valid cluster file, or lack a secret. They are noted in the descriptions of our automations, since
a variable is too small for the clusters of one.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count
from typing import Any, Literal
from urllib.parse import quote
from uuid import UUID

from prefect.blocks.core import Block
from prefect.client.orchestration import SyncPrefectClient
from prefect.events.schemas.automations import Automation, AutomationCore
from pydantic import BaseModel, ValidationError

from tasks.base.notifications.sending import ContentRefused, NotAccepted, Request, format_slack_text, post_request
from tasks.base.output.incidents import NOTIFY_RECEIVER, Notification

#: Prefix of the names of our automations; others are never changed.
AUTOMATION_PREFIX = "etcd-flows: "
#: In the first line of a description, an audience follows this, as JSON.
AUDIENCE_MARK = " for "
_PAGE_SIZE = 200

#: How a receiver takes messages. With `pagerduty` and `opsgenie`, the subject identifies an incident. With `opening`,
#: each message opens one, so it gets no ends.
MessageStyle = Literal["text", "json", "slack", "pagerduty", "opsgenie", "opening"]


class Audience(BaseModel):
    """A receiver in Prefect, or the block of ``--notify``.

    Attributes:
        name: Name of its block.
        receiver: Its name in the cluster files; empty if an earlier release has registered it.
        blocks: Its one block; or a pager's three: for a critical fault, for another one, and for an end. A
            webhook's second one is for the server's message about a missing worker.
        clusters: The names of its clusters, by those of their files.
        footer: Added to each text.
    """

    name: str
    receiver: str = ""
    pool: str = ""
    style: MessageStyle
    is_critical_only: bool = False
    blocks: list[UUID]
    clusters: dict[str, str] = {}
    footer: str = ""

    def wants(self, message: Notification) -> bool:
        """Whether it gets such a message about one of its clusters."""
        is_urgent_enough = message.severity == "critical" or not self.is_critical_only
        return (message.is_announcement or is_urgent_enough) and (self.style, message.status) != ("opening", "resolved")

    def find_queue(self, file: str) -> str:
        """Return the name of the queue for its messages about a cluster file; empty if it gets none."""
        if self.receiver == NOTIFY_RECEIVER:
            return NOTIFY_RECEIVER
        return self.clusters.get(file, "") if self.receiver else ""

    def list_queues(self) -> list[str]:
        """Return the names of all queues that may have messages for it."""
        return [NOTIFY_RECEIVER] if self.receiver == NOTIFY_RECEIVER else [*self.clusters.values()]

    def adapt(self, message: Notification, title: str) -> Notification:
        """Return its form of a message. For ``--notify``, the subject does not say what it is about."""
        subject = title if self.receiver == NOTIFY_RECEIVER else message.subject
        return message.model_copy(update={"subject": subject, "body": message.body + self.footer})

    def choose_block(self, message: Notification) -> UUID:
        """Return the block that sends a message."""
        if self.style not in ("pagerduty", "opsgenie") or len(self.blocks) == 1:
            return self.blocks[0]
        return self.blocks[-1 if message.status == "resolved" else 0 if message.severity == "critical" else -2]


def read_automations(client: SyncPrefectClient) -> Iterator[Automation]:
    """Yield ours."""
    for offset in count(step=_PAGE_SIZE):
        page = client.read_automations(limit=_PAGE_SIZE, offset=offset)
        yield from (automation for automation in page if automation.name.startswith(AUTOMATION_PREFIX))
        if len(page) < _PAGE_SIZE:
            return


def list_audiences(automations: Iterable[AutomationCore]) -> list[Audience]:
    """Return those that these automations have noted."""
    audiences = []
    for automation in automations:
        note = automation.description.partition("\n")[0].partition(AUDIENCE_MARK)[2]
        with suppress(ValidationError):  # it has none, or was edited in the UI
            audiences.append(Audience.model_validate_json(note))
    return audiences


def send_through_block(audience: Audience, message: Notification) -> None:
    """Make one attempt, in the format in which the server would.

    Raises:
        NotAccepted: The receiver has not accepted the message, or its block can't be used.
    """
    is_pager = audience.style in ("pagerduty", "opsgenie")
    if is_pager and message.is_announcement and message.status == "resolved":  # a pager shows no end without a start
        send_through_block(audience, message.model_copy(update={"status": "open"}))
    subject = message.id if is_pager else message.subject
    if audience.style == "opsgenie" and message.status == "resolved":  # it is a part of the URL
        subject = quote(subject, safe="")
    try:
        block: Any = Block.load_from_ref(audience.choose_block(message))
        if audience.style == "json":
            post_request(Request(block.url.get_secret_value(), message.to_json(), block.headers.get_secret_value()))
            return
        with block.raise_on_failure():
            block.notify(
                body=format_slack_text(message) if audience.style == "slack" else message.body, subject=subject
            )
    except NotAccepted:
        raise
    except Exception as error:  # noqa: BLE001 - each type of block has its own errors, and their texts may have the URL
        # Nor do they all say why. The blocks of receivers try for seconds, in which an outage may end.
        refusal = ContentRefused if audience.receiver == NOTIFY_RECEIVER else NotAccepted
        raise refusal(f"its block in Prefect has failed ({type(error).__name__})") from None
