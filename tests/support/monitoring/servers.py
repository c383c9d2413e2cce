"""A real Prometheus on loopback."""

import contextlib
import json
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.monitoring.programs import require_program
from tests.support.ports import free_ports


@dataclass
class Prometheus:
    """A running Prometheus, queried through its HTTP API."""

    url: str
    log: Path

    def get(self, path: str, **query: str) -> Any:
        """Send a request to ``/api/v1``, and return the ``data`` of the response."""
        url = f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(query)}"
        with urllib.request.urlopen(url, timeout=10) as answer:  # noqa: S310 - our own URL
            return json.load(answer)["data"]

    def query(self, expr: str) -> list[dict[str, Any]]:
        """Return the result of an instant query."""
        series: list[dict[str, Any]] = self.get("query", query=expr)["result"]
        return series

    def alerts(self) -> set[tuple[str, str]]:
        """Return the names and states of the active alerts."""
        return {(alert["labels"]["alertname"], alert["state"]) for alert in self.get("alerts")["alerts"]}

    def reload(self) -> None:
        """Reload the configuration and the rules."""
        urllib.request.urlopen(urllib.request.Request(f"{self.url}/-/reload", b""), timeout=10).close()  # noqa: S310

    def wait_until(self, condition: Callable[[], bool], seconds: float = 40) -> None:
        """Wait until ``what()`` is true; fail with the alerts, targets and log after ``seconds``."""
        end = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < end, f"{self.get('alerts')} {self.get('targets')} {self.log.read_text()[-2000:]}"
            time.sleep(0.2)


@contextlib.contextmanager
def _running(argv: list[str], url: str, log: Path, folder: Path) -> Iterator[None]:
    """Run a process during the block, which starts when the process responds at ``url``."""
    with log.open("wb") as file:
        process = subprocess.Popen(argv, stdout=file, stderr=file, cwd=folder)
    try:
        end = time.monotonic() + 60
        while True:
            assert process.poll() is None, log.read_text()[-2000:]
            with (
                contextlib.suppress(urllib.error.URLError, OSError),
                urllib.request.urlopen(url, timeout=5) as answer,  # noqa: S310 - our own URL
            ):
                assert answer.status == 200
                break
            assert time.monotonic() < end, log.read_text()[-2000:]
            time.sleep(0.1)
        yield
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def run_prometheus(folder: Path, config: str, *options: str) -> Iterator[Prometheus]:
    """Run Prometheus with this configuration; relative paths in it start at ``folder``."""
    (port,) = free_ports(1)
    (folder / "prometheus.yml").write_text(config)
    argv = [
        str(require_program("prometheus")),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--web.enable-lifecycle",
        *options,
    ]
    server = Prometheus(f"http://127.0.0.1:{port}", folder / "prometheus.log")
    with _running(argv, f"{server.url}/-/ready", server.log, folder):
        yield server


@contextlib.contextmanager
def run_node_exporter(folder: Path, textfiles: Path, port: int) -> Iterator[None]:
    """Run node_exporter with a textfile directory; its log is in ``folder``."""
    argv = [
        str(require_program("prometheus-node-exporter")),
        f"--collector.textfile.directory={textfiles}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with _running(argv, f"http://127.0.0.1:{port}/metrics", folder / "node-exporter.log", folder):
        yield
