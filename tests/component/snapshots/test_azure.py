"""A store in Azure, with Azurite: each kind of credentials, and the errors. ``test_stores.py`` has the contract."""

import base64
import gzip
import json
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from azure.storage.blob import ContentSettings, generate_container_sas

from tasks.data.snapshots.stores.azure import AzureBackend, AzureStore
from tasks.data.snapshots.stores.probe import probe_store
from tasks.data.snapshots.stores.retries import ReadPosition
from tasks.errors import StoreError
from tests.lab.conda import CondaUnavailable
from tests.lab.system import run_outside_lab
from tests.support.s3.server import put_in_environment
from tests.support.skips import NOT_RUN
from tests.support.stores.azurite import ACCOUNT, Azurite
from tests.support.stores.s3_servers import install_s3_servers, run_rclone

ALL_USES = ["backups", "restores", "retention"]


def make_sas_token(azurite: Azurite, container: str, permissions: str = "rcwdl") -> str:
    expiry = datetime.now(UTC) + timedelta(hours=1)
    return generate_container_sas(ACCOUNT, container, azurite.account_key, permission=permissions, expiry=expiry)


def open_with_sas(azurite: Azurite, container: str, token: str, **changes: Any) -> AzureStore:
    return azurite.store(container, account_key=None, sas_token=put_in_environment(token), **changes)


def test_a_sas_token_needs_the_documented_permissions(azurite: Azurite) -> None:
    container = azurite.make_container()
    assert probe_store(open_with_sas(azurite, container, make_sas_token(azurite, container))).working == ALL_USES
    probe = probe_store(open_with_sas(azurite, container, make_sas_token(azurite, container, "rcwl")))
    assert "rcwdl" in str(probe.errors["retention"].remedy)


def test_a_blob_that_is_marked_as_compressed_is_read_as_it_is_stored(azurite: Azurite) -> None:
    """Whoever can write to the container can set that header, and a small blob would become gigabytes."""
    store, compressed = azurite.store(azurite.make_container()), gzip.compress(bytes(1 << 19))
    settings = ContentSettings(content_encoding="gzip")
    assert isinstance(store._backend, AzureBackend)
    store._backend.get_blob_client("manifests/a.json").upload_blob(compressed, content_settings=settings)
    assert store.get("manifests/a.json") == compressed


def test_a_read_is_resumed_only_on_the_same_blob(azurite: Azurite) -> None:
    store, position = azurite.store(azurite.make_container()), ReadPosition()
    store.put("data/x", b"first")
    assert b"".join(store._backend.read("data/x", position)) == b"first"
    position.offset = 2
    assert b"".join(store._backend.read("data/x", position)) == b"rst"
    store.put("data/x", b"second")
    with pytest.raises(StoreError, match="replaced while it was read"):
        next(store._backend.read("data/x", position))


class IdentityEndpoint(BaseHTTPRequestHandler):
    """Issues tokens as the endpoint of a managed identity does. Azurite checks their claims, not their signature."""

    def do_GET(self) -> None:
        now, audience = int(time.time()), "https://storage.azure.com"
        claims = {"aud": audience, "iss": "https://sts.windows.net/1/", "iat": now, "nbf": now - 60, "exp": now + 3600}
        parts = (json.dumps({"alg": "RS256", "typ": "JWT"}), json.dumps(claims), "signature")
        token = ".".join(base64.urlsafe_b64encode(part.encode()).decode().rstrip("=") for part in parts)
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"access_token": token, "expires_on": now + 3600, "resource": audience}).encode())


@pytest.fixture
def managed_identity(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with HTTPServer(("127.0.0.1", 0), IdentityEndpoint) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("IDENTITY_ENDPOINT", f"http://127.0.0.1:{server.server_port}/token")
        monkeypatch.setenv("IDENTITY_HEADER", "secret")
        yield
        server.shutdown()


@pytest.mark.usefixtures("managed_identity")
def test_a_managed_identity_is_used_if_no_credentials_are_set(azurite: Azurite) -> None:
    assert probe_store(azurite.store(account_key=None)).working == ALL_USES


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"ca": None}, "its certificate comes from a CA that is not trusted here"),
        ({"endpoint": "https://127.0.0.1:1/acme"}, "the connection was refused"),
    ],
)
def test_an_error_says_why_without_showing_the_token(
    azurite: Azurite, monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any], reason: str
) -> None:
    monkeypatch.setattr("tasks.data.snapshots.stores.retries._ATTEMPTS", 1)
    container = azurite.make_container()
    store = open_with_sas(azurite, container, make_sas_token(azurite, container), **changes)
    with pytest.raises(StoreError, match=reason) as failure:
        store.put("a", b"1")
    assert "sig=" not in "".join(traceback.format_exception(failure.value))


def test_a_missing_container_is_not_an_empty_store(azurite: Azurite) -> None:
    store = azurite.store("missing")
    for request in (lambda: list(store.list("")), lambda: store.head("a"), lambda: store.delete("a")):
        with pytest.raises(StoreError, match="there is no container missing"):
            request()


@pytest.mark.parametrize(
    ("key", "reason"), [("AAAA", "does not accept these credentials"), ("A", "not in Azure's format")]
)
def test_a_wrong_account_key_is_named(azurite: Azurite, key: str, reason: str) -> None:
    with pytest.raises(StoreError, match=reason):
        azurite.store(account_key=put_in_environment(key)).put("a", b"1")


def test_without_the_extra_the_error_says_what_to_install() -> None:
    code = """
import sys
sys.modules["azure"] = None
from tasks.base.config.snapshots import AzureSettings
from tasks.data.snapshots.stores.azure import AzureStore
from tasks.data.snapshots.stores.probe import probe_store
store = AzureStore("offsite", AzureSettings(account="acme", container="backups"), "prod-a")
print(probe_store(store).errors["backups"].remedy)
"""
    output = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert "pip install azure-storage-blob azure-identity" in output


@pytest.mark.extended  # needs rclone from conda-forge
def test_rclone_serves_another_cloud_as_s3(azurite: Azurite, tmp_path: Path) -> None:
    """The recipe for all stores that etcd-flows has no client for."""
    try:
        programs = run_outside_lab(install_s3_servers)
    except CondaUnavailable as error:
        pytest.skip(f"{NOT_RUN}{error}")
    remote = {"ACCOUNT": ACCOUNT, "KEY": azurite.account_key, "ENDPOINT": azurite.endpoint}
    environ = {f"RCLONE_AZUREBLOB_{key}": value for key, value in remote.items()} | {"RCLONE_CA_CERT": str(azurite.ca)}
    with run_rclone(programs, tmp_path, ":azureblob:", environ) as server:
        probe = probe_store(server.store())
    assert (probe.working, probe.errors) == (ALL_USES, {})
