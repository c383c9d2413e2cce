"""A failing server or network: temporary faults are retried, wrong data is detected, nothing is left behind."""

import hashlib
import os
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest

from tasks.data.snapshots.stores import retries
from tasks.data.snapshots.stores.probe import probe_store
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.errors import StoreConflict, StoreCorrupt, StoreError, StoreUnavailable
from tests.support.s3.proxy import FaultProxy, Request
from tests.support.s3.server import S3Server
from tests.support.snapshots import store_builder

MIB = 1 << 20
DATA = os.urandom(20 * MIB + 11)


@pytest.fixture(autouse=True)
def short_retry_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the delays; these tests check only what is retried, and how often."""
    monkeypatch.setattr(retries, "_FIRST_WAIT_SECONDS", 0.002)
    monkeypatch.setattr(retries, "_UPLOAD_RETRY_SECONDS", 0.5)


def upload(store: S3Store, key: str = "data/x", data: bytes = DATA) -> str:
    verification = store_builder.upload(store, key, data)
    assert b"".join(store.read(key)) == data
    return verification


def assert_nothing_is_left(store: S3Store) -> None:
    assert list(store.list("")) == []
    assert store.sweep(datetime.now(UTC) + timedelta(hours=1)) == ()


# --- temporary faults ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "contains"),
    [("POST", "uploads"), ("PUT", "partNumber=2"), ("PUT", "partNumber="), ("POST", "uploadId="), ("HEAD", "data/x")],
)
def test_a_throttled_upload_succeeds(method: str, contains: str, proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(method=method, contains=contains, status=503, times=4)
    assert upload(proxied_store) == "checksum"
    assert len(s3_proxy.find_requests(method, contains)) >= 5


@pytest.mark.parametrize("method", ["PUT", "GET", "HEAD", "DELETE"])
def test_small_requests_survive_throttling_and_resets(
    method: str, proxied_store: S3Store, s3_proxy: FaultProxy
) -> None:
    s3_proxy.add(method=method, status=503, times=2)
    s3_proxy.add(method=method, reset=0, times=2)
    proxied_store.put("manifests/a.json", b"{}")
    assert proxied_store.get("manifests/a.json") == b"{}"
    assert proxied_store.head("manifests/a.json") is not None
    assert [entry.key for entry in proxied_store.list("")] == ["manifests/a.json"]
    proxied_store.delete("manifests/a.json")
    assert_nothing_is_left(proxied_store)


def test_a_new_object_whose_answer_is_lost_is_no_conflict(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    """Neither while the server's features are probed, nor afterwards; an object with other content is a conflict."""
    for name in ("a", "b"):
        s3_proxy.add(method="PUT", contains=f"notes/{name}", lose=True, times=1)
        proxied_store.put(f"notes/{name}", b"mine", only_new=True)
        assert proxied_store.get(f"notes/{name}") == b"mine"
    s3_proxy.clear()
    with pytest.raises(StoreConflict):
        proxied_store.put("notes/a", b"mine", only_new=True)
    s3_proxy.add(method="PUT", contains="notes/b", reset=0, times=1)
    with pytest.raises(StoreConflict):
        proxied_store.put("notes/b", b"another's", only_new=True)
    assert proxied_store.get("notes/b") == b"mine"
    assert [entry.key for entry in proxied_store.list("")] == ["notes/a", "notes/b"]


def test_interrupted_or_damaged_parts_are_sent_again(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(method="PUT", contains="partNumber=1", reset=0, times=2)
    s3_proxy.add(method="PUT", contains="partNumber=2", corrupt_request=True, times=2)
    s3_proxy.add(method="PUT", contains="partNumber=3", lose=True, times=2)
    assert upload(proxied_store) == "checksum"


def test_a_completion_whose_response_is_lost_succeeds(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(method="POST", contains="uploadId=", lose=True, times=1)
    s3_proxy.add(method="POST", contains="uploadId=", status=404, code="NoSuchUpload", times=1)
    assert upload(proxied_store) == "checksum"


def test_a_read_resumes_where_the_connection_broke(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    upload(proxied_store)
    s3_proxy.clear()
    s3_proxy.add(method="GET", contains="data/x", reset=5 * MIB + 1, times=3)
    assert b"".join(proxied_store.read("data/x", 7)) == DATA[7:]
    requests = s3_proxy.find_requests("GET", "data/x")
    assert len(requests) >= 4
    assert all("if-match" in request.headers for request in requests[1:])
    starts = [int(request.headers["range"].partition("=")[2].partition("-")[0]) for request in requests]
    assert starts == sorted(set(starts))


# --- permanent faults ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "contains"),
    [("POST", "uploads"), ("PUT", "partNumber=2"), ("PUT", "partNumber="), ("POST", "uploadId=")],
)
def test_an_upload_that_stays_throttled_fails_and_leaves_nothing(
    method: str, contains: str, proxied_store: S3Store, s3_proxy: FaultProxy
) -> None:
    s3_proxy.add(method=method, contains=contains, status=503)
    with pytest.raises(StoreUnavailable, match="asks for fewer requests") as excinfo:
        upload(proxied_store)
    assert excinfo.value.transient
    s3_proxy.clear()
    assert_nothing_is_left(proxied_store)


def test_bytes_that_are_always_damaged_on_the_way_are_refused(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(method="PUT", contains="partNumber=2", corrupt_request=True)
    with pytest.raises(StoreCorrupt, match="modified in transfer"):
        upload(proxied_store)
    s3_proxy.clear()
    assert_nothing_is_left(proxied_store)


def test_committing_an_upload_that_was_swept_fails(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    pending_upload = proxied_store.upload("data/x")
    pending_upload.write(DATA)
    assert proxied_store.sweep(datetime.now(UTC) + timedelta(hours=1)) == ("upload of data/x",)
    with pytest.raises(StoreError, match=r"was removed while it ran|not there|no such object"):
        pending_upload.commit(hashlib.sha256(DATA).hexdigest())
    assert_nothing_is_left(proxied_store)


@pytest.mark.extended  # it waits 20 s for parts; test_stores.py has the sweep
def test_an_abort_that_fails_is_left_to_the_sweep(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    fault = s3_proxy.add(method="DELETE", contains="uploadId=", status=503)
    with proxied_store.upload("data/x") as pending_upload:
        pending_upload.write(DATA)
    fault.times = 0
    assert proxied_store.sweep(datetime.now(UTC) - timedelta(hours=1)) == ()
    assert proxied_store.sweep(datetime.now(UTC) + timedelta(hours=1)) == ("upload of data/x",)
    assert_nothing_is_left(proxied_store)


def test_only_bytes_that_the_server_has_received_count_as_sent(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    fault = s3_proxy.add(method="PUT", reset=0)
    interrupted_upload, complete_upload = proxied_store.upload("data/x"), proxied_store.upload("data/x")
    interrupted_upload.write(DATA[: 15 * MIB + 1])
    with pytest.raises(StoreUnavailable):
        interrupted_upload.commit(hashlib.sha256(DATA).hexdigest())
    assert interrupted_upload.sent == 0
    fault.times = 0
    complete_upload.write(DATA)
    complete_upload.commit(hashlib.sha256(DATA).hexdigest())
    assert complete_upload.sent == len(DATA)


def test_an_object_replaced_while_it_is_read_is_a_conflict(
    proxied_store: S3Store, s3_proxy: FaultProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload(proxied_store)
    s3_proxy.add(method="GET", contains="data/x", reset=5 * MIB, times=1)
    chunks = proxied_store.read("data/x")
    first = next(chunks)
    assert DATA.startswith(first)
    store_builder.upload(proxied_store, "data/x", os.urandom(len(DATA)))
    with pytest.raises(StoreConflict, match="replaced"):
        b"".join(chunks)


def inject_wrong_size(proxy: FaultProxy) -> None:
    proxy.add(method="HEAD", contains="data/x", headers={"content-length": "7"})


def inject_wrong_content(proxy: FaultProxy) -> None:
    proxy.add(method="HEAD", contains="data/x", headers={"etag": f'"{"0" * 32}-5"'})
    proxy.add(method="GET", contains="data/x", corrupt=True)


@pytest.mark.parametrize("inject_fault", [inject_wrong_size, inject_wrong_content])
def test_an_object_that_was_stored_wrongly_is_removed(
    inject_fault: Callable[[FaultProxy], None], proxied_store: S3Store, s3_proxy: FaultProxy
) -> None:
    inject_fault(s3_proxy)
    with pytest.raises(StoreCorrupt, match="has a damaged copy of data/x"):
        upload(proxied_store)
    s3_proxy.clear()
    assert_nothing_is_left(proxied_store)


# --- servers with fewer features ------------------------------------------------------------------------------------


#: All of Amazon's own headers that we send. A new version of boto3 must not add one: some server would refuse it.
COMMON_HEADERS = re.compile(r"x-amz-(date|content-sha256|object-lock-.*|copy-source.*|metadata-directive)")


def test_everything_works_on_a_server_that_requires_md5_and_refuses_newer_headers(
    s3_server: S3Server, s3_proxy: FaultProxy, make_s3_store: Callable[..., S3Store]
) -> None:
    def is_refused(request: Request) -> bool:
        lacks_md5 = request.method == "PUT" and bool(request.body) and "content-md5" not in request.headers
        amazon_headers = [name for name in request.headers if name.startswith("x-amz-")]
        return lacks_md5 or not all(map(COMMON_HEADERS.fullmatch, amazon_headers))

    s3_proxy.add(when=is_refused, status=501, code="NotImplemented")
    store = make_s3_store(s3_server.make_bucket(lock=True), endpoint=s3_proxy.endpoint, ca=None, lock="governance")
    probe = probe_store(store)
    assert (probe.working, probe.errors) == (["backups", "restores", "retention", "undelete"], {})


@pytest.mark.parametrize(
    ("method", "contains", "failing_use"),
    [
        ("POST", "uploads", "backups"),
        ("PUT", "retention", "backups"),
        ("GET", "/large", "restores"),
        ("GET", "uploads", "retention"),
        ("GET", "versions", "undelete"),
        ("GET", "versionId", "undelete"),
    ],
)
def test_the_probe_names_what_a_refused_request_prevents(
    s3_server: S3Server,
    s3_proxy: FaultProxy,
    make_s3_store: Callable[..., S3Store],
    method: str,
    contains: str,
    failing_use: str,
) -> None:
    s3_proxy.add(method=method, contains=contains, status=403, code="AccessDenied")
    store = make_s3_store(s3_server.make_bucket(lock=True), endpoint=s3_proxy.endpoint, ca=None, lock="governance")
    assert list(probe_store(store).errors) == [failing_use]


def test_the_probe_says_that_retention_needs_to_delete(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(method="POST", contains="delete", status=403, code="AccessDenied")
    s3_proxy.add(method="DELETE", contains="/large", status=403, code="AccessDenied")
    assert list(probe_store(proxied_store).errors) == ["retention"]


def test_deleting_a_missing_object_is_no_error_on_a_server_that_says_so(
    proxied_store: S3Store, s3_proxy: FaultProxy
) -> None:
    s3_proxy.add(method="DELETE", status=404, code="NoSuchKey")
    proxied_store.delete("manifests/a.json")


def test_a_listing_that_repeats_its_token_is_an_error(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    page = "<IsTruncated>true</IsTruncated><NextContinuationToken>again</NextContinuationToken>"
    s3_proxy.add(contains="list-type", status=200, body=f"<ListBucketResult>{page}</ListBucketResult>")
    with pytest.raises(StoreError, match="listing does not end"):
        list(proxied_store.list("manifests/"))
    assert len(s3_proxy.requests) == 2


def test_an_object_is_read_back_if_its_etag_is_no_md5(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(method="HEAD", contains="data/x", headers={"etag": '"made-by-a-key-server"'})
    assert upload(proxied_store) == "read back"


def test_only_new_works_without_conditional_writes(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(when=lambda request: "if-none-match" in request.headers, status=501, code="NotImplemented")
    proxied_store.put("manifests/a.json", b"first", only_new=True)
    with pytest.raises(StoreConflict, match="exists already"):
        proxied_store.put("manifests/a.json", b"second", only_new=True)
    assert proxied_store.get("manifests/a.json") == b"first"
    assert [entry.key for entry in proxied_store.list("")] == ["manifests/a.json"]
    proxied_store.delete("manifests/a.json")
    assert_nothing_is_left(proxied_store)
