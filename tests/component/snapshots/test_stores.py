"""The contract of stores, tested with every kind of store and every server."""

import hashlib
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.base.config.snapshots import RetentionSettings
from tasks.base.run import Run
from tasks.data.retention.snapshot_removal import plan_prune, prune_store, review_retention
from tasks.data.retention.undelete import apply_undelete_step, find_snapshots_to_undelete, plan_undelete
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.stores.probe import probe_store
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.data.snapshots.stores.s3_upload import MIN_PART_BYTES
from tasks.errors import StoreConflict, StoreCorrupt, StoreError, StoreMissing
from tests.support.s3.server import unreachable_endpoint
from tests.support.snapshots import store_builder
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, read_store_catalog
from tests.support.stores.fixtures import MakeStore, store_kinds
from tests.support.stores.s3_servers import S3_SERVERS

MIB = 1 << 20
UNUSUAL_KEYS = (
    "plus+space and=more&less",
    "percent%20/%2e%2e/x",
    "ümläut/日本.db",
    "a.b/c..d",
    "tilde~'quote'\"double\"",
    "deep/" + "x/" * 30 + "end",
    "n" * 200,
    "question?hash#star*/brackets[1]{2}",
)
INVALID_KEYS = ("", "/a", "a/", "a//b", "../a", "a/../b", ".hidden", "a/.b", "a\nb", "a\\b", "\ud800", "y" * 201)


@pytest.fixture(params=store_kinds("directory", "ceph", "azurite", *S3_SERVERS))
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def store(kind: str, make_store: MakeStore) -> SnapshotStore:
    return make_store(kind)


def list_keys(store: SnapshotStore, prefix: str = "") -> list[str]:
    return [entry.key for entry in store.list(prefix)]


def test_small_objects_can_be_written_replaced_read_and_deleted(store: SnapshotStore) -> None:
    assert list_keys(store) == []
    assert store.head("manifests/a.json") is None
    with pytest.raises(StoreMissing):
        store.get("manifests/a.json")
    with pytest.raises(StoreMissing):
        list(store.read("manifests/a.json"))
    before = datetime.now(UTC) - timedelta(seconds=2)
    store.put("manifests/a.json", b"one")
    store.put("manifests/a.json", b"another")
    store.put("empty", b"")
    assert store.get("manifests/a.json") == b"another"
    assert store.get("empty") == b""
    info = store.head("manifests/a.json")
    assert info is not None
    assert (info.key, info.bytes, info.locked_until) == ("manifests/a.json", 7, None)
    assert before <= info.modified <= datetime.now(UTC) + timedelta(seconds=2)
    assert info.modified.tzinfo is UTC
    assert store.head("manifests") is None
    for _ in range(2):
        store.delete("manifests/a.json")
    assert list_keys(store) == ["empty"]


@pytest.mark.parametrize(("key", "is_noted"), [("manifests/a.json", True), ("marks/a/b", True), ("changes/a", False)])
def test_the_run_learns_of_each_change_of_a_snapshot(store: SnapshotStore, key: str, is_noted: bool) -> None:
    with Run() as writing_run:
        store.put(key, b"{}")
    with Run() as removing_run:
        store.delete(key)
    for run in (writing_run, removing_run):
        assert ("backups" in run.changed, run.unpublished_store_change.is_set()) == (is_noted, is_noted)


def test_only_new_refuses_to_overwrite_an_object(store: SnapshotStore) -> None:
    store.put("marks/1/a.json", b"first", only_new=True)
    with pytest.raises(StoreConflict, match="already"):
        store.put("marks/1/a.json", b"second", only_new=True)
    assert store.get("marks/1/a.json") == b"first"
    store.delete("marks/1/a.json")
    store.put("marks/1/a.json", b"third", only_new=True)
    assert list_keys(store) == ["marks/1/a.json"]
    assert store.sweep(datetime.now(UTC) + timedelta(hours=1)) == ()


def test_listing_is_by_prefix_and_ordered_by_bytes(store: SnapshotStore) -> None:
    written_keys = ["a-b/c", "a/b", "a/b-c", "a/bc/d", "b", "manifests/2.json", "manifests/10.json", "é", "Z"]
    for key in written_keys:
        store.put(key, key.encode())
    assert list_keys(store) == sorted(written_keys, key=str.encode)
    assert list_keys(store, "a/b") == ["a/b", "a/b-c", "a/bc/d"]
    assert list_keys(store, "manifests/") == ["manifests/10.json", "manifests/2.json"]
    assert list_keys(store, "nothing/here") == []
    with suppress(StoreError):  # MinIO refuses it
        assert list_keys(store, "../") == []


def test_too_many_files_with_changes_leave_the_snapshots_usable(
    store: SnapshotStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("segments.listing", "stores.base"):
        monkeypatch.setattr(f"tasks.data.snapshots.{module}.MAX_LISTED_OBJECTS", 5)
    manifest = add_stored_snapshot(store, NOW)
    for number in range(8):
        store.put(f"changes/{number}", b"x")
    catalog = read_store_catalog(store)
    assert ([entry.id for entry in catalog.entries], catalog.has_all_segments) == ([manifest.id], False)


def test_unusual_keys_are_stored_unchanged(store: SnapshotStore) -> None:
    for key in UNUSUAL_KEYS:
        store.put(key, key.encode())
    assert list_keys(store) == sorted(UNUSUAL_KEYS, key=str.encode)
    for key in UNUSUAL_KEYS:
        assert store.get(key) == key.encode()
        assert list_keys(store, key) == [key]
    for key in UNUSUAL_KEYS:
        store.delete(key)
    assert list_keys(store) == []


@pytest.mark.parametrize("key", INVALID_KEYS)
def test_invalid_keys_are_refused_by_every_operation(key: str, tmp_path: Path) -> None:
    for store in (DirectoryStore("local", tmp_path, "prod-a"), S3Store("offsite", unreachable_endpoint(), "prod-a")):
        for call in (store.get, store.head, store.delete, store.upload, store.read):
            with pytest.raises(StoreError, match="can't be the key"):
                call(key)
        with pytest.raises(StoreError, match="can't be the key"):
            store.put(key, b"")


def test_uploads_of_all_sizes_are_read_back_from_any_offset(kind: str, store: SnapshotStore) -> None:
    expected_proofs = {"directory": ["read back"], "rclone": ["checksum", "read back"]}.get(kind, ["checksum"])
    for size in (0, 1, MIN_PART_BYTES, MIN_PART_BYTES + 1, 13 * MIB + 5):
        key = f"data/{size}/snapshot.db"
        data = os.urandom(size)
        sha256 = hashlib.sha256(data).hexdigest()
        with store.upload(key, size_hint=None if size % 2 else size) as upload:
            for start in range(0, size, 700_001):
                upload.write(data[start : start + 700_001])
            assert store.head(key) is None
            assert upload.commit(sha256) in expected_proofs
        for start in {0, 1, size // 2, max(size - 1, 0), size, size + 10}:
            assert b"".join(store.read(key, start)) == data[start:]
        assert max((len(chunk) for chunk in store.read(key)), default=0) <= MIB
        upload.abort()
        with pytest.raises(StoreError, match="ended"):
            upload.write(b"x")
        with pytest.raises(StoreError, match="ended"):
            upload.commit(sha256)
        assert list_keys(store, f"data/{size}/") == [key]


def test_a_hash_of_other_bytes_is_refused(store: SnapshotStore) -> None:
    with store.upload("data/1/snapshot.db") as upload:
        upload.write(b"one")
        with pytest.raises(StoreCorrupt):
            upload.commit(hashlib.sha256(b"two").hexdigest())
    assert list_keys(store) == []


def abort_upload(store: SnapshotStore) -> None:
    upload = store.upload("data/1/snapshot.db")
    upload.write(b"x" * (20 * MIB))
    upload.abort()
    upload.abort()


def fail_during_upload(store: SnapshotStore) -> None:
    with suppress(ZeroDivisionError), store.upload("data/1/snapshot.db") as upload:
        upload.write(b"x" * (20 * MIB))
        upload.write(b"x" * (1 // 0))


def open_without_writing(store: SnapshotStore) -> None:
    with store.upload("data/1/snapshot.db"):
        pass


@pytest.mark.parametrize("end", [abort_upload, fail_during_upload, open_without_writing])
def test_an_uncommitted_upload_leaves_no_object(store: SnapshotStore, end: Callable[[SnapshotStore], None]) -> None:
    store.put("data/0", b"kept")
    end(store)
    assert list_keys(store) == ["data/0"]
    assert store.sweep(datetime.now(UTC) + timedelta(hours=1)) == ()


def test_an_upload_replaces_only_at_its_end(store: SnapshotStore) -> None:
    store.put("data/x", b"old")
    new = b"n" * (9 * MIB)
    with store.upload("data/x") as upload:
        upload.write(new)
        assert store.get("data/x") == b"old"
        upload.commit(hashlib.sha256(new).hexdigest())
    assert store.get("data/x", 10 * MIB) == new


def test_parallel_uploads_do_not_interfere(store: SnapshotStore) -> None:
    contents = {f"data/{number}": os.urandom(11 * MIB + number) for number in range(3)}
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda key: store_builder.upload(store, key, contents[key]), contents))
    assert {key: b"".join(store.read(key)) for key in list_keys(store)} == contents


@pytest.mark.parametrize("kind", store_kinds("directory", "ceph", "garage", "rclone"))
def test_the_sweep_removes_only_old_uploads(store: SnapshotStore) -> None:
    """Azure and MinIO remove them automatically, and SeaweedFS does not report their age."""
    store.put("data/0", b"kept")
    data = b"x" * (9 * MIB)
    upload = store.upload("data/1")
    upload.write(data)
    assert store.sweep(datetime.now(UTC) - timedelta(minutes=1)) == ()
    swept = store.sweep(datetime.now(UTC) + timedelta(minutes=1))
    assert len(swept) == 1
    assert "data/" in swept[0]
    with pytest.raises(StoreError):
        upload.commit(hashlib.sha256(data).hexdigest())
    assert list_keys(store) == ["data/0"]


def test_the_sweep_does_not_disturb_a_running_upload(store: SnapshotStore) -> None:
    data = b"x" * (6 * MIB)
    with store.upload("data/1") as upload:
        upload.write(data)
        assert store.sweep(datetime.now(UTC) - timedelta(minutes=1)) == ()
        upload.commit(hashlib.sha256(data).hexdigest())


def test_reading_can_stop_early(store: SnapshotStore) -> None:
    store_builder.upload(store, "data/x", os.urandom(20 * MIB))
    for _ in range(20):
        chunks = store.read("data/x")
        next(chunks)
        chunks.close()  # type: ignore[attr-defined]
    assert len(b"".join(store.read("data/x"))) == 20 * MIB


def test_retention_removes_old_snapshots_with_all_their_objects(store: SnapshotStore) -> None:
    ids = [add_stored_snapshot(store, NOW - timedelta(days=10 * age), age, level="opened").id for age in range(3)]
    retention = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1)
    plan = plan_prune("prod-a", [review_retention(store, read_store_catalog(store), retention, NOW)])
    assert sorted(prune_store(store, tuple(plan.steps))) == sorted(ids[1:])
    assert [entry.id for entry in read_store_catalog(store).entries] == ids[:1]
    assert all(ids[0] in key for key in list_keys(store))


def test_the_probe_finds_no_problem_and_leaves_nothing(store: SnapshotStore) -> None:
    probe = probe_store(store)
    assert (probe.working, probe.errors) == (["backups", "restores", "retention"], {})
    assert list_keys(store) == []


@pytest.mark.parametrize("kind", store_kinds("ceph", "minio", "seaweedfs"))
def test_deleted_snapshots_are_recovered_from_a_bucket_with_object_lock(kind: str, make_store: MakeStore) -> None:
    store = make_store(kind, lock="compliance", lock_for="1d")
    assert probe_store(store).working == ["backups", "restores", "retention", "undelete"]
    manifest = add_stored_snapshot(store, NOW, pages=3000)  # in several parts
    content = b"".join(store.read(manifest.object))
    for key in list_keys(store):
        store.delete(key)
    deleted = find_snapshots_to_undelete(store, read_store_catalog(store), "prod-a", RetentionSettings(), NOW, ())
    for step in plan_undelete("prod-a", [deleted]).steps:
        apply_undelete_step(store, step)
    assert [entry.id for entry in read_store_catalog(store).entries] == [manifest.id]
    assert b"".join(store.read(manifest.object)) == content
    recovered = store.head(manifest.object)
    assert recovered
    assert recovered.locked_until
