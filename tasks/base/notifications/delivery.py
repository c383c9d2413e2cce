"""Whether a message was sent: it waits in a queue until its receiver has accepted it (design.md#notifications).

Each receiver gets its messages in order, and waits for no other receiver. A process that is killed between the
receiver's answer and the removal leaves a message that is sent twice; none is lost. While Prefect's server is down,
a command's result can overtake a message that waits there.
"""

import uuid
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Protocol, get_args

from pydantic import ValidationError

from tasks.base.config.cluster import Cluster
from tasks.base.config.monitoring import AlertReceiver
from tasks.base.local.durable import remove_durably
from tasks.base.local.file_locks import try_lock
from tasks.base.local.no_links import open_regular_file
from tasks.base.local.state_dir import make_private_dir, write_file_atomically
from tasks.base.output.incidents import Notification, QueuedMessage, Severity
from tasks.base.polling import poll_for
from tasks.errors import EtcdFlowsError
lazy from tasks.base.notifications.sending import ContentRefused, NotAnswered, send_notification

#: Seconds between two attempts of a run that waits for a receiver.
RETRY_SECONDS = 5.0
#: A message for a receiver that the cluster file no longer names is removed at this age. The file may be outdated.
_ORPHAN_AGE = timedelta(days=7)
#: A receiver that does not answer may get a message with each attempt, so the pauses grow with its age, up to this.
_MAX_PAUSE = timedelta(hours=1)

#: Makes one attempt, and raises an :class:`EtcdFlowsError` unless the receiver has accepted the message.
type Sender = Callable[[Notification], None]


class MessageQueue(Protocol):
    """Where the messages of one cluster wait."""

    def read(self) -> list[QueuedMessage]:
        """Return all, the oldest first."""

    def put(self, message: QueuedMessage) -> None:
        """Add a message, or replace the one with its key."""

    def remove(self, message: QueuedMessage) -> None:
        """Remove a message, if it is still there."""

    def lock(self, receiver_name: str) -> AbstractContextManager[bool]:
        """Become the only one who sends to a receiver, for one message; the block gets False if another process is."""


class LocalQueue:
    """The queue of runs without Prefect, in the state directory. Its methods raise OSError or PkiError."""

    def __init__(self, cluster: Cluster) -> None:
        self._directory = cluster.pki.state_dir / "clusters" / cluster.name / "messages"

    def read(self) -> list[QueuedMessage]:
        """Return all, the oldest first."""
        messages = []
        for path in self._directory.glob("*.json"):
            with suppress(FileNotFoundError, ValidationError), open_regular_file(path) as file:
                messages.append(QueuedMessage.model_validate_json(file.read()))
        return sorted(messages, key=lambda message: message.queued)

    def put(self, message: QueuedMessage) -> None:
        """Write a message to the disk."""
        make_private_dir(self._directory)
        write_file_atomically(self._get_path(message), message.model_dump_json().encode(), 0o600)

    def remove(self, message: QueuedMessage) -> None:
        """Remove its file."""
        remove_durably(self._get_path(message))

    @contextmanager
    def lock(self, receiver_name: str) -> Iterator[bool]:
        """Lock a file; the kernel releases that if the process is killed."""
        with open_regular_file(self._directory / f"{receiver_name}.lock", create_mode=0o600) as file:
            yield try_lock(file)

    def _get_path(self, message: QueuedMessage) -> Path:
        return self._directory / f"{uuid.UUID(message.key).hex}.json"  # root may read a file of the service's user


def list_notified_receivers(cluster: Cluster) -> list[AlertReceiver]:
    """Return the receivers that get messages: all except heartbeat services."""
    return [receiver for receiver in cluster.receivers if not receiver.heartbeat]


def list_senders(cluster: Cluster) -> dict[str, Sender]:
    """Return those for the receivers of a cluster file, by their names."""
    return {receiver.name: partial(send_notification, receiver) for receiver in list_notified_receivers(cluster)}


def queue_notification(queue: MessageQueue, cluster: Cluster, notification: Notification) -> None:
    """Queue a message for the receivers whose severity it has; an announcement, for all."""
    rank = get_args(Severity).index
    for receiver in list_notified_receivers(cluster):
        if notification.is_announcement or rank(notification.severity) >= rank(receiver.severity):
            queue.put(address_message(receiver.name, notification))


def address_message(receiver_name: str, notification: Notification) -> QueuedMessage:
    """Return a new entry for a queue."""
    key, now = uuid.uuid4().hex, datetime.now(UTC)
    return QueuedMessage(key=key, receiver=receiver_name, queued=now, notification=notification)


def deliver_messages(
    queue: MessageQueue, senders: Mapping[str, Sender], patience_seconds: float = 0
) -> list[QueuedMessage]:
    """Send the waiting messages, to all receivers in parallel, and return those that still wait.

    Args:
        senders: By the names of the receivers.
        patience_seconds: Try again for as long as a receiver has a message that is younger than this.
    """
    messages = queue.read()
    for message in messages:
        if message.receiver not in senders and datetime.now(UTC) - message.queued > _ORPHAN_AGE:
            queue.remove(message)
    names = senders.keys() & {message.receiver for message in messages}
    with ThreadPoolExecutor(len(names) or 1, "delivery") as pool:
        results = [
            pool.submit(copy_context().run, _deliver_to, queue, name, senders[name], patience_seconds) for name in names
        ]
    return [message for result in results for message in result.result()]


def _deliver_to(queue: MessageQueue, receiver_name: str, send: Sender, patience_seconds: float) -> list[QueuedMessage]:
    for _ in poll_for(patience_seconds, interval=RETRY_SECONDS):
        while _send_oldest(queue, receiver_name, send):
            pass
        waiting = _read_waiting(queue, receiver_name)
        if not waiting or (datetime.now(UTC) - waiting[-1].queued).total_seconds() > patience_seconds:
            break
    return waiting


def _send_oldest(queue: MessageQueue, receiver_name: str, send: Sender) -> bool:
    """Return whether a message was accepted."""
    with queue.lock(receiver_name) as is_locked:
        waiting, now = _read_waiting(queue, receiver_name) if is_locked else [], datetime.now(UTC)
        if not waiting or now < (waiting[0].paused_until or now):
            return False
        message = waiting[0]
        try:
            _send_message(send, message)
        except EtcdFlowsError as error:
            failed = message.model_copy(update={"refusal": str(error.message)[:200]})
            if isinstance(error, NotAnswered):
                pause = min((now - message.queued) / 4, _MAX_PAUSE)
                failed = failed.model_copy(update={"paused_until": datetime.now(UTC) + pause})
            # A process that was frozen may have lost its lock, and must not bring back what another has sent.
            if failed != message and message in _read_waiting(queue, receiver_name):
                queue.put(failed)
            return False
        queue.remove(message)
        return True


def _send_message(send: Sender, message: QueuedMessage) -> None:
    """A text that is refused twice is left out: it would hold up all later messages forever."""
    try:
        send(message.notification)
    except ContentRefused as error:
        if str(error.message) != message.refusal:
            raise
        body = f"This receiver has refused the text of this message ({message.refusal}). The run's log has the details."
        send(message.notification.model_copy(update={"body": body}))


def _read_waiting(queue: MessageQueue, receiver_name: str) -> list[QueuedMessage]:
    return [message for message in queue.read() if message.receiver == receiver_name]
