"""A Kubernetes API server keeps working while members restart, and agrees with the cluster after a restore."""

import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml

from tests.support.cli.docs_runner import parse_blocks
from tests.support.etcd.loopback import NAMES, ROOT, LoopbackCluster
from tests.support.kubernetes.apiserver import CONFIG_MAPS_PATH, ApiServer, api_server, kubernetes_program
from tests.support.restore.hook_runner import run_local_hook

# In `make test-hosts`, tests/e2e/test_maintenance.py has other clients.
pytestmark = [pytest.mark.component, pytest.mark.extended, pytest.mark.timeout(600)]


@pytest.fixture
def api(members: LoopbackCluster, tmp_path: Path) -> Iterator[ApiServer]:
    with api_server(members, tmp_path) as server:
        yield server


def test_maintenance_fails_no_write_and_breaks_no_watch(members: LoopbackCluster, api: ApiServer) -> None:
    writer, watcher = threading.Thread(target=api.write), threading.Thread(target=api.watch)
    watcher.start()
    writer.start()
    try:
        result = members.run("maintain-cluster", "--all")
        assert len(result["databases"]) == len(NAMES)
        members.run("renew-certificates", "--all")
    finally:
        api.stop.set()
        writer.join()
        api.create("the-end")
        watcher.join(30)
    print(f"{len(api.written)} objects created, {len(api.failed)} failed; the longest took {api.longest:.2f} s")
    assert not api.failed
    assert [name for name in api.watched if name in api.written] == api.written, "the watch has missed or repeated some"


def test_the_api_server_cache_agrees_with_the_cluster_after_a_restore(members: LoopbackCluster, api: ApiServer) -> None:
    api.create("before")
    members.run("snapshot-backup")
    api.create("after")
    members.run("disaster-restore", "--snapshot", "latest", "--confirm", "demo")
    assert "after" not in api.names()
    assert "before" in api.names()
    cached = api.client.get(CONFIG_MAPS_PATH, params={"resourceVersion": "0"}).raise_for_status().json()["items"]
    assert {config_map["metadata"]["name"] for config_map in cached} == api.names()
    api.create("later")
    assert "later" in api.names()


def test_the_documented_hook_marks_all_cronjobs_as_run(api: ApiServer, tmp_path: Path) -> None:
    """kube-controller-manager starts what was due since ``lastScheduleTime``. No CronJob at all is no error."""
    examples = [
        block.text for block in parse_blocks((ROOT / "docs/kubernetes.md").read_text()) if "mark-cron" in block.text
    ]
    command = yaml.safe_load(examples[0])["restore"]["after_verification"][0]["command"]
    environ = f"export HOME={tmp_path} PATH={kubernetes_program('kubectl').parent}:$PATH"
    command = f"{environ}\n{command.replace('/etc/kubernetes/admin.conf', str(api.kubeconfig))}"
    run_local_hook(command)
    jobs = "/apis/batch/v1/namespaces/default/cronjobs"
    pod = {"restartPolicy": "Never", "containers": [{"name": "a", "image": "a"}]}
    for name in ("one", "two"):
        job_spec = {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": {"spec": pod}}}}
        api.client.post(jobs, json={"metadata": {"name": name}, "spec": job_spec}).raise_for_status()
    for _ in range(2):  # hooks may run more than once
        run_local_hook(command)
    for job in api.client.get(jobs).raise_for_status().json()["items"]:
        last_schedule_time = datetime.fromisoformat(job["status"]["lastScheduleTime"])
        assert timedelta(0) <= datetime.now(UTC) - last_schedule_time < timedelta(minutes=1)
