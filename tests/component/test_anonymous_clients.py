"""What someone without the password can do to the server of `etcd-flows serve`."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from urllib.parse import urlsplit

import httpx
import pytest
from websockets.sync.client import connect
from websockets.typing import Subprotocol

from deployments.server.anonymous_clients import MAX_ANONYMOUS_CONNECTIONS
from tests.support.prefect.server import IDLE, PrefectServer

pytestmark = pytest.mark.component

LOGIN = ("admin", "Canary")
WEBSOCKET_REQUEST = (
    b"GET /api/events/out HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Protocol: prefect\r\n\r\n"
)


@pytest.fixture(scope="module")
def guarded_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PrefectServer]:
    settings = {f"PREFECT_SERVER_SERVICES_{service}_ENABLED": "false" for service in IDLE}
    settings["PREFECT_SERVER_API_AUTH_STRING"] = ":".join(LOGIN)
    server = PrefectServer(tmp_path_factory.mktemp("prefect"), **settings)
    try:
        server.wait_ready()
        yield server
    finally:
        server.stop()


@pytest.mark.parametrize(
    "first_bytes",
    [b"", b"GET /api/health HTTP/1.1\r\n", WEBSOCKET_REQUEST],
    ids=["nothing", "half a request", "websocket"],
)
def test_silent_connections_stall_nobody_who_has_the_password(
    guarded_server: PrefectServer, first_bytes: bytes
) -> None:
    url = urlsplit(guarded_server.url)
    with ExitStack() as connections:
        worker = connections.enter_context(
            connect(f"ws://{url.netloc}/api/events/in", subprotocols=[Subprotocol("prefect")], open_timeout=60)
        )
        worker.send(json.dumps({"type": "auth", "token": ":".join(LOGIN)}))
        assert "auth_success" in str(worker.recv(60))
        strangers = []
        for _ in range(MAX_ANONYMOUS_CONNECTIONS + 50):
            strangers.append(connections.enter_context(socket.create_connection((url.hostname, url.port or 0), 60)))
            strangers[-1].sendall(first_bytes)

        assert httpx.post(f"{guarded_server.url}/flows/count", auth=LOGIN, timeout=60).json() == 0
        assert worker.ping().wait(60), "it is older than all of them"
        assert is_closed(strangers[0])
    assert "too many connections without the password" in guarded_server.log.read_text()


def is_closed(connection: socket.socket) -> bool:
    try:
        while connection.recv(4096):
            pass
    except ConnectionResetError:
        return True
    except TimeoutError:
        return False
    return True


@pytest.mark.parametrize("path", ["/docs", "/redoc", "/api/docs", "/api/redoc"])
def test_no_page_loads_a_script_from_another_site(guarded_server: PrefectServer, path: str) -> None:
    page = httpx.get(guarded_server.url.removesuffix("/api") + path, auth=LOGIN, timeout=60)
    assert 'src="http' not in page.text
