"""``etcd-flows serve`` for ``demo --ui``: a server and a worker with their files in the demo's directory."""

import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx

from deployments.cli.commands.serve import CHILD_STOP_SECONDS, RUN_SHUTDOWN_SECONDS, SERVE_READY_MESSAGE
from deployments.server.api import LocalPrefectServer
from deployments.server.process import terminate_process
from flows.runtime.prefect.links import OVERVIEW_PAGE_KEY, format_artifact_page, format_ui_link
from tasks.base.polling import NO_TIMEOUT, poll_for
from tasks.errors import EtcdFlowsError

_USUAL_PORT = 4200


@dataclass(frozen=True)
class DemoServer:
    """A running ``serve``.

    Args:
        url: The URL of the UI.
        log: File with all that ``serve`` prints.
    """

    process: subprocess.Popen[bytes]
    url: str
    directory: Path
    log: Path

    @property
    def auth_file(self) -> Path:
        """File with the login of the UI."""
        return LocalPrefectServer(self.directory).auth_file

    def client_settings(self) -> dict[str, str]:
        """Return the environment variables with which commands report their runs to this server."""
        return {
            "PREFECT_API_URL": f"{self.url}/api",
            "PREFECT_API_AUTH_STRING": self.auth_file.read_text().strip(),
            "PREFECT_HOME": str(self.directory / "client"),
        }

    def find_overview_url(self) -> str:
        """Return the URL of the page with all clusters, which ``serve`` has created.

        Raises:
            EtcdFlowsError: The server does not name it.
        """
        user, _, password = self.auth_file.read_text().strip().partition(":")
        # GET /artifacts/KEY/latest returns the id of the key's collection, which has no page.
        url, query = f"{self.url}/api/artifacts/latest/filter", {"artifacts": {"key": {"any_": [OVERVIEW_PAGE_KEY]}}}
        try:
            response = httpx.post(url, json=query, auth=(user, password), trust_env=False, timeout=60)
            (page,) = response.raise_for_status().json()
        except (httpx.HTTPError, ValueError) as error:
            raise EtcdFlowsError("the demo's Prefect server does not respond", remedy=f"see {self.log}") from error
        return format_ui_link(self.url, format_artifact_page(page["latest_id"]))

    def wait(self, message: str | None = None) -> None:
        """Wait until the server has printed a message; without one, until Ctrl-C.

        Raises:
            EtcdFlowsError: The server has exited.
        """
        for _ in poll_for(NO_TIMEOUT, interval=0.2):
            if message is not None and message in self.log.read_text():
                return
            if self.process.poll() is not None:
                raise EtcdFlowsError("the demo's Prefect server has exited", remedy=f"see {self.log}")


@contextmanager
def serve_demo(program: Sequence[str], root: Path, environ: Mapping[str, str]) -> Iterator[DemoServer]:
    """Serve the cluster files in ``root`` while the block runs.

    Args:
        program: The words that start etcd-flows.

    Raises:
        EtcdFlowsError: The server did not start.
    """
    port, directory, log = _choose_port(), root / "server", root / "serve.log"
    with log.open("wb") as output:
        process = subprocess.Popen(  # noqa: S603 - our own Python
            [*program, "serve", "--port", str(port), "--state", str(directory)],
            cwd=root,
            env={**environ, "ETCD_FLOWS_CLUSTERS": str(root)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        server = DemoServer(process, f"http://127.0.0.1:{port}", directory, log)
        server.wait(SERVE_READY_MESSAGE)
        yield server
    finally:
        terminate_process(process, RUN_SHUTDOWN_SECONDS + 2 * CHILD_STOP_SECONDS)


def _choose_port() -> int:
    """Prefect's usual port, or a free one if that is in use."""
    try:
        listener = socket.create_server(("127.0.0.1", _USUAL_PORT))
    except OSError:
        listener = socket.create_server(("127.0.0.1", 0))
    with listener:
        return int(listener.getsockname()[1])
