"""Every way in which a real server refuses a request, and the message for the operator."""

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

from tasks.data.snapshots.stores import s3_bucket
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.errors import StoreError, StoreMissing, StoreUnavailable
from tests.support.etcd import pki
from tests.support.ports import free_port
from tests.support.s3.proxy import FaultProxy
from tests.support.s3.server import S3Server, User, unreachable_endpoint
from tests.support.skips import NOT_RUN
from tests.support.snapshots import store_builder

SECRET = "SKtheverysecretofthistest"
#: With nginx's own limit, 1 MiB.
_NGINX = """\
{user}
daemon off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
    server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {upstream}; proxy_set_header Host $http_host; }} }}
}}
"""


@pytest.fixture(autouse=True)
def short_retry_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the delays between attempts, since the faults here are permanent."""
    monkeypatch.setattr("tasks.data.snapshots.stores.retries._FIRST_WAIT_SECONDS", 0.002)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


def put(store: S3Store) -> None:
    store.put("manifests/a.json", b"{}")


def list_objects(store: S3Store) -> None:
    list(store.list(""))


def head(store: S3Store) -> None:
    store.head("manifests/a.json")


def upload(store: S3Store) -> None:
    store_builder.upload(store, "data/x", b"x" * (17 << 20))


def error_text_of(store: S3Store, operation: Callable[[S3Store], None], *, kind: type[StoreError] = StoreError) -> str:
    """Return the whole error message of an operation; it must have a remedy and no secret."""
    with pytest.raises(kind) as excinfo:
        operation(store)
    assert type(excinfo.value) is kind
    text = str(excinfo.value)
    assert SECRET not in text
    assert "what to do: " in text
    return text


@pytest.mark.parametrize("operation", [put, list_objects, upload])
def test_a_missing_bucket_is_named(operation: Callable[[S3Store], None], make_s3_store: Callable[..., S3Store]) -> None:
    text = error_text_of(make_s3_store("not-there-at-all"), operation, kind=StoreMissing)
    assert "there is no bucket not-there-at-all at https://127.0.0.1" in text
    assert "check bucket, endpoint and region" in text


@pytest.mark.parametrize("operation", [put, list_objects, head, upload])
def test_an_unknown_access_key_id_is_reported(
    operation: Callable[[S3Store], None], make_s3_store: Callable[..., S3Store]
) -> None:
    assert "unknown access key id" in error_text_of(make_s3_store(user=User("AKNOBODY", SECRET)), operation)


@pytest.mark.parametrize("operation", [put, list_objects, head, upload])
def test_credentials_that_are_renewed_during_a_run_are_used(
    operation: Callable[[S3Store], None],
    make_s3_store: Callable[..., S3Store],
    s3_server: S3Server,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    expired_user = User("AKEXPIRED", SECRET)
    store = make_s3_store(user=expired_user)
    error_text_of(store, put)
    for name, reference in expired_user.settings.items():
        monkeypatch.setenv(reference.name, getattr(s3_server.owner, name))
    operation(store)


@pytest.mark.parametrize("operation", [put, list_objects, head, upload])
def test_a_wrong_secret_key_is_reported(
    operation: Callable[[S3Store], None], make_s3_store: Callable[..., S3Store], s3_server: S3Server
) -> None:
    store = make_s3_store(user=User(s3_server.owner.access_key, SECRET))
    assert "the secret key does not belong to the access key id" in error_text_of(store, operation)


@pytest.mark.parametrize("minutes", [-40, 40])
@pytest.mark.parametrize("operation", [put, head])
def test_a_wrong_clock_is_reported(
    minutes: int, operation: Callable[[S3Store], None], s3_store: S3Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrong_time = datetime.now(UTC).replace(tzinfo=None) + timedelta(minutes=minutes)
    monkeypatch.setattr("botocore.auth.get_current_datetime", lambda *_, **__: wrong_time)
    text = error_text_of(s3_store, operation)
    assert "this machine's clock" in text
    assert "timedatectl" in text


def test_a_wrong_clock_is_measured(s3_proxy: FaultProxy, make_s3_store: Callable[..., S3Store]) -> None:
    server_time = datetime.now(UTC) - timedelta(minutes=22)
    s3_proxy.add(status=403, code="RequestTimeTooSkewed", headers={"date": f"{server_time:%a, %d %b %Y %H:%M:%S} GMT"})
    store = make_s3_store(endpoint=s3_proxy.endpoint, ca=None)
    assert "this machine's clock is 22 minutes ahead of the server's" in error_text_of(store, put)


@pytest.mark.parametrize(
    ("operation", "permission"),
    [(put, "s3:PutObject"), (list_objects, "s3:ListBucket"), (upload, "s3:PutObject"), (head, "s3:")],
)
def test_a_missing_permission_is_named(
    operation: Callable[[S3Store], None], permission: str, make_s3_store: Callable[..., S3Store], s3_server: S3Server
) -> None:
    text = error_text_of(make_s3_store(user=s3_server.make_user()), operation)
    assert "these credentials have no permission for that in bucket test-" in text
    assert permission in text
    assert "bucket's policy" in text


def test_credentials_that_may_only_write_are_enough_for_a_backup(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store]
) -> None:
    bucket, user = s3_server.make_bucket(), s3_server.make_user()
    objects = {"Principal": {"AWS": [f"arn:aws:iam:::user/{user.uid}"]}, "Resource": [f"arn:aws:s3:::{bucket}/*"]}
    allow = objects | {"Effect": "Allow", "Action": ["s3:PutObject", "s3:AbortMultipartUpload"]}
    deny = objects | {"Effect": "Deny", "Action": ["s3:GetObject"]}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [allow, deny]})
    s3_server.client().put_bucket_policy(Bucket=bucket, Policy=policy)
    store = make_s3_store(bucket, user=user)
    for size in (5, 17 << 20):
        assert store_builder.upload(store, f"data/{size}", b"x" * size) == "checksum"
    store.put("manifests/a.json", b"{}", only_new=True)
    assert "s3:GetObject is refused" in error_text_of(store, lambda store: b"".join(store.read("data/5")))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("code", "extra", "headers"),
    [
        ("AuthorizationHeaderMalformed", "<Region>eu-central-1</Region>", {}),
        ("PermanentRedirect", "", {"x-amz-bucket-region": "eu-central-1"}),
    ],
)
def test_the_right_region_is_named(
    code: str, extra: str, headers: dict[str, str | None], s3_proxy: FaultProxy, make_s3_store: Callable[..., S3Store]
) -> None:
    s3_proxy.add(status=400 if extra else 301, code=code, extra=extra, headers=headers)
    text = error_text_of(make_s3_store(endpoint=s3_proxy.endpoint, ca=None), put)
    assert "is not in the region us-east-1; it is in eu-central-1" in text
    assert "region to eu-central-1" in text


@pytest.mark.skipif(shutil.which("nginx") is None, reason=f"{NOT_RUN}nginx is not installed")
def test_the_size_limit_of_a_proxy_is_reported(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store], tmp_path: Path
) -> None:
    port, user = free_port(), "user root;" if os.geteuid() == 0 else ""
    (tmp_path / "nginx.conf").write_text(_NGINX.format(user=user, port=port, upstream=s3_server.endpoint))
    argv = ["nginx", "-p", str(tmp_path), "-c", "nginx.conf", "-e", "stderr"]
    with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as nginx:
        try:
            store = make_s3_store(endpoint=f"http://127.0.0.1:{port}", ca=None)
            put(store)
            text = error_text_of(store, upload)
        finally:
            nginx.terminate()
    assert f"a proxy in front of http://127.0.0.1:{port} limits the size of requests (HTTP 413)" in text
    assert "client_max_body_size" in text


# --- TLS ---


def test_an_untrusted_ca_is_reported(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store], tmp_path: Path
) -> None:
    for ca in (None, pki.write_certificates(tmp_path) / "ca.crt"):
        text = error_text_of(make_s3_store(s3_server.make_bucket(), ca=ca), put)
        assert "comes from a CA that is not trusted here" in text
        assert "`ca: FILE`" in text


def test_a_certificate_for_another_name_is_reported(s3_server: S3Server, make_s3_store: Callable[..., S3Store]) -> None:
    endpoint = s3_server.tls_endpoint.replace("127.0.0.1", "localhost")
    assert "its certificate has a different name" in error_text_of(make_s3_store(endpoint=endpoint), put)


def test_a_missing_or_invalid_ca_file_is_named(make_s3_store: Callable[..., S3Store], tmp_path: Path) -> None:
    (tmp_path / "empty.crt").write_text("not a certificate")
    for name in ("missing.crt", "empty.crt"):
        text = error_text_of(make_s3_store("any", ca=tmp_path / name), put)
        assert name in text


def test_a_wrong_url_scheme_is_reported(s3_server: S3Server, make_s3_store: Callable[..., S3Store]) -> None:
    https_url = s3_server.endpoint.replace("http:", "https:")
    assert "does not speak TLS" in error_text_of(make_s3_store("any", endpoint=https_url), put)
    secure = s3_server.tls_endpoint.replace("https:", "http:")
    text = error_text_of(make_s3_store("any", endpoint=secure, ca=None), put, kind=StoreUnavailable)
    assert "and whether the endpoint needs https" in text


# --- no server ------


def store_at(endpoint: str) -> S3Store:
    return S3Store(
        "offsite", unreachable_endpoint().replace(endpoint=endpoint, **User("AK", SECRET).settings), "prod-a"
    )


def test_a_refused_connection_is_reported() -> None:
    text = error_text_of(store_at("http://127.0.0.1:1"), put, kind=StoreUnavailable)
    assert "http://127.0.0.1:1 is unreachable: the connection was refused" in text


def test_an_unresolvable_name_is_reported() -> None:
    text = error_text_of(store_at("http://no-such-host.invalid"), put, kind=StoreUnavailable)
    assert "its name can't be resolved" in text


def test_a_timeout_is_reported(s3_proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3_bucket, "_READ_TIMEOUT", 0.2)
    s3_proxy.add(delay=1.0, times=6)
    assert "the request timed out" in error_text_of(store_at(s3_proxy.endpoint), put, kind=StoreUnavailable)


@contextmanager
def web_server(status: int, headers: dict[str, str]) -> Iterator[S3Store]:
    """Yield a store whose endpoint responds to each read with the same page."""
    page = b"<html><body><h1>It works!</h1><br></body>"

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, format: str, *args: object) -> None:
            """Suppress the request log."""

        def do_HEAD(self) -> None:
            self.send_response(status)
            for name, value in (headers | {"content-length": str(len(page))}).items():
                self.send_header(name, value)
            self.end_headers()

        def do_GET(self) -> None:
            self.do_HEAD()
            self.wfile.write(page)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield store_at(f"http://127.0.0.1:{server.server_address[1]}")
        finally:
            server.shutdown()


@pytest.mark.parametrize(("status", "kind"), [(200, "text/html"), (404, "text/html"), (405, "text/plain")])
def test_a_web_server_is_reported_as_not_an_s3_server(status: int, kind: str) -> None:
    with web_server(status, {"content-type": kind}) as store:
        assert "is not an S3 server" in error_text_of(store, list_objects, kind=StoreUnavailable)


def test_a_static_page_of_a_web_server_is_no_object() -> None:
    """It has the headers of one, and the same content and size in each response."""
    headers = {"Content-Type": "text/html", "ETag": '"67a1-29"', "Last-Modified": "Mon, 03 Feb 2025 10:00:00 GMT"}
    with web_server(200, headers) as store:
        with pytest.raises(StoreUnavailable, match="is not an S3 server"):
            read_confirmed(store, "manifests/a.json")
        with pytest.raises(StoreUnavailable, match="is not an S3 server"):
            store.head("manifests/a.json")
    with web_server(200, headers | {"x-amz-request-id": "1"}) as store:  # someone has stored a page there
        assert read_confirmed(store, "manifests/a.json").startswith(b"<html>")


# --- settings ---


def test_missing_credentials_and_profiles_are_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "none"))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "none"))
    store = S3Store("offsite", unreachable_endpoint(), "prod-a")
    text = error_text_of(store, put)
    assert "no credentials found" in text
    assert "set access_key and secret_key of this store by reference" in text

    store = S3Store("offsite", unreachable_endpoint().replace(profile="backup"), "prod-a")
    assert "backup" in error_text_of(store, put)


def test_an_unsupported_storage_class_or_lock_is_reported(make_s3_store: Callable[..., S3Store]) -> None:
    assert "storage class" in error_text_of(make_s3_store(storage_class="GLACIER_OF_MARS"), upload)
    assert "check whether it supports the storage class" in error_text_of(make_s3_store(lock="governance"), put)
