"""Each fault opens an incident, and each notification reads only fields that its event has."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from jinja2 import StrictUndefined
from prefect.client.schemas.objects import Flow, FlowRun
from prefect.events.actions import CallWebhook, SendNotification
from prefect.server.schemas.responses import FlowRunResponse
from prefect.server.utilities.user_templates import UserTemplateEnvironment

from deployments.server.automations import build_automation_specs
from deployments.server.notifications import build_automations
from flows.check_cluster import check_cluster
from flows.continuous_backup import continuous_backup
from flows.declarations.backups import DisasterRestore
from flows.disaster_restore import plan_restore
from flows.restore_drill import restore_drill
from flows.runtime.cluster_flow import get_direct_flow
from flows.runtime.interruption import report_interruption
from flows.runtime.prefect.audiences import Audience, MessageStyle
from flows.runtime.prefect.failures import publish_run_failure
from flows.snapshot_backup import snapshot_backup
from flows.verify_snapshots import verify_snapshots
from tasks.base.config.load import load_cluster
from tasks.base.config.snapshots import SigningSettings
from tasks.base.output.events import INCIDENT_KINDS, EventName
from tasks.base.output.incidents import Notification
from tasks.data.copies import BackupComparison
from tasks.data.snapshots import Repository
from tasks.data.snapshots.format.signing import ensure_signing_key
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import CommandFailed, EtcdFlowsError
from tasks.machines.plans.model import NoLock, Outcome, RunContext
from tasks.operations.restore.events import publish_start_and_failure
from tests.support.ports import free_port
from tests.support.prefect.recording_run import RecordingRun
from tests.support.restore.restores import make_cluster, make_restore, make_state
from tests.support.snapshots.store_builder import add_stored_snapshot

pytestmark = pytest.mark.slow

#: Makes the product send an event; gets the cluster file.
EventSource = Callable[[Path], object]


@pytest.fixture
def cluster_file(tmp_path: Path) -> Path:
    """A cluster whose host refuses connections, whose store is missing, and whose signing key is not set."""
    file = tmp_path / "prod-a.yaml"
    file.write_text(
        f"name: prod-a\npki: {{state_dir: {tmp_path}/state}}\nretries: {{attempts: 1}}\n"
        f"hosts: [{{name: etcd-01, address: 127.0.0.1}}]\nssh: {{port: {free_port()}}}\n"
        f"snapshots:\n  stores: [{{name: local, directory: {tmp_path}/backups}}]\n"
        f"  signing: {{private_key: 'env:NO_KEY'}}\n"
    )
    return file


def run_flow(flow: Any) -> EventSource:
    direct_flow = get_direct_flow(flow)
    return lambda file: direct_flow.run(str(file), direct_flow.options_class.from_parameters({}))


def fail_restore(_file: Path) -> None:
    restore = make_restore(make_state("runs", "runs", "runs"))
    plan = plan_restore(restore)
    with publish_start_and_failure(restore, RunContext(restore.cluster, NoLock(plan), Outcome(plan))):
        raise CommandFailed("etcd did not stop")


def back_up_emptied_cluster(file: Path) -> None:
    """The last backup lacks the writes of another cluster, and most keys of its own. No member is asked for that."""
    cluster, now = load_cluster(str(file)).cluster, datetime.now(UTC)
    cluster = replace(cluster, snapshots=cluster.snapshots.replace(signing=SigningSettings()))
    (file.parent / "backups").mkdir()
    store = DirectoryStore("local", file.parent / "backups", cluster.name)
    key = ensure_signing_key(cluster)
    add_backup = partial(add_stored_snapshot, store, key=key, revision_min=2, revision_max=2, etcd_cluster_id="2")
    add_stored_snapshot(store, now - timedelta(hours=3), key=key)
    add_backup(now - timedelta(hours=2), keys=5000)
    manifest = add_backup(now - timedelta(hours=1), keys=1)
    BackupComparison.compare(Repository(cluster, {store.name: store}), manifest, cluster.hosts[0])


def fail_scheduled_run(_file: Path) -> None:
    run = FlowRun(flow_id=uuid4(), parameters={"cluster": "prod-a"}, auto_scheduled=True)
    publish_run_failure(run, OSError("No space left on device"))


EVENT_SOURCES: dict[str, EventSource] = {
    "restore.interrupted": lambda file: report_interruption(
        load_cluster(str(file)).cluster, DisasterRestore(), "was cancelled"
    ),
    "restore.failed": fail_restore,
    "snapshot.failed": run_flow(snapshot_backup),
    "changes.late": run_flow(continuous_backup),
    "changes.replaced": back_up_emptied_cluster,
    "keys.lost": back_up_emptied_cluster,
    "drill.failed": run_flow(restore_drill),
    "verification.failed": run_flow(verify_snapshots),
    "run.failed": fail_scheduled_run,
    "cluster.unhealthy": run_flow(check_cluster),
}


@pytest.mark.parametrize("event", INCIDENT_KINDS)
def test_each_fault_opens_an_incident_with_a_next_step(event: EventName, cluster_file: Path) -> None:
    with RecordingRun() as run, suppress(EtcdFlowsError):
        EVENT_SOURCES[event](cluster_file)
    assert run.payloads[event]["why"]
    fault = next(fault for results in run.check_results for fault in results.faults if fault.key.event == event)
    assert fault.summary
    assert fault.advice.partition("What to do: ")[2] not in ("", "None")


def build_template_context() -> dict[str, Any]:
    """What Prefect's server has for the templates when an automation is triggered."""
    fields = {
        "id": uuid4(),
        "flow_id": uuid4(),
        "name": "restore prod-a",
        "parameters": {"cluster": "prod-a"},
        "state": {"type": "CRASHED", "id": uuid4(), "message": "<!channel>"},
    }
    return {"flow_run": FlowRunResponse.model_validate(fields), "flow": Flow(name="disaster-restore", labels={})}


def list_actions(style: MessageStyle, blocks: list[UUID]) -> list[Any]:
    cluster = make_cluster()
    cluster = replace(cluster, snapshots=cluster.snapshots.replace(schedule="0 * * * *"))
    audience = Audience(
        name="a", pool="prod-a", style=style, is_critical_only=False, blocks=blocks, clusters={"prod-a": "prod-a"}
    )
    automations = build_automations(build_automation_specs({"prod-a": cluster}, "prod-a"), None, [audience])
    actions = (action for automation in automations for action in automation.actions)
    return [action for action in actions if isinstance(action, SendNotification | CallWebhook)]


def render(template: str) -> str:
    return UserTemplateEnvironment(undefined=StrictUndefined).from_string(template).render(build_template_context())


@pytest.mark.parametrize("style", ["text", "slack", "pagerduty", "opsgenie"])
def test_each_notification_reads_only_what_its_event_has(style: MessageStyle) -> None:
    critical, warning, resolve = blocks = [uuid4(), uuid4(), uuid4()]
    subjects = {block: set[str]() for block in blocks}
    for action in list_actions(style, blocks):
        subject, body = render(action.subject), render(action.body)
        assert "prod-a" in subject
        assert "prod-a" in body
        assert style != "slack" or "<!channel>" not in body
        subjects[action.block_document_id].add(subject)
    if style in ("pagerduty", "opsgenie"):
        assert not subjects[resolve], "an end from the server could overtake its start"
        assert "No etcd backup of prod-a" in subjects[critical] - subjects[warning]
        assert "An approval timed out (prod-a)" in subjects[warning] - subjects[critical]


def test_a_webhook_gets_the_same_fields_from_the_server_as_from_a_run() -> None:
    actions = list_actions("json", blocks := [uuid4(), uuid4()])
    (no_worker,) = (action for action in actions if action.block_document_id == blocks[1])
    assert no_worker.subject == "No worker of etcd-flows is running (prod-a)"
    messages = [Notification.model_validate_json(render(action.payload)) for action in actions if action != no_worker]
    assert {message.status for message in messages} == {"open"}
    assert any(message.body.startswith("prod-a: disaster-restore has crashed") for message in messages)
    assert {message.cluster for message in messages} == {"prod-a"}
