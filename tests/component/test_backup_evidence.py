"""A cluster is not called backed up if its backups lack data, or if the next one would fail."""

import json
import subprocess
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from tasks.base.config.release import NEWEST_ETCD_VERSIONS
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import ROOT
from tests.support.etcd.loopback import CLI
from tests.support.existing_clusters.secured_etcd import run_secured_etcd
from tests.support.ports import free_port

pytestmark = pytest.mark.component


def run_command(directory: Path, url: str, name: str, *options: str) -> Any:
    file, store = directory / "pg.yaml", directory / "backups"
    store.mkdir(exist_ok=True)
    snapshots = {"stores": [{"name": "local", "directory": str(store)}]}
    file.write_text(yaml.safe_dump({"name": "pg", "endpoints": [url], "snapshots": snapshots}))
    argv = [*CLI, name, str(file), *options, "--json"]
    return json.loads(
        subprocess.run(argv, cwd=ROOT, env={"HOME": str(directory)}, capture_output=True, check=False).stdout
    )


def check_backup_promise(directory: Path, url: str) -> tuple[str, str]:
    promises = run_command(directory, url, "check-cluster", "--accept", "same-disk")["promises"]
    return next((promise["state"], promise["evidence"]) for promise in promises if promise["name"] == "is backed up")


def test_keys_of_the_v2_api_are_not_backed_up_and_a_backup_without_a_quorum_warns(tmp_path: Path) -> None:
    with run_secured_etcd(tmp_path, NEWEST_ETCD_VERSIONS["3.5"], "http", "--enable-v2") as etcd:
        url = etcd.variables["ETCDCTL_ENDPOINTS"]
        assert run_command(tmp_path, url, "snapshot-backup")["warnings"] == []
        assert check_backup_promise(tmp_path, url)[0] == "kept"

        httpx.put(f"{url}/v2/keys/service/pg/config", data={"value": "1"}, trust_env=False).raise_for_status()
        state, evidence = check_backup_promise(tmp_path, url)
        assert (state, "v2 API" in evidence) == ("broken", True)

        absent_member = {"peerURLs": [f"http://127.0.0.1:{free_port()}"]}
        httpx.post(f"{url}/v3/cluster/member/add", json=absent_member, trust_env=False).raise_for_status()
        wait_until(
            "it has no leader",
            lambda: "etcd_server_has_leader 0" in httpx.get(f"{url}/metrics", trust_env=False).text,
            30,
        )
        (warning,) = run_command(tmp_path, url, "snapshot-backup")["warnings"]
        assert "no quorum" in warning
