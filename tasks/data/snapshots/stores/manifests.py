"""A store's manifests by their names, and single ones, for code that does not need the whole catalog."""

from contextlib import suppress

from tasks.base.copy_id import is_snapshot_id
from tasks.data.snapshots.format.manifest import Manifest, manifest_from_json, manifest_key
from tasks.data.snapshots.format.signing import is_signed_by, verify_signed_json
from tasks.data.snapshots.stores.base import MAX_SMALL_OBJECT_BYTES, SnapshotStore, collect_listing
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.data.snapshots.stores.last_seen import LastSeenSnapshot
from tasks.errors import ManifestError, StoreCorrupt, StoreMissing


def parse_manifest_id(key: str) -> str:
    """Return the snapshot's id if the key is exactly that of a manifest; otherwise nothing."""
    snapshot_id = key.removeprefix("manifests/").removesuffix(".json")
    return snapshot_id if is_snapshot_id(snapshot_id) and key == manifest_key(snapshot_id) else ""


def parse_manifest(key: str, data: bytes, trusted: str | None, cluster_name: str) -> Manifest:
    """Read the signed manifest that is stored under a key, as the catalog does.

    Raises:
        ManifestError: The catalog ignores it.
    """
    if len(data) > MAX_SMALL_OBJECT_BYTES:
        raise ManifestError(f"too large: {len(data)} bytes")
    manifest = manifest_from_json(verify_signed_json(key, data, trusted))
    if manifest.cluster != cluster_name:
        raise ManifestError(f"of another cluster, {manifest.cluster}")
    return manifest


def list_manifest_ids(store: SnapshotStore, prefix: str = "") -> list[str]:
    """Return the ids with this prefix in the names of a store's manifests, which are not read."""
    listed = collect_listing(store.list(f"manifests/{prefix}"))
    return list(filter(None, (parse_manifest_id(info.key) for info in listed)))


def find_vanished_snapshot(store: SnapshotStore, trusted: str | None) -> LastSeenSnapshot | None:
    """Return the newest snapshot that this machine has seen in a store, if the store has neither it nor a newer one.

    Usually reads only that manifest, and lists no others.
    """
    recorded = store.record.newest
    if recorded is None:
        return None
    # A backup that was uploaded within the second of its start is recorded by that second only.
    recorded_ids = [recorded.id] if is_snapshot_id(recorded.id) else list_manifest_ids(store, recorded.id)
    if any(_has_signed_manifest(store, snapshot_id, trusted) for snapshot_id in recorded_ids):
        return None
    newer_ids = sorted((listed_id for listed_id in list_manifest_ids(store) if listed_id > recorded.id), reverse=True)
    if any(_has_signed_manifest(store, snapshot_id, trusted) for snapshot_id in newer_ids):
        return None
    return store.record.find_missing_snapshot(())


def _has_signed_manifest(store: SnapshotStore, snapshot_id: str, trusted: str | None) -> bool:
    with suppress(StoreMissing, StoreCorrupt):
        return is_signed_by(manifest_key(snapshot_id), read_confirmed(store, manifest_key(snapshot_id)), trusted)
    return False
