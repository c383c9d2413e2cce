"""On a real server: the messages that only it can send reach a receiver that was down, and each other one once."""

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
from datetime import timedelta
from pathlib import Path
from prefect import flow
from prefect.client.orchestration import get_client
from prefect.events import Event
from prefect.flow_engine import run_flow
from prefect.states import Crashed, Pending
from deployments.server import automations, refused_messages
from deployments.server.notifications import register_automations
from flows.declarations.options import DEPLOYMENT_TAG
from flows.runtime.prefect.message_queue import SharedQueue
from tasks.base.config.load import load_cluster
from tasks.base.notifications.delivery import deliver_messages
from tests.support.prefect.webhooks import Webhook

steady, flaky, pager, file = Webhook(), Webhook(), Webhook(), Path(sys.argv[1])
file.write_text(file.read_text() + f'''receivers:
- {{name: steady, webhook: {{url: "{steady.url}"}}}}
- {{name: flaky, webhook: {{url: "{flaky.url}"}}}}
- {{name: pager, severity: critical, pagerduty: {{key: env:PAGER_KEY, url: "{pager.url}"}}}}
''')
cluster = load_cluster(file).cluster
refused_messages.SERVER_ATTEMPT_TIME = timedelta(seconds=15)
flaky.is_down = pager.is_down = lambda: True

@flow(name="upgrade-cluster")
def upgrade(cluster: str, count: int = 0):
    pass

with get_client(sync_client=True) as client:
    specs = (*automations.crash_automations(), *automations.missing_worker_automations("pool", timedelta(seconds=10)))
    register_automations(client, specs, "", clusters={"prod-a": cluster}, pool="pool")
    refused, queue = refused_messages.RefusedMessages(client, "pool"), SharedQueue(client, cluster.name)

    def wait_until(condition):
        deadline = time.time() + 120
        while not condition():
            assert time.time() < deadline, (steady.bodies, flaky.bodies, pager.bodies, queue.read())
            refused.queue_new({"prod-a": cluster})
            time.sleep(1)

    def send_pool_event(name):
        resource = {"prefect.resource.id": "prefect.work-pool.1", "prefect.resource.name": "pool"}
        event = Event(event=f"prefect.work-pool.{name}", resource=resource)
        client.request("POST", "/events", json=[event.model_dump(mode="json")])

    time.sleep(3)  # until the server has loaded the automations
    send_pool_event("not-ready")
    tags = [DEPLOYMENT_TAG, "auto-scheduled", "prod-a"]
    deployment = client.create_deployment(client.create_flow(upgrade), "prod-a", tags=tags)
    crashed, invalid = (
        client.create_flow_run_from_deployment(deployment, parameters=parameters, state=Pending())
        for parameters in ({"cluster": "prod-a"}, {"cluster": "prod-a", "count": "many"})
    )
    client.set_flow_run_state(crashed.id, Crashed(message='killed "here"'), force=True)
    run_flow(upgrade, invalid, parameters=invalid.parameters, return_type="state")
    wait_until(lambda: len(queue.read()) == 5)
    for event in list(refused._read_events()):  # wherever one look ends and the next begins
        refused_messages.RefusedMessages(client, "pool", event.occurred).queue_new({"prod-a": cluster})
    assert len(queue.read()) == 5, queue.read()

    flaky.is_down = pager.is_down = lambda: False
    send_pool_event("ready")  # this end overtakes its start
    wait_until(lambda: len(queue.read()) == 7)
    assert not deliver_messages(queue, cluster)

assert len(steady.bodies) == 4, steady.bodies
assert flaky.bodies[0] == flaky.bodies[-1] == steady.bodies[-1], flaky.bodies
assert sorted(map(str, flaky.bodies[1:])) == sorted(map(str, steady.bodies)), (flaky.bodies, steady.bodies)
actions = [event["event_action"] for event in pager.bodies if event["dedup_key"].startswith("No worker")]
assert actions == ["resolve", "trigger", "resolve"], pager.bodies
"""


def test_what_the_server_has_sent_in_vain_is_queued(tmp_path: Path) -> None:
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
