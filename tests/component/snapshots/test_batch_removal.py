"""Retention removes snapshots in batches from a real S3 server, whose responses a proxy changes."""

from collections.abc import Callable
from datetime import timedelta

import pytest

from tasks.base.config.snapshots import RetentionSettings
from tasks.data.retention.snapshot_removal import plan_prune, prune_store, review_retention
from tasks.data.snapshots import Manifest
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Pin, write_mark
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.errors import StoreError
from tasks.machines.plans.model import Step
from tests.support.s3.proxy import FaultProxy
from tests.support.s3.server import S3Server
from tests.support.snapshots.store_builder import KEY, NOW, add_stored_snapshot, read_store_catalog

pytestmark = pytest.mark.component

KEEP_ONE = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1)


def plan_removal(store: S3Store, count: int) -> tuple[list[Manifest], tuple[Step, ...]]:
    """Store snapshots, and return them, oldest first, with the steps that remove all but the last."""
    manifests = [add_stored_snapshot(store, NOW - timedelta(hours=count - n), level="opened") for n in range(count)]
    review = review_retention(store, read_store_catalog(store), KEEP_ONE, NOW, allows_mass_removal=True)
    return manifests, tuple(plan_prune("prod-a", [review]).steps)


def assert_has_only(store: S3Store, *manifests: Manifest) -> None:
    catalog = read_store_catalog(store)
    assert {(entry.id, entry.invalid_reason) for entry in catalog.entries} == {
        (manifest.id, "") for manifest in manifests
    }
    assert not catalog.orphans


def test_three_requests_hide_all_snapshots_but_one_that_was_just_pinned(
    s3_server: S3Server, s3_proxy: FaultProxy, make_s3_store: Callable[..., S3Store]
) -> None:
    store = make_s3_store(s3_server.make_bucket(lock=True), endpoint=s3_proxy.endpoint, ca=None)
    manifests, steps = plan_removal(store, 8)
    write_mark(store, Pin.create(manifests[3], NOW, "audit"), KEY)
    s3_proxy.clear()
    assert len(list(prune_store(store, steps))) == 6
    _listing, first, second = s3_proxy.requests
    assert first.body.count(b"<Key>") == first.body.count(b"/manifests/") == 6
    assert "content-md5" in second.headers
    assert_has_only(store, manifests[3], manifests[-1])
    history = store.originals()
    assert history
    assert len(list(history.list("data/"))) == 8


@pytest.mark.parametrize(
    "response",
    [
        {"status": 400, "code": "InvalidArgument"},
        {"status": 501, "code": "Unsupported"},
        {"status": 200, "body": "<DeleteResult/>"},
    ],
    ids=str,
)
def test_a_server_without_batches_gets_single_requests(
    proxied_store: S3Store, s3_proxy: FaultProxy, response: dict[str, object]
) -> None:
    manifests, steps = plan_removal(proxied_store, 3)
    s3_proxy.add(method="POST", contains="delete", **response)
    assert len(list(prune_store(proxied_store, steps))) == 2
    assert_has_only(proxied_store, manifests[-1])


def test_a_snapshot_whose_manifest_is_refused_stays_whole(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    (refused, removed, newest), steps = plan_removal(proxied_store, 3)
    proxied_store.delete(manifest_key(removed.id))
    result = (
        f"<DeleteResult><Error><Key>prod-a/{manifest_key(refused.id)}</Key><Code>AccessDenied</Code></Error>"
        f"<Deleted><Key>prod-a/{manifest_key(removed.id)}</Key></Deleted></DeleteResult>"
    )
    s3_proxy.add(method="POST", contains="delete", status=200, body=result, times=1)
    s3_proxy.add(method="DELETE", contains=manifest_key(refused.id), status=403, code="AccessDenied")
    with pytest.raises(StoreError, match=f"{refused.id}.*s3:DeleteObject is refused"):
        list(prune_store(proxied_store, steps))
    assert_has_only(proxied_store, refused, newest)
