"""Downloading releases from an unreliable web server."""

import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tasks.base.config.release import ReleaseSpec
from tasks.base.proxy import PROXY_VARIABLES
from tasks.errors import ReleaseError
from tasks.machines.releases import sources
from tasks.machines.releases.etcd_tools import fetch_etcd_release
from tests.support.cli.transfers import record_transfers
from tests.support.etcd.release_archives import NAME, VERSION, file_sha256, release_files, write_archive
from tests.support.ports import free_ports

pytestmark = pytest.mark.component
Responder = Callable[[BaseHTTPRequestHandler, bytes], None]


class Server:
    """Serves files; the first requests get the responses in ``faults``, in order."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.faults: list[Responder] = []
        self.requests: list[str] = []
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                outer.answer(self)

            def log_message(self, *args: object) -> None:
                pass

        self.http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.http.server_address[1]}"

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        self.requests.append(request.path)
        body = self.files.get(request.path)
        if body is None:
            return respond_with_status(404)(request, b"")
        if request.path.endswith(".gz") and self.faults:
            return self.faults.pop(0)(request, body)
        return send_complete(request, body)


def send_complete(request: BaseHTTPRequestHandler, body: bytes, **headers: str) -> None:
    request.send_response(200)
    request.send_header("content-length", str(len(body)))
    for name, value in headers.items():
        request.send_header(name.replace("_", "-"), value)
    request.end_headers()
    request.wfile.write(body)


def respond_with_status(code: int, **headers: str) -> Responder:
    def answer(request: BaseHTTPRequestHandler, body: bytes) -> None:
        del body
        request.send_response(code)
        for name, value in headers.items():
            request.send_header(name, value)
        request.send_header("content-length", "0")
        request.end_headers()

    return answer


def send_truncated(request: BaseHTTPRequestHandler, body: bytes) -> None:
    request.send_response(200)
    request.send_header("content-length", str(len(body)))
    request.end_headers()
    request.wfile.write(body[: len(body) // 2])
    request.wfile.flush()
    request.connection.close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    web_server = Server()
    tarball = write_archive(tmp_path / "made" / NAME, release_files())
    web_server.files[f"/v{VERSION}/{NAME}"] = tarball.read_bytes()
    web_server.files[f"/v{VERSION}/SHA256SUMS"] = f"{file_sha256(tarball)}  {NAME}\n".encode()
    thread = threading.Thread(target=web_server.http.serve_forever, args=(0.05,), daemon=True)
    thread.start()
    yield web_server
    web_server.http.shutdown()
    web_server.http.server_close()


@pytest.fixture(autouse=True)
def short_retry_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "_FIRST_WAIT", 0.01)


def make_release(url: str, tmp_path: Path, sha256: str | None = None) -> ReleaseSpec:
    return ReleaseSpec(VERSION, url, {VERSION: sha256} if sha256 else None, tmp_path / "cache")


def test_a_release_from_a_mirror_is_downloaded_only_once(server: Server, tmp_path: Path) -> None:
    with record_transfers() as transfers:
        fetched = fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    size = len(server.files[f"/v{VERSION}/{NAME}"])
    assert transfers[f"downloading etcd {VERSION}"] == (size, size)
    server.files.clear()
    server.requests.clear()
    assert fetch_etcd_release(make_release(server.url, tmp_path), "amd64") == fetched
    assert server.requests == []


def test_a_flat_mirror_is_supported(server: Server, tmp_path: Path) -> None:
    server.files = {f"/x/{path.rpartition('/')[2]}": body for path, body in server.files.items()}
    assert fetch_etcd_release(make_release(f"{server.url}/x/", tmp_path), "amd64").version == VERSION
    pinned = file_sha256(tmp_path / "made" / NAME)
    server.files.pop("/x/SHA256SUMS")
    pinned_release = ReleaseSpec(VERSION, f"{server.url}/x", {VERSION: pinned}, tmp_path / "cache2")
    assert fetch_etcd_release(pinned_release, "amd64").sha256 == pinned


def test_temporary_errors_are_retried(server: Server, tmp_path: Path) -> None:
    server.faults = [respond_with_status(503), send_truncated, send_truncated, respond_with_status(429)]
    assert fetch_etcd_release(make_release(server.url, tmp_path), "amd64").binaries.keys() == {
        "etcd",
        "etcdctl",
        "etcdutl",
    }
    assert server.faults == []


def test_a_download_fails_with_advice_after_five_attempts(server: Server, tmp_path: Path) -> None:
    server.faults = [respond_with_status(502)] * 9
    with pytest.raises(ReleaseError, match=r"HTTP status 502 \(5 attempts\)") as excinfo:
        fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    assert "HTTPS_PROXY" in str(excinfo.value)
    assert len(server.faults) == 4


def test_permanent_errors_are_not_retried(server: Server, tmp_path: Path) -> None:
    server.faults = [respond_with_status(403), respond_with_status(403)]
    with pytest.raises(ReleaseError, match="403"):
        fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    assert len(server.faults) == 1


def test_a_tarball_served_as_gzip_encoded_is_not_decompressed(server: Server, tmp_path: Path) -> None:
    server.faults = [lambda request, body: send_complete(request, body, content_encoding="x-gzip")]
    fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    assert server.faults == []


def test_redirects_are_followed(server: Server, tmp_path: Path) -> None:
    server.files["/elsewhere"] = server.files[f"/v{VERSION}/{NAME}"]
    server.faults = [respond_with_status(302, location="/elsewhere")]
    fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    assert server.requests[-1] == "/elsewhere"


def test_a_download_with_a_wrong_checksum_is_deleted(server: Server, tmp_path: Path) -> None:
    server.files[f"/v{VERSION}/{NAME}"] += b"x"
    with pytest.raises(ReleaseError, match="has the wrong SHA-256"):
        fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    assert not list((tmp_path / "cache").rglob("*.gz"))


def test_an_unreachable_server_is_reported(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with pytest.raises(ReleaseError, match=f"127.0.0.1:{port}/v{VERSION}/SHA256SUMS can't be downloaded"):
        fetch_etcd_release(make_release(f"http://127.0.0.1:{port}", tmp_path), "amd64")


def test_a_missing_version_is_reported(server: Server, tmp_path: Path) -> None:
    server.files.pop(f"/v{VERSION}/{NAME}")
    with pytest.raises(ReleaseError, match="does not exist") as excinfo:
        fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    assert "etcd.version" in str(excinfo.value)


def test_a_proxy_is_used(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", server.url)
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    files = {f"http://mirror.invalid{path}": body for path, body in server.files.items()}
    server.files = files
    fetch_etcd_release(make_release("http://mirror.invalid", tmp_path), "amd64")
    assert server.requests[-1] == f"http://mirror.invalid/v{VERSION}/{NAME}"


@pytest.fixture
def set_proxy(monkeypatch: pytest.MonkeyPatch) -> Callable[[str, str], None]:
    for name in (*PROXY_VARIABLES, "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    return monkeypatch.setenv


@pytest.mark.parametrize(
    ("name", "value"),
    [("NO_PROXY", "10.0.0.0/8, fd00::/8, .corp"), ("no_proxy", "[::1]"), ("ALL_PROXY", "socks://127.0.0.1:1")],
)
def test_proxy_settings_for_other_servers_do_not_matter(
    server: Server, tmp_path: Path, set_proxy: Callable[[str, str], None], name: str, value: str
) -> None:
    set_proxy("http_proxy", server.url.removeprefix("http://"))
    set_proxy(name, value)
    server.files = {f"http://mirror.invalid{path}": body for path, body in server.files.items()}
    fetch_etcd_release(make_release("http://mirror.invalid", tmp_path), "amd64")
    assert server.requests[-1] == f"http://mirror.invalid/v{VERSION}/{NAME}"


@pytest.mark.parametrize("proxy", ["socks://127.0.0.1:1", "http://me:hunter/2@127.0.0.1:1"])
def test_a_proxy_that_can_not_be_used_is_named_and_the_advice_works(
    server: Server, tmp_path: Path, set_proxy: Callable[[str, str], None], proxy: str
) -> None:
    set_proxy("all_proxy", proxy)
    with pytest.raises(ReleaseError, match=r"(?s)not the URL of an HTTP proxy.*add 127.0.0.1 to no_proxy") as excinfo:
        fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    assert "hunter" not in str(excinfo.value)
    set_proxy("no_proxy", "127.0.0.1")
    fetch_etcd_release(make_release(server.url, tmp_path), "amd64")
    assert server.requests[-1] == f"/v{VERSION}/{NAME}"
