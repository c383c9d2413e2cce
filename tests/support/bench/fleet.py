"""Many cluster files, Prefect's server on PostgreSQL and plain workers, with the settings of the shipped units."""

import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import httpx

from deployments.service.unit import WORKER_UNIT
from tests.lab.system import wait_until
from tests.support.ci.wheel import ROOT
from tests.support.ports import free_ports
from tests.support.prefect.postgresql import Database, run_postgresql
from tests.support.processes import process_tree


def _settings(unit: str) -> dict[str, str]:
    """Return the environment variables in the text of a unit, except those that name directories."""
    return dict(re.findall(r"^Environment=(\w+)=([^/\n]*)$", unit, re.MULTILINE))


@dataclass
class Fleet:
    """A Prefect server and its workers. All files are below ``root``, the cluster files in ``root/clusters``."""

    root: Path
    database: Database
    port: int
    stack: ExitStack
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    @property
    def environ(self) -> dict[str, str]:
        """The environment of all processes."""
        return {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.root),
            "ETCD_FLOWS_CLUSTERS": str(self.root / "clusters"),
            "PREFECT_API_URL": f"http://127.0.0.1:{self.port}/api",
        }

    def run(self, *words: str, code: int = 0) -> tuple[float, str]:
        """Run ``etcd-flows``, and return its duration in seconds and its output."""
        started = time.monotonic()
        result = subprocess.run(["etcd-flows", *words], env=self.environ, cwd="/", capture_output=True, text=True)
        assert result.returncode == code, f"{words}: {result.stdout[-3000:]}{result.stderr[-3000:]}"
        return time.monotonic() - started, result.stdout

    def start(self, name: str, *words: str, settings: Mapping[str, str] | None = None) -> None:
        """Start a process, which writes to :meth:`log`."""
        with (self.root / f"{name}.log").open("wb") as log:
            environ = {**self.environ, **(settings or {})}
            self.processes[name] = subprocess.Popen(
                words, env=environ, cwd=self.root, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.stack.callback(self.kill, name)

    def log(self, name: str) -> str:
        """Return the output of a process."""
        return (self.root / f"{name}.log").read_text()

    def kill(self, name: str) -> None:
        """Kill a process and its descendants, as a power cut would."""
        if process := self.processes.pop(name, None):
            for pid in process_tree(process.pid):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()

    def start_server(self) -> None:
        """Start Prefect's server, and wait until it responds."""

        def responds() -> bool:
            assert self.processes["server"].poll() is None, self.log("server")
            with suppress(httpx.HTTPError):
                return httpx.get(f"{self.environ['PREFECT_API_URL']}/ready").is_success
            return False

        unit = (ROOT / "docs/units/prefect-server.service").read_text()
        settings = _settings(unit) | {"PREFECT_SERVER_DATABASE_CONNECTION_URL": self.database.url}
        self.start("server", "prefect", "server", "start", "--port", str(self.port), "--no-ui", settings=settings)
        wait_until("Prefect's server responds", responds, 300, max_interval=1)

    def start_workers(self, count: int) -> list[str]:
        """Start workers, wait until all poll, and return their names."""
        names = [f"worker-{number}" for number in range(count)]
        for name in names:
            words = ("prefect", "worker", "start", "--pool", "etcd-flows", "--type", "process", "--name", name)
            self.start(name, *words, settings=_settings(WORKER_UNIT.text))
        wait_until("all workers poll", lambda: all("started" in self.log(name) for name in names), 300, max_interval=1)
        return names

    def table_sizes_kb(self) -> Counter[str]:
        """Return the size of each database table with its indexes, in KB."""
        rows = self.database.query("SELECT relname, pg_total_relation_size(relid) / 1024 FROM pg_stat_user_tables")
        return Counter({name: int(size) for name, size in (row.split("|") for row in rows.splitlines())})

    def cpu_seconds(self) -> dict[str, float]:
        """Return the CPU seconds so far; an ended process counts for its parent (proc(5), stat, 14 to 17)."""
        workers = [process.pid for name, process in self.processes.items() if name.startswith("worker")]
        worker_ticks = sum(_ticks(pid, 2) for pid in workers)
        ticks = {
            "server": sum(map(_ticks, process_tree(self.processes["server"].pid))),
            "PostgreSQL": sum(map(_ticks, process_tree(self.database.pid))),
            "workers": worker_ticks,
            "runs": sum(_ticks(pid) for worker in workers for pid in process_tree(worker)) - worker_ticks,
        }
        return {name: count / os.sysconf("SC_CLK_TCK") for name, count in ticks.items()}

    def memory_mb(self) -> dict[str, int]:
        """Return the memory in use, in MB; shared pages are divided among their users (proc(5), smaps, Pss)."""
        workers = [process_tree(process.pid) for name, process in self.processes.items() if name.startswith("worker")]
        runs = [_megabytes(pid) for _, *started in workers for pid in started]
        return {
            "server": _megabytes(self.processes["server"].pid),
            "PostgreSQL": sum(map(_megabytes, process_tree(self.database.pid))),
            "a worker": max(_megabytes(first) for first, *_ in workers),
            "a run": max(runs, default=0),
            "all runs": sum(runs),
        }


def _ticks(pid: int, fields: int = 4) -> int:
    with suppress(OSError):  # it has just ended
        return sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11 : 11 + fields]))
    return 0


def _megabytes(pid: int) -> int:
    with suppress(OSError, IndexError):
        return int(re.findall(r"^Pss: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)[0]) >> 10
    return 0


@contextmanager
def run_fleet(root: Path) -> Iterator[Fleet]:
    """Run a Prefect server without deployments and workers during the block."""
    (root / "clusters").mkdir()
    with run_postgresql() as database, ExitStack() as stack:
        running_fleet = Fleet(root, database, free_ports(1)[0], stack)
        running_fleet.start_server()
        yield running_fleet
