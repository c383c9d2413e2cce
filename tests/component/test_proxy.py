"""The example configuration of docs/operations.md in a real nginx: who can call what in Prefect's API."""

from __future__ import annotations

import base64
import contextlib
import http.client
import http.server
import os
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.etcd import pki
from tests.support.ports import free_port

pytestmark = pytest.mark.component

EXAMPLE = Path(__file__).parents[2] / "docs/units/nginx-prefect.conf"
PASSWORD = base64.b64encode(b"admin:of-the-server").decode()
ID = "01234567-89ab-cdef-0123-456789abcdef"
ROLES = {"looker": "viewer", "oncall": "operator", "alice": "admin"}
NGINX = """\
{user}
daemon off;
pid nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
    include prefect.conf;
}}
"""


class Upstream(http.server.BaseHTTPRequestHandler):
    """Answers every request with the login that it came with."""

    def do_GET(self) -> None:
        """Answer."""
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        authorization = self.headers.get("Authorization", "").encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(authorization)))
        self.end_headers()
        self.wfile.write(authorization)

    do_POST = do_PUT = do_PATCH = do_DELETE = do_GET

    def log_message(self, format: str, *args: object) -> None:
        """Say nothing."""


class NginxProxy:
    """nginx with the example configuration, and what it sends requests to."""

    def __init__(self, home: Path, upstream: int) -> None:
        self.port, workers = free_port(), free_port()
        self.context = ssl.create_default_context(cafile=str(pki.make(home / "pki") / "ca.crt"))
        text = EXAMPLE.read_text()
        for old, new in (
            ("listen 443 ", f"listen 127.0.0.1:{self.port} "),
            ("listen 4443 ", f"listen 127.0.0.1:{workers} "),
            ("/etc/nginx/prefect.crt", f"{home}/pki/server.crt"),
            ("/etc/nginx/prefect.key", f"{home}/pki/server.key"),
            ("/etc/nginx/prefect.users", f"{home}/users"),
            ("127.0.0.1:4200", f"127.0.0.1:{upstream}"),
            ("BASE64_OF_THE_FILE_AUTH", PASSWORD),
        ):
            assert old in text
            text = text.replace(old, new)
        (home / "prefect.conf").write_text(text)
        (home / "nginx.conf").write_text(NGINX.format(user="user root;" if os.geteuid() == 0 else ""))
        hashed = subprocess.run(["openssl", "passwd", "-apr1", "right"], capture_output=True, text=True, check=True)
        (home / "users").write_text("".join(f"{name}:{hashed.stdout}" for name in ROLES))

    def ask(self, user: str, method: str, path: str, **headers: str) -> http.client.HTTPResponse:
        """The answer to a request as a browser sends it, with the remembered password."""
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=self.context, timeout=10)
        login = base64.b64encode((user if ":" in user else f"{user}:right").encode()).decode()
        connection.request(method, path, headers={"Authorization": f"Basic {login}", **headers})
        return connection.getresponse()


@pytest.fixture(scope="module")
def proxy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NginxProxy]:
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        pytest.skip("NOT RUN: nginx is not installed")
    home = tmp_path_factory.mktemp("nginx")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Upstream) as upstream:
        threading.Thread(target=upstream.serve_forever, daemon=True).start()
        nginx_proxy = NginxProxy(home, upstream.server_address[1])
        process = subprocess.Popen([nginx, "-p", str(home), "-c", "nginx.conf"])
        try:
            until = time.monotonic() + 20
            while time.monotonic() < until and process.poll() is None:
                with contextlib.suppress(ConnectionError):
                    nginx_proxy.ask("looker", "GET", "/")
                    break
                time.sleep(0.05)
            yield nginx_proxy
        finally:
            process.terminate()
            process.wait(20)
            upstream.shutdown()


READ = ["viewer", "operator", "admin"]


@pytest.mark.parametrize(
    ("request_line", "allowed"),
    [
        ("GET /dashboard", READ),
        (f"GET /api/flow_runs/{ID}", READ),
        ("POST /api/flow_runs/filter", READ),
        ("POST /api/ui/flow_runs/history", READ),
        (f"POST /api/deployments/{ID}/create_flow_run", ["operator", "admin"]),
        (f"POST /api/flow_runs/{ID}/set_state", ["operator", "admin"]),
        (f"POST /api/flow_runs/{ID}/resume", ["operator", "admin"]),
        # Secrets, also by other spellings of the path.
        (f"GET /api/block_documents/{ID}", ["admin"]),
        (f"GET /api/block%5Fdocuments/{ID}", ["admin"]),
        (f"GET //api/./block_documents//{ID}", ["admin"]),
        ("POST /api/block_documents/filter", ["admin"]),
        ("GET /api/block_types/slug/secret/block_documents", ["admin"]),
        ("GET /api/variables/name/token", ["admin"]),
        # Changes.
        ("POST /api/flow_runs/", ["admin"]),
        ("POST /api/flow_runs/bulk_set_state", ["admin"]),
        (f"POST /api/deployments/{ID}/create_flow_run/bulk", ["admin"]),
        (f"PATCH /api/deployments/{ID}", ["admin"]),
        (f"DELETE /api/flow_runs/{ID}", ["admin"]),
        ("POST /api/automations/", ["admin"]),
        ("PATCH /api/work_pools/etcd-flows", ["admin"]),
        ("PUT /api/admin/storage", ["admin"]),
        (f"POST /api/deployments/{ID}/create_flow_run?x=/filter", ["operator", "admin"]),
    ],
)
def test_each_role_may_send_only_its_allowed_requests(proxy: NginxProxy, request_line: str, allowed: list[str]) -> None:
    method, path = request_line.split(" ")
    answers = {role: proxy.ask(user, method, path) for user, role in ROLES.items()}
    assert {role: answer.status for role, answer in answers.items()} == {r: 200 if r in allowed else 403 for r in READ}
    assert answers["admin"].read().decode() == f"Basic {PASSWORD}"
    assert proxy.ask("alice:wrong", method, path).status == 401


@pytest.mark.parametrize(
    ("origin", "status"),
    [
        ("https://127.0.0.1:{port}", 200),
        ("https://evil.example", 403),
        ("http://127.0.0.1:{port}", 403),
        ("https://127.0.0.1", 403),
        ("https://127.0.0.1:{port}.evil.example", 403),
        ("null", 403),  # from a sandboxed frame
    ],
)
def test_other_web_pages_can_not_use_the_remembered_password(proxy: NginxProxy, origin: str, status: int) -> None:
    """As `fetch(..., {method: "POST", mode: "no-cors", credentials: "include"})` sends it, without asking first."""
    start, headers = f"/api/deployments/{ID}/create_flow_run", {"Origin": origin.format(port=proxy.port)}
    for user in ("oncall", "alice"):
        answer = proxy.ask(user, "POST", start, **headers, **{"Content-Type": "text/plain"})
        assert answer.status == status
    socket = {"Connection": "Upgrade", "Upgrade": "websocket"}
    assert proxy.ask("alice", "GET", "/api/events/out", **headers, **socket).status == status
    assert proxy.ask("alice", "GET", "/").getheader("X-Frame-Options") == "DENY"
