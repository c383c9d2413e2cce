"""Fake snapshots with valid trailers and signed manifests, in real stores."""

import hashlib
import json
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from tasks.data.snapshots import Catalog, CatalogEntry, Manifest, VerificationLevel
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.format.manifest import manifest_key, snapshot_data_key
from tasks.data.snapshots.format.marks import Pin, make_verification_mark, write_mark
from tasks.data.snapshots.format.signing import SigningKey, format_public_key, sign_json
from tasks.data.snapshots.stores.base import SnapshotStore

NOW = datetime(2026, 11, 24, 14, 30, tzinfo=UTC)
KEY = SigningKey(Ed25519PrivateKey.from_private_bytes(bytes(range(32))))
UNTRUSTED_KEY = SigningKey(Ed25519PrivateKey.from_private_bytes(bytes(32)))
TRUSTED = format_public_key(KEY)


def fake_database(text: str, pages: int = 4) -> bytes:
    """Return bytes derived from ``text`` that end with a valid SHA-256 trailer; a page is 512 bytes."""
    body = hashlib.shake_256(text.encode()).digest(pages * 512)
    return body + hashlib.sha256(body).digest()


def make_manifest(taken: datetime, data: bytes, number: int = 0, **changes: Any) -> Manifest:
    """Return the manifest of an uncompressed, unencrypted snapshot; ``number`` is the suffix of its id."""
    snapshot = f"{taken:%Y%m%dT%H%M%SZ}-{number:08x}"
    sha = hashlib.sha256(data).hexdigest()
    manifest = Manifest(
        id=snapshot,
        kind="scheduled",
        cluster="prod-a",
        cluster_uuid="6f3a9c1e-0000-4000-8000-000000000000",
        etcd_cluster_id="cdf818194e3a8c32",
        members=(),
        source="etcd-02",
        via="stream",
        etcd_version="3.6.14",
        revision_min=1000,
        revision_max=1010,
        raft_term=3,
        raft_index=2000,
        hashkv=None,
        compression="none",
        encryption="none",
        recipients=(),
        db_bytes=len(data),
        db_sha256=sha,
        object=snapshot_data_key(snapshot, "none", "none"),
        object_bytes=len(data),
        object_sha256=sha,
        proof="read back",
        started=taken.timestamp(),
        finished=(taken + timedelta(seconds=4)).timestamp(),
        held_seconds=3.5,
        tool_version="0.1.0",
        run_id="run-1",
    )
    return replace(manifest, **changes)


def add_stored_snapshot(
    store: SnapshotStore,
    taken: datetime = NOW,
    number: int = 0,
    *,
    key: SigningKey | None = KEY,
    level: VerificationLevel | None = None,
    failure: str = "",
    pinned: bool = False,
    encode: Callable[[bytes], bytes] = lambda data: data,
    pages: int = 4,
    data: bytes | None = None,
    **changes: Any,
) -> Manifest:
    """Put a complete snapshot into a store, as a backup does, and return its manifest.

    Args:
        key: Signs the manifest; None leaves it unsigned.
        level: The verification level to record.
        failure: Why its verification failed; empty if it did not.
        encode: Compresses and encrypts the data; ``changes`` must set the matching fields of the manifest.
        data: The database; by default, :func:`fake_database`.
    """
    data = fake_database(f"{taken}{number}", pages) if data is None else data
    stored_data = encode(data)
    manifest = make_manifest(taken, data, number, **changes)
    manifest = replace(
        manifest,
        object=snapshot_data_key(manifest.id, manifest.compression, manifest.encryption),
        object_bytes=len(stored_data),
        object_sha256=hashlib.sha256(stored_data).hexdigest(),
    )
    upload(store, manifest.object, stored_data)
    store.put(manifest_key(manifest.id), serialize_manifest(manifest, key))
    if level or failure:
        write_mark(
            store,
            make_verification_mark(manifest, level or "stored", taken + timedelta(hours=1), failure=failure),
            KEY,
        )
    if pinned:
        write_mark(store, Pin.create(manifest, taken + timedelta(hours=1), "kept for the audit"), KEY)
    return manifest


def upload(store: SnapshotStore, key: str, data: bytes) -> str:
    """Write a large object; returns how the store verified it."""
    with store.upload(key) as object_upload:
        for start in range(0, len(data), 300_000):
            object_upload.write(data[start : start + 300_000])
        return object_upload.commit(hashlib.sha256(data).hexdigest())


def serialize_manifest(manifest: Manifest, key: SigningKey | None) -> bytes:
    """Return the manifest as it is stored: signed with ``key``, or unsigned if that is None."""
    if key is None:
        return json.dumps(manifest.to_json(), indent=2).encode()
    return sign_json(manifest_key(manifest.id), manifest.to_json(), key)


def read_store_catalog(store: SnapshotStore, trusted: str | None = TRUSTED) -> Catalog:
    """Read the store's catalog of prod-a."""
    return read_catalog(store, "prod-a", trusted)


def only_snapshot(store: SnapshotStore, trusted: str | None = TRUSTED) -> CatalogEntry:
    """Return the only snapshot in the store."""
    (entry,) = read_store_catalog(store, trusted).entries
    return entry
