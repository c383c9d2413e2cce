"""``etcd-flows test-receivers``: send a test message to each receiver of a cluster file. Needs no Prefect server."""

from collections.abc import Iterator

import click

from deployments.cli.cluster_files import load_cluster_with_secrets
from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.output import print_report
from tasks.base.config.cluster import Cluster
from tasks.base.config.monitoring import AlertReceiver
from tasks.base.messages import Command, Message
from tasks.base.notifications.delivery import list_notified_receivers
from tasks.base.notifications.sending import NotAccepted, send_notification
from tasks.base.output.blocks import Block, Headline
from tasks.base.output.errors import ErrorDetails
from tasks.base.output.incidents import Notification
from tasks.base.output.report import Report
from tasks.errors import EtcdFlowsError, InputError


class ReceiverTestReport(Report):
    """Output of ``test-receivers``."""

    cluster: str
    accepted: list[str]
    """Names of the receivers that have accepted the message."""
    errors: list[ErrorDetails]
    """Why the others have not."""

    @property
    def exit_code(self) -> int:
        """1 if a receiver has not accepted the message."""
        return 1 if self.errors else 0

    def render(self) -> Iterator[Block]:
        """Yield who has accepted the message."""
        if self.accepted:
            yield Headline(f"{self.cluster}: a test message was sent to {', '.join(self.accepted)}")


def send_test_message(cluster: Cluster, receiver: AlertReceiver) -> None:
    """Send a message once, as a run would.

    Raises:
        EtcdFlowsError: A secret can't be read, or the receiver has not accepted the message.
    """
    subject = f"Test message from etcd-flows ({cluster.name})"
    notification = Notification(
        subject=subject,
        body=f"{cluster.name}: this is a test of the receiver {receiver.name}. There is nothing to do.",
        cluster=cluster.name,
        severity="critical",
        status="resolved",
        id=subject,
        is_announcement=True,
    )
    try:
        send_notification(receiver, notification)
    except NotAccepted as error:
        raise EtcdFlowsError(
            Message(f"the receiver {receiver.name} did not accept the test message: ", error.message),
            state="it would get no message about a fault either",
            remedy=Message("correct it in the cluster file, then run: ", Command("test-receivers", cluster=cluster)),
        ) from None


@click.command("test-receivers", cls=CommandWithProgress, examples=("prod-a",))
@cluster_argument
@json_option
def run_test_receivers(cluster_name: str, *, as_json: bool) -> int:
    """Send a test message to each receiver.

    The message is sent from this machine. In PagerDuty and Opsgenie, it opens an incident, which is closed immediately.
    """
    cluster = load_cluster_with_secrets(cluster_name)
    receivers = list_notified_receivers(cluster)
    if not receivers:
        raise InputError(
            f"{cluster.name} has no receiver for messages",
            remedy="add `receivers: [{name: oncall, webhook: {url: 'https://alerts.example.com/'}}]` to its file",
        )
    accepted, errors = list[str](), list[EtcdFlowsError]()
    for receiver in receivers:
        try:
            send_test_message(cluster, receiver)
            accepted.append(receiver.name)
        except EtcdFlowsError as error:
            errors.append(error)
    details = [ErrorDetails.from_error(error) for error in errors]
    report = ReceiverTestReport(cluster=cluster.name, accepted=accepted, errors=details)
    return print_report(report, as_json=as_json, errors=errors)
