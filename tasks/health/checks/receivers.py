"""Whether a message about a fault would reach the receivers of the cluster file."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

from tasks.base.config.cluster import Cluster
from tasks.base.config.monitoring import AlertReceiver, OpsgenieSettings
from tasks.base.findings import Finding
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.base.notifications.delivery import LocalQueue
from tasks.base.output.incidents import NOTIFY_RECEIVER, QueuedMessage
from tasks.base.output.units import format_time
from tasks.base.run import current_run
from tasks.errors import InputError
from tasks.health.checks.access import needs_block
from tasks.health.model import Check, doctor_check
from tasks.health.observe import Observation
lazy from tasks.base.notifications.sending import check_receiver_secrets

#: A receiver may refuse a message for this time, as during its restart.
MAX_REFUSAL_TIME = timedelta(minutes=10)
_OPSGENIE_SUCCESSOR = "https://api.atlassian.com/jsm/ops/integration/"


def _each_receiver(observation: Observation) -> Iterator[tuple[Cluster, AlertReceiver | None, list[QueuedMessage]]]:
    cluster, messages = observation.cluster, current_run().read_waiting_messages()
    if cluster.receivers:
        with suppress(OSError):
            messages += LocalQueue(cluster).read()
    for receiver in cluster.receivers:
        yield cluster, receiver, [message for message in messages if message.receiver == receiver.name]
    if waiting := [message for message in messages if message.receiver == NOTIFY_RECEIVER]:
        yield cluster, None, waiting


def receiver_finding(cluster: Cluster, receiver: AlertReceiver | None, waiting: Sequence[QueuedMessage]) -> Finding:
    """Whether this process has the secrets of a receiver (None for ``--notify``), and that accepts its messages."""
    if receiver is None:
        removal = Command("deploy", "--notify", "none", cluster=NO_CLUSTER)
        return _judge_waiting(
            "the block of --notify", waiting, Message("correct it in Prefect's UI, or run: ", removal)
        )
    if needs_block(receiver) and not current_run().deployed:
        return Finding.skipped(f"the receiver {receiver.name} is not checked: its secret is in a block of Prefect")
    try:
        check_receiver_secrets(receiver)
    except InputError as error:
        run = current_run()
        if not run.deployed and (run.has_service or cluster.monitoring_host):  # these notify, with their own secrets
            text = Message(f"this command can't notify the receiver {receiver.name}: ", error.message)
            return Finding.warning(text, error.remedy or "correct that secret")
        text = Message(f"the receiver {receiver.name} can't be notified: ", error.message)
        return Finding.error(text, error.remedy or "correct that secret")
    remedy = Message("correct it, then run: ", Command("test-receivers", cluster=cluster))
    return _judge_waiting(f"the receiver {receiver.name}", waiting, remedy)


def _judge_waiting(name: str, waiting: Sequence[QueuedMessage], remedy: Message) -> Finding:
    for message in waiting:
        if message.refusal and datetime.now(UTC) - message.queued > MAX_REFUSAL_TIME:
            since = format_time(message.queued.timestamp())
            return Finding.error(f"{name} has accepted no message since {since}: {message.refusal}", remedy)
    return Finding.ok(f"{name} has its secrets, and no overdue message")


def _each_opsgenie(observation: Observation) -> Iterator[tuple[str, OpsgenieSettings]]:
    return ((receiver.name, receiver.opsgenie) for receiver in observation.cluster.receivers if receiver.opsgenie)


def _opsgenie_findings(name: str, settings: OpsgenieSettings) -> Iterator[Finding]:
    if (urlsplit(settings.url).hostname or "").endswith(".opsgenie.com"):
        yield Finding.warning(
            f"the receiver {name} uses Opsgenie's API, whose last day is 2027-04-05",
            f"move to Jira Service Management, then set its `url: {_OPSGENIE_SUCCESSOR}`",
        )


CHECKS = (
    Check("receivers", _each_receiver, receiver_finding),
    doctor_check("receivers/opsgenie", _each_opsgenie, _opsgenie_findings),
)
