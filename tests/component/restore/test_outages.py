"""Restores that are cancelled, or lose their worker or server, leave the cluster safe, and the next run finishes."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.lab.system import wait_until
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster
from tests.support.prefect.restore_deployment import RestoreDeployment, is_locked, kept_values
from tests.support.prefect.server import PrefectServer
from tests.support.prefect.webhooks import SAVE_BLOCK, Webhook
from tests.support.processes import process_tree

# Extended: each waits for minutes.
pytestmark = [pytest.mark.extended, pytest.mark.component, pytest.mark.timeout(900)]

#: Seconds without the server.
OUTAGE = 60
#: Prefect's shortest interval between heartbeats is 30 seconds.
SHORT_CRASH_TIMEOUT = """
from datetime import timedelta
from prefect.client.orchestration import get_client
from deployments.server.automations import build_automation_specs, crash_automations
from deployments.server.notifications import register_automations
specs = {spec.name: spec for spec in (*build_automation_specs({}), *crash_automations(timedelta(seconds=45)))}
with get_client(sync_client=True) as client:
    register_automations(client, tuple(specs.values()), "custom-webhook/on-call")
"""


@pytest.fixture(scope="module")
def on_call_webhook(deployed: RestoreDeployment) -> Webhook:
    """Mark runs as crashed after 45 seconds without a heartbeat, and yield the webhook that is notified."""
    webhook = Webhook()
    deployed.python(f"{SAVE_BLOCK}{SHORT_CRASH_TIMEOUT}", webhook.url)
    return webhook


def wait_for_interruption_report(deployed: RestoreDeployment, webhook: Webhook, run: str, headline: str) -> list[str]:
    """Wait until a run's final state, its log and a notification have this headline; returns these three texts."""

    def read_texts() -> list[str]:
        lines = deployed.request("/logs/filter", {"logs": {"flow_run_id": {"any_": [run]}}})
        notifications = [notification["body"] for notification in webhook.bodies]
        sources = ([deployed.state(run)[1]], [line["message"] for line in lines], notifications)
        return [next((text for text in reversed(texts) if headline in text), "") for texts in sources]

    wait_until(f"state, log and notification say: {headline}", lambda: all(read_texts()), 120)
    return read_texts()


def test_a_restore_cancelled_before_approval_stops_no_member(deployed: RestoreDeployment) -> None:
    members = deployed.members
    before = members.pids()
    run = deployed.create_run(snapshot="latest", requested_by="night shift")
    deployed.wait_until_paused(run, 1)
    deployed.cancel(run)
    deployed.wait_for_state(run, "CANCELLED", 10)
    assert members.pids() == before


def test_a_restore_cancelled_before_the_stop_says_that_the_cluster_is_up(
    deployed: RestoreDeployment, on_call_webhook: Webhook
) -> None:
    deployed.pause_runs_at(f"done/{NAMES[1]}/unpack")
    run = deployed.restore()
    wait_until("the run is there", deployed.reached.exists, 120)
    deployed.cancel(run)
    wait_until("the lock is free", lambda: not is_locked(deployed.members), 60)
    deployed.point.unlink()
    wait_for_interruption_report(deployed, on_call_webhook, run, "was cancelled; the cluster is up (3 of 3 members)")


def test_a_restore_cancelled_after_the_stop_says_that_the_cluster_is_down_and_is_finished_by_the_next_run(
    deployed: RestoreDeployment, on_call_webhook: Webhook
) -> None:
    members = deployed.members
    deployed.pause_runs_at(f"done/{NAMES[1]}/hold")
    run = deployed.restore()
    wait_until("the run is there", deployed.reached.exists, 120)
    wait_until("all are stopped", lambda: not members.pids(), 60)
    deployed.cancel(run)
    wait_until("the lock is free", lambda: not is_locked(members), 60)
    deployed.point.unlink()
    headline = "was cancelled; THE CLUSTER IS DOWN"
    *shown_in_ui, notification = wait_for_interruption_report(deployed, on_call_webhook, run, headline)
    for text in shown_in_ui:
        assert "deployment disaster-restore/demo-disaster-restore with Cluster: demo, Plan only: on" in text
    assert "etcd-flows disaster-restore demo --plan" in notification
    assert deployed.state(run)[0] == "CANCELLED"
    assert not members.pids(), "nothing was started since"
    second_run = deployed.restore()
    deployed.wait_for_state(second_run, "COMPLETED")
    assert kept_values(members) == {"before"}


def test_a_restore_paused_after_the_stop_crashes_and_releases_the_lock(
    deployed: RestoreDeployment, on_call_webhook: Webhook
) -> None:
    """Prefect ends the process after the current step, and does not call any hook."""
    members = deployed.members
    deployed.pause_runs_at(f"done/{NAMES[1]}/hold")
    run = deployed.restore()
    wait_until("the run is there", deployed.reached.exists, 120)
    wait_until("all are stopped", lambda: not members.pids(), 60)
    deployed.pause(run)
    deployed.wait_for_event("prefect.flow-run.Suspended", "Suspended")
    time.sleep(2)  # until the run has noticed it too
    deployed.point.unlink()
    wait_for_interruption_report(deployed, on_call_webhook, run, "has crashed; THE CLUSTER IS DOWN")
    assert "paused" in deployed.wait_for_state(run, "CRASHED", 60)
    assert not is_locked(members)
    assert not members.pids(), "nothing was started since"
    second_run = deployed.restore()
    deployed.wait_for_state(second_run, "COMPLETED")
    assert kept_values(members) == {"before"}


@pytest.mark.parametrize("component", ["server killed", "all suspended"])
@pytest.mark.usefixtures("on_call_webhook")
def test_runs_finish_and_are_recorded_despite_a_server_outage(
    deployed: RestoreDeployment, server: PrefectServer, component: str
) -> None:
    """The outage is longer than the heartbeat timeout. A backup and a restore still end with their real states."""
    suspended = component == "all suspended"
    members = deployed.members
    members.etcdctl(NAMES[0], "put kept before")
    deployed.pause_runs_at("done/None/None")
    backup = deployed.create_run("snapshot-backup")
    wait_until("the backup is there", deployed.reached.exists, 120)
    with outage(deployed, server, component):
        deployed.point.unlink()
        wait_until("the backup has ended", lambda: suspended or not is_locked(members), 60)
    wait_until_completed(deployed, backup)

    members.etcdctl(NAMES[0], "put kept after")
    deployed.pause_runs_at(f"done/{NAMES[1]}/hold")
    restore = deployed.restore()
    wait_until("the restore is there", deployed.reached.exists, 120)
    wait_until("all are stopped", lambda: not members.pids(), 60)
    with outage(deployed, server, component):
        deployed.point.unlink()
        if not suspended:
            wait_until("the restored data is served", lambda: serves_value(members, "before"), 120)
            wait_until("the restore has ended", lambda: not is_locked(members), 60)
    wait_until_completed(deployed, restore)
    assert serves_value(members, "before")


def wait_until_completed(deployed: RestoreDeployment, run: str) -> None:
    """Wait until the run is recorded as completed, even if it was marked as crashed before."""
    wait_until(f"{run} is completed", lambda: deployed.state(run)[0] == "COMPLETED", 180)


def wait_until_marked_lost(deployed: RestoreDeployment, run: str) -> str:
    """Wait until a lost run is marked; returns its message. One that was being cancelled may end either way."""
    wait_until(f"{run} has ended", lambda: deployed.state(run)[0] in ("CRASHED", "CANCELLED"), 240)
    return deployed.state(run)[1]


@contextmanager
def outage(deployed: RestoreDeployment, server: PrefectServer, component: str) -> Iterator[None]:
    """Kill the server and restart it later; or suspend and resume the server, the worker and its runs."""
    assert deployed.worker
    stopped = [*process_tree(server.pid), *process_tree(deployed.worker.pid)] if component == "all suspended" else []
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
    if component == "server killed":
        server.kill()
    started = time.monotonic()
    try:
        yield
        time.sleep(max(0.0, started + OUTAGE - time.monotonic()))
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
        if component == "server killed":
            server.start()
            server.wait_ready()


def test_runs_of_a_killed_worker_are_marked_as_lost_and_the_next_run_finishes(
    deployed: RestoreDeployment, on_call_webhook: Webhook
) -> None:
    """The worker is killed during a run, before one starts, and before a cancellation. check-cluster advises."""
    members = deployed.members
    waiting_run = deployed.create_run(snapshot="latest", again=True, accept=["no-safety-snapshot"])
    deployed.wait_until_paused(waiting_run, 1)
    deployed.pause_runs_at("phase/None/None")
    cancelled = deployed.restore()
    wait_until("the first run is there", deployed.reached.exists, 120)
    deployed.pause_runs_at(f"done/{NAMES[2]}/hold")
    crashed_run = deployed.restore()
    wait_until("the run is there", deployed.reached.exists, 120)
    wait_until("all are stopped", lambda: not members.pids(), 60)
    deployed.pause_runs_at("start")
    not_begun = deployed.restore()
    wait_until("it is about to begin", deployed.reached.exists, 120)
    deployed.kill_worker()
    deployed.point.unlink()
    assert deployed.state(not_begun)[0] == "PENDING"
    deployed.cancel(cancelled)
    members.run("check-cluster", code=1)
    deployed.start_worker()
    for run in (crashed_run, not_begun, cancelled):
        assert "its worker was probably lost" in wait_until_marked_lost(deployed, run)
    notifications = on_call_webhook.bodies  # a message for each of them
    wait_until(
        "who is on call knows", lambda: any(crashed_run in notification["body"] for notification in notifications), 120
    )
    assert not members.pids(), "nobody goes on unasked"
    assert deployed.state(waiting_run)[0] == "PAUSED", "a run that waits for approval has no worker to lose"
    second_run = deployed.restore()
    deployed.wait_for_state(second_run, "COMPLETED")
    assert kept_values(members) == {"before"}


def serves_value(members: LoopbackCluster, value: str) -> bool:
    """Return whether all members respond with this value."""
    try:
        return kept_values(members) == {value}
    except subprocess.CalledProcessError:
        return False


def test_a_command_line_restore_finishes_when_the_server_dies(
    deployed: RestoreDeployment, server: PrefectServer
) -> None:
    """The result is printed, and the command does not wait for the server."""
    members = deployed.members
    members.etcdctl(NAMES[0], "put kept after")
    words = ("disaster-restore", str(members.file), "--snapshot", "latest", "--confirm", "demo", "--again")
    run = subprocess.Popen(
        [*CLI, *words], cwd=members.root, env=members.environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    assert run.stderr
    early_stderr = b""
    while "✓ stop all members".encode() not in early_stderr and (line := run.stderr.readline()):
        early_stderr += line
    server.kill()
    try:
        started = time.monotonic()
        out, rest = run.communicate(timeout=180)
        seconds = time.monotonic() - started
    finally:
        server.start()
        server.wait_ready()
    assert run.returncode == 0, (early_stderr + rest).decode()
    assert b"is not recorded" in rest
    assert b"Traceback" not in rest
    assert out
    assert seconds < 90
    assert serves_value(members, "before")
