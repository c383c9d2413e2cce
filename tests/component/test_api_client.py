"""Requests to an API behind TLS and a login, as with a proxy in front of Prefect's server."""

import base64
import http.server
import os
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from deployments.server.api import PrefectApi

LOGIN = "alice:opensesame"


@dataclass
class TlsApi:
    url: str
    ca: Path
    broken: set[str]


@pytest.fixture
def proxy(tmp_path: Path) -> Iterator[TlsApi]:
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    words = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1 -subj /CN=proxy -addext"
    command = ["openssl", *words.split(), "subjectAltName=IP:127.0.0.1", "-keyout", str(key), "-out", str(certificate)]
    subprocess.run(command, check=True, capture_output=True, timeout=60)

    broken: set[str] = set()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            expected_header = "Basic " + base64.b64encode(LOGIN.encode()).decode()
            is_authorized = self.path == "/api/ready" or self.headers["authorization"] == expected_header
            self.send_response((503 if self.path in broken else 200) if is_authorized else 401)
            self.end_headers()

        def log_message(self, *args: object) -> None:
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield TlsApi(f"https://127.0.0.1:{server.server_address[1]}/api", certificate, broken)
    server.shutdown()
    server.server_close()


def test_the_probe_reports_why_an_api_is_unusable(proxy: TlsApi) -> None:
    """A server without its database, or with another password, can't record a run."""
    refusal_text = "rejects these credentials (PREFECT_API_AUTH_STRING)"
    assert PrefectApi(proxy.url, LOGIN, ca=str(proxy.ca)).probe_problem(60) == ""
    assert PrefectApi(proxy.url, LOGIN, unverified=True).probe_problem(60) == ""
    assert PrefectApi(proxy.url, LOGIN).probe_problem(60) == "is not trusted: self-signed certificate"
    assert PrefectApi(proxy.url, "alice:wrong", ca=str(proxy.ca)).probe_problem(60) == refusal_text
    assert (
        PrefectApi(proxy.url.replace("https://", "https://bob:other@"), LOGIN, ca=str(proxy.ca)).probe_problem(60) == ""
    )
    assert PrefectApi("http://127.0.0.1:9/api").probe_problem(60) == "does not respond"
    proxy.broken.add("/api/ready")
    assert PrefectApi(proxy.url, LOGIN, ca=str(proxy.ca)).probe_problem(60) == "is not ready (status 503)"


def test_the_probe_uses_the_ca_and_login_from_prefect_settings(proxy: TlsApi, tmp_path: Path) -> None:
    settings = {"PREFECT_API_URL": proxy.url, "PREFECT_API_SSL_CERT_FILE": str(proxy.ca), "PREFECT_HOME": str(tmp_path)}
    script = (
        "from deployments.server.api import PrefectApi; print(PrefectApi.from_prefect_settings('').probe_problem(60))"
    )
    environ = {**os.environ, **settings, "PREFECT_API_AUTH_STRING": LOGIN}
    words = [sys.executable, "-c", script]
    result = subprocess.run(words, env=environ, capture_output=True, text=True, timeout=120, check=True)
    assert result.stdout == "\n"
