"""A Prefect server records the runs; without one, or with a dead one, flows still work."""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.lab.hosts import LabHost
from tests.support.cli.cluster_cli import ClusterCli, assert_healthy
from tests.support.prefect.server import PrefectServer, query_api


@pytest.mark.extended  # tests/component/test_without_prefect.py
def test_flows_work_with_a_live_a_dead_and_no_prefect_server(
    fresh_hosts: Callable[[int], list[LabHost]], visible_product: ClusterCli, prefect_server: PrefectServer
) -> None:
    product, (host,) = visible_product, fresh_hosts(1)
    product.write_cluster_file([host], name="recorded-7")
    program = shutil.which("etcd-flows", path=str(Path(sys.executable).parent))
    assert program, "the console script is installed next to Python"

    recorded_run = product.bootstrap("--plan", program=(program,))
    assert "this run will not be visible" not in recorded_run.stderr
    artifacts = query_api(prefect_server, "/artifacts/filter", {"artifacts": {"key": {"like_": "recorded-7"}}})
    by_key = {artifact["key"]: str(artifact["data"]) for artifact in artifacts}
    assert set(by_key) == {"recorded-7-bootstrap-cluster", "recorded-7-bootstrap-cluster-plan", "recorded-7-preflight"}
    assert "198.18.0.11" in by_key["recorded-7-bootstrap-cluster-plan"]

    url = product.environ.pop("PREFECT_API_URL")
    serverless_run = product.bootstrap(program=(program,))
    assert "Prefect" not in serverless_run.stderr
    assert serverless_run.json["applied"] is True
    assert_healthy([host])

    dead = product.check_members(PREFECT_API_URL="http://127.0.0.1:9/api")
    assert "http://127.0.0.1:9/api does not respond" in dead.stderr
    assert dead.json["verdict"] == "warning", "there is no store"

    flows = query_api(prefect_server, "/flow_runs/filter", {"flow_runs": {"name": {"like_": "plan to set up"}}})
    cluster_runs = [run for run in flows if run["parameters"]["cluster"] == str(product.file)]
    assert [(run["state_type"], run["name"]) for run in cluster_runs] == [
        ("COMPLETED", f"plan to set up {product.file.stem}")
    ]
    assert url == prefect_server.url
