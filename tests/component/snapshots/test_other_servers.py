"""Servers that answer differently from Amazon's. A proxy in front of a real one imitates their answers."""

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.cluster_stores import run_on_stores
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.stores.probe import probe_store
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.errors import StoreError
from tests.support.s3.proxy import FaultProxy
from tests.support.s3.server import S3Server
from tests.support.snapshots.store_builder import add_stored_snapshot, read_store_catalog

pytestmark = pytest.mark.component

NOW = datetime.now(UTC)
SIZE_AND_TIME = "<Size>1</Size><LastModified>2024-03-04T10:05:00Z</LastModified>"


def upload_two_parts(store: SnapshotStore) -> None:
    with store.upload("data/x") as upload:
        upload.write(bytes(6 << 20))
        upload.commit("")


def list_versions(store: SnapshotStore) -> None:
    history = store.originals()
    assert history
    list(history.list(""))


@pytest.mark.parametrize(
    ("request_part", "body", "operation"),
    [
        ("list-type", "<List><Contents><Key>prod-a/x</Key></Contents></List>", lambda store: list(store.list(""))),
        ("versions", "<List><Version><VersionId>1</VersionId></Version></List>", list_versions),
        ("uploads", "<List><Upload><Key>prod-a/x</Key></Upload></List>", lambda store: store.sweep(NOW)),
        ("uploads", "<InitiateMultipartUploadResult/>", upload_two_parts),
    ],
)
def test_a_response_that_lacks_a_field_is_an_error_of_its_store(
    request_part: str,
    body: str,
    operation: Callable[[SnapshotStore], object],
    proxied_store: S3Store,
    s3_proxy: FaultProxy,
) -> None:
    s3_proxy.add(contains=request_part, status=200, body=body)
    with pytest.raises(StoreError, match=r"^store offsite: can't .*: unexpected response or error \(KeyError in s3"):
        operation(proxied_store)


def test_a_store_next_to_one_with_a_surprise_is_read(
    proxied_store: S3Store, s3_proxy: FaultProxy, tmp_path: Path
) -> None:
    s3_proxy.add(contains="list-type", status=200, body="<List><Contents><Key>prod-a/x</Key></Contents></List>")
    stores = {"offsite": proxied_store, "local": DirectoryStore("local", tmp_path, "prod-a")}
    catalogs, errors = run_on_stores(stores, lambda store: read_catalog(store, "prod-a", None))
    assert (list(catalogs), list(errors)) == (["local"], ["offsite"])


def test_a_bucket_whose_versions_have_generations_has_nothing_to_undelete(
    proxied_store: S3Store, s3_proxy: FaultProxy
) -> None:
    manifest = add_stored_snapshot(proxied_store, NOW)
    version = f"<Key>prod-a/manifests/{manifest.id}.json</Key><Generation>1</Generation><IsLatest>true</IsLatest>"
    s3_proxy.add(contains="versions", status=200, body=f"<List><Version>{version}{SIZE_AND_TIME}</Version></List>")
    catalog = read_store_catalog(proxied_store)
    assert ([entry.id for entry in catalog.entries], catalog.version_listing_error) == ([manifest.id], "")
    assert proxied_store.find_lifecycle_problem() is None
    probe = probe_store(proxied_store)
    assert (probe.working, probe.errors) == (["backups", "restores", "retention"], {})


def test_a_rule_in_the_form_of_google_that_deletes_by_age_is_reported(
    proxied_store: S3Store, s3_proxy: FaultProxy
) -> None:
    rule = "<Rule><Action><Delete/></Action><Condition><Age>30</Age></Condition></Rule>"
    s3_proxy.add(contains="lifecycle", status=200, body=f"<LifecycleConfiguration>{rule}</LifecycleConfiguration>")
    assert "deletes snapshots by age" in str(proxied_store.find_lifecycle_problem())


def test_the_bare_404_of_garage_for_lifecycle_rules_is_no_outage(proxied_store: S3Store, s3_proxy: FaultProxy) -> None:
    s3_proxy.add(contains="lifecycle", status=404, page="")
    assert proxied_store.find_lifecycle_problem() is None


def test_a_versioned_bucket_without_a_lock_needs_a_lifecycle_rule_too(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store]
) -> None:
    bucket, client = s3_server.make_bucket(), s3_server.client()
    store = make_s3_store(bucket)
    store.put("a", b"")
    assert store.find_lifecycle_problem() is None
    client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    store.put("b", b"")
    assert "take up space forever" in str(store.find_lifecycle_problem())
    rule = {"ID": "r", "Status": "Enabled", "Prefix": "", "NoncurrentVersionExpiration": {"NoncurrentDays": 30}}
    client.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    assert store.find_lifecycle_problem() is None


def test_locks_that_the_credentials_may_not_read_are_reported(
    s3_server: S3Server, s3_proxy: FaultProxy, make_s3_store: Callable[..., S3Store]
) -> None:
    store = make_s3_store(s3_server.make_bucket(lock=True), endpoint=s3_proxy.endpoint, ca=None, lock="governance")
    s3_proxy.add(method="HEAD", headers={"x-amz-object-lock-retain-until-date": None})
    assert "s3:GetObjectRetention" in str(probe_store(store).errors["retention"].remedy)
