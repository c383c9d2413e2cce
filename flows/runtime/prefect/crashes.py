"""The end of a series of crashes. Prefect's server reports the first crash, since no code of ours runs then."""

from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Any

from prefect.client.orchestration import SyncPrefectClient
from prefect.client.schemas.filters import FlowRunFilter
from prefect.client.schemas.objects import FlowRun
from prefect.client.schemas.sorting import FlowRunSort
from prefect.events.schemas.automations import AutomationCore

from flows.declarations.backups import ContinuousBackup, SnapshotBackup
from flows.declarations.clusters import CheckCluster
from flows.runtime.prefect.audiences import read_automations
from flows.runtime.prefect.incidents import publish_news
from flows.runtime.prefect.server_messages import SERVER_ATTEMPT_TIME, queue_server_messages
from tasks.base.output.incidents import REMINDER_INTERVAL, IncidentKey, IncidentKind, News
from tasks.base.polling import poll_for
from tasks.base.run import current_run

CRASH_KIND = IncidentKind("A run of etcd-flows crashed", "A run of etcd-flows works again")
#: Start of the message of a run whose worker was lost.
LOST_WORKER_MESSAGE = "no heartbeat for"
#: Matches the message of a run that got SIGTERM, as when its worker is stopped: "... a termination signal." from
#: Prefect's engine, or "... a SIGTERM signal. ..." from the worker, during its start. A trigger can negate only
#: one pattern.
STOPPED_MESSAGE_PATTERN = "*[tT][eE][rR][mM]* signal.*"
#: The automation that reports only the first of a series of crashes, and the flows that it is for.
REPEATED_CRASH_AUTOMATION = "etcd-flows: check or backup crashed"
FREQUENT_FLOWS = [options.flow.name for options in (CheckCluster, SnapshotBackup, ContinuousBackup)]


def publish_end_of_crashes(client: SyncPrefectClient, run: FlowRun, flow_name: str) -> None:
    """Report that a run works, if the previous one of its flow and cluster has crashed; and report the next crash."""
    cluster = str(run.parameters["cluster"])
    if flow_name not in FREQUENT_FLOWS or not _was_crash_reported(client, run, flow_name):
        return
    for _ in poll_for(2 * SERVER_ATTEMPT_TIME.total_seconds(), interval=2):
        if queue_server_messages(client):  # the start comes first
            break
    text = f"{cluster}: resolved. {flow_name} runs again."
    news = News(cluster, IncidentKey("crash", flow_name), CRASH_KIND, text, is_end=True)
    publish_news(client, "incident.resolved", news, current_run().cluster)
    # Prefect forgets that an automation has fired when that is saved.
    for automation in read_automations(client):
        if automation.name.startswith(REPEATED_CRASH_AUTOMATION):
            fields = automation.model_dump(include={"name", "description", "enabled", "trigger", "actions"})
            client.update_automation(automation.id, AutomationCore.model_validate(fields))


def _was_crash_reported(client: SyncPrefectClient, run: FlowRun, flow_name: str) -> bool:
    """Whether the run that has ended last has crashed; not counting those that were skipped, stopped or lost."""
    conditions: dict[str, Any] = {
        "deployment_id": {"any_": [run.deployment_id]},
        "expected_start_time": {"after_": datetime.now(UTC) - 2 * REMINDER_INTERVAL},
        "state": {"type": {"any_": ["COMPLETED", "FAILED", "CRASHED"]}, "name": {"not_any_": ["Skipped"]}},
    }
    runs = client.read_flow_runs(
        flow_run_filter=FlowRunFilter.model_validate(conditions), sort=FlowRunSort.EXPECTED_START_TIME_DESC
    )
    for other in runs:
        message = (other.state and other.state.message) or ""
        is_untold = message.startswith(LOST_WORKER_MESSAGE) or fnmatchcase(message, STOPPED_MESSAGE_PATTERN)
        if other.parameters["cluster"] == run.parameters["cluster"] and other.state and not is_untold:
            # Not by its start time: a run that crashes before it starts gets one, too.
            is_replaced = flow_name == ContinuousBackup.flow.name and other.run_count > 0
            return other.state.is_crashed() and not is_replaced
    return False
