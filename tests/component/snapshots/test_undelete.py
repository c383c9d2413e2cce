"""Snapshots deleted or overwritten in a locked bucket by a writer: found, never called absent, and recovered."""

import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.snapshots import RetentionSettings
from tasks.base.copy_id import shorten_snapshot_id
from tasks.data.copies import find_snapshot
from tasks.data.retention.snapshot_removal import plan_prune, prune_store, review_retention
from tasks.data.retention.undelete import apply_undelete_step, find_snapshots_to_undelete, plan_undelete
from tasks.data.snapshots import Catalog
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.segments.files import encode_segment, merge_segments
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.errors import InputError, Refused
from tasks.health.checks.stores import store_catalog_finding
from tests.support.cli.outputs import assert_matches_schema, invoke
from tests.support.s3.server import S3Server
from tests.support.snapshots.segments import MINUTE, make_changes
from tests.support.snapshots.store_builder import KEY, TRUSTED, add_stored_snapshot, read_store_catalog

pytestmark = pytest.mark.component

TODAY = datetime.now(UTC).replace(microsecond=0)
DAY = timedelta(days=1)
KEEP_TWO = RetentionSettings(last=2, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1)
#: The permissions of a writer, without s3:DeleteObjectVersion and s3:BypassGovernanceRetention.
WRITER = (
    *("GetObject", "GetObjectVersion", "GetObjectRetention", "GetObjectLegalHold", "ListBucket", "ListBucketVersions"),
    *("PutObject", "PutObjectRetention", "PutObjectTagging", "DeleteObject"),
)


@pytest.fixture
def writer_store(s3_server: S3Server, make_s3_store: Callable[..., S3Store]) -> Callable[..., S3Store]:
    """Stores of a writer without the right to delete versions."""
    bucket, user = s3_server.make_bucket(lock=True), s3_server.make_user()

    def allow(*actions: str) -> S3Store:
        statement = {
            "Effect": "Allow",
            "Principal": {"AWS": [f"arn:aws:iam:::user/{user.uid}"]},
            "Action": [f"s3:{action}" for action in actions],
            "Resource": [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"],
        }
        policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
        s3_server.client().put_bucket_policy(Bucket=bucket, Policy=policy)
        return make_s3_store(bucket, user=user, lock="compliance", lock_for="1d")

    return allow


def undelete(store: S3Store, *snapshot_ids: str) -> list[str]:
    catalog = read_store_catalog(store)
    plan = plan_undelete(
        "prod-a",
        [find_snapshots_to_undelete(store, catalog, "prod-a", KEEP_TWO, datetime.now(UTC), snapshot_ids)],
        snapshot_ids,
    )
    for step in plan.steps:
        apply_undelete_step(store, step)
    return [step.name for step in plan.steps]


def delete_all(store: S3Store) -> None:
    for entry in list(store.list("")):
        store.delete(entry.key)


def describe_catalog(catalog: Catalog) -> list[tuple[Any, ...]]:
    return [(entry.manifest, entry.level, entry.pinned, entry.invalid_reason) for entry in catalog.entries]


def test_snapshots_deleted_by_a_writer_are_reported_and_recovered(writer_store: Callable[..., S3Store]) -> None:
    store = writer_store(*WRITER)
    manifests = [add_stored_snapshot(store, TODAY - age * DAY, level="opened", pinned=age == 2) for age in (3, 2, 1)]
    before = read_store_catalog(store)
    assert before.state == "present"
    delete_all(store)
    gone = read_store_catalog(store)
    assert (gone.state, gone.entries) == ("deleted", ())
    assert [entry.id for entry in gone.deleted] == [manifest.id for manifest in reversed(manifests)]
    finding = store_catalog_finding(gone, TODAY)
    assert finding.level == "error"
    assert "3 deleted or damaged snapshots can be recovered" in finding.text
    assert finding.remedy == "etcd-flows snapshots undelete prod-a --plan"
    with pytest.raises(InputError) as error:
        find_snapshot([gone], "latest")
    assert "snapshots undelete prod-a" in str(error.value.remedy)

    assert undelete(store) == [manifests[2].id, manifests[1].id], "what retention keeps, the newest first"
    after = read_store_catalog(store)
    assert describe_catalog(after) == describe_catalog(before)[:2]
    assert after.state == "present"
    locks = [store.head(key) for key in (manifests[2].object, manifest_key(manifests[2].id))]
    assert all(head and head.locked_until and head.locked_until > datetime.now(UTC) + DAY / 2 for head in locks)
    assert undelete(store) == [], "again: nothing to do"
    assert undelete(store, shorten_snapshot_id(manifests[0].id)) == [manifests[0].id]
    assert describe_catalog(read_store_catalog(store)) == describe_catalog(before)


def test_deleted_changes_are_reported_and_recovered(writer_store: Callable[..., S3Store]) -> None:
    store = writer_store(*WRITER)
    manifest = add_stored_snapshot(store, TODAY - DAY, revision_min=10, revision_max=10)
    parts = [make_changes(10 * n, 10 * n + 10, TODAY - DAY + n * MINUTE) for n in range(1, 5)]
    store.put(*encode_segment(merge_segments(parts[:2]), None, KEY))
    for part in parts:
        store.put(*encode_segment(part, None, KEY))
    for segment in read_store_catalog(store).segments:
        if (segment.after, segment.until) in ((10, 20), (20, 30)):
            store.delete(segment.key)  # merged
    before = read_store_catalog(store)
    assert ([segment.until for segment in before.segments], before.state) == ([30, 40, 50], "present")
    for gone in ([50], [40], [30, 40, 50]):
        for segment in before.segments:
            if segment.until in gone:
                store.delete(segment.key)
        damaged_catalog = read_store_catalog(store)
        assert damaged_catalog.state == "deleted", gone
        assert "the newest changes" in store_catalog_finding(damaged_catalog, TODAY).text
        with pytest.raises(Refused, match=r"changes after .* were deleted"):
            find_snapshot([damaged_catalog], "latest")
        assert find_snapshot([damaged_catalog], manifest.id).id == manifest.id
        assert undelete(store) == ["changes"]
        assert [segment.key for segment in read_store_catalog(store).segments] == [
            segment.key for segment in before.segments
        ]
        assert undelete(store) == []
    delete_all(store)
    assert undelete(store) == [manifest.id, "changes"]
    assert find_snapshot([read_store_catalog(store)], "latest").revision == 50


def test_damaged_and_partly_deleted_snapshots_are_recovered(writer_store: Callable[..., S3Store]) -> None:
    store = writer_store(*WRITER)
    old, manifest_spoiled, data_gone, newest = (add_stored_snapshot(store, TODAY - age * DAY) for age in (4, 3, 2, 1))
    before = read_store_catalog(store)
    store.put(manifest_key(manifest_spoiled.id), b"garbage")
    store.delete(data_gone.object)
    store.delete(manifest_key(newest.id))
    damaged_catalog = read_store_catalog(store)
    assert [entry.id for entry in damaged_catalog.deleted] == [newest.id, data_gone.id, manifest_spoiled.id]
    with pytest.raises(Refused, match="a newer snapshot"):
        find_snapshot([damaged_catalog], "latest")
    assert find_snapshot([damaged_catalog], old.id).id == old.id
    review = review_retention(store, damaged_catalog, KEEP_TWO, TODAY + 9 * DAY)
    assert review.orphans == {}, "data whose manifest was deleted"
    assert any("snapshots undelete prod-a" in note for note in plan_prune("prod-a", [review]).notes)
    assert undelete(store, newest.id, data_gone.id, manifest_spoiled.id)
    assert describe_catalog(read_store_catalog(store)) == describe_catalog(before)


def test_a_pruned_snapshot_is_not_reported_as_deleted(writer_store: Callable[..., S3Store]) -> None:
    store = writer_store(*WRITER)
    old, new = add_stored_snapshot(store, TODAY - 2 * DAY), add_stored_snapshot(store, TODAY - DAY)
    for key in (manifest_key(old.id), old.object):  # as a prune does once the lock has ended
        store.delete(key)
    catalog = read_store_catalog(store)
    assert (catalog.state, catalog.deleted, catalog.entries[0].id) == ("present", (), new.id)


def test_a_removed_future_dated_snapshot_stays_removed(writer_store: Callable[..., S3Store]) -> None:
    store = writer_store(*WRITER)
    pruned, future_snapshot = add_stored_snapshot(store, TODAY - 9 * DAY), add_stored_snapshot(store, TODAY + 60 * DAY)
    kept_manifests = [add_stored_snapshot(store, datetime.now(UTC) + timedelta(seconds=after)) for after in (1, 2)]
    for gone in (pruned, future_snapshot):
        store.delete(manifest_key(gone.id))
    catalog = read_store_catalog(store)
    assert (catalog.state, len(catalog.entries)) == ("present", 2)
    assert undelete(store) == []
    store.delete(manifest_key(kept_manifests[1].id))
    assert undelete(store) == [kept_manifests[1].id]


def test_a_future_dated_snapshot_can_be_removed_while_it_is_locked(writer_store: Callable[..., S3Store]) -> None:
    store = writer_store(*WRITER)
    old, future_snapshot = add_stored_snapshot(store, TODAY - 9 * DAY), add_stored_snapshot(store, TODAY + 60 * DAY)
    newest = add_stored_snapshot(store, datetime.now(UTC) + timedelta(seconds=1), revision_min=2000, revision_max=2000)
    named = [old.id, future_snapshot.id]
    review = review_retention(store, read_store_catalog(store), KEEP_TWO, datetime.now(UTC), named)
    assert list(prune_store(store, tuple(plan_prune("prod-a", [review]).steps))) == [future_snapshot.id]
    catalog = read_store_catalog(store)
    assert (catalog.state, [entry.id for entry in catalog.entries]) == ("present", [newest.id, old.id])


def test_the_state_is_unknown_if_versions_may_not_be_listed(writer_store: Callable[..., S3Store]) -> None:
    store = writer_store(*(action for action in WRITER if action != "ListBucketVersions"))
    add_stored_snapshot(store)
    assert read_store_catalog(store).state == "present"
    delete_all(store)
    catalog = read_store_catalog(store)
    assert catalog.state == "unknown"
    assert "s3:ListBucketVersions" in catalog.version_listing_error
    assert "unknown" in store_catalog_finding(catalog, TODAY).text


def test_the_undelete_command_plans_and_recovers(
    s3_server: S3Server, make_s3_store: Callable[..., S3Store], tmp_path: Path
) -> None:
    bucket = s3_server.make_bucket(lock=True)
    store = make_s3_store(bucket, lock="governance", lock_for="1d")
    manifest = add_stored_snapshot(store, TODAY - DAY, level="opened")
    delete_all(store)
    for name, text in (("access", s3_server.owner.access_key), ("secret", s3_server.owner.secret_key)):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)
    s3 = {
        "bucket": bucket,
        "endpoint": s3_server.tls_endpoint,
        "ca": str(s3_server.ca),
        "access_key": f"file:{tmp_path / 'access'}",
        "secret_key": f"file:{tmp_path / 'secret'}",
    }
    document = {
        "name": "prod-a",
        "hosts": [{"name": "etcd-01", "address": "192.0.2.11"}],
        "pki": {"state_dir": str(tmp_path / "state")},
        "snapshots": {"stores": [{"name": "offsite", "s3": s3}], "signing": {"trusted_keys": [TRUSTED]}},
    }
    file = tmp_path / "prod-a.yaml"
    file.write_text(json.dumps(document))

    def run(*words: str) -> Any:
        result = invoke(["snapshots", words[0], str(file), *words[1:], "--json"])
        assert result.exit_code == 0, result.output
        return assert_matches_schema(f"snapshots-{words[0]}", result.stdout)

    listing = run("list")
    assert (listing["state"], listing["deleted"]) == ({"offsite": "deleted"}, {"offsite": [manifest.id]})
    plan_report = run("undelete", "--plan")
    assert plan_report["planned"] == [{"snapshot": manifest.id, "store": "offsite"}]
    assert plan_report["recovered"] == {}
    assert run("undelete")["recovered"] == {"offsite": [manifest.id]}
    assert [snapshot["id"] for snapshot in run("list")["snapshots"]] == [manifest.id]
    assert run("undelete")["planned"] == []
