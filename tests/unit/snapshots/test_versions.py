"""What this release does with a store, or an object, that a later one has written."""

from collections.abc import Iterator
from datetime import timedelta
from hashlib import sha256
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tasks.base.config.snapshots import RetentionSettings
from tasks.data.retention.snapshot_removal import review_retention
from tasks.data.snapshots.bundle import recovery_bundle
from tasks.data.snapshots.format.age_keys import EncryptionKeys
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.signing import SigningKey, sign_json, sign_object
from tasks.data.snapshots.segments import files as segments
from tasks.data.snapshots.stores.base import ObjectInfo
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import ManifestError, StoreError
from tests.support.snapshots.bundles import cluster_with_ca, make_bundle
from tests.support.snapshots.encryption import KEYS
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, NOW, add_stored_snapshot, read_store_catalog

OTHER_KEY = SigningKey(Ed25519PrivateKey.generate())


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "store", "prod-a")


def add_version(store: DirectoryStore, numbers: str, signer: SigningKey = KEY, /, **changes: str) -> None:
    key, record = f"version/{numbers}-20270101T000000Z-00000000.json", {"cluster": "prod-a", "store": "local"}
    store.put(key, sign_json(key, record | changes, signer))


@pytest.mark.parametrize(
    ("numbers", "signer", "changes", "allowed"),
    [
        ("1-1", KEY, {}, "read, remove"),
        ("x-2", KEY, {}, "read, remove"),
        ("1-2", KEY, {}, "read"),
        ("1-2", OTHER_KEY, {}, "read, remove"),
        ("2-2", OTHER_KEY, {}, "read, remove"),
        ("2-2", KEY, {"store": "offsite"}, "read"),
        ("2-2", KEY, {"cluster": "prod-b"}, "read, remove"),
        ("2-2", KEY, {}, ""),
        ("10-1", KEY, {}, ""),
    ],
)
def test_only_a_signed_version_stops_removals_and_only_that_of_this_store_stops_reading(
    numbers: str, signer: SigningKey, changes: dict[str, str], allowed: str, store: DirectoryStore
) -> None:
    old = add_stored_snapshot(store, NOW - timedelta(hours=1))
    add_version(store, numbers, signer, **changes)
    if "read" in allowed:
        assert [entry.id for entry in read_store_catalog(store).entries] == [old.id]
    else:
        with pytest.raises(StoreError, match="is too old to read it"):
            read_store_catalog(store)
    assert store.head(manifest_key(add_stored_snapshot(store, NOW).id))
    if "remove" in allowed:
        store.delete(manifest_key(old.id))
    else:
        with pytest.raises(StoreError, match="is too old to remove anything"):
            store.delete(manifest_key(old.id))
    assert (store.head(manifest_key(old.id)) is None) == ("remove" in allowed)


def test_retention_plans_nothing_in_a_newer_store(store: DirectoryStore) -> None:
    add_version(store, "1-2")
    with pytest.raises(StoreError, match="is too old to remove anything") as excinfo:
        review_retention(store, read_store_catalog(store), RetentionSettings(), NOW)
    assert "upgrade etcd-flows" in str(excinfo.value.remedy)


def test_a_version_that_is_unknown_allows_reading_but_no_removal(tmp_path: Path) -> None:
    class RefusingStore(DirectoryStore):
        def list(self, prefix: str) -> Iterator[ObjectInfo]:
            if prefix == "version/":
                raise StoreError("permission denied")
            return super().list(prefix)

    store = RefusingStore("local", tmp_path, "prod-a")
    manifest = add_stored_snapshot(store, NOW)
    assert len(read_store_catalog(store).entries) == 1
    with pytest.raises(StoreError, match="version of store local is unknown"):
        store.delete(manifest_key(manifest.id))


@pytest.mark.parametrize("kind", ["segment", "pack"])
def test_changes_of_a_newer_format_need_an_upgrade(
    kind: str, store: DirectoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as later_release:
        later_release.setattr(segments, "_SEGMENT_FORMAT", "etcd-flows-segment/2")
        add_segments(store, make_changes(1, 3, NOW))
    (segment,) = read_store_catalog(store).segments
    if kind == "pack":
        store.put(segment.key, sign_object(segment.key, b"etcd-flows-pack/2\nanything", KEY))
    with pytest.raises(ManifestError, match=f"'etcd-flows-{kind}/2', which only a newer release can read"):
        segments.read_segment(segment, store, None)


def test_a_bundle_of_a_newer_format_needs_an_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later_release:
        later_release.setattr(recovery_bundle, "_BUNDLE_FORMAT", "etcd-flows-bundle/2")
        data = make_bundle(cluster_with_ca(tmp_path), EncryptionKeys(KEYS.public_keys))
    with pytest.raises(ManifestError, match="only a newer release can read"):
        recovery_bundle.open_recovery_bundle(data, sha256(data).hexdigest(), KEYS)
