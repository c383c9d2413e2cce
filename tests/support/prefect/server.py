"""A real Prefect server on loopback, and queries of its API."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from deployments.server.process import LOW_LOAD_SETTINGS, SERVER_LAUNCH_CODE
from tests.support.ports import free_port
from tests.support.prefect.database import copy_database

START_SECONDS = 180


#: Services that are switched off. Those for deployments, schedules and automations are idle if only the command line
#: starts runs. Those that record task runs and events take 60% of the server's CPU time, and no test here needs them.
IDLE = (
    "SCHEDULER", "LATE_RUNS", "PAUSE_EXPIRATIONS", "CANCELLATION_CLEANUP", "FOREMAN", "TRIGGERS", "REPOSSESSOR",
    "TASK_RUN_RECORDER", "EVENT_PERSISTER", "EVENT_LOGGER",
)  # fmt: skip


class PrefectServer:
    """A running server.

    Args:
        url: The URL of its API.
        home: Its PREFECT_HOME, with the database.
        settings: Additional environment variables.
    """

    def __init__(self, home: Path, **settings: str) -> None:
        self._port = free_port()
        self.home = home
        self.url = f"http://127.0.0.1:{self._port}/api"
        self.log = home / "server.log"
        environ = {
            **LOW_LOAD_SETTINGS,
            **os.environ,
            "PREFECT_HOME": str(home),
            "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
        }
        environ["PREFECT_API_BLOCKS_REGISTER_ON_START"] = "false"  # saving a block also registers its type
        environ.pop("PREFECT_API_URL", None)
        self._environ = environ | settings
        if "PREFECT_API_DATABASE_CONNECTION_URL" not in settings:
            copy_database(home)
        self.start()

    def start(self) -> None:
        """Start or restart the server, with the same port and database, and return immediately."""
        with self.log.open("ab") as log, socket.create_server(("127.0.0.1", self._port)) as listener:
            self._process = subprocess.Popen(
                [sys.executable, "-c", SERVER_LAUNCH_CODE, str(listener.fileno())],
                env=self._environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=[listener.fileno()],
            )

    @property
    def pid(self) -> int:
        """The id of the server's process."""
        return self._process.pid

    def wait_ready(self) -> None:
        """Wait until the server responds; fail the test with its log otherwise."""
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            assert self._process.poll() is None, self.log.read_text()[-2000:]
            with (
                contextlib.suppress(urllib.error.URLError, OSError),
                urllib.request.urlopen(f"{self.url}/health", timeout=1) as answer,  # noqa: S310 - our own URL
            ):
                assert answer.status == 200
                return
            time.sleep(0.2)
        pytest.fail(f"Prefect's server did not respond within {START_SECONDS} s: {self.log.read_text()[-2000:]}")

    def kill(self) -> None:
        """Kill the server, as a power cut would."""
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait(30)

    def stop(self) -> None:
        """Stop the server and its descendants."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGTERM)
        try:
            self._process.wait(20)
        except subprocess.TimeoutExpired:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()


def query_api(server: PrefectServer, path: str, body: dict[str, Any]) -> list[dict[str, Any]]:
    """Read from Prefect's API."""
    request = urllib.request.Request(  # noqa: S310 - our own server
        f"{server.url}{path}", json.dumps(body).encode(), {"content-type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=20) as answer:  # noqa: S310
        rows: list[dict[str, Any]] = json.load(answer)
    return rows
