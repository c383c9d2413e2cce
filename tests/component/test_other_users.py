"""What other users of the operator's machine can do with Prefect's API: nothing."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from deployments.cli.commands.serve import SERVE_READY_MESSAGE
from deployments.server.api import LocalPrefectServer
from tests.lab.system import wait_until
from tests.support.cli.subprocess_runner import ROOT
from tests.support.config.cluster_files import CLUSTER
from tests.support.ports import free_ports
from tests.support.processes import NOBODY, process_tree

pytestmark = [pytest.mark.component, pytest.mark.skipif(os.geteuid() != 0, reason="starts a process of another user")]

#: Prints the password of each request, and looks like Prefect's server, so that more requests follow.
LISTENER = """
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print(self.path, self.headers["authorization"], flush=True)
        self.send_response(500 if "version" in self.path else 200)
        self.end_headers()
    def log_message(self, *_):
        pass
server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
print("listening", flush=True)
server.serve_forever()
"""


@contextmanager
def listening(port: int, *as_user: str) -> Iterator[list[str]]:
    """Listen on a port; what was received is in the list afterwards."""
    words = [*as_user, "/usr/bin/python3", "-c", LISTENER, str(port)]
    received: list[str] = []
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, cwd="/") as process:
        assert process.stdout
        assert process.stdout.readline() == "listening\n"
        yield received
        process.terminate()
        received += process.stdout.read().splitlines()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("prune-snapshots", "alone", "--plan"), "does not respond: this run will not be visible there"),
        (("trigger", "check-cluster", "alone"), "does not respond (ConnectError)"),
    ],
)
def test_another_user_on_the_port_of_serve_gets_no_password(
    tmp_path: Path, words: tuple[str, ...], message: str
) -> None:
    served = LocalPrefectServer(tmp_path / "etcd-flows.server")
    served.ensure_credentials()
    (port,) = free_ports(1)
    served.url_file.write_text(f"http://127.0.0.1:{port}/api\n")
    (tmp_path / "alone.yaml").write_text(CLUSTER.format(name="alone", store="."))
    clean = {name: value for name, value in os.environ.items() if not name.startswith("PREFECT_")}
    places = {"XDG_STATE_HOME": str(tmp_path), "HOME": str(tmp_path), "ETCD_FLOWS_CLUSTERS": str(tmp_path)}
    environ = {**clean, **places, "PYTHONPATH": str(ROOT), "PREFECT_CLIENT_MAX_RETRIES": "0"}

    def run() -> str:
        argv = [sys.executable, "-m", "deployments.cli.main", *words]
        result = subprocess.run(argv, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=120)
        return result.stderr

    with listening(port, *NOBODY) as received:
        assert message in run()
    assert received == []
    with listening(port) as received:
        run()
    assert any("Basic " in line for line in received), "the owner of the password gets it"


def test_nobody_else_gets_the_port_or_the_files_of_serve(tmp_path: Path) -> None:
    """Not even while its server restarts: the worker and its runs would send the password."""
    (port,) = free_ports(1)
    places = {"XDG_STATE_HOME": str(tmp_path), "HOME": str(tmp_path), "ETCD_FLOWS_CLUSTERS": str(tmp_path)}
    (tmp_path / "alone.yaml").write_text(CLUSTER.format(name="alone", store="."))
    words = [sys.executable, "-m", "deployments.cli.main", "serve", "--port", str(port)]
    log = tmp_path / "serve.log"
    with log.open("wb") as output:
        process = subprocess.Popen(words, cwd=ROOT, env=os.environ | places, stdout=output, umask=0o022)
    try:
        wait_until("serve is ready", lambda: SERVE_READY_MESSAGE in log.read_text(), 240)
        directory = tmp_path / "etcd-flows.server"
        written = [file for file in directory.rglob("*") if file.is_file() and "ui" not in file.parts]
        assert {"prefect.db", "server.log", "worker.log", "url", "auth"} <= {file.name for file in written}
        assert [file for file in written if file.stat().st_mode & 0o077] == []
        os.kill(process_tree(process.pid)[1], signal.SIGKILL)
        wait_until("the server is missed", lambda: "the server exited" in log.read_text(), 60)
        taken = [*NOBODY, "/usr/bin/python3", "-c", LISTENER, str(port)]
        assert "Address already in use" in subprocess.run(taken, capture_output=True, text=True, check=False).stderr
    finally:
        process.terminate()
        process.wait(120)
