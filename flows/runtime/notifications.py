"""What runs send to receivers with or without Prefect: the end of a restore or a repair."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from flows.declarations.backups import DisasterRestore, RestoreKeys
from flows.declarations.clusters import ReplaceMember
from flows.declarations.options import FlowOptions
from flows.runtime.requester import name_requester
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message
from tasks.base.notifications.delivery import (
    LocalQueue,
    deliver_messages,
    list_notified_receivers,
    list_senders,
    queue_notification,
)
from tasks.base.output.blocks import Block, Table, map_texts
from tasks.base.output.errors import render_error
from tasks.base.output.incidents import IncidentKey, IncidentKind, News, Notification
from tasks.base.output.plain import format_plain
from tasks.base.output.progress import emit
from tasks.base.output.report import Report
from tasks.base.run import current_run
from tasks.errors import EtcdFlowsError, to_single_line
lazy from flows.runtime.prefect.message_queue import deliver_behind_shared_messages
lazy from tasks.base.notifications.sending import send_notification

#: A run that waits for approval.
APPROVAL_KIND = IncidentKind(
    "An etcd-flows run is waiting for approval", "An etcd-flows run no longer waits for approval", "critical"
)
#: The flows whose end is announced, and what a message calls them.
_ANNOUNCED_FLOWS = {
    DisasterRestore.flow.name: "A restore of an etcd cluster",
    RestoreKeys.flow.name: "A restore of keys",
    ReplaceMember.flow.name: "The replacement of an etcd member",
}


def announce_report(cluster: Cluster, options: FlowOptions, report: Report) -> None:
    """Announce what a restore or a repair has done and what was lost, if it has applied a plan."""
    _announce(cluster, options, report.render(), has_failed=bool(report.exit_code))


@contextmanager
def notify_at_end(cluster: Cluster, options: FlowOptions) -> Iterator[None]:
    """Announce the error that ends a restore or a repair. After any flow, send what waits on this machine."""
    run = current_run()
    try:
        yield
    except EtcdFlowsError as error:
        is_incident = (run.has_incidents and run.has_told_fault) or (run.deployed and not run.is_attended)
        if not is_incident:
            _announce(cluster, options, render_error(error), has_failed=True)
        raise
    finally:
        if not run.is_plan_only:
            _deliver_local_messages(cluster)


def _announce(cluster: Cluster, options: FlowOptions, blocks: Iterable[Block], *, has_failed: bool) -> None:
    run, flow = current_run(), options.flow.name
    if flow not in _ANNOUNCED_FLOWS or "members" not in run.changed:
        return
    requester = name_requester(getattr(options, "requested_by", "")) or "an unnamed user"
    reason = getattr(options, "reason", "")
    lines = [
        format_plain(map_texts(block, run.format_command_lines) for block in blocks if not isinstance(block, Table)),
        to_single_line(f"Requested by {requester}: {reason}" if reason else f"Requested by {requester}"),
        to_single_line(f"Approved by {run.approval}") if run.approval else "",
    ]
    name = _ANNOUNCED_FLOWS[flow]  # a failure stays open until a run is complete
    kind = IncidentKind(f"{name} has failed", f"{name} is complete", "critical" if has_failed else "info")
    text = "\n".join(map(str, filter(None, lines)))
    news = News(cluster.name, IncidentKey("notice", flow), kind, text, is_end=not has_failed, is_announcement=True)
    run.report_news(news)
    if not run.deployed:  # a command can't rely on Prefect, which may depend on the cluster that it restores
        _queue_locally(cluster, news.to_notification())


def _queue_locally(cluster: Cluster, notification: Notification) -> None:
    try:
        queue_notification(LocalQueue(cluster), cluster, notification)
    except OSError, EtcdFlowsError:  # a full or read-only disk leaves one attempt
        for receiver in list_notified_receivers(cluster):
            try:
                send_notification(receiver, notification)
            except EtcdFlowsError as error:
                emit("warning", Message(f"the receiver {receiver.name} was not notified: ", error.message))


def _deliver_local_messages(cluster: Cluster) -> None:
    queue = LocalQueue(cluster)
    with suppress(OSError, EtcdFlowsError):  # flows also work without a state directory
        waiting = deliver_behind_shared_messages(cluster) if current_run().has_service and queue.read() else []
        for message in (*waiting, *deliver_messages(queue, list_senders(cluster))):
            if message.refusal:
                text = f"the receiver {message.receiver} has not accepted a message: {message.refusal}"
                emit("warning", f"{text}; the service or the next run on this machine sends it again")
