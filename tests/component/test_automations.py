"""When the automations send their messages, on a real server, with shortened times."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
import pytest
from prefect.events import Event

from flows.declarations.backups import ContinuousBackup
from flows.declarations.deployments import NOT_APPROVED_PREFIX
from flows.declarations.options import DEPLOYMENT_TAG
from flows.runtime.prefect.suspend import AWAITING_APPROVAL_STATE
from tasks.base.output.events import INCIDENT_KINDS
from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI
from tests.support.prefect.server import PrefectServer
from tests.support.prefect.webhooks import SAVE_BLOCK, Webhook

# Extended: it mostly waits, and a loaded machine would change what it measures.
pytestmark = [pytest.mark.component, pytest.mark.extended]

BACKUP_SECONDS, SILENCE_SECONDS = 30, 30
REGISTER = f"""
from datetime import timedelta
from prefect.client.orchestration import get_client
from deployments.server import automations
from deployments.server.notifications import register_automations
specs, silence = (), timedelta(seconds={SILENCE_SECONDS})
for name in ("once", "never"):
    specs += automations.missed_backup_automations(name, timedelta(seconds={BACKUP_SECONDS}), name)
specs += (*automations.crash_automations(silence), *automations.recorder_automations(silence))
specs += (*automations.APPROVAL_AUTOMATIONS, *automations.missing_worker_automations("lambda", timedelta(seconds=10)))
with get_client(sync_client=True) as client:
    register_automations(client, specs, "custom-webhook/on-call")
"""
#: Arguments: cluster, cause, and names of events; with a minus, their checks pass. The cause is the message's text.
SEND = """
import sys
from contextlib import closing
from flows.runtime.prefect.run import PrefectRun
from tasks.base.output.events import INCIDENT_KINDS, publish_event, publish_fault, publish_passed
cluster, cause, *events = sys.argv[1:]
with PrefectRun() as run, closing(run):
    for event in events:
        if event in INCIDENT_KINDS:
            publish_fault(event, cluster, cause, "repair it", cause=cause)
        elif event.startswith("-"):
            publish_passed(cluster, (event[1:],))
        else:
            publish_event(event, cluster, {})
        assert run.wait_for_delivery()  # at its end, a command would wait only ten seconds for all of them
"""
#: What the watcher does in each round.
PASS_ON = """
from flows.runtime.prefect.message_queue import deliver_shared_messages, open_own_client
from flows.runtime.prefect.server_messages import queue_server_messages
with open_own_client() as client:
    queue_server_messages(client)
deliver_shared_messages("--notify")
"""
#: Arguments: the id of a run that works, and the name of its flow.
END_CRASHES = """
import sys
from prefect.client.orchestration import get_client
from flows.runtime.prefect.crashes import publish_end_of_crashes
from flows.runtime.prefect.message_queue import deliver_shared_messages
with get_client(sync_client=True) as client:
    publish_end_of_crashes(client, client.read_flow_run(sys.argv[1]), sys.argv[2])
deliver_shared_messages("--notify")
"""
USE_QUEUE = """
from datetime import UTC, datetime, timedelta
from flows.runtime.prefect import message_queue
from tasks.base.output.incidents import Notification, QueuedMessage
body = "the fault " + "ü" * 9000 + " the next step"
message = Notification(subject="s", body=body, cluster="mu", severity="info", status="open", id="i")
with message_queue.open_own_client() as client:
    queue = message_queue.SharedQueue(client, "mu")
    for age, key in enumerate("bca"):  # each worker's clock is further behind
        queue.put(QueuedMessage(key=key, receiver="r", queued=datetime.now(UTC) - timedelta(age), notification=message))
    queue.put(queue.read()[0].model_copy(update={"refusal": "x" * 200}))
    assert [item.key for item in queue.read()] == [*"bca"]
    kept = queue.read()[0].notification.body
    assert kept.startswith("the fault") and kept.endswith("the next step")
    with queue.lock("r") as first, queue.lock("r") as second, queue.lock("other") as other:
        message_queue._LOCK_LEASE = timedelta(0)
        with queue.lock("r") as after_lease:
            assert (first, second, other, after_lease) == (True, False, True, True)
"""


@dataclass
class OnCall:
    """A server with our automations, and the person whom it notifies."""

    server: PrefectServer
    webhook: Webhook

    @property
    def environ(self) -> dict[str, str]:
        return {**os.environ, "PREFECT_HOME": str(self.server.home / "client"), "PREFECT_API_URL": self.server.url}

    def python(self, script: str, *words: str) -> None:
        subprocess.run([sys.executable, "-c", script, *words], env=self.environ, check=True, timeout=120)

    def post(self, path: str, **body: Any) -> Any:
        return httpx.post(f"{self.server.url}{path}", json=body, timeout=60).raise_for_status().json()

    def deploy(self, flow: str, cluster: str) -> str:
        """Create a deployment that no worker serves, and return its id."""
        fields = {"name": cluster, "tags": [DEPLOYMENT_TAG, "auto-scheduled"], "parameters": {"cluster": cluster}}
        return str(self.post("/deployments/", flow_id=self.post("/flows/", name=flow)["id"], **fields)["id"])

    def start_run(self, deployment_id: str, *states: dict[str, Any], name: str = "a run") -> str:
        """Create a run, give it these states as a worker would, and return its id."""
        run = self.post(
            f"/deployments/{deployment_id}/create_flow_run", name=name, labels={"prefect.worker.name": "w1"}
        )
        for state in states:
            self.post(f"/flow_runs/{run['id']}/set_state", state=state, force=True)
        return str(run["id"])

    def list_runs(self, deployment_id: str) -> list[dict[str, Any]]:
        """Oldest first."""
        runs = self.post("/flow_runs/filter", deployments={"id": {"any_": [deployment_id]}})
        return sorted(runs, key=lambda run: run["created"])

    def list_messages(self, text: str) -> list[dict[str, str]]:
        return [message for message in self.webhook.bodies if text in message["body"]]

    def wait_for(self, text: str, count: int) -> None:
        """Wait for that many messages with the text; there must be no more."""
        wait_until(f"{count} messages have {text!r}", lambda: len(self.list_messages(text)) >= count, 120)
        assert len(self.list_messages(text)) == count

    def wait_for_end(self, text: str) -> None:
        """Wait for one message that the server leaves to our code."""

        def has_arrived() -> bool:
            self.python(PASS_ON)
            return bool(self.list_messages(text))

        wait_until(f"a message has {text!r}", has_arrived, 180)
        assert len(self.list_messages(text)) == 1


@contextmanager
def takes(seconds: float) -> Iterator[None]:
    """Assert how long the block waits. The server evaluates its triggers every five seconds."""
    began = time.monotonic()
    yield
    assert seconds - 6 < time.monotonic() - began < seconds + 15


@pytest.fixture(scope="module")
def on_call(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OnCall]:
    server, webhook = PrefectServer(tmp_path_factory.mktemp("prefect")), Webhook()
    try:
        server.wait_ready()
        on_call = OnCall(server, webhook)
        on_call.python(SAVE_BLOCK + REGISTER, webhook.url)
        yield on_call
    finally:
        webhook.server.shutdown()
        server.stop()


def test_a_missed_backup_is_told_one_period_after_the_last_one_also_if_there_was_none(on_call: OnCall) -> None:
    on_call.python(SEND, "once", "", "snapshot.completed")
    with takes(BACKUP_SECONDS):
        on_call.wait_for("once has had no complete backup", 1)
    with takes(2 * BACKUP_SECONDS):
        on_call.wait_for("once has had no complete backup", 2)
    assert on_call.list_messages("never has had no complete backup")
    on_call.wait_for("once: resolved", 0)
    on_call.python(SEND, "once", "", "snapshot.completed", "snapshot.completed")
    on_call.wait_for_end("once: resolved")


def test_each_fault_and_its_end_are_told_once_and_again_if_it_returns(on_call: OnCall) -> None:
    faults, ends, count = [*INCIDENT_KINDS], [f"-{event}" for event in INCIDENT_KINDS], len(INCIDENT_KINDS)
    on_call.python(SEND, "alpha", "disk", *faults, *faults)
    on_call.python(SEND, "alpha", "network", *faults, *ends, *ends, *faults)
    on_call.wait_for("alpha: network\nWhat to do: repair it", 2 * count)
    on_call.wait_for("alpha: resolved after", count)
    on_call.wait_for("alpha: disk\n", count)


def test_each_crash_of_a_restore_is_told_but_of_a_check_only_the_first_and_the_end(on_call: OnCall) -> None:
    crashed = {"type": "CRASHED", "message": "killed"}
    for flow in ("disaster-restore", "check-cluster"):
        deployment_id = on_call.deploy(flow, "gamma")
        for _ in range(2):
            on_call.start_run(deployment_id, crashed)
    on_call.wait_for("gamma: disaster-restore has crashed on worker w1: killed", 2)
    on_call.wait_for("gamma: check-cluster has crashed on worker w1: killed", 1)

    on_call.python(END_CRASHES, on_call.start_run(deployment_id, {"type": "RUNNING"}), "check-cluster")
    on_call.wait_for("gamma: resolved. check-cluster runs again", 1)
    on_call.start_run(deployment_id, crashed)
    on_call.wait_for("gamma: check-cluster has crashed on worker w1: killed", 2)


def test_the_shared_queue_keeps_the_order_and_long_messages_and_has_one_sender(on_call: OnCall) -> None:
    on_call.python(USE_QUEUE)


def test_a_crash_that_heals_is_not_told(on_call: OnCall) -> None:
    deployment_id = on_call.deploy("continuous-backup", "iota")
    name = ContinuousBackup.flow.run_name.format(cluster="iota")
    run = on_call.post(f"/deployments/{deployment_id}/create_flow_run", name=name)
    on_call.post(f"/flow_runs/{run['id']}/set_state", state={"type": "CRASHED"}, force=True)
    lost_id = on_call.start_run(deployment_id, {"type": "PENDING"})
    wait_until("it is lost", lambda: on_call.list_runs(deployment_id)[-1]["state_name"] == "Lost", 120)
    on_call.start_run(deployment_id, {"type": "CRASHED", "message": "it can't start"})
    on_call.wait_for("iota: continuous-backup has crashed", 1)
    assert on_call.list_messages("it can't start")
    assert not on_call.list_messages(lost_id)


def test_a_work_pool_without_a_worker_is_told_unless_one_is_back_soon(on_call: OnCall) -> None:
    def send(*states: str) -> None:
        resource = {"prefect.resource.id": "prefect.work-pool.1", "prefect.resource.name": "lambda"}
        for state in states:
            event = Event.model_validate({"event": f"prefect.work-pool.{state}", "resource": resource})
            httpx.post(f"{on_call.server.url}/events", json=[event.model_dump(mode="json")]).raise_for_status()

    send("not-ready", "ready")
    time.sleep(20)
    assert not on_call.list_messages("lambda")
    send("not-ready")
    on_call.wait_for("lambda has no worker", 1)
    send("ready")
    on_call.wait_for_end("lambda has a worker again")


def test_the_runs_of_a_lost_worker_end_after_the_time_without_a_heartbeat(on_call: OnCall) -> None:
    deployment_id = on_call.deploy("upgrade-cluster", "delta")
    for state in ("PENDING", "RUNNING", "CANCELLING"):
        on_call.start_run(deployment_id, {"type": state})
    on_call.start_run(deployment_id, {"type": "RUNNING"}, {"type": "COMPLETED"})

    def list_states() -> list[str]:
        return [run["state_name"] for run in on_call.list_runs(deployment_id)]

    with takes(SILENCE_SECONDS):
        on_call.wait_for("delta: upgrade-cluster has crashed on worker w1: no heartbeat", 2)
        wait_until("all have ended", lambda: list_states() == ["Crashed", "Crashed", "Cancelled", "Completed"], 30)


def test_the_timeout_of_an_approval_is_told_when_it_is_over(on_call: OnCall) -> None:
    deadline = datetime.now(UTC) + timedelta(seconds=2 * SILENCE_SECONDS)  # waiting is no missing heartbeat
    details = {"pause_timeout": deadline.isoformat(), "pause_reschedule": True}
    waiting = {"type": "PAUSED", "name": AWAITING_APPROVAL_STATE, "message": "approve this", "state_details": details}
    deployment_id = on_call.deploy("remove-member", "epsilon")
    run_id = on_call.start_run(deployment_id, {"type": "RUNNING"}, waiting, name=f"{NOT_APPROVED_PREFIX}remove")
    with takes(2 * SILENCE_SECONDS):
        on_call.wait_for(f"(run {run_id}): its plan was not approved in time", 1)
        wait_until("it is refused", lambda: on_call.list_runs(deployment_id)[0]["state_name"] == "Refused", 30)


def test_the_command_for_one_plan_does_not_approve_the_next(on_call: OnCall) -> None:
    def waiting(plan: str) -> dict[str, Any]:
        details = {"pause_reschedule": True, "pause_key": plan}
        return {"type": "PAUSED", "name": AWAITING_APPROVAL_STATE, "message": plan, "state_details": details}

    def approve(*words: str) -> subprocess.CompletedProcess[str]:
        command = [*CLI, "approve", "nu", *words]
        return subprocess.run(command, env=on_call.environ, capture_output=True, text=True, check=False, timeout=120)

    deployment_id, running = on_call.deploy("disaster-restore", "nu"), {"type": "RUNNING"}
    run_id = on_call.start_run(deployment_id, running, waiting("undo 3 writes"), running, waiting("undo 506 writes"))
    assert "has asked again" in approve(run_id, "--confirm", "nu").stderr
    assert f"approve nu {run_id}/2 --confirm nu" in approve(run_id).stdout
    assert "is approved" in approve(f"{run_id}/2", "--confirm", "nu").stdout


def test_parameters_that_a_worker_refuses_are_told_once(on_call: OnCall) -> None:
    deployment_id = on_call.deploy("snapshot-backup", "zeta")
    with takes(0):
        on_call.start_run(deployment_id, {"type": "RUNNING"}, {"type": "FAILED", "message": "our own error"})
        for _ in range(2):
            on_call.start_run(deployment_id, {"type": "PENDING"}, {"type": "FAILED", "message": "a wrong kind"})
        time.sleep(5)
        on_call.wait_for("zeta: snapshot-backup could not start", 1)
        on_call.wait_for("could not start: a wrong kind", 1)


def test_a_recorder_gets_successors_until_one_starts_unless_it_was_superseded(on_call: OnCall) -> None:
    running, crashed = {"type": "RUNNING"}, {"type": "CRASHED"}
    needing_none = on_call.deploy("continuous-backup", "eta")
    on_call.start_run(needing_none, running, {"type": "COMPLETED", "name": "Superseded"})
    on_call.start_run(needing_none, running, {"type": "COMPLETED", "name": "Skipped"})
    on_call.start_run(needing_none, {"type": "PENDING"}, crashed)  # its predecessor is still running
    deployment_id = on_call.deploy("continuous-backup", "theta")
    on_call.start_run(deployment_id, running, {"type": "COMPLETED"})
    with takes(SILENCE_SECONDS):
        wait_until("it has a successor", lambda: len(on_call.list_runs(deployment_id)) == 2, 120)
    successor = on_call.list_runs(deployment_id)[-1]
    assert successor["parameters"] == {"cluster": "theta", "minutes": 70}
    for state in ({"type": "PENDING"}, crashed):
        on_call.post(f"/flow_runs/{successor['id']}/set_state", state=state)
    with takes(SILENCE_SECONDS):
        wait_until("that has a successor", lambda: len(on_call.list_runs(deployment_id)) == 3, 120)
    assert len(on_call.list_runs(needing_none)) == 3
