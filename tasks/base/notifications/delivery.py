"""Whether a message was sent: it waits in a queue until its receiver has accepted it (design.md#notifications).

Each receiver gets its messages in order, and waits for no other receiver. A process that is killed between the
receiver's answer and the removal leaves a message that is sent twice; none is lost.
"""

import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import copy_context
from datetime import UTC, datetime, timedelta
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
lazy from tasks.base.notifications.sending import ContentRefused, send_notification

#: Seconds between two attempts of a run that waits for a receiver.
RETRY_SECONDS = 5.0
#: A message for a receiver that the cluster file no longer names is removed at this age. The file may be outdated.
_ORPHAN_AGE = timedelta(days=7)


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


def list_addressees(cluster: Cluster, notification: Notification) -> list[AlertReceiver]:
    """Return the receivers whose severity a message has; for an announcement, all."""
    rank = get_args(Severity).index
    return [
        receiver
        for receiver in list_notified_receivers(cluster)
        if notification.is_announcement or rank(notification.severity) >= rank(receiver.severity)
    ]


def queue_notification(queue: MessageQueue, cluster: Cluster, notification: Notification) -> None:
    """Queue a message for each of its receivers."""
    for receiver in list_addressees(cluster, notification):
        key, now = uuid.uuid4().hex, datetime.now(UTC)
        queue.put(QueuedMessage(key=key, receiver=receiver.name, queued=now, notification=notification))


def deliver_messages(queue: MessageQueue, cluster: Cluster, patience_seconds: float = 0) -> list[QueuedMessage]:
    """Send the waiting messages, to all receivers in parallel, and return those that still wait.

    Args:
        patience_seconds: Try again for as long as a receiver has a message that is younger than this.
    """
    messages, receivers = queue.read(), {receiver.name: receiver for receiver in list_notified_receivers(cluster)}
    for message in messages:
        if message.receiver not in receivers and datetime.now(UTC) - message.queued > _ORPHAN_AGE:
            queue.remove(message)
    names = receivers.keys() & {message.receiver for message in messages}
    with ThreadPoolExecutor(len(names) or 1, "delivery") as pool:
        results = [
            pool.submit(copy_context().run, _deliver_to, queue, receivers[name], patience_seconds) for name in names
        ]
    return [message for result in results for message in result.result()]


def _deliver_to(queue: MessageQueue, receiver: AlertReceiver, patience_seconds: float) -> list[QueuedMessage]:
    for _ in poll_for(patience_seconds, interval=RETRY_SECONDS):
        while _send_oldest(queue, receiver):
            pass
        waiting = _read_waiting(queue, receiver)
        if not waiting or (datetime.now(UTC) - waiting[-1].queued).total_seconds() > patience_seconds:
            break
    return waiting


def _send_oldest(queue: MessageQueue, receiver: AlertReceiver) -> bool:
    """Return whether a message was accepted."""
    with queue.lock(receiver.name) as is_locked:
        waiting = _read_waiting(queue, receiver) if is_locked else []
        if not waiting:
            return False
        message = waiting[0]
        try:
            _send_message(receiver, message)
        except EtcdFlowsError as error:
            refusal = str(error.message)[:200]
            # A process that was frozen may have lost its lock, and must not bring back what another has sent.
            if refusal != message.refusal and message in _read_waiting(queue, receiver):
                queue.put(message.model_copy(update={"refusal": refusal}))
            return False
        queue.remove(message)
        return True


def _send_message(receiver: AlertReceiver, message: QueuedMessage) -> None:
    """A text that is refused twice is left out: it would hold up all later messages forever."""
    try:
        send_notification(receiver, message.notification)
    except ContentRefused as error:
        if str(error.message) != message.refusal:
            raise
        body = f"This receiver has refused the text of this message ({message.refusal}). The run's log has the details."
        send_notification(receiver, message.notification.model_copy(update={"body": body}))


def _read_waiting(queue: MessageQueue, receiver: AlertReceiver) -> list[QueuedMessage]:
    return [message for message in queue.read() if message.receiver == receiver.name]
