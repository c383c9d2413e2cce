"""A cluster of three members on loopback, as the demo has it, and ``etcd-flows serve`` with its UI."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import httpx

from deployments.cli.commands.demo import DEMO_MEMBERS, list_signing_key, render_demo_cluster_file, stop_processes_under
from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from deployments.server.process import terminate_process
from tests.lab import releases
from tests.lab.system import wait_until
from tests.support.ports import free_port
from tests.support.stores.other_disk import link_to_other_disk

CLUSTER = "prod-a"
_CLI = (sys.executable, "-m", "deployments.cli.main")
_ACTIVE_STATE_TYPES = ("SCHEDULED", "PENDING", "RUNNING", "CANCELLING")
_ROOT = Path(__file__).resolve().parents[3]


@dataclass(frozen=True)
class DemoSite:
    """A directory with a cluster file, the members' directories, two stores, and the state of `serve`."""

    directory: Path
    port: int

    @property
    def cluster_file(self) -> Path:
        """The only cluster file."""
        return self.directory / "clusters" / f"{CLUSTER}.yaml"

    @property
    def output(self) -> str:
        """What `serve` has printed."""
        return (self.directory / "serve.log").read_text()

    @property
    def overview_url(self) -> str:
        """The link that `serve` has printed."""
        return str(re.findall(r"all clusters on one page: (\S+)", self.output)[0])

    @property
    def login(self) -> str:
        """The UI's login, as ``user:password``."""
        return (self.directory / "state/etcd-flows.server/auth").read_text().strip()

    @property
    def environ(self) -> dict[str, str]:
        """The environment of the command line."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PREFECT_")}
        places = {"ETCD_FLOWS_CLUSTERS": str(self.cluster_file.parent), "HOME": str(self.directory)}
        return {**inherited, **places, "XDG_STATE_HOME": str(self.directory / "state")}

    def run(self, *words: str) -> str:
        """Run the command line, and return its output."""
        result = subprocess.run(
            [*_CLI, *words], cwd=_ROOT, env=self.environ, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, f"{words}: {result.stdout}{result.stderr}"
        return result.stdout

    def write_keys(self, *names: str) -> None:
        """Write one key for each name."""
        for name in names:
            self.run("etcdctl", CLUSTER, "--", "put", f"/services/{name}", "1")

    def count_runs(self, flow: str, *state_types: str) -> int:
        """Count a flow's runs in states of these types."""
        conditions = {"flows": {"name": {"any_": [flow]}}, "flow_runs": {"state": {"type": {"any_": state_types}}}}
        return int(self.query("/flow_runs/count", conditions))

    def wait_for_run(self, run_id: str, *earlier_states: str) -> None:
        """Wait until a run has ended or waits for approval, in a state that has none of these names."""

        def has_settled() -> bool:
            time.sleep(1)  # the server shares the machine with the run
            (run,) = self.query("/flow_runs/filter", {"flow_runs": {"id": {"any_": [run_id]}}})
            return run["state_type"] not in _ACTIVE_STATE_TYPES and run["state_name"] not in earlier_states

        wait_until("the run has ended or waits", has_settled, 180)

    def list_events(self, since: datetime) -> list[str]:
        """Return the names of our own events since a time."""
        conditions = {"occurred": {"since": since.isoformat()}, "event": {"prefix": ["etcd-flows."]}}
        return [event["event"] for event in self.query("/events/filter", {"filter": conditions})["events"]]

    def query(self, path: str, body: Any) -> Any:
        """Send a POST request to Prefect's API, and return the response."""
        user, _, password = self.login.partition(":")
        url = f"http://127.0.0.1:{self.port}/api{path}"
        return httpx.post(url, json=body, auth=(user, password), trust_env=False, timeout=60).raise_for_status().json()


@contextmanager
def create_demo_cluster(member_count: int = len(DEMO_MEMBERS)) -> Iterator[DemoSite]:
    """Run only the cluster during the block. It has no backup yet."""
    site = DemoSite(Path(tempfile.mkdtemp(prefix="efl-", dir="/tmp")), free_port())
    try:
        with link_to_other_disk(site.directory / "offsite"):
            _write_cluster_file(site, member_count)
            site.run("bootstrap-cluster", CLUSTER)
            yield site
    finally:
        stop_processes_under(site.directory)
        shutil.rmtree(site.directory, ignore_errors=True)


@contextmanager
def run_demo_site() -> Iterator[DemoSite]:
    """Run the cluster and `serve` during the block; `serve` has started the first check."""
    with create_demo_cluster() as site, (site.directory / "serve.log").open("wb") as log:
        words = [*_CLI, "serve", "--port", str(site.port)]
        server = subprocess.Popen(words, cwd=_ROOT, env=site.environ, stdout=log, stderr=log, start_new_session=True)
        try:
            wait_until("serve is ready", lambda: SERVE_READY_MESSAGE in site.output or server.poll() is not None, 300)
            assert server.poll() is None, site.output
            yield site
        finally:
            terminate_process(server, 120)


def _write_cluster_file(site: DemoSite, member_count: int) -> None:
    """Write the demo's cluster file, with a second store, a schedule and a recovery time objective."""
    directory = site.directory
    for name in ("clusters", "backups"):
        (directory / name).mkdir()
    text = render_demo_cluster_file(directory, releases.VERSIONS[0]).replace("name: demo", f"name: {CLUSTER}")
    for name in DEMO_MEMBERS[member_count:]:
        text = re.sub(rf"  - {{name: {name},[^}}]*}}\n", "", text)
    text = text.replace("source: ./release", f"source: {releases.ensure_mirror()}")
    text = re.sub(r"\./(cache|operator|backups)", f"{directory}/\\1", text)
    text = text.replace("/backups}]", f"/backups}}, {{name: offsite, directory: {directory}/offsite}}]")
    text = text.replace("snapshots:\n", "snapshots:\n  schedule: 0 */6 * * *\n")
    site.cluster_file.write_text("drill: {rto: 5m}\n" + text)
    list_signing_key(site.cluster_file)
