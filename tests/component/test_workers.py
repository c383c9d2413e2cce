"""Beyond one machine: backups of many clusters queue on PostgreSQL; two workers share them, one is killed."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from flows.runtime.prefect.crashes import CRASH_KIND
from tasks.base.config.load import load_cluster
from tasks.base.local.state_dir import cluster_state_dir, hold_local_command_lock
from tests.lab.system import wait_until
from tests.support.ports import free_ports
from tests.support.prefect.webhooks import SAVE_BLOCK, Webhook
from tests.support.prefect.worker_site import WorkerSite, kill, run_worker_site
from tests.support.processes import process_tree

# Extended: test_outages.py kills a worker too; only this one has PostgreSQL and several workers.
pytestmark = [pytest.mark.component, pytest.mark.extended]

COUNT = 4
CLI = (sys.executable, "-m", "deployments.cli.main")

#: Prefect's shortest interval between heartbeats is 30 seconds.
SHORT_CRASH_TIMEOUT = """
from datetime import timedelta
from prefect.client.orchestration import get_client
from deployments.server.automations import crash_automations
from deployments.server.notifications import register_automations
with get_client(sync_client=True) as client:
    register_automations(client, crash_automations(timedelta(seconds=45)), "")
"""

# Prints two registration plans, with a small page size for the server's lists: for the same work pool, and for another.
PLAN_REGISTRATIONS = """
import json, os
from prefect.client.orchestration import get_client
from deployments.server import register, registered
from deployments.cli.cluster_files import load_all_clusters
registered._PAGE_SIZE = 2
wanted = load_all_clusters(os.environ)
with get_client(sync_client=True) as client:
    plans = [register.plan_registration(client, wanted, pool).changes for pool in ("etcd-flows", "others")]
print(json.dumps(plans))
"""


def write_cluster_files(site: WorkerSite, mirror: Path) -> list[str]:
    """Write cluster files for the same real member, each with its own name, locks and store."""
    client, peer, metrics = free_ports(3)
    (site.directory / "clusters").mkdir()
    (site.directory / "backups").mkdir()
    (site.directory / "operator").mkdir(mode=0o700)
    names = ["real", *(f"c{number:02}" for number in range(1, COUNT))]
    for name in names:
        host = {"name": "etcd-01", "address": "127.0.0.1", "prefix": str(site.directory / "hosts" / name)}
        state = site.directory / f"operator-{name}"
        state.symlink_to("operator")
        ports = {"client_port": client, "peer_port": peer, "metrics_port": metrics}
        document = {
            "name": name,
            "hosts": [{**host, **ports, "connection": "local", "service": "supervisor"}],
            "ssh": {"sudo": "none"},
            "etcd": {"release": {"source": str(mirror), "cache": str(site.directory / "cache")}},
            "pki": {"state_dir": str(state)},
            "snapshots": {
                "schedule": "0 0 1 * *",
                "stores": [{"name": "local", "directory": str(site.directory / "backups")}],
            },
        }
        (site.directory / "clusters" / f"{name}.yaml").write_text(yaml.safe_dump(document))
    return names


def has_a_running_run(site: WorkerSite, worker: subprocess.Popen[bytes]) -> bool:
    worker_pids = set(process_tree(worker.pid))
    running_runs = [run for run in site.runs() if run["state_type"] == "RUNNING"]
    return any(int(str(run["infrastructure_pid"] or ":0").rpartition(":")[2]) in worker_pids for run in running_runs)


def suspend_during_run(site: WorkerSite, worker: subprocess.Popen[bytes]) -> bool:
    """Suspend the worker, and return whether one of its runs is unfinished, and so can't end before the kill."""
    if not has_a_running_run(site, worker):
        return False
    stopped = process_tree(worker.pid)
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(0.5)  # for requests that were already sent
    if has_a_running_run(site, worker):
        return True
    for pid in stopped:
        os.kill(pid, signal.SIGCONT)
    return False


@pytest.fixture
def site(etcd_release_dir: Path) -> Iterator[WorkerSite]:
    with run_worker_site() as worker_site:
        yield worker_site


def test_the_other_worker_takes_the_backups_of_a_killed_one(site: WorkerSite, etcd_release_dir: Path) -> None:
    names = write_cluster_files(site, etcd_release_dir)
    site.run(*CLI, "bootstrap-cluster", "real")
    site.run(*CLI, "deploy")
    same_pool_plan, other_pool_plan = json.loads(site.run(sys.executable, "-c", PLAN_REGISTRATIONS))
    assert {*same_pool_plan.values()} == {"keep"}
    assert {other_pool_plan[name] for name in same_pool_plan} == {"change", "remove"}, (
        "another pool has other shared deployments"
    )
    site.run(sys.executable, "-c", SHORT_CRASH_TIMEOUT)
    cluster_by_run = {}
    for name in names:
        deployment = site.request(f"/deployments/name/snapshot-backup/{name}-snapshot-backup")["id"]
        flow_run = site.request(f"/deployments/{deployment}/create_flow_run", {"parameters": {"kind": "scheduled"}})
        cluster_by_run[flow_run["id"]] = name
    victim, _ = site.start_worker("first"), site.start_worker("second")
    deadline = time.monotonic() + 600
    while not suspend_during_run(site, victim):
        assert time.monotonic() < deadline, (site.directory / "first.log").read_text()
        time.sleep(0.2)
    kill(victim)

    until = time.monotonic() + 360
    while not {run["state_type"] for run in site.runs()} <= {"COMPLETED", "CRASHED"} or len(site.runs()) < COUNT:
        assert time.monotonic() < until, (site.runs(), site.server.log.read_text()[-3000:])
        time.sleep(0.5)
    crashed_clusters = {cluster_by_run[run["id"]] for run in site.runs() if run["state_type"] == "CRASHED"}
    assert 1 <= len(crashed_clusters) <= 2, "what the killed worker was doing"
    scheduled_counts = Counter(run["deployment_id"] for run in site.runs(started=False) if run["auto_scheduled"])
    assert len(scheduled_counts) == COUNT, "the schedules of all clusters have runs to come"
    for name in crashed_clusters:
        site.run(*CLI, "trigger", "snapshot-backup", name)
    for name in names:
        assert [*(site.directory / "backups" / name).rglob("manifests/*.json")], name


def test_a_new_cluster_that_is_deployed_alone_runs_where_the_others_do(
    site: WorkerSite, etcd_release_dir: Path
) -> None:
    first, second, *_ = write_cluster_files(site, etcd_release_dir)
    site.run(*CLI, "deploy", first, "--pool", "own", "--git", "https://git.example.com/clusters")
    deploy_report = json.loads(site.run(*CLI, "deploy", second, "--json"))["deployments"]
    kinds = {
        (f"/{second}-" in change["name"], change["name"].endswith("@own"), change["change"]) for change in deploy_report
    }
    assert kinds == {(True, False, "create"), (False, True, "change")}
    deployment = site.request(f"/deployments/name/check-cluster/{second}-check-cluster")
    assert (deployment["work_pool_name"], len(deployment["pull_steps"])) == ("own", 1)


def start_real_cluster(site: WorkerSite, mirror: Path, **snapshot_settings: Any) -> Path:
    """Build one cluster, and return its file."""
    write_cluster_files(site, mirror)
    file = site.directory / "clusters/real.yaml"
    document = yaml.safe_load(file.read_text())
    document["snapshots"] |= snapshot_settings
    file.write_text(yaml.safe_dump(document))
    site.run(*CLI, "bootstrap-cluster", "real")
    return file


def test_a_recorder_is_back_within_five_minutes_and_the_older_of_two_ends(
    site: WorkerSite, etcd_release_dir: Path
) -> None:
    """With the real times, so it waits for a quarter of an hour."""
    seen_ids = set[str]()

    def list_new_runs() -> list[dict[str, Any]]:
        runs = site.runs("continuous-backup")
        return [run for run in runs if run["state_name"] == "Running" and run["id"] not in seen_ids]

    def count_unwanted_successors() -> int:
        messages = [run["state"]["message"] or "" for run in site.runs("continuous-backup")]
        return sum("no schedule of continuous-backup is on" in message for message in messages)

    def wait_for_new_recorder() -> dict[str, Any]:
        wait_until("another run has started", lambda: bool(list_new_runs()), 300)
        (run,) = list_new_runs()
        seen_ids.add(run["id"])
        site.run(*CLI, "etcdctl", "real", "--", "put", f"key-{len(seen_ids)}", "value")
        return run

    def wait_for_state(run: dict[str, Any], name: str) -> str:
        wait_until(f"it is {name}", lambda: site.request(f"/flow_runs/{run['id']}")["state_name"] == name, 150)
        return str(site.request(f"/flow_runs/{run['id']}")["state"]["message"])

    start_real_cluster(site, etcd_release_dir, continuous={"interval": "2s"})
    site.run(*CLI, "deploy", "real")
    deployment = site.request("/deployments/name/continuous-backup/zz.continuous-backup")
    schedule_url = f"{site.server.url}/deployments/{deployment['id']}/schedules/{deployment['schedules'][0]['id']}"
    httpx.patch(schedule_url, json={"schedule": {"cron": "0 0 29 2 *"}}).raise_for_status()  # or it would start runs
    first_worker = site.start_worker("first", PREFECT_FLOWS_HEARTBEAT_FREQUENCY="180")
    wait_for_new_recorder()
    wait_until("changes are stored", lambda: any((site.directory / "backups").rglob("changes/*")), 120)

    kill(first_worker)
    second_worker = site.start_worker("second", PREFECT_FLOWS_HEARTBEAT_FREQUENCY="180")
    frozen_run = wait_for_new_recorder()
    frozen_pids = process_tree(second_worker.pid)[1:]
    for pid in frozen_pids:
        os.kill(pid, signal.SIGSTOP)
    last_run = wait_for_new_recorder()
    for pid in frozen_pids:
        os.kill(pid, signal.SIGCONT)
    assert "a newer run has taken over" in wait_for_state(frozen_run, "Superseded")
    site.run(*CLI, "etcdctl", "real", "--", "put", "last-key", "value")
    time.sleep(40)  # a heartbeat from before the freeze may arrive now, and cause a successor that is skipped

    httpx.patch(schedule_url, json={"active": False}).raise_for_status()
    site.request(f"/flow_runs/{last_run['id']}/set_state", {"state": {"type": "CANCELLING"}})
    wait_until("its successor is skipped", lambda: count_unwanted_successors() > 0, 300)
    time.sleep(60)
    assert count_unwanted_successors() == 1, "the completed run has got none"
    assert "last-key" in site.run(*CLI, "snapshots", "get", "real", "at revision 5", "--prefix", "")


def test_a_first_recorder_that_cannot_start_is_tried_again_and_both_are_told(
    site: WorkerSite, etcd_release_dir: Path
) -> None:
    """With the real times, so it waits for four minutes."""

    def list_running_runs() -> list[dict[str, Any]]:
        return [run for run in site.runs("continuous-backup") if run["state_name"] == "Running"]

    def count_messages() -> int:
        return sum("real: continuous-backup has crashed" in message["body"] for message in webhook.bodies)

    start_real_cluster(site, etcd_release_dir, continuous={"interval": "2s"})
    webhook, other_package = Webhook(), site.directory / "packages" / "flows.py"
    site.run(sys.executable, "-c", SAVE_BLOCK, webhook.url)
    site.run(*CLI, "deploy", "real", "--notify", "custom-webhook/on-call")
    deployment = site.request("/deployments/name/continuous-backup/zz.continuous-backup")
    schedule_url = f"{site.server.url}/deployments/{deployment['id']}/schedules/{deployment['schedules'][0]['id']}"
    httpx.patch(schedule_url, json={"schedule": {"cron": "0 0 29 2 *"}}).raise_for_status()  # or it would start runs
    other_package.parent.mkdir()
    other_package.touch()  # it hides ours, so no run can start
    search_path = os.pathsep.join([str(other_package.parent), *filter(None, [os.environ.get("PYTHONPATH")])])
    site.start_worker("first", PYTHONPATH=search_path)
    wait_until("the first run has crashed", lambda: count_messages() == 1, 180)

    other_package.unlink()
    wait_until("another run has started", lambda: bool(list_running_runs()), 300)
    wait_until("changes are stored", lambda: any((site.directory / "backups").rglob("changes/*")), 120)

    assert "continuous-backup runs again" in webhook.wait_for({CRASH_KIND.end_title})[CRASH_KIND.end_title]
    webhook.server.shutdown()


def test_a_lasting_fault_of_scheduled_runs_is_told_once_with_cluster_cause_and_next_step(
    site: WorkerSite, etcd_release_dir: Path
) -> None:
    def wait_for_only_message(state: str, text: str) -> str:
        def count_runs() -> int:
            return sum(run["state_name"] == state for run in site.runs())

        wait_until(f"three backups have ended as {state}", lambda: count_runs() >= 3, 240)
        wait_until("a message has come", lambda: any(text in message["body"] for message in webhook.bodies), 60)
        time.sleep(10)
        (body,) = (message["body"] for message in webhook.bodies if text in message["body"])
        assert body.startswith("real: ")
        assert "What to do: " in body
        return body

    file, webhook = start_real_cluster(site, etcd_release_dir), Webhook()
    site.run(sys.executable, "-c", SAVE_BLOCK, webhook.url)
    site.run(*CLI, "deploy", "real", "--notify", "custom-webhook/on-call")
    deployment = site.request("/deployments/name/snapshot-backup/real-snapshot-backup")["id"]
    temporary_dir = site.directory / "tmp"
    temporary_dir.mkdir()
    valid_text, state_dir = file.read_text(), cluster_state_dir(load_cluster(str(file)).cluster)
    file.write_text(f"{valid_text}typo: 1\n")
    site.start_worker("first", TMPDIR=str(temporary_dir))
    site.request(f"/deployments/{deployment}/schedules", [{"schedule": {"interval": 15}, "active": True}])

    assert "typo" in wait_for_only_message("BadInput", "can't run on worker")
    page = site.request("/artifacts/clusters/latest")["data"]
    assert "| real | [unknown](" in page
    assert "typo" in page

    with hold_local_command_lock(state_dir, "snapshot-backup"):
        file.write_text(valid_text)
        wait_until("backups are refused", lambda: any(run["state_name"] == "Refused" for run in site.runs()), 240)
    wait_until("a backup has ended the incident", lambda: len(webhook.bodies) > 1, 240)
    assert "resolved after" in webhook.bodies[1]["body"], "a run that meets another one of ours calls nobody"

    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4k", "full", temporary_dir], check=True)
    try:
        (temporary_dir / "filler").write_bytes(bytes(4096))
        # Prefect holds back the events of a run that was scheduled only seconds before, as those of this test are.
        site.run(*CLI, "trigger", "snapshot-backup", "real", "--detach")
        site.run(*CLI, "trigger", "snapshot-backup", "real", "--detach")
        assert "temporary directory" in wait_for_only_message("Crashed", "snapshot-backup has crashed on worker first")
    finally:
        subprocess.run(["umount", "--lazy", temporary_dir], check=True)
        webhook.server.shutdown()
