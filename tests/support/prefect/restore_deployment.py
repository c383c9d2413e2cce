"""disaster-restore as it is started from Prefect's UI: registered by `deploy`, and run by a real worker."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from flows.declarations.deployments import deployment_name
from tasks.machines.hosts.lock import read_lock_owners
from tasks.machines.timelines.record import parse_state_file
from tests.lab.system import wait_until
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI, NAMES, ROOT, LoopbackCluster
from tests.support.prefect.server import PrefectServer
from tests.support.processes import process_tree

#: Runs in each Python process of the worker: pauses a run at the event that a file names, or before it ("start").
SITECUSTOMIZE = """
import os, sys, time
from pathlib import Path
point = Path(os.environ["ETCD_FLOWS_TEST_POINT"])
def stop_at(event):
    if point.exists() and point.read_text() == event:
        point.with_name("reached").touch()
        while point.exists():
            time.sleep(0.02)
if "prefect" in " ".join(sys.orig_argv):
    if "prefect.engine" in sys.orig_argv:
        import tests.support.site.sitecustomize
        stop_at("start")
    from tasks.base.output import progress
    progress._listeners.append(lambda event: stop_at(f"{event.kind}/{event.host}/{event.step}"))
"""


def write_sitecustomize(directory: Path) -> str:
    """Write :data:`SITECUSTOMIZE` to a new directory, and return that directory for PYTHONPATH."""
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(SITECUSTOMIZE)
    return str(directory)


class RestoreDeployment:
    """The deployment, and the API that the UI uses."""

    def __init__(self, server: PrefectServer, members: LoopbackCluster, *, register: bool = True) -> None:
        self.members = members
        self.url = server.url
        self.worker: subprocess.Popen[bytes] | None = None
        self.point = members.root / "point" / "event"
        self.point.parent.mkdir()
        self.customized = write_sitecustomize(members.root / "customized")
        if register:
            self.command("deploy")

    def environment(self) -> dict[str, str]:
        """Return the environment of the worker and of commands."""
        environ = self.members.environment() | {"ETCD_FLOWS_CLUSTERS": str(self.members.root)}
        environ |= {"PREFECT_WORKER_QUERY_SECONDS": "1", "PREFECT_FLOWS_HEARTBEAT_FREQUENCY": "30"}
        return environ | {"ETCD_FLOWS_TEST_POINT": str(self.point)}

    def command(self, *words: str) -> str:
        """Run the command line, and return its output."""
        result = FORK_SERVER.run([*CLI, *words], self.members.root, self.environment())
        assert result.returncode == 0, f"{words}: {result.stdout}{result.stderr}"
        return result.stdout

    def python(self, script: str, *words: str) -> None:
        """Run a script that uses Prefect's API."""
        argv = [sys.executable, "-c", script, *words]
        subprocess.run(argv, env=self.environment(), cwd=ROOT, timeout=120, check=True)

    def start_worker(self) -> None:
        """Start a worker that polls every second."""
        environ = self.environment()
        environ["PYTHONPATH"] = f"{self.customized}{os.pathsep}{environ['PYTHONPATH']}"
        words = ["-m", "prefect", "worker", "start", "--pool", "etcd-flows", "--type", "process"]
        with self.log.open("ab") as log:
            self.worker = subprocess.Popen(
                [sys.executable, *words],
                cwd=self.members.root,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def log(self) -> Path:
        """The file with the output of the worker and its runs."""
        return self.members.root / "worker.log"

    def kill_worker(self) -> None:
        """Kill the worker and all its runs, as a power cut would."""
        assert self.worker
        for pid in process_tree(self.worker.pid):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.worker.wait(30)

    def runs(self) -> str:
        """Return the environments of the worker's processes; each contains the id of its flow run."""
        assert self.worker
        environments = ""
        for pid in process_tree(self.worker.pid):
            with contextlib.suppress(OSError):
                environments += Path(f"/proc/{pid}/environ").read_text(errors="replace")
        return environments

    def stop(self) -> None:
        """Kill the worker if it still runs."""
        if self.worker and self.worker.poll() is None:
            self.kill_worker()

    def pause_runs_at(self, event: str) -> None:
        """Pause runs at this event until :attr:`point` is removed; runs paused at an earlier event stay paused too."""
        self.reached.unlink(missing_ok=True)
        self.point.with_name("new").write_text(event)
        self.point.with_name("new").rename(self.point)

    @property
    def reached(self) -> Path:
        """The file that a run creates when it reaches the event of :meth:`pause_runs_at`."""
        return self.point.with_name("reached")

    def request(self, path: str, body: dict[str, Any] | None = None) -> Any:
        """Send a GET request to the API, or a POST request if there is a body."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}{path}", data, {"content-type": "application/json"})  # noqa: S310
        until = time.monotonic() + 120
        while True:
            try:
                with urllib.request.urlopen(request, timeout=120) as answer:  # noqa: S310 - our own server
                    text = answer.read()
                return json.loads(text) if text else None
            except urllib.error.HTTPError as error:
                # the database is busy; Prefect's own clients also retry
                if error.code != 503 or time.monotonic() > until:
                    raise
                time.sleep(0.5)

    def wait_for_event(self, event: str, word: str) -> None:
        """Wait until the server has an event with this name whose payload contains ``word``."""

        def has_arrived() -> bool:
            events = self.request("/events/filter", {"filter": {"event": {"name": [event]}}})["events"]
            return any(word in json.dumps(entry["payload"]) for entry in events)

        wait_until(f"{event} with {word}", has_arrived, 60)

    def create_run(self, flow: str = "disaster-restore", **parameters: Any) -> str:
        """Create a run of the flow's deployment, and return its id."""
        deployment = self.request(f"/deployments/name/{deployment_name(flow, self.members.name)}")["id"]
        parameters["cluster"] = self.members.name
        return str(self.request(f"/deployments/{deployment}/create_flow_run", {"parameters": parameters})["id"])

    def state(self, run: str) -> tuple[str, str]:
        """Return the type and the message of the run's state."""
        state = self.request(f"/flow_runs/{run}")["state"]
        return str(state["type"]), str(state.get("message") or "")

    def wait_for_state(self, run: str, kind: str, seconds: float = 120) -> str:
        """Wait until the run has a state of this type, and return the state's message."""
        final_states = {"COMPLETED", "FAILED", "CRASHED", "CANCELLED"}
        wait_until(f"{run} is {kind}", lambda: self.state(run)[0] in {kind} | final_states, seconds)
        actual_kind, message = self.state(run)
        assert actual_kind == kind, message
        return message

    def submit_form(self, run: str, **fields: str) -> str:
        """Submit the approval form, and return the API's status."""
        return str(self.request(f"/flow_runs/{run}/resume", {"run_input": fields})["status"])

    def wait_until_paused(self, run: str, times: int) -> dict[str, Any]:
        """Wait until the run has paused ``times`` times, and return its state."""

        def pauses() -> list[dict[str, Any]]:
            states = self.request(f"/flow_run_states/?flow_run_id={run}")
            return [state for state in states if state["type"] == "PAUSED"]

        wait_until(f"{run} is paused", lambda: len(pauses()) >= times or self.state(run)[0] == "FAILED", 120)
        assert self.state(run)[0] == "PAUSED", self.state(run)
        return max(pauses(), key=lambda state: str(state["timestamp"]))

    def restore(self) -> str:
        """Start a restore that needs no approval, and return its id."""
        return self.create_run(confirm="demo", snapshot="latest", again=True, accept=["no-safety-snapshot"])

    def cancel(self, run: str) -> None:
        """Cancel a run as the UI does."""
        self.request(f"/flow_runs/{run}/set_state", {"state": {"type": "CANCELLING"}})

    def pause(self, run: str) -> None:
        """Suspend a run as the UI does."""
        until = (datetime.now(UTC) + timedelta(minutes=5)).isoformat()
        details = {"pause_timeout": until, "pause_reschedule": True}
        state = {"type": "PAUSED", "name": "Suspended", "state_details": details}
        self.request(f"/flow_runs/{run}/set_state", {"state": state, "force": True})

    def description(self, run: str, state: dict[str, Any]) -> str:
        """Return the description above the fields of the approval form."""
        keys = state["state_details"]["run_input_keyset"]
        self.request(f"/flow_runs/{run}/input/{keys['schema']}")
        return str(self.request(f"/flow_runs/{run}/input/{keys['description']}"))


def data_dir(members: LoopbackCluster, name: str) -> Path:
    """Return the member's current data directory."""
    state = parse_state_file(Path(members.cluster.host(name).paths.state_file).read_text())
    assert state
    return Path(state.data_dir)


def kept_values(members: LoopbackCluster) -> set[str]:
    """Return the values that the members have for the key ``kept``."""
    return {members.etcdctl(name, "get kept --print-value-only").strip() for name in NAMES}


def is_locked(members: LoopbackCluster) -> bool:
    """Return whether any member's host is locked."""
    return any(read_lock_owners(members.cluster.hosts).require_all("reading the locks").values())
