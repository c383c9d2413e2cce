"""A gateway in front of S3 or Azure spoils responses: none of them is taken for the store's answer."""

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pytest

from tasks.data.snapshots.stores import azure, retries
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.data.snapshots.verify.scrub import compare_snapshot_copy
from tasks.errors import StoreError, StoreUnavailable
from tests.support.s3.proxy import FaultProxy, fault_proxy
from tests.support.s3.server import S3Server, User
from tests.support.snapshots.repositories import make_repository
from tests.support.snapshots.store_builder import add_stored_snapshot, only_snapshot, upload
from tests.support.stores.azurite import ACCOUNT

WEB_PAGE = "<html><body><p>Down for maintenance</p></body></html>"
GATEWAY_PAGES: list[dict[str, Any]] = [{"page": ""}, {"page": WEB_PAGE}, {"page": "<!DOCTYPE html><p>Sign in"}]
SPOILED_BODIES: list[dict[str, Any]] = [{"keep": 0}, {"keep": 0.5}]
FOREIGN_ERRORS: list[dict[str, Any]] = [{"page": "", "status": 404}, {"page": WEB_PAGE, "status": 403}]
TWO_PARTS = os.urandom((5 << 20) + 1)


class Gateway(NamedTuple):
    proxy: FaultProxy
    store: SnapshotStore


@pytest.fixture(autouse=True)
def short_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "_FIRST_WAIT_SECONDS", 0.001)
    monkeypatch.setattr(retries, "_UPLOAD_RETRY_SECONDS", 0)
    monkeypatch.setattr(retries, "_ATTEMPTS", 2)


@pytest.fixture(params=["ceph", "azurite"])
def gateway(request: pytest.FixtureRequest) -> Iterator[Gateway]:
    if request.param == "ceph":
        yield Gateway(request.getfixturevalue("s3_proxy"), request.getfixturevalue("proxied_store"))
        return
    azurite = request.getfixturevalue("azurite")
    with (
        fault_proxy(azurite.endpoint, User("", ""), azurite.ca) as proxy,
        closing(azurite.store(endpoint=f"{proxy.endpoint}/{ACCOUNT}")) as store,
    ):
        yield Gateway(proxy, store)


def assert_is_no_answer(
    proxy: FaultProxy, faults: list[dict[str, Any]], operation: Callable[[], object], **requests: Any
) -> None:
    """With each fault, the store is unavailable while the fault lasts, and a single one changes nothing."""
    expected = operation()
    for fault in faults:
        proxy.add(**fault, **requests)
        with pytest.raises(StoreUnavailable):
            operation()
        proxy.clear()
        single_fault = proxy.add(**fault, **requests, times=1)
        assert (operation(), single_fault.times) == (expected, 0), fault


def test_a_spoiled_listing_is_not_an_empty_one(gateway: Gateway) -> None:
    proxy, store = gateway
    store.put("changes/a", b"1")
    assert_is_no_answer(proxy, GATEWAY_PAGES + SPOILED_BODIES + FOREIGN_ERRORS, lambda: list(store.list("changes/")))


def test_a_spoiled_later_page_does_not_end_a_listing(gateway: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    proxy, store = gateway
    monkeypatch.setattr(azure, "_BLOBS_PER_PAGE", 1)
    store.put("changes/a", b"1")
    store.put("changes/b", b"1")
    first_page = "<IsTruncated>true</IsTruncated><NextContinuationToken>next</NextContinuationToken>"
    for fault in GATEWAY_PAGES + SPOILED_BODIES:
        proxy.clear()
        proxy.add(**fault, when=lambda request: "continuation-token=" in request.target or "marker=" in request.target)
        proxy.add(contains="list-type", status=200, body=f"<ListBucketResult>{first_page}</ListBucketResult>")
        with pytest.raises(StoreUnavailable):
            list(store.list("changes/"))


def test_a_page_of_a_gateway_is_no_object_and_confirms_no_change(gateway: Gateway) -> None:
    proxy, store = gateway
    assert_is_no_answer(proxy, GATEWAY_PAGES, lambda: store.put("marks/a", b"content"))
    assert_is_no_answer(proxy, GATEWAY_PAGES + FOREIGN_ERRORS, lambda: store.get("marks/a"))
    assert_is_no_answer(proxy, GATEWAY_PAGES, lambda: store.head("marks/a"))
    assert_is_no_answer(proxy, GATEWAY_PAGES, lambda: store.head("marks/missing"))
    proxy.add(page="", status=404, times=1)
    assert store.head("marks/a")
    assert_is_no_answer(proxy, GATEWAY_PAGES, lambda: store.delete_all(["marks/a", "marks/b"]))
    assert_is_no_answer(proxy, GATEWAY_PAGES, lambda: store.delete("marks/a"))


def test_a_page_of_a_gateway_confirms_no_step_of_an_upload(gateway: Gateway) -> None:
    proxy, store = gateway
    is_s3 = isinstance(store, S3Store)
    steps = [("POST", "uploads"), ("PUT", "partNumber"), ("POST", "uploadId")]
    for method, contains in steps if is_s3 else [("PUT", "blockid"), ("PUT", "blocklist")]:
        assert_is_no_answer(
            proxy, GATEWAY_PAGES[:1], lambda: upload(store, "data/x", TWO_PARTS), method=method, contains=contains
        )
    assert store.get("data/x", len(TWO_PARTS)) == TWO_PARTS


def test_short_responses_never_make_an_object_damaged(gateway: Gateway) -> None:
    proxy, store = gateway
    add_stored_snapshot(store)
    entry = only_snapshot(store)
    faults, reads = SPOILED_BODIES, {"method": "GET", "contains": "prod-a/"}
    assert_is_no_answer(proxy, faults, lambda: compare_snapshot_copy(make_repository(store), entry).damage, **reads)
    assert_is_no_answer(proxy, faults, lambda: read_confirmed(store, f"manifests/{entry.id}.json"), **reads)
    assert_is_no_answer(proxy, faults, lambda: only_snapshot(store), method="GET", contains=".json")


def test_versions_uploads_locks_and_rules_of_a_bucket_need_an_answer(
    s3_server: S3Server, s3_proxy: FaultProxy, make_s3_store: Callable[..., S3Store]
) -> None:
    store = make_s3_store(s3_server.make_bucket(lock=True), endpoint=s3_proxy.endpoint, ca=None, lock="governance")
    history = store.originals()
    assert history
    assert_is_no_answer(s3_proxy, GATEWAY_PAGES, lambda: upload(store, "a", b"1"), contains="retention")
    assert_is_no_answer(s3_proxy, GATEWAY_PAGES + SPOILED_BODIES, lambda: list(history.list("")))
    assert_is_no_answer(s3_proxy, GATEWAY_PAGES, lambda: history.recover("a"), method="PUT")
    assert_is_no_answer(s3_proxy, GATEWAY_PAGES + SPOILED_BODIES, lambda: store.sweep(datetime.now(UTC)))
    assert_is_no_answer(s3_proxy, GATEWAY_PAGES, store.find_lifecycle_problem, contains="lifecycle")


def test_a_read_is_not_resumed_with_another_range(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    proxied_store.put("a", b"content")
    assert_is_no_answer(s3_proxy, [{"drop": ("range",)}], lambda: b"".join(proxied_store.read("a", 3)))


def test_an_upload_is_not_removed_after_one_spoiled_read(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(method="HEAD", headers={"etag": '"made-by-a-key-server"'})
    s3_proxy.add(method="GET", keep=0.5, times=1)
    s3_proxy.add(method="GET", corrupt=True, times=1)
    assert upload(proxied_store, "data/x", b"content") == "read back"


def test_a_bucket_over_its_quota_is_called_full(s3_server: S3Server, make_s3_store: Callable[..., S3Store]) -> None:
    bucket = s3_server.make_bucket()
    s3_server.set_quota(bucket, 1024)
    for data in (bytes(8192), TWO_PARTS):
        with pytest.raises(StoreError, match=f"bucket {bucket} is full") as failure:
            upload(make_s3_store(bucket), "data/x", data)
        assert "prune-snapshots" in str(failure.value.remedy)


@pytest.mark.parametrize(
    ("status", "code", "message", "is_full"),
    [
        (400, "XMinioAdminBucketQuotaExceeded", "Bucket quota exceeded", True),
        (507, "XMinioStorageFull", "", True),
        (403, "AccessDenied", "Forbidden: Bucket size quota is reached, maximum total size of objects: 1", True),
        (403, "AccessDenied", "Cannot upload files, storage cap exceeded.", True),
        (403, "AccessDenied", "user/quota-admin is not authorized to perform: s3:PutObject", False),
        (429, "QuotaExceeded", "Quota exceeded for requests", False),
    ],
)
def test_other_servers_say_in_their_own_way_that_they_are_full(
    proxied_store: S3Store, s3_proxy: FaultProxy, status: int, code: str, message: str, *, is_full: bool
) -> None:
    s3_proxy.add(status=status, body=f"<Error><Code>{code}</Code><Message>{message}</Message></Error>")
    with pytest.raises(StoreError) as failure:
        proxied_store.put("a", b"1")
    assert ("is full" in str(failure.value)) == is_full


def test_status_507_means_full_for_every_server(gateway: Gateway) -> None:
    gateway.proxy.add(page=WEB_PAGE, status=507)
    with pytest.raises(StoreError, match="is full"):
        gateway.store.put("a", b"1")
