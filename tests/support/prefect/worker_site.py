"""Prefect as in a larger installation: a server on PostgreSQL, and several workers."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from deployments.cli.commands import demo
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.prefect.postgresql import Database, run_postgresql
from tests.support.prefect.server import PrefectServer
from tests.support.processes import process_tree

ROOT = Path(__file__).parents[3]


@dataclass
class WorkerSite:
    """A directory with cluster files and their hosts, a Prefect server, its database, and workers."""

    directory: Path
    server: PrefectServer
    database: Database
    workers: list[subprocess.Popen[bytes]] = field(default_factory=list)

    @property
    def environ(self) -> dict[str, str]:
        """The environment of workers and commands."""
        return {
            **os.environ,
            "ETCD_FLOWS_CLUSTERS": str(self.directory / "clusters"),
            "HOME": str(self.directory),
            "PREFECT_HOME": str(self.directory / "client"),
            "PREFECT_API_URL": self.server.url,
            "PREFECT_WORKER_QUERY_SECONDS": "2",
            "PREFECT_FLOWS_HEARTBEAT_FREQUENCY": "30",
        }

    def run(self, *words: str) -> str:
        """Run a command that must succeed, and return its stdout."""
        result = FORK_SERVER.run(words, ROOT, self.environ, timeout=300)
        assert result.returncode == 0, f"{words}: {result.stdout}{result.stderr}"
        return result.stdout

    def start_worker(self, name: str, limit: int = 2, **environ: str) -> subprocess.Popen[bytes]:
        """Start a worker that takes this many runs at a time."""
        words = ["-m", "prefect", "worker", "start", "--pool", "etcd-flows", "--type", "process", f"--limit={limit}"]
        with (self.directory / f"{name}.log").open("ab") as log:
            worker = subprocess.Popen(
                [sys.executable, *words, "--name", name],
                env=self.environ | environ,
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.workers.append(worker)
        return worker

    def request(self, path: str, body: Any = None) -> Any:
        """Send a request to Prefect's API: GET, or POST if there is a body."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.server.url}{path}", data, {"content-type": "application/json"})  # noqa: S310
        with urllib.request.urlopen(request, timeout=60) as answer:  # noqa: S310
            return json.load(answer)

    def runs(self, flow: str = "snapshot-backup", *, started: bool = True) -> list[dict[str, Any]]:
        """Return the runs of a flow that have started, or those that are only scheduled."""
        states = {"not_any_": ["SCHEDULED"]} if started else {"any_": ["SCHEDULED"]}
        query = {"flow_runs": {"state": {"type": states}}, "flows": {"name": {"any_": [flow]}}}
        flow_runs: list[dict[str, Any]] = self.request("/flow_runs/filter", query)
        return flow_runs


def kill(worker: subprocess.Popen[bytes]) -> None:
    """Kill a worker and its runs, as a power cut would."""
    for pid in process_tree(worker.pid):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    worker.wait(30)


@contextmanager
def run_worker_site() -> Iterator[WorkerSite]:
    """Run the server during the block; afterwards, stop all processes and delete all files."""
    directory = Path(tempfile.mkdtemp(prefix="efl-many-", dir="/tmp"))
    (directory / "server").mkdir()
    with run_postgresql() as database:
        server = PrefectServer(directory / "server", PREFECT_API_DATABASE_CONNECTION_URL=database.url)
        worker_site = WorkerSite(directory, server, database)
        try:
            worker_site.server.wait_ready()
            yield worker_site
        finally:
            for worker in worker_site.workers:
                if worker.poll() is None:
                    kill(worker)
            worker_site.server.stop()
            demo.stop_processes_under(directory / "hosts")
            shutil.rmtree(directory, ignore_errors=True)
