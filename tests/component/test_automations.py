"""When the automations send their messages, on a real server, with shortened times."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import httpx
import pytest

from deployments.server.automations import EVENT_NOTIFICATIONS
from flows.declarations.options import DEPLOYMENT_TAG
from tasks.output.events import EVENT_NAME_PREFIX, RECOVERY_BY_FAULT
from tests.lab.system import wait_until
from tests.support.prefect.server import PrefectServer
from tests.support.prefect.webhooks import SAVE_BLOCK, Webhook

# Extended: it mostly waits, and a loaded machine would change what it measures.
pytestmark = [pytest.mark.component, pytest.mark.extended]

REMINDER_SECONDS, BACKUP_SECONDS = 60, 30
REGISTER = f"""
from datetime import timedelta
from prefect.client.orchestration import get_client
from deployments.server import automations
missed_backups = [
    automations.missed_backup_automation(name, timedelta(seconds={BACKUP_SECONDS}), name) for name in ("once", "never")
]
specs = (*automations.event_automations(timedelta(seconds={REMINDER_SECONDS})), *missed_backups)
specs += automations.crash_automations()
with get_client(sync_client=True) as client:
    automations.register_automations(client, specs, "custom-webhook/on-call")
"""
#: Arguments: cluster, cause, names of events. The cause is also the text of the message.
SEND = """
import sys
from flows.runtime.prefect.run import PrefectRun
from tasks.output.events import RECOVERY_BY_FAULT, publish_event, publish_fault
cluster, cause, *events = sys.argv[1:]
with PrefectRun():
    for event in events:
        if event in RECOVERY_BY_FAULT:
            publish_fault(event, cluster, cause, "repair it", cause=cause)
        else:
            publish_event(event, cluster, {"why": cause, "state": "down", "next": "repair it"})
"""


@dataclass
class OnCall:
    """A server with our automations, and the person whom it notifies."""

    server: PrefectServer
    webhook: Webhook

    def python(self, script: str, *words: str) -> None:
        environ = {**os.environ, "PREFECT_HOME": str(self.server.home / "client"), "PREFECT_API_URL": self.server.url}
        subprocess.run([sys.executable, "-c", script, *words], env=environ, check=True, timeout=120)

    def post(self, path: str, **body: Any) -> Any:
        return httpx.post(f"{self.server.url}{path}", json=body, timeout=60).raise_for_status().json()

    def list_messages(self, text: str) -> list[dict[str, str]]:
        return [message for message in self.webhook.bodies if text in message["body"]]

    def wait_for(self, text: str, count: int) -> None:
        """Wait for that many messages with the text; there must be no more."""
        wait_until(f"{count} messages have {text!r}", lambda: len(self.list_messages(text)) >= count, 120)
        assert len(self.list_messages(text)) == count

    def count_events(self, cluster: str) -> int:
        resource = {"id": [f"{EVENT_NAME_PREFIX}cluster.{cluster}"]}
        return int(self.post("/events/filter", filter={"resource": resource})["total"])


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
    backed_up_at = time.monotonic()
    on_call.wait_for("once has had no complete backup", 1)
    assert 0.8 < (time.monotonic() - backed_up_at) / BACKUP_SECONDS < 1.5
    assert on_call.list_messages("never has had no complete backup")


def test_each_failure_is_told_at_once_and_one_that_lasts_only_after_the_reminders_interval(on_call: OnCall) -> None:
    events = [event.removeprefix(EVENT_NAME_PREFIX) for _, event, _, _ in EVENT_NOTIFICATIONS]
    restore_count = len({*events} - RECOVERY_BY_FAULT.keys())
    on_call.python(SEND, "alpha", "disk", *events)
    reminder_at = time.monotonic() + REMINDER_SECONDS
    on_call.wait_for("alpha: disk\n", len(events))
    assert all(message["body"].endswith("What to do: repair it") for message in on_call.list_messages("alpha"))

    on_call.python(SEND, "alpha", "disk", *events)
    on_call.python(SEND, "alpha", "network", *events)
    on_call.wait_for("alpha: network\n", len(events))
    on_call.wait_for("alpha: disk\n", len(events) + restore_count)

    time.sleep(max(0.0, reminder_at - time.monotonic()))
    on_call.python(SEND, "alpha", "disk", *events)
    on_call.wait_for("alpha: disk\n", 2 * len(events) + restore_count)


def test_a_fault_that_has_ended_and_returns_is_told_again(on_call: OnCall) -> None:
    recoveries = {fault: recovery for fault, recovery in RECOVERY_BY_FAULT.items() if recovery}
    on_call.python(SEND, "beta", "disk", *recoveries.keys(), *recoveries.values())
    wait_until("the server has stored them", lambda: on_call.count_events("beta") == 2 * len(recoveries), 60)
    on_call.python(SEND, "beta", "disk", *recoveries.keys())
    on_call.wait_for("beta: disk\n", 2 * len(recoveries))


def test_each_crash_of_a_restore_is_told_but_of_a_check_only_the_first(on_call: OnCall) -> None:
    for flow in ("check-cluster", "disaster-restore"):
        flow_id = on_call.post("/flows/", name=flow)["id"]
        fields = {"name": "gamma", "flow_id": flow_id, "tags": [DEPLOYMENT_TAG], "parameters": {"cluster": "gamma"}}
        deployment_id = on_call.post("/deployments/", **fields)["id"]
        for _ in range(2):
            run = on_call.post(f"/deployments/{deployment_id}/create_flow_run", labels={"prefect.worker.name": "w1"})
            on_call.post(
                f"/flow_runs/{run['id']}/set_state", state={"type": "CRASHED", "message": "killed"}, force=True
            )
    on_call.wait_for("gamma: disaster-restore has crashed on worker w1: killed", 2)
    on_call.wait_for("gamma: check-cluster has crashed on worker w1: killed", 1)
