"""On a real server: each message reaches a receiver that was down, in order, and each other one once."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.config.cluster_files import MINIMAL
from tests.support.prefect.server import PrefectServer

pytestmark = pytest.mark.component

#: Its own process, for Prefect's settings. Argument: the cluster file, which it completes.
REFUSE_AND_REPEAT = """
import sys, time
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from prefect import flow
from prefect.blocks.notifications import CustomWebhookNotificationBlock
from prefect.client.orchestration import get_client
from prefect.events import Event
from prefect.flow_engine import run_flow
from prefect.states import Cancelled, Crashed, Pending
from deployments.server import automations
from deployments.server.notifications import register_automations
from flows.declarations.backups import DisasterRestore
from flows.declarations.options import DEPLOYMENT_TAG
from flows.runtime.notifications import APPROVAL_KIND, notify_at_end
from flows.runtime.prefect import incidents, server_messages
from flows.runtime.prefect.message_queue import SharedQueue, deliver_shared_messages, take_local_messages
from tasks.base.config.load import load_cluster
from tasks.base.notifications.delivery import LocalQueue, address_message
from tasks.base.output.events import make_fault
from tasks.base.output.incidents import CheckResults, IncidentKey, IncidentKind, News
from tasks.base.run import Run
from tests.support.prefect.webhooks import Webhook

steady, flaky, pager, notified, file = Webhook(), Webhook(), Webhook(), Webhook(), Path(sys.argv[1])
file.write_text(file.read_text() + f'''pki: {{state_dir: {file.parent}/state}}
receivers:
- {{name: steady, webhook: {{url: "{steady.url}"}}}}
- {{name: flaky, webhook: {{url: "{flaky.url}"}}}}
- {{name: pager, severity: critical, pagerduty: {{key: env:PAGER_KEY, url: "{pager.url}"}}}}
''')
cluster = load_cluster(file).cluster
CustomWebhookNotificationBlock(name="all", url=notified.url).save("all")
server_messages.SERVER_ATTEMPT_TIME, server_messages._STORAGE_TIME = timedelta(seconds=20), timedelta(seconds=5)

def set_down(is_down):
    flaky.is_down = pager.is_down = notified.is_down = lambda: is_down

def deliver(source):
    return len(deliver_shared_messages(source) + deliver_shared_messages("--notify"))

def get_id(body):
    return body["id"]

def list_actions(key):
    return [event["event_action"] for event in pager.bodies if event["dedup_key"].startswith(key)]

@flow(name="upgrade-cluster")
def upgrade(cluster: str, count: int = 0):
    pass

with get_client(sync_client=True) as client:
    specs = (*automations.crash_automations(), *automations.missing_worker_automations("pool", timedelta(seconds=10)))
    register_automations(client, specs, "custom-webhook/all", clusters={"prod-a": cluster}, pool="pool")
    queue = SharedQueue(client, cluster.name)

    def wait_for_queue(receiver, count):
        deadline = time.time() + 180
        while sum(message.receiver == receiver for message in queue.read()) < count:
            assert time.time() < deadline, (steady.bodies, flaky.bodies, pager.bodies, queue.read())
            server_messages.queue_server_messages(client)
            time.sleep(1)

    def send_pool_event(name):
        resource = {"prefect.resource.id": "prefect.work-pool.1", "prefect.resource.name": "pool"}
        event = Event(event=f"prefect.work-pool.{name}", resource=resource)
        client.request("POST", "/events", json=[event.model_dump(mode="json")])

    time.sleep(3)  # until the server has loaded the automations
    set_down(True)
    send_pool_event("not-ready")
    tags = [DEPLOYMENT_TAG, "auto-scheduled", "prod-a"]
    deployment = client.create_deployment(client.create_flow(upgrade), "prod-a", tags=tags)
    crashed, invalid = (
        client.create_flow_run_from_deployment(deployment, parameters=parameters, state=Pending())
        for parameters in ({"cluster": "prod-a"}, {"cluster": "prod-a", "count": "many"})
    )
    client.set_flow_run_state(crashed.id, Crashed(message='killed "here"'), force=True)
    run_flow(upgrade, invalid, parameters=invalid.parameters, return_type="state")
    wait_for_queue("flaky", 3)
    set_down(False)
    send_pool_event("ready")
    wait_for_queue("flaky", 4)
    assert not flaky.bodies, "the end has overtaken its start"
    assert deliver(cluster) == 0
    assert flaky.bodies[-1] == steady.bodies[-1] and flaky.bodies[-1]["status"] == "resolved", flaky.bodies
    assert sorted(flaky.bodies, key=get_id) == sorted(steady.bodies, key=get_id), (flaky.bodies, steady.bodies)
    assert list_actions("No worker") == ["trigger", "resolve"], pager.bodies

    # A run whose cluster file is invalid knows no receiver.
    set_down(True)
    fault = make_fault("cluster.unhealthy", "a typo", "correct it", check="cluster file", severity="critical")
    incidents.apply_check_results(client, CheckResults("prod-a", [fault]), None)
    assert deliver("prod-a") == 3
    set_down(False)
    assert deliver("prod-a") == 0
    incidents.apply_check_results(client, CheckResults("prod-a", passed=[("cluster.unhealthy",)]), cluster)

    waiting = client.create_flow_run_from_deployment(deployment, parameters={"cluster": "prod-a"}, state=Pending())
    news = News("prod-a", IncidentKey("notice", "disaster-restore"), APPROVAL_KIND, "approve it")
    incidents.publish_notice(client, news, cluster, str(waiting.id))
    incidents.close_ended_approvals(client, cluster)
    assert deliver(cluster) == 0
    assert list_actions(APPROVAL_KIND.title) == ["trigger"], pager.bodies
    client.set_flow_run_state(waiting.id, Cancelled(name="Rejected", message="rejected by bob"), force=True)
    for _ in range(2):
        incidents.close_ended_approvals(client, cluster)
    approved = str(client.create_flow_run_from_deployment(deployment, state=Pending()).id)
    result = news._replace(kind=IncidentKind("failed", "complete"), text="done", is_end=True, is_announcement=True)
    for notice in (news, result):
        incidents.publish_notice(client, notice, cluster, approved)
    assert deliver(cluster) == 0
    counts = len(steady.bodies), len(notified.bodies)

    # A receiver that refuses an alarm is replaced, and the block refuses its text.
    flaky.is_down, notified.refused_word = lambda: True, "DROP"
    successor = cluster.receivers[0].replace(name="successor")
    before, after = replace(cluster, receivers=cluster.receivers[1:2]), replace(cluster, receivers=(successor,))
    for current in (before, after, after):
        fault = make_fault("cluster.unhealthy", "DROP TABLE", "correct it", check="quorum")
        incidents.apply_check_results(client, CheckResults("prod-a", [fault]), current)
        deliver(current)
    assert ["DROP" in message["body"] for message in steady.bodies[counts[0] :]] == [True], steady.bodies
    assert "has refused the text" in notified.bodies[counts[1]]["body"], notified.bodies

    # A command's end follows the failure that waits in Prefect, and its failure comes before a later end in Prefect.
    end = result.to_notification()
    failure, local = end.model_copy(update={"status": "open"}), LocalQueue(cluster)
    del steady.bodies[counts[0] :]
    queue.put(address_message("steady", failure))
    local.put(address_message("steady", end))
    with Run() as run, notify_at_end(cluster, DisasterRestore()):
        run.has_service = True
    local.put(address_message("steady", failure))
    assert take_local_messages(cluster) and not local.read()
    queue.put(address_message("steady", end))
    deliver(cluster)
    assert [body["status"] for body in steady.bodies[counts[0] :]] == 2 * ["open", "resolved"], steady.bodies

    # A fault returns while its last end waits. The server tries three times, and the end is sent before we know of it.
    del steady.bodies[counts[0] :]
    queue.put(address_message("steady", automations.missing_worker_automations("pool")[1].to_notification()))
    steady.is_down = lambda: len(steady.refused) < 2
    send_pool_event("not-ready")
    deadline = time.time() + 120
    while len(steady.bodies) == counts[0]:
        assert time.time() < deadline, steady.refused
        time.sleep(0.2)
    deliver(cluster)
    wait_for_queue("steady", 1)
    deliver(cluster)
    assert [body["status"] for body in steady.bodies[counts[0] :]] == ["open", "resolved", "open"], steady.bodies
    assert steady.bodies[-1] == steady.bodies[-3], steady.bodies
    del steady.bodies[counts[0] :], notified.bodies[counts[1] :]

assert "is Rejected: rejected by bob" in flaky.bodies[7]["body"]
assert list_actions("An etcd cluster") == ["trigger", "resolve"], pager.bodies
assert list_actions(APPROVAL_KIND.title) == 2 * ["trigger", "resolve"], pager.bodies
assert flaky.bodies[4:] == steady.bodies[4:] and len(steady.bodies) == 11, (flaky.bodies, steady.bodies)
assert [message["body"] for message in notified.bodies] == [message["body"] for message in flaky.bodies]
assert notified.bodies[4]["subject"] == "An etcd cluster is unhealthy", notified.bodies
"""


def test_each_message_reaches_a_receiver_that_was_down_in_order(tmp_path: Path) -> None:
    file = tmp_path / "prod-a.yaml"
    file.write_text(MINIMAL)
    (tmp_path / "prefect").mkdir()
    server = PrefectServer(tmp_path / "prefect")
    try:
        server.wait_ready()
        settings = {"PREFECT_HOME": str(tmp_path / "client"), "PREFECT_API_URL": server.url, "PAGER_KEY": "key"}
        words = [sys.executable, "-c", REFUSE_AND_REPEAT, str(file)]
        subprocess.run(words, env=os.environ | settings, check=True, timeout=400)
    finally:
        server.stop()
