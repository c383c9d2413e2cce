"""An HTTP server in place of Prefect's API, for tests that need only a few responses, or a failure of the API."""

import json
import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from prefect.settings import temporary_settings

SETTINGS = {"client.max_retries": 0, "client.csrf_support_enabled": False, "client.server_version_check_enabled": False}


@contextmanager
def scripted_api(responses: Mapping[str, tuple[int, object]]) -> Iterator[str]:
    """Serve on loopback, and point Prefect's client there; yields the URL.

    Args:
        responses: Status and JSON body by the start of a request, such as ``GET /health``; the first match is used. For
            any other request, the connection is closed without a response.
    """

    class Handler(BaseHTTPRequestHandler):
        def respond(self) -> None:
            self.rfile.read(int(self.headers.get("content-length", 0)))
            request = f"{self.command} {self.path.removeprefix('/api')}"
            for start, (status, body) in responses.items():
                if request.startswith(start):
                    self.send_response(status)
                    self.send_header("content-type", "application/json")
                    self.end_headers()
                    self.wfile.write(json.dumps(body, default=str).encode())
                    return

        do_GET = do_POST = respond

        def log_message(self, format: str, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_address[1]}/api"
        settings: dict[Any, Any] = {"api.url": url, **SETTINGS}
        try:
            # Commands would find the user's own server in the state directory, and they change the environment.
            with (
                TemporaryDirectory() as state,
                patch.dict(os.environ, XDG_STATE_HOME=state),
                temporary_settings(settings),
            ):
                yield url
        finally:
            server.shutdown()
