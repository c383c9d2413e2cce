"""Servers whose CA was made by a plain `openssl req -x509`. It has no key usage, which Python's defaults require."""

import ssl
import subprocess
import threading
from collections.abc import Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from deployments.server.api import PrefectApi
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.snapshots import S3Settings
from tasks.data.snapshots.stores.s3_bucket import make_s3_client
from tasks.errors import ReleaseError, StoreError
from tasks.machines.releases.etcd_tools import fetch_etcd_release
from tests.support.etcd.release_archives import VERSION
from tests.support.stores.azurite import Azurite

pytestmark = pytest.mark.component

NEW_KEY = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1"
CERTIFICATES = f"""
openssl req -x509 {NEW_KEY} -subj /CN=ca -keyout ca.key -out ca.crt
openssl req -x509 {NEW_KEY} -subj /CN=server -keyout server.key -out server.crt -CA ca.crt -CAkey ca.key \
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false
"""


class EmptySite(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_error(HTTPStatus.NOT_FOUND)

    def log_message(self, *args: object) -> None:
        pass


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    """The address of a server without any files; its CA is ``ca.crt`` in ``tmp_path``."""
    subprocess.run(["sh", "-ec", CERTIFICATES], cwd=tmp_path, check=True, capture_output=True, timeout=60)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), EmptySite) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"https://127.0.0.1:{server.server_address[1]}"
        server.shutdown()


def test_a_mirror_is_trusted(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    with pytest.raises(ReleaseError, match="no checksum found"):
        fetch_etcd_release(ReleaseSpec(VERSION, url, None, tmp_path / "cache"), "amd64")


def test_a_server_of_s3_is_trusted(url: str, tmp_path: Path) -> None:
    settings = S3Settings(bucket="backups", endpoint=url, region="us-east-1", ca=tmp_path / "ca.crt")
    client = make_s3_client(settings, {"aws_access_key_id": "a", "aws_secret_access_key": "b"})
    with pytest.raises(client.exceptions.ClientError, match="404"):
        client.list_objects_v2(Bucket="backups")


def test_a_store_in_azure_names_the_missing_extension(url: str, tmp_path: Path) -> None:
    store = Azurite(f"{url}/acme", tmp_path / "ca.crt", "AAAA").store("backups")
    with pytest.raises(StoreError, match="lacks an extension"):
        store.head("a")


def test_the_probe_of_prefects_api_names_the_missing_extension(url: str, tmp_path: Path) -> None:
    problem = PrefectApi(f"{url}/api", ca=str(tmp_path / "ca.crt")).probe_problem(60)
    assert problem == "is not trusted: CA cert does not include key usage extension"
