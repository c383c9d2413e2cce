"""States, results and logs of our flows on a real Prefect server, when another flow calls them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.config.cluster_files import CLUSTER
from tests.support.ports import free_port
from tests.support.prefect.server import PrefectServer, query_api

pytestmark = [pytest.mark.component, pytest.mark.extended]

CALLER = """
from prefect import flow
from flows.check_cluster import check_cluster
from flows.destroy_cluster import destroy_cluster
from flows.prune_snapshots import prune_snapshots
from tasks.errors import Refused
from tasks.base.output.report import FlowFailed

@flow
def migrate_after_check():
    print(type(prune_snapshots("called.yaml", plan_only=True)).__name__)
    try:
        destroy_cluster("called.yaml")
    except Refused as refusal:
        print(refusal.state)
    check_cluster("broken.yaml")
    print("migrate")

try:
    migrate_after_check()
except FlowFailed as failure:
    print(failure.report.verdict)
"""


def test_a_failure_raises_in_the_calling_flow_and_is_one_readable_message(
    server: PrefectServer, tmp_path: Path
) -> None:
    (tmp_path / "called.yaml").write_text(CLUSTER.format(name="called", store="."))
    (tmp_path / "broken.yaml").write_text(
        f"name: broken\nendpoints: [http://127.0.0.1:{free_port()}]\nretries: {{attempts: 3, delays: [0.1]}}\n"
    )
    environ = os.environ | {"PREFECT_HOME": str(tmp_path / "prefect"), "PREFECT_API_URL": server.url}
    environ["XDG_STATE_HOME"] = str(tmp_path / "state")
    result = subprocess.run(
        [sys.executable, "-c", CALLER],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert result.stdout.splitlines() == ["PruneReport", "nothing was changed", "error"], result.stderr[-3000:]

    (caller,) = query_api(server, "/flow_runs/filter", {"flows": {"name": {"any_": ["migrate-after-check"]}}})
    runs = query_api(server, "/flow_runs/filter", {"sort": "START_TIME_ASC"})
    runs = [run for run in runs if run["parameters"].get("cluster") in ("called.yaml", "broken.yaml")]
    assert [run["state_name"] for run in (*runs, caller)] == ["Completed", "Refused", "Failed", "Failed"]
    for run, error_count in zip(runs, (0, 1, 1), strict=True):
        lines = query_api(server, "/logs/filter", {"logs": {"flow_run_id": {"any_": [run["id"]]}}})
        assert len([line for line in lines if line["level"] >= 40]) == error_count
        assert run["state"]["message"].splitlines()[0] in lines[-1]["message"]
        for noise in ("Traceback", "Finished in state", "\\n"):
            assert not [line for line in lines if noise in line["message"]]
