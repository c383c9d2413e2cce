"""`etcd-flows serve` on one machine: schedules, triggers, a restore by plain HTTP, restarts, and no leaked secret."""

import base64
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from deployments.cli.commands import demo
from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from flows.runtime.prefect.crashes import CRASH_KIND
from flows.runtime.prefect.snapshot_list import get_form_snapshot_choices
from tasks.base.output.events import INCIDENT_KINDS
from tasks.machines.pki.certificates import private_key_to_pem
from tests.lab.system import wait_until
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.cli.outputs import assert_matches_schema
from tests.support.leaks.canaries import WorkerSampler, find_leaks_on_disk
from tests.support.leaks.server_scan import Secrets, find_secrets_in_api, readable_by_others, unexpected_leaks
from tests.support.ports import free_ports
from tests.support.prefect.database import copy_database
from tests.support.prefect.links import check_links, list_texts_with_links
from tests.support.prefect.names import find_deployment_names
from tests.support.prefect.webhooks import SAVE_BLOCK, Webhook
from tests.support.processes import process_tree
from tests.support.snapshots.store_builder import KEY, TRUSTED
from tests.support.stores.other_disk import link_to_other_disk

pytestmark = pytest.mark.component

PROGRAM = (sys.executable, "-m", "deployments.cli.main")
START_SECONDS = 240.0
ROOT = Path(__file__).parents[2]


@dataclass
class ServeSite:
    """One machine: cluster files, a state directory, a port for Prefect."""

    directory: Path
    port: int
    secrets: Secrets
    process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/api"

    @property
    def output(self) -> str:
        return (self.directory / "serve.log").read_text()

    @property
    def auth(self) -> str:
        return (self.directory / "state/etcd-flows.server/auth").read_text().strip()

    @property
    def environ(self) -> dict[str, str]:
        return {
            **os.environ,
            "ETCD_FLOWS_CLUSTERS": str(self.directory / "clusters"),
            "XDG_STATE_HOME": str(self.directory / "state"),
            "HOME": str(self.directory),
            "PREFECT_WORKER_QUERY_SECONDS": "1",
            "PREFECT_LOGGING_LEVEL": "DEBUG",
            "AGE_IDENTITY": self.secrets.identity,
            "TMPDIR": str(self.directory / "tmp"),
        }

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return FORK_SERVER.run([*PROGRAM, *words], ROOT, self.environ)

    def run_visibly(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command with the settings that `serve` prints, so that its server shows the results."""
        environ = {**self.environ, "PREFECT_API_URL": self.url, "PREFECT_API_AUTH_STRING": self.auth}
        return FORK_SERVER.run([*PROGRAM, *words], ROOT, environ)

    def python(self, script: str, *words: str, stdin: str = "") -> None:
        """Run a script with the API's credentials."""
        environ = {**self.environ, "PREFECT_API_URL": self.url, "PREFECT_API_AUTH_STRING": self.auth}
        argv = [sys.executable, "-c", script, *words]
        subprocess.run(argv, env=environ, input=stdin, text=True, timeout=120, check=True, cwd=ROOT)

    def trigger(self, *words: str) -> dict[str, Any]:
        result = self.run("trigger", *words, "--json")
        report = assert_matches_schema("trigger", result.stdout) if result.stdout else {}
        return {"code": result.returncode, **report, "stderr": result.stderr}

    def start(self, *extra: str) -> None:
        home = self.directory / "state/etcd-flows.server/prefect"
        if not home.exists():
            copy_database(home)
        with (self.directory / "serve.log").open("wb") as log:
            words = [*PROGRAM, "serve", "--port", str(self.port), "--limit", "3", *extra]
            self.process = subprocess.Popen(
                words, env=self.environ, stdout=log, stderr=subprocess.STDOUT, start_new_session=True
            )
        until = time.monotonic() + START_SECONDS
        while SERVE_READY_MESSAGE not in self.output:
            assert self.process.poll() is None, self.output
            assert time.monotonic() < until, self.output
            time.sleep(0.2)

    def wait_for_first_checks(self, count: int) -> None:
        """Wait until the checks have ended that the first start of `serve` has started."""
        query = {"flows": {"name": {"any_": ["check-cluster"]}}}
        runs = [run for run in self.request("POST", "/flow_runs/filter", query) if not run["auto_scheduled"]]
        assert len(runs) == count
        for run in runs:
            self.wait_until_ended(run["id"])

    def stop(self) -> int:
        assert self.process
        self.process.terminate()
        return self.process.wait(90)

    def request(self, method: str, path: str, body: Any = None, auth: str | None = None) -> Any:
        """Send a request as `curl --retry` would: without a client library, with basic authentication."""
        token = base64.b64encode((self.auth if auth is None else auth).encode()).decode()
        headers = {"content-type": "application/json", "authorization": f"Basic {token}"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}{path}", data, headers, method=method)  # noqa: S310
        until = time.monotonic() + 60
        while True:
            try:
                with urllib.request.urlopen(request, timeout=60) as answer:  # noqa: S310
                    return json.loads(answer.read() or "null")
            except urllib.error.HTTPError as error:
                if error.code != 503 or time.monotonic() > until:  # its database is locked at times
                    raise
                time.sleep(1)

    def version(self) -> str | None:
        """Return the version of Prefect's server; None while it does not respond."""
        try:
            return str(self.request("GET", "/admin/version"))
        except OSError:
            return None

    def wait_until_ended(self, run: str) -> dict[str, Any]:
        until = time.monotonic() + 180
        while time.monotonic() < until:
            state: dict[str, Any] = self.request("GET", f"/flow_runs/{run}")["state"]
            if state["type"] in ("COMPLETED", "FAILED", "CRASHED", "CANCELLED"):
                return state
            time.sleep(0.5)
        pytest.fail(f"the run has not ended: {self.output}")

    def wait_until_paused(self, run: str, times: int) -> str:
        """Wait until the run has asked for approval ``times`` times, and return the description of its form."""
        until = time.monotonic() + 180
        while len(pauses := self._pauses(run)) < times:
            assert time.monotonic() < until, self.output
            time.sleep(0.5)
        keys = max(pauses, key=lambda state: str(state["timestamp"]))["state_details"]["run_input_keyset"]
        return str(self.request("GET", f"/flow_runs/{run}/input/{keys['description']}"))

    def _pauses(self, run: str) -> list[dict[str, Any]]:
        return [
            state for state in self.request("GET", f"/flow_run_states/?flow_run_id={run}") if state["type"] == "PAUSED"
        ]

    def write_cluster(self, name: str, mirror: Path, schedule: str) -> None:
        signing_key = self.directory / "signing.key"
        signing_key.touch(mode=0o600)
        signing_key.write_bytes(private_key_to_pem(KEY.private, None))
        client, peer, metrics = free_ports(3)
        host = {"name": "etcd-01", "address": "127.0.0.1", "prefix": str(self.directory / "hosts" / name)}
        host |= {"client_port": client, "peer_port": peer, "metrics_port": metrics}  # type: ignore[dict-item]
        document = {
            "name": name,
            "hosts": [{**host, "connection": "local", "service": "supervisor"}],
            "ssh": {"sudo": "none"},
            "etcd": {"release": {"source": str(mirror), "cache": str(self.directory / "cache")}},
            "pki": {"passphrase": "block:ca-passphrase"},
            "snapshots": {
                "encryption": {
                    "recipients": [self.secrets.recipient],
                    "identity": "env:AGE_IDENTITY",
                    "copied_keys": [self.secrets.recipient],
                },
                "schedule": schedule,
                "signing": {"private_key": f"file:{signing_key}", "trusted_keys": [TRUSTED]},
                "stores": [{"name": "local", "directory": str(self.directory / "backups")}],
            },
        }
        (self.directory / "clusters").mkdir(exist_ok=True)
        (self.directory / "clusters" / f"{name}.yaml").write_text(yaml.safe_dump(document))


SAVE_SECRET = """
import sys
from prefect.blocks.system import Secret
Secret(value=sys.stdin.read()).save("ca-passphrase")
"""


#: Sets the maximum number of scheduled runs at the same time.
LIMIT_SCHEDULED = """
import sys
from prefect.client.orchestration import get_client
with get_client(sync_client=True) as client:
    queue = client.read_work_queue_by_name("scheduled", work_pool_name="etcd-flows")
    client.update_work_queue(queue.id, concurrency_limit=int(sys.argv[1]))
"""

#: Pauses the schedule from the cluster file, and adds another one.
CHANGE_SCHEDULES = """
import sys
from prefect.client.orchestration import get_client
from prefect.client.schemas.actions import DeploymentScheduleCreate
from prefect.client.schemas.schedules import CronSchedule
with get_client(sync_client=True) as client:
    deployment = client.read_deployment_by_name(sys.argv[1])
    client.update_deployment_schedule(deployment.id, deployment.schedules[0].id, active=False)
    own = DeploymentScheduleCreate(schedule=CronSchedule(cron="5 5 * * *", timezone="Europe/Berlin"), slug="own")
    client.create_deployment_schedules(deployment.id, [own])
"""

#: Adds a schedule that is due soon; without an argument, removes it.
ADD_NEAR_SCHEDULE = """
import sys
from datetime import timedelta
from prefect.client.orchestration import get_client
from prefect.client.schemas.actions import DeploymentScheduleCreate
from prefect.client.schemas.schedules import IntervalSchedule
with get_client(sync_client=True) as client:
    deployment = client.read_deployment_by_name("check-cluster/alpha-check-cluster")
    if len(sys.argv) > 1:
        soon = DeploymentScheduleCreate(schedule=IntervalSchedule(interval=timedelta(seconds=15)), slug="soon")
        client.create_deployment_schedules(deployment.id, [soon])
    else:
        (soon,) = [schedule for schedule in deployment.schedules if schedule.slug == "soon"]
        client.delete_deployment_schedule(deployment.id, soon.id)
"""

SHORT_BACKUP_DEADLINE = """
from datetime import timedelta
from prefect.client.orchestration import get_client
from deployments.server.automations import missed_backup_automations
from deployments.server.notifications import register_automations
with get_client(sync_client=True) as client:
    automations = missed_backup_automations("alpha", timedelta(seconds=15), "alpha")
    register_automations(client, automations, "custom-webhook/on-call")
"""


@pytest.fixture
def site(etcd_release_dir: Path) -> Iterator[ServeSite]:
    directory = Path(tempfile.mkdtemp(prefix="efl-site-"))  # short: a supervisor's socket lies below it
    (directory / "tmp").mkdir()
    site = ServeSite(directory, free_ports(1)[0], Secrets())
    site.write_cluster("alpha", etcd_release_dir, "0 */6 * * *")
    try:
        with link_to_other_disk(directory / "backups"):
            yield site
    finally:
        if site.process and site.process.poll() is None:
            site.stop()
        for pid_file in (directory / "hosts").glob("*/**/supervisord.pid"):
            os.kill(int(pid_file.read_text()), signal.SIGTERM)
        shutil.rmtree(directory, ignore_errors=True)


def is_running(pid: int) -> bool:
    """Return whether the process exists and has not ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def bootstrap(site: ServeSite) -> None:
    bootstrap_result = site.trigger("bootstrap-cluster", "alpha")
    assert (bootstrap_result["code"], bootstrap_result["state"]) == (0, "Completed"), bootstrap_result


def check_task_states(site: ServeSite, flow_name: str, expected_states: dict[str, str]) -> None:
    """Check the state of each task of a flow's only run, by label. The server records task runs a little later."""
    deadline = time.monotonic() + 60
    while True:
        task_runs = site.request("POST", "/task_runs/filter", {"flows": {"name": {"any_": [flow_name]}}})
        states = {task_run["name"]: task_run["state_name"] for task_run in task_runs}
        if states == expected_states or time.monotonic() > deadline:
            break
        time.sleep(0.2)
    assert (states, len(task_runs)) == (expected_states, len(expected_states))


def back_up_with_a_broken_store(site: ServeSite) -> dict[str, Any]:
    """Only the task of that store fails. Returns the result of ``trigger``."""
    cluster_file = site.directory / "clusters/alpha.yaml"
    original_text = cluster_file.read_text()
    document = yaml.safe_load(original_text)
    document["snapshots"]["stores"].append({"name": "nfs", "directory": str(site.directory / "not-mounted")})
    cluster_file.write_text(yaml.safe_dump(document))
    backup = site.trigger("snapshot-backup", "alpha")
    cluster_file.write_text(original_text)
    assert backup["code"] == 1, backup
    completed = ["rank members", "read timeline", "capture snapshot", "upload snapshot local"]
    completed += ["compare backups", "review retention", "prune local", "publish result", "update overview"]
    expected_states = {**dict.fromkeys(completed, "Completed"), "upload snapshot nfs": "Failed"}
    check_task_states(site, "snapshot-backup", expected_states)
    return backup


def run_drill_with_named_tasks(site: ServeSite) -> None:
    drill = site.run_visibly("restore-drill", "alpha")  # not a deployment: that would take five times the CPU time
    assert drill.returncode == 0, drill
    labels = ["read stores", "download snapshot", "restore snapshot", "start temporary member", "verify data"]
    labels += ["record result", "publish result", "update overview"]
    check_task_states(site, "restore-drill", dict.fromkeys(labels, "Completed"))


def restore_by_http(site: ServeSite, **parameters: str) -> str:
    """Start a restore as a runbook's curl does, and return the run's id; the same key gives the same run."""
    deployment = site.request("GET", "/deployments/name/disaster-restore/alpha-disaster-restore")["id"]
    body = {"parameters": parameters, "idempotency_key": "incident-7"}
    first_run = site.request("POST", f"/deployments/{deployment}/create_flow_run", body)
    repeated_run = site.request("POST", f"/deployments/{deployment}/create_flow_run", body)
    assert repeated_run["id"] == first_run["id"]
    return str(first_run["id"])


RELATIVE_TIME = re.compile(r"\d\s(s|min|h|d) (ago|old)\b|\bin \d+ days?\b|\| age \||\| \d+\sd \|")


def assert_all_snapshots_are_listed(site: ServeSite) -> dict[str, str]:
    """The restore's form and the page have exactly the stored snapshots. Returns the form's labels by id."""
    stored_ids = sorted((file.stem for file in site.directory.glob("backups/alpha/manifests/*")), reverse=True)
    form = site.request("GET", "/deployments/name/disaster-restore/alpha-disaster-restore")["parameter_openapi_schema"]
    labels = get_form_snapshot_choices(form)
    assert list(labels) == stored_ids
    page = site.request("GET", "/artifacts/alpha-snapshots/latest")["data"]
    assert re.findall(r"^\| (\S+) \| [-\d]+ [:\d]+ UTC \| [a-z]+ \| \d+ \|", page, re.MULTILINE) == stored_ids
    return labels


def assert_repeated_restore_is_refused(site: ServeSite, snapshot: str) -> None:
    """After a client has written; the advice names parameters."""
    assert site.run("etcdctl", "alpha", "--", "put", "key", "bad").returncode == 0
    repeated = site.trigger("disaster-restore", "alpha", "-p", f"snapshot={snapshot}", "--confirm", "alpha")
    assert (repeated["code"], repeated["state"]) == (3, "Refused"), repeated
    assert f"with Cluster: alpha, Snapshot: {snapshot}, Confirm: alpha, " in repeated["message"]
    assert repeated["message"].endswith("Again: on")


def import_snapshot(site: ServeSite) -> None:
    """With commands that are no flows."""
    file = str(site.directory / "fetched.db")
    for words in (("fetch", "alpha", "latest", file), ("import", "alpha", file, "--reason", "by cron")):
        result = site.run_visibly("snapshots", *words)
        assert result.returncode == 0, result


@contextmanager
def change_schedule_and_reject_in_ui(site: ServeSite) -> Iterator[None]:
    """Send the UI's requests, for which none of our code runs; the watcher has the time of the block to notice."""

    def read_overview() -> str:
        return str(site.request("GET", "/artifacts/clusters/latest")["data"])

    def read_last_log_line() -> str:
        query = {"logs": {"flow_run_id": {"any_": [run]}}, "sort": "TIMESTAMP_DESC", "limit": 1}
        return str(site.request("POST", "/logs/filter", query)[0]["message"])

    def list_next_backups() -> set[str]:
        conditions = {"deployment_id": {"any_": [backups["id"]]}, "state": {"type": {"any_": ["SCHEDULED"]}}}
        runs = site.request("POST", "/flow_runs/filter", {"flow_runs": conditions, "sort": "EXPECTED_START_TIME_DESC"})
        return {entry["state_name"] for entry in runs[:1]}

    backups = site.request("GET", "/deployments/name/snapshot-backup/alpha-snapshot-backup")
    schedule = f"/deployments/{backups['id']}/schedules/{backups['schedules'][0]['id']}"
    site.request("PATCH", schedule, {"active": False})
    assert site.run("pause", "alpha", "--until", "30d").returncode == 0
    assert re.search(r"The schedule of \[alpha-snapshot-backup\]\S+ is off", read_overview())
    assert "deployment" in check_links(site.request, read_overview())
    site.request("PATCH", schedule, {"active": True})
    words = ("disaster-restore", "alpha", "-p", "snapshot=latest", "-p", "again=true", "--detach")
    site.wait_until_paused(run := site.run("trigger", *words).stdout.strip(), 1)
    assert run in read_overview()
    site.request("POST", f"/flow_runs/{run}/set_state", {"state": {"type": "CANCELLING"}})
    yield
    wait_until(
        "the log has ended", lambda: "No longer waiting for approval: the plan was rej" in read_last_log_line(), 120
    )
    wait_until("no backup is promised", lambda: list_next_backups() == {"WillBeSkipped"}, 180)
    assert not re.search("Waiting for approval|is off", read_overview())


def test_a_restore_is_approved_by_plain_http(site: ServeSite) -> None:
    """It is approved twice, since the member loses its data while the plan waits."""
    site.start("--notify", "custom-webhook/on-call")
    assert "there is no notification block" in site.output, "it can only be made while the server runs"
    printed_names = find_deployment_names(site.output)
    assert len(printed_names) == site.request("POST", "/deployments/count", {})
    for name in printed_names:
        site.request("GET", f"/deployments/name/{name}")
    site.wait_for_first_checks(1)
    site.python(SAVE_SECRET, stdin=site.secrets.block)
    page = "/artifacts/clusters/latest"
    assert re.search(r"\| alpha \| \[.+\]\(.+\): .+ \|", site.request("GET", page)["data"]), "it has a diagnosis"
    assert "form" in check_links(site.request, site.request("GET", page)["data"]), "its advice is a link"
    bootstrap(site)
    backup = back_up_with_a_broken_store(site)
    assert "[backups degraded](" in site.request("GET", page)["data"]
    run_drill_with_named_tasks(site)
    (snapshot,) = assert_all_snapshots_are_listed(site)
    assert f"snapshot {snapshot[-8:]} stored" in backup["message"]
    assert site.run("bootstrap-cluster", "alpha", "--confirm", "alpha").returncode == 0, "the store was removed again"
    assert site.trigger("check-cluster", "alpha")["code"] == 0
    line = next(line for line in site.request("GET", page)["data"].splitlines() if line.startswith("| alpha"))
    assert "[healthy](../../runs/flow-run/" in line
    run = restore_by_http(site, snapshot="latest")

    def answer(**fields: str) -> str:
        return str(site.request("POST", f"/flow_runs/{run}/resume", {"run_input": fields})["status"])

    assert "**now:** serving clients (1/1 members); 0 keys" in site.wait_until_paused(run, 1)
    waiting_lines = site.request("GET", f"/flow_runs/{run}")["state"]["message"].split("\n  | ")
    assert [line.split()[0] for line in waiting_lines] == ["Restore", "now", "restored", "undone", "outage", "Waiting"]
    assert answer(cluster="alpha") == "REJECT", "the form wants a reason"
    demo.kill_processes_under(site.directory / "hosts/alpha")
    (data,) = (site.directory / "hosts/alpha/var/lib/etcd").glob("*/member")
    shutil.rmtree(data)
    assert answer(cluster="alpha", reason="first yes") == "ACCEPT"
    second = site.wait_until_paused(run, 2)
    assert "have changed since the plan was approved" in second
    overview = site.request("GET", page)["data"]
    assert re.search(rf"Waiting for approval:\*\* \[restore alpha .*\]\(../../runs/flow-run/{run}\)", overview)
    assert "disaster-restore with" not in overview, "no second restore is advised"
    assert answer(cluster="alpha", reason="second yes", requested_by="J. Doe") == "ACCEPT"
    state = site.wait_until_ended(run)
    assert state["type"] == "COMPLETED", state
    assert "lost       whatever was written after" in state["message"], "the runbook for curl prints it"
    assert f"[healthy](../../runs/flow-run/{run})" in site.request("GET", page)["data"]
    record = json.loads(max((site.directory / "hosts/alpha/var/lib/etcd").glob("*/timeline.json")).read_text())
    assert (record["requested_by"], record["reason"]) == ("an unnamed user, approved by J. Doe", "second yes")
    labels = ["inspect cluster", "check preconditions", "fetch snapshot", "prepare restore"]  # once, in three attempts
    labels += [f"{verb} etcd-01" for verb in ("copy data", "stop", "start")]
    labels += ["trial start", "verify data", "back up", "read members", "update overview"]
    check_task_states(site, "disaster-restore", dict.fromkeys(labels, "Completed"))
    task_runs = site.request("POST", "/task_runs/filter", {"flow_runs": {"id": {"any_": [run]}}})
    first_tasks = [task_run["name"] for task_run in task_runs if not any(task_run["task_inputs"].values())]
    assert first_tasks == ["inspect cluster"], "the graph continues after an approval"
    assert "manual · 0 keys · after a restore" in next(iter(assert_all_snapshots_are_listed(site).values()))
    with change_schedule_and_reject_in_ui(site):
        assert_repeated_restore_is_refused(site, snapshot)
        import_snapshot(site)
    assert "imported · 0 keys · by cron" in next(iter(assert_all_snapshots_are_listed(site).values()))
    pages = [str(artifact["data"]) for artifact in site.request("POST", "/artifacts/filter", {})]
    assert [page for page in pages if RELATIVE_TIME.search(page)] == []
    kinds = check_links(site.request, site.output, backup["stderr"], *list_texts_with_links(site.request))
    assert kinds >= {"artifact", "run", "runs", "deployments"}
    assert find_secrets_in_api(site.secrets, site.request) == set()
    assert site.stop() == 0, site.output
    assert not (site.directory / "state/etcd-flows.server/url").exists(), "`doctor` would report it as failed"


@pytest.mark.extended
def test_the_manuals_script_waits_for_an_approval_and_the_result_is_announced(site: ServeSite) -> None:
    webhook, file = Webhook(), site.directory / "clusters/alpha.yaml"
    file.write_text(f"{file.read_text()}receivers: [{{name: oncall, webhook: {{url: '{webhook.url}'}}}}]\n")
    site.start()
    site.python(SAVE_SECRET, stdin=site.secrets.block)
    site.wait_for_first_checks(1)
    put = "etcdctl alpha -- put key"
    for step in ("bootstrap-cluster alpha", f"{put} good", "snapshot-backup alpha", f"{put} bad"):
        assert (result := site.run(*step.split())).returncode == 0, result
    blocks = re.findall(r"```bash\n(.*?)```", (ROOT / "docs/automation.md").read_text(), re.DOTALL)
    script = next(block for block in blocks if "ASKED" in block).replace('"confirm": "prod-a", ', "")
    script = script.replace("prod-a", "alpha").replace(":4200", f":{site.port}").replace("~/.local/", "~/")
    with subprocess.Popen(
        ["bash", "-c", script], env=site.environ, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as runbook:
        try:
            assert runbook.stdout
            notice, _, command = runbook.stdout.readline().strip().partition(": etcd-flows ")
            assert notice == "waiting for approval"
            wait_until(
                "the receiver has the command", lambda: any(command in body["body"] for body in webhook.bodies), 60
            )
            assert (approval := f"{command} --confirm alpha") in site.run(*command.split()).stdout
            assert site.run(*approval.split()).returncode == 0
            output, _ = runbook.communicate(timeout=180)
        finally:
            runbook.kill()
    assert (runbook.returncode, "restored" in output) == (0, True), output
    result_text = webhook.wait_for({subject := "A restore of an etcd cluster is complete (alpha, disaster-restore)"})
    assert re.search(
        r"undone +1 write.*Requested by on call: disks lost\nApproved by \w", result_text[subject], re.DOTALL
    )
    webhook.server.shutdown()


def freeze_scheduled_run(site: ServeSite, flow_name: str, state_type: str, **parameters: Any) -> int:
    """Start a run as a schedule does, suspend its process in this state, and return the id of that."""
    deployment_id = site.request("POST", "/deployments/filter", {"flows": {"name": {"any_": [flow_name]}}})[0]["id"]
    body = {"tags": ["auto-scheduled"], "parameters": {"cluster": "alpha", **parameters}}
    run = site.request("POST", f"/deployments/{deployment_id}/create_flow_run", body)
    while not (run["infrastructure_pid"] and run["state_type"] == state_type):
        assert run["state_type"] in ("SCHEDULED", "PENDING", state_type), run
        time.sleep(0.05)
        run = site.request("GET", f"/flow_runs/{run['id']}")
    os.kill(pid := int(run["infrastructure_pid"].rpartition(":")[2]), signal.SIGSTOP)
    return pid


@pytest.mark.extended
def test_a_restart_repeats_the_runs_that_change_nothing_and_calls_nobody_for_them(site: ServeSite) -> None:
    def list_crashed_flows() -> list[str]:
        return sorted(body["body"].split()[1] for body in webhook.bodies if body["id"].startswith(CRASH_KIND.title))

    def list_repeats() -> list[dict[str, Any]]:
        runs = site.request("POST", "/flow_runs/filter", {})
        return [run for run in runs if (run["created_by"] or {}).get("type") == "AUTOMATION"]

    webhook, file = Webhook(), site.directory / "clusters/alpha.yaml"
    file.write_text(f"{file.read_text()}receivers: [{{name: oncall, webhook: {{url: '{webhook.url}'}}}}]\n")
    site.start("--limit", "5")
    site.wait_for_first_checks(1)
    pids = [
        freeze_scheduled_run(site, "check-cluster", "RUNNING"),
        freeze_scheduled_run(site, "snapshot-backup", "PENDING", kind="scheduled"),
        freeze_scheduled_run(site, "restore-drill", "PENDING", snapshot="random"),
        freeze_scheduled_run(site, "maintain-cluster", "PENDING"),
    ]
    assert site.process
    site.process.terminate()
    wait_until("it stops its runs", lambda: "stopping" in site.output, 30)
    time.sleep(1)
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    assert site.process.wait(120) == 0, site.output

    site.start("--limit", "5")
    wait_until("the repeats have started", lambda: sum(run["run_count"] for run in list_repeats()) == 3, 180)
    choices = {(run["parameters"].get("kind"), run["parameters"].get("snapshot")) for run in list_repeats()}
    assert choices == {(None, None), ("scheduled", None), (None, "random")}
    for run in list_repeats():
        site.wait_until_ended(run["id"])
    wait_until("the maintenance is told", lambda: "maintain-cluster" in list_crashed_flows(), 120)
    assert {*list_crashed_flows()} == {"maintain-cluster"}, webhook.bodies
    for flow_name in ("check-cluster", "restore-drill"):
        os.kill(freeze_scheduled_run(site, flow_name, "PENDING"), signal.SIGKILL)
    wait_until("the killed runs are told", lambda: len({*list_crashed_flows()}) == 3, 120)
    webhook.server.shutdown()


#: Holds the lock of a cluster until it is killed, as a run does that hangs.
HOLD_LOCK = """
import signal, sys
from pathlib import Path
from tasks.base.config.load import load_cluster
from tasks.data.cluster.locking import host_lock
cluster = load_cluster(Path(sys.argv[1])).cluster
with host_lock(cluster.hosts, cluster.name, "renew-certificates"):
    print("locked", flush=True)
    signal.pause()
"""


@pytest.mark.extended  # tests/unit/incidents has the rules; this waits until a lock no longer explains an outage
def test_a_lost_quorum_is_reported_while_another_run_holds_the_lock(site: ServeSite) -> None:
    def list_outages(status: str) -> list[dict[str, Any]]:
        return [body for body in webhook.bodies if (body["severity"], body["status"]) == ("critical", status)]

    webhook, file = Webhook(), site.directory / "clusters/alpha.yaml"
    text = file.read_text().replace("block:ca-passphrase", "env:AGE_IDENTITY")
    file.write_text(f"{text}receivers: [{{name: oncall, webhook: {{url: '{webhook.url}'}}}}]\n")
    for command in ("bootstrap-cluster", "snapshot-backup"):
        assert (result := site.run(command, "alpha")).returncode == 0, result
    site.start()
    site.wait_for_first_checks(1)
    (etcd,) = (pid for pid, program in demo.find_processes_under(site.directory / "hosts").items() if program == "etcd")
    argv = [sys.executable, "-c", HOLD_LOCK, str(file)]
    with subprocess.Popen(argv, env=site.environ, cwd=ROOT, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout
            assert holder.stdout.readline() == b"locked\n"
            os.kill(etcd, signal.SIGSTOP)
            wait_until("the outage is told", lambda: bool(list_outages("open")), 300)
        finally:
            os.kill(etcd, signal.SIGCONT)
            holder.kill()
    (outage,) = list_outages("open")
    assert "longer than the run that holds its lock explains" in outage["body"]
    wait_until("its end is told", lambda: outage["id"] in {body["id"] for body in list_outages("resolved")}, 240)
    webhook.server.shutdown()


@pytest.mark.extended  # test_a_restore_is_approved_by_plain_http covers the most important parts
def test_serve_schedules_notifies_and_restarts_without_leaking_a_secret(
    site: ServeSite, etcd_release_dir: Path
) -> None:
    site.write_cluster("beta", etcd_release_dir, "30 1 * * *")
    site.start()
    site.wait_for_first_checks(2)
    assert site.auth.split(":")[1] not in site.output, "it is only in its file"
    site.secrets.add("API's password", site.auth.split(":")[1])
    site.python(SAVE_SECRET, stdin=site.secrets.block)
    with WorkerSampler() as sampler:
        site.python("import time; time.sleep(1)", site.secrets.planted)  # the sampler has to find that
        exercise_serve(site, etcd_release_dir)
    assert {leak.secret for leak in sampler.leaks(site.secrets.canaries)} == {"planted"}


def exercise_serve(site: ServeSite, etcd_release_dir: Path) -> None:
    with pytest.raises(urllib.error.HTTPError, match="401"):
        site.request("POST", "/deployments/filter", {}, auth="admin:wrong")

    bootstrap(site)
    refusal = site.trigger("disaster-restore", "alpha", "-p", "reason=drill", "--confirm", "beta")
    assert (refusal["code"], refusal["state"]) == (3, "Refused"), refusal
    # While it is paused, scheduled runs end immediately; others do not.
    assert "no scheduled runs until" in site.run("pause", "alpha", "--until", "1h").stdout
    backup = site.trigger("snapshot-backup", "alpha", "-p", f"requested_by={site.secrets.planted}")
    assert backup["code"] == 0, backup
    findings = json.loads(site.run("doctor", "alpha", "--json").stdout)["findings"]
    apis = [entry for entry in findings if entry["check"] == "prefect api"]
    assert [(entry["level"], site.url in entry["text"]) for entry in apis] == [("ok", True)], findings
    assert any(entry["check"] == "store" and "1 snapshot, " in entry["text"] for entry in findings), findings
    by_hand = site.run_visibly("check-cluster", "alpha")
    assert by_hand.returncode == 0, by_hand
    assert site.run("check-cluster", "alpha").returncode == 0, "it is not shown, but can read the blocks"
    command_line_filter = {"deployment_id": {"is_null_": True}, "name": {"any_": ["check alpha"]}}
    flow_runs = site.request("POST", "/flow_runs/filter", {"flow_runs": command_line_filter})
    assert [entry["state"]["type"] for entry in flow_runs] == ["COMPLETED"], flow_runs
    invalid_run = site.run("trigger", "snapshot-backup", "alpha", "-p", "kind=odd")
    assert invalid_run.returncode == 2
    assert "'odd' is not one of" in invalid_run.stderr
    assert "its cluster file lacks something" in site.run("trigger", "enable-monitoring", "alpha").stderr

    site.python(ADD_NEAR_SCHEDULE, "soon")
    until = time.monotonic() + 240
    while not (
        skipped_runs := site.request(
            "POST", "/flow_runs/filter", {"flow_runs": {"state": {"name": {"any_": ["Skipped"]}}}}
        )
    ):
        assert time.monotonic() < until, site.output
        time.sleep(0.5)
    assert "alpha is paused until" in skipped_runs[0]["state"]["message"]
    site.python(ADD_NEAR_SCHEDULE)
    assert site.run("pause", "alpha", "--until", "now").returncode == 0

    site.python(LIMIT_SCHEDULED, "0")
    waiting_run = site.run("trigger", "snapshot-backup", "alpha", "--detach").stdout.strip()
    state = site.wait_until_ended(restore_by_http(site, snapshot="latest", confirm="alpha", reason="3 a.m."))
    assert state["type"] == "COMPLETED", state
    repeated_run = site.run(
        "trigger", "disaster-restore", "alpha", "-p", "snapshot=latest", "-p", "again=true", "--confirm", "alpha"
    )
    assert "restored   the state of" in repeated_run.stderr, repeated_run
    late_run = site.run("trigger", "disaster-restore", "alpha", "--confirm", "alpha", "--idempotency-key", "incident-7")
    assert (late_run.returncode, "nothing was started" in late_run.stderr) == (3, True), late_run
    assert site.request("GET", f"/flow_runs/{waiting_run}")["state"]["type"] == "SCHEDULED", (
        "all slots of its queue are taken"
    )
    site.python(LIMIT_SCHEDULED, "3")
    assert site.wait_until_ended(waiting_run)["type"] == "COMPLETED"

    backups = site.request("GET", "/deployments/name/snapshot-backup/beta-snapshot-backup")
    assert [entry["schedule"]["cron"] for entry in backups["schedules"]] == ["30 1 * * *"]
    site.python(CHANGE_SCHEDULES, "snapshot-backup/beta-snapshot-backup")
    site.write_cluster("beta", etcd_release_dir, "31 1 * * *")
    beta = "/deployments/name/snapshot-backup/beta-snapshot-backup"
    wait_until("serve has registered the change", lambda: "31 1 * * *" in json.dumps(site.request("GET", beta)), 60)
    assert "(31 1 * * * UTC, instead of 30 1 * * *, stays paused)" in site.output
    backups = site.request("GET", beta)
    schedules = {entry["slug"]: (entry["schedule"]["cron"], entry["active"]) for entry in backups["schedules"]}
    assert schedules == {"cluster-file": ("31 1 * * *", False), "own": ("5 5 * * *", True)}

    webhook = Webhook()
    site.python(SAVE_BLOCK, webhook.url)
    deploy_result = site.run("deploy", "--notify", "custom-webhook/on-call", "--json")
    assert deploy_result.returncode == 0, deploy_result
    assert {*assert_matches_schema("deploy", deploy_result.stdout)["automations"].values()} == {"change", "keep"}
    assert site.run("deploy", "--notify", "custom-webhook/nobody").returncode == 2
    (site.directory / "backups/alpha").rename(site.directory / "backups/elsewhere")
    (site.directory / "backups/alpha").write_text("a file where the store was")
    assert site.trigger("snapshot-backup", "alpha")["code"] == 1
    # Runs of the command line send the same events, for a fifth of the CPU time of a worker's.
    assert site.run_visibly("restore-drill", "alpha").returncode == 1
    assert site.run_visibly("verify-snapshots", "alpha").returncode == 1
    assert site.run_visibly("check-cluster", "beta").returncode == 1, "no member of it was ever built"
    # Other tests cover the notifications of restores.
    titles = {INCIDENT_KINDS[event].title for event in ("snapshot.failed", "drill.failed", "verification.failed")}
    bodies = webhook.wait_for(titles)
    assert all(bodies[title].startswith("alpha: ") for title in titles), bodies
    assert not any(body.startswith("beta: ") for body in bodies.values()), "nobody is called before it is built"
    # Replaces all others: it fires after 15 seconds without a backup, instead of hours.
    site.python(SHORT_BACKUP_DEADLINE)
    webhook.wait_for({"No etcd backup of alpha"})
    webhook.server.shutdown()

    # Kill `serve` during a run. After its restart, the run is marked as crashed, and its deployment is free again.
    abandoned_run = site.run("trigger", "check-cluster", "beta", "--detach").stdout.strip()
    until = time.monotonic() + 60
    while site.request("GET", f"/flow_runs/{abandoned_run}")["state"]["type"] in ("SCHEDULED", "PENDING"):
        assert time.monotonic() < until, site.output
        time.sleep(0.2)
    assert site.stop() == 0, site.output
    site.write_cluster("alpha", etcd_release_dir, "15 * * * *")
    (site.directory / "clusters/beta.yaml").unlink()
    site.start()
    assert "change  snapshot-backup/alpha-snapshot-backup  (15 * * * * UTC" in site.output
    assert "other registered clusters, unchanged: beta" in site.output
    assert "remove  snapshot-backup/beta-snapshot-backup" in site.run("deploy", "--remove", "beta").stdout
    assert site.auth.split(":")[1] not in site.output.replace(str(site.directory), ""), "not shown again"
    assert site.request("GET", f"/flow_runs/{abandoned_run}")["state"]["type"] in (
        "CRASHED",
        "COMPLETED",
        "FAILED",
        "CANCELLED",
    )
    plan = assert_matches_schema("deploy", site.run("deploy", "--plan", "--json").stdout)
    assert {entry["change"] for entry in plan["deployments"]} == {"keep"}

    assert find_secrets_in_api(site.secrets, site.request) == {"planted"}
    leaks = unexpected_leaks(find_leaks_on_disk(site.secrets.canaries, site.directory), {"auth"})
    assert {leak.secret for leak in leaks} == {"planted"}, leaks
    assert site.process
    assert readable_by_others(site.process.pid) == set()
    children = Path(f"/proc/{site.process.pid}/task/{site.process.pid}/children").read_text().split()
    os.kill(int(children[0]), signal.SIGKILL)
    until = time.monotonic() + 90
    while (version := site.version()) is None:
        assert time.monotonic() < until, site.output
        time.sleep(0.5)
    assert version
    assert "restarting it" in site.output
    all_pids = process_tree(site.process.pid)
    assert len(all_pids) >= 3, "serve, server, worker"
    site.process.kill()
    site.process.wait(30)
    wait_until("all that it started has ended", lambda: not any(map(is_running, all_pids)), 90)
