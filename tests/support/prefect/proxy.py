"""The example configuration of docs/operations.md in a real nginx."""

import base64
import contextlib
import http.client
import json
import os
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.system import wait_until
from tests.support.etcd import pki
from tests.support.ports import free_port
from tests.support.skips import NOT_RUN

EXAMPLE = Path(__file__).parents[3] / "docs/units/nginx-prefect.conf"
SERVER_LOGIN = "admin:of-the-server"
PASSWORD = base64.b64encode(SERVER_LOGIN.encode()).decode()
ROLES = {"looker": "viewer", "oncall": "operator", "alice": "admin"}
#: Further users, without a role.
SIMILAR_NAMES = ("Alice", "ONCALL", "malice", "oncall2")
NGINX = """\
{user}
daemon off;
pid nginx.pid;
error_log stderr;
events {{}}
http {{
    log_format short '$status $request_method $request_uri';
    access_log access.log short;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
    include prefect.conf;
}}
"""


class NginxProxy:
    """nginx with the example configuration, in front of an upstream server."""

    def __init__(self, home: Path, upstream: int, port: int) -> None:
        self.port, workers = port, free_port()
        self.log = home / "access.log"
        self.context = ssl.create_default_context(cafile=str(pki.write_certificates(home / "pki") / "ca.crt"))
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
        password_hash = subprocess.run(
            ["openssl", "passwd", "-apr1", "right"], capture_output=True, text=True, check=True
        )
        (home / "users").write_text("".join(f"{name}:{password_hash.stdout}" for name in (*ROLES, *SIMILAR_NAMES)))

    def request(
        self, user: str, method: str, path: str, body: object = None, **headers: str
    ) -> http.client.HTTPResponse:
        """Send a request as a browser with a saved password does, and return the response."""
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=self.context, timeout=10)
        login = base64.b64encode((user if ":" in user else f"{user}:right").encode()).decode()
        if body is not None:
            headers["Content-Type"] = "application/json"
        connection.request(
            method,
            path,
            body if isinstance(body, bytes | None) else json.dumps(body),
            headers={"Authorization": f"Basic {login}", **headers},
        )
        return connection.getresponse()


@contextlib.contextmanager
def run_proxy(home: Path, upstream: int, port: int) -> Iterator[NginxProxy]:
    """Run nginx on a port, in front of the port ``upstream``."""
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        pytest.skip(f"{NOT_RUN}nginx is not installed")
    proxy = NginxProxy(home, upstream, port)

    def responds() -> bool:
        with contextlib.suppress(ConnectionError):
            return bool(proxy.request("looker", "GET", "/").status)
        return False

    with subprocess.Popen([nginx, "-p", str(home), "-c", "nginx.conf"]) as process:
        try:
            wait_until("nginx responds", responds, 60, max_interval=0.05)
            yield proxy
        finally:
            process.terminate()
