"""A cluster that lacks a recorder gets one at once: a real server, and no worker, so that runs stay as they are."""

import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest

from deployments.server.process import SERVER_SETTINGS
from flows.runtime.prefect.recorders import FIRST_RECORDER_TAG
from tests.support.etcd.loopback import CLI
from tests.support.prefect.server import PrefectServer

pytestmark = [pytest.mark.component, pytest.mark.extended]  # it needs a server of its own

CLUSTER = """\
name: {name}
hosts: [{{name: {name}-1, address: 192.0.2.1}}]
snapshots: {{continuous: {{interval: 10s}}, stores: [{{name: local, directory: /srv}}]}}
"""
REPLACE_RUNNING = """
from prefect.client.orchestration import get_client
from deployments.server.recorders import start_missing_recorders
with get_client(sync_client=True) as client:
    start_missing_recorders(client, "etcd-flows", replaces_running=True)
"""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[PrefectServer]:
    (tmp_path / "server").mkdir()
    server = PrefectServer(tmp_path / "server", **SERVER_SETTINGS | {"PREFECT_SERVER_SERVICES_SCHEDULER_ENABLED": "0"})
    try:
        server.wait_ready()
        yield server
    finally:
        server.stop()


def test_only_a_cluster_whose_recorder_has_ended_gets_another(server: PrefectServer, tmp_path: Path) -> None:
    environ = os.environ | {"PREFECT_API_URL": server.url, "PREFECT_HOME": str(server.home / "client")}

    def post(path: str, **body: Any) -> Any:
        return httpx.post(f"{server.url}{path}", json=body, timeout=60).raise_for_status().json()

    def list_started(*words: str) -> list[dict[str, Any]]:
        subprocess.run(words, env=environ | {"ETCD_FLOWS_CLUSTERS": str(tmp_path)}, check=True, timeout=240)
        runs = post("/flow_runs/filter", flow_runs={"tags": {"all_": [FIRST_RECORDER_TAG]}})
        return sorted(runs, key=lambda run: run["parameters"]["cluster"])

    states = {"ended": "CRASHED", "paused": "CRASHED", "running": "RUNNING"}
    for name in states:
        (tmp_path / f"{name}.yaml").write_text(CLUSTER.format(name=name))
    first_runs = list_started(*CLI, "deploy")
    assert [run["parameters"]["cluster"] for run in first_runs] == [*states]

    deployment_path, earlier = (
        f"/deployments/{first_runs[0]['deployment_id']}",
        datetime.now(UTC) - timedelta(hours=0.2),
    )
    for run in first_runs:
        httpx.delete(f"{server.url}/flow_runs/{run['id']}").raise_for_status()
        state = {"type": "SCHEDULED", "state_details": {"scheduled_time": earlier.isoformat()}}
        older_run = post(f"{deployment_path}/create_flow_run", parameters=run["parameters"], state=state)
        post(
            f"/flow_runs/{older_run['id']}/set_state", state={"type": states[run["parameters"]["cluster"]]}, force=True
        )
    for schedule in httpx.get(f"{server.url}{deployment_path}/schedules").json():
        if schedule["parameters"]["cluster"] == "paused":
            url = f"{server.url}{deployment_path}/schedules/{schedule['id']}"
            httpx.patch(url, json={"active": False}).raise_for_status()

    assert [run["parameters"] for run in list_started(*CLI, "deploy")] == [{"cluster": "ended", "minutes": 70}]
    runs = list_started(sys.executable, "-c", REPLACE_RUNNING)
    assert [run["parameters"]["cluster"] for run in runs] == ["ended", "running"]
