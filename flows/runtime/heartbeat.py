"""The heartbeat: a call to an external service, which notices when the checks, the backups or the messages stop."""

from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Wording
from tasks.base.output.incidents import Notification
from tasks.base.output.progress import emit
from tasks.base.run import current_run
from tasks.errors import EtcdFlowsError
from tasks.operations.monitoring.flow_metrics import heartbeat_metrics
from tasks.operations.monitoring.publishing import publish_metrics
lazy from tasks.base.notifications.sending import send_notification


def call_heartbeats(cluster: Cluster, obstacle: Wording) -> None:
    """At the end of a check, call the heartbeat services, unless backups fail or messages can't be delivered.

    With a monitoring host, Alertmanager makes the calls, for as long as the check's metrics allow it.

    Args:
        obstacle: Why the check withholds the call; empty if it does not.
    """
    heartbeats = [receiver for receiver in cluster.receivers if receiver.heartbeat]
    if not heartbeats:
        return
    if not obstacle and current_run().has_open_incident("snapshot.failed"):
        obstacle = "the last backup has failed"
    if not obstacle and not current_run().wait_for_delivery():  # the check `receivers` judges those that refuse
        obstacle = "Prefect has not accepted the results of this check"
    if obstacle:
        emit("warning", Message("the heartbeat is not called: ", obstacle))
    if cluster.monitoring_host:  # if both called it, each would hide that the other has stopped
        publish_metrics(cluster, heartbeat_metrics(datetime.now(UTC), is_withheld=bool(obstacle)), read_stores=False)
    if obstacle or cluster.monitoring_host:
        return
    body = f"{cluster.name} is being checked and backed up, and its messages are delivered."
    name = f"Heartbeat of etcd-flows ({cluster.name})"
    heartbeat = Notification(subject=name, body=body, cluster=cluster.name, severity="info", status="resolved", id=name)
    for receiver in heartbeats:
        try:
            send_notification(receiver, heartbeat)
        except EtcdFlowsError as error:
            emit("warning", Message(f"the heartbeat {receiver.name} could not be called: ", error.message))
