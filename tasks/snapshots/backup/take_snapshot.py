"""Store a snapshot in all stores in parallel, while it is captured; the signed manifest comes last in each store.

So a backup can be interrupted at any point: a store first gets and verifies the data, then the manifest. Data without a
manifest is not a snapshot, and the sweep removes it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import sha256
from importlib.metadata import version as installed_version

from tasks.config.cluster import Cluster
from tasks.config.commands import format_command
from tasks.errors import EtcdFlowsError, SnapshotError, StoreConflict, StoreError
from tasks.etcd.actions import shell_for_running_member
from tasks.etcd.members import is_auth_error
from tasks.pki.client import ClientCertPaths
from tasks.snapshots.backup.capture import (
    SnapshotCapture,
    SnapshotSourceFacts,
    capture_snapshot_over_grpc,
    capture_snapshot_over_ssh,
)
from tasks.snapshots.backup.fanout import all_stores_failed_error
from tasks.snapshots.backup.pipeline import TransferStats, UploadProgress, stream_snapshot_to_stores
from tasks.snapshots.backup.source_member import RankedSourceMember, SnapshotSources
from tasks.snapshots.catalog.recovery_bundle import make_recovery_bundle, recovery_bundle_key
from tasks.snapshots.catalog.repository import ensure_backup_signing_key
from tasks.snapshots.format.age_keys import EncryptionKeys, load_encryption_keys
from tasks.snapshots.format.codec import SnapshotCodec, choose_compression
from tasks.snapshots.format.manifest import (
    Manifest,
    SnapshotKind,
    manifest_key,
    manifest_to_json,
    new_snapshot_id,
    snapshot_data_key,
)
from tasks.snapshots.format.signing import SigningKey, format_public_key, sign_json
from tasks.snapshots.stores.base import SnapshotStore
from tasks.ssh.shell import Shell
from tasks.timelines.record import Timeline


@dataclass(frozen=True)
class BackupRequest:
    """The snapshot to take, and who requested it."""

    cluster: Cluster
    timeline: Timeline | None  # of the members; None if no host could report it
    kind: SnapshotKind
    run_id: str
    requested_by: str = ""
    reason: str = ""
    for_changes: bool = False  # see Manifest

    @property
    def cluster_uuid(self) -> str:
        """Identity of the cluster; empty if unknown."""
        return self.timeline.uuid if self.timeline else ""


class UploadTarget:
    """Stores, encryption and signing key of a backup. Not a dataclass: Prefect inspects those, and this has secrets."""

    def __init__(
        self,
        stores: Mapping[str, SnapshotStore],
        locks: EncryptionKeys | None,
        key: SigningKey,
        progress: Callable[[UploadProgress], None],
    ) -> None:
        self.stores = stores
        self.locks = locks
        self.key = key
        self.progress = progress
        #: Called when the first store has the complete snapshot, and again for further stores.
        self.on_stored: Callable[[], object] = lambda: None

    @classmethod
    def from_cluster(
        cls, cluster: Cluster, stores: Mapping[str, SnapshotStore], progress: Callable[[UploadProgress], None]
    ) -> UploadTarget:
        """With the encryption that the cluster file sets; creates the signing key if there is none."""
        settings = cluster.snapshots
        return cls(stores, load_encryption_keys(settings), ensure_backup_signing_key(cluster, stores), progress)


@dataclass(frozen=True)
class StoredSnapshot:
    """A snapshot in one or more stores."""

    manifests: dict[str, Manifest]
    failed: dict[str, StoreError]  # the stores that do not have it, and why
    transferred: TransferStats

    @property
    def manifest(self) -> Manifest:
        """The manifest in the first store that had it; others differ only in when and how the data was verified."""
        return next(iter(self.manifests.values()))


def store_snapshot(
    order: BackupRequest, into: UploadTarget, capture: SnapshotCapture, snapshot: str, began: datetime
) -> StoredSnapshot:
    """Store a snapshot while it is captured.

    Each store gets its signed manifest as soon as it has the data, so that a restore does not use an older snapshot
    while other stores are slow.

    Raises:
        SnapshotError: The capture ended early, or is incomplete.
        StoreError: No store has the snapshot.
    """
    compression, pieces = choose_compression(iter(capture), order.cluster.snapshots.compression)
    codec = SnapshotCodec(compression, into.locks)
    key = snapshot_data_key(snapshot, codec.compression, codec.encryption)
    manifests, unsigned = dict[str, Manifest](), dict[str, StoreError]()
    bundle, no_bundle = b"", ""

    def sign(transferred: TransferStats) -> None:
        known = manifests.keys() | unsigned.keys()
        new = {name: proof for name, proof in transferred.stored.items() if name not in known}
        if not new:
            return
        nonlocal bundle, no_bundle
        facts = capture.facts()
        if into.locks is not None and order.kind != "imported" and not (bundle or no_bundle):
            bundle, no_bundle = _bundle(order, into, snapshot, facts)
        facts = replace(facts, notes=(*facts.notes, *([no_bundle] if no_bundle else [])))
        for name, proof in new.items():
            manifest = _manifest(order, snapshot, began, codec, facts, transferred, proof)
            try:
                if bundle:
                    into.stores[name].put(recovery_bundle_key(snapshot), bundle)
                    manifest = replace(manifest, bundle_sha256=sha256(bundle).hexdigest())
                with suppress(StoreConflict):  # ids are unique, so this snapshot was copied there in the meantime
                    document = sign_json(manifest_key(snapshot), manifest_to_json(manifest), into.key)
                    into.stores[name].put(manifest_key(snapshot), document, only_new=True)
                manifests[name] = manifest
            except StoreError as error:
                unsigned[name] = error
        if manifests:
            into.on_stored()

    transferred, failed = _transfer(into, key, codec, pieces, capture, sign)
    sign(transferred)
    if not manifests:
        raise all_stores_failed_error((failed | unsigned).values())
    return StoredSnapshot(manifests, failed | unsigned, transferred)


def _bundle(order: BackupRequest, into: UploadTarget, snapshot: str, facts: SnapshotSourceFacts) -> tuple[bytes, str]:
    """The recovery bundle, or a note why there is none: that does not fail the backup."""
    try:
        made = make_recovery_bundle(
            order.cluster,
            into.locks,
            signer=format_public_key(into.key),
            cluster_uuid=order.cluster_uuid,
            snapshot_id=snapshot,
            etcd_version=facts.etcd_version,
            tool_version=installed_version("etcd-flows"),
            now=datetime.now(UTC),
        )
    except EtcdFlowsError as error:
        return b"", f"there is no recovery bundle: {error.message}"
    return made, ""


def _transfer(
    into: UploadTarget,
    key: str,
    codec: SnapshotCodec,
    pieces: Iterator[bytes],
    capture: SnapshotCapture,
    stored: Callable[[TransferStats], None],
) -> tuple[TransferStats, dict[str, StoreError]]:
    """Upload to all stores that accept an upload; returns the errors of the others."""
    size, failed = capture.expected_bytes, dict[str, StoreError]()
    uploads = {}
    for name, store in into.stores.items():
        try:
            uploads[name] = store.upload(key, size_hint=size)
        except StoreError as error:
            failed[name] = error
    if not uploads:
        raise all_stores_failed_error(failed.values())
    try:
        transferred = stream_snapshot_to_stores(  # aborts uploads in their own threads, since that may hang too
            pieces,
            codec,
            uploads,
            progress=into.progress,
            stored=stored,
            expected=size,
            trailer=capture.trailer,
        )
    except StoreError as error:
        every = [*failed.values(), error]
        error.message = "; ".join(one.message for one in every)
        error.remedy = "; ".join(dict.fromkeys(one.remedy for one in every if one.remedy))
        raise
    return transferred, failed | transferred.failed


def _manifest(
    order: BackupRequest,
    snapshot: str,
    began: datetime,
    codec: SnapshotCodec,
    facts: SnapshotSourceFacts,
    transferred: TransferStats,
    proof: str,
) -> Manifest:
    return Manifest(
        **vars(facts),  # the fields have the same names in the manifest
        id=snapshot,
        kind="safety" if facts.alarm and order.kind != "imported" else order.kind,
        cluster=order.cluster.name,
        cluster_uuid=order.cluster_uuid,
        timeline=order.timeline,
        for_changes=order.for_changes,
        compression=codec.compression,
        encryption=codec.encryption,
        recipients=codec.recipients,
        db_bytes=transferred.db_bytes,
        db_sha256=transferred.db_sha256,
        object=snapshot_data_key(snapshot, codec.compression, codec.encryption),
        object_bytes=transferred.object_bytes,
        object_sha256=transferred.object_sha256,
        proof=proof,
        started=began.timestamp(),
        finished=time.time(),
        held_seconds=round(transferred.held_seconds, 3),
        tool_version=installed_version("etcd-flows"),
        run_id=order.run_id,
        requested_by=order.requested_by,
        reason=order.reason,
    )


@dataclass(frozen=True)
class CompletedBackup(StoredSnapshot):
    """A snapshot of a member that is in at least one store."""

    source: RankedSourceMember  # the member that it was read from, and why
    emptied: tuple[str, ...] = ()  # a warning for each store that has lost its snapshots


def take_and_store_snapshot(
    order: BackupRequest,
    into: UploadTarget,
    sources: SnapshotSources,
    files: ClientCertPaths,
    tell: Callable[[str], None],
) -> CompletedBackup:
    """Capture a snapshot, store it, verify it and sign its manifest.

    If a member fails during the capture, its data is discarded, and the next member is read from the start, with a new
    snapshot id and a new encryption key.

    Raises:
        SnapshotError: No member could be read completely.
        StoreError: No store has the snapshot.
    """
    for place, choice in enumerate(sources.choices, 1):
        began = datetime.now(UTC)
        snapshot = new_snapshot_id(began)
        try:
            with open_snapshot_capture(order.cluster, files, sources, choice.name, snapshot) as capture:
                stored = store_snapshot(order, into, capture, snapshot, began)
            return CompletedBackup(**vars(stored), source=choice)
        except StoreError:
            raise
        except EtcdFlowsError as error:
            if place == len(sources.choices):
                raise _none_left(sources, error) from error
            tell(f"{choice.name}: {error.message}; trying the next member")
    raise SnapshotError("there is no member to read from", remedy=f"run: {format_command('check-cluster')}")


def open_snapshot_capture(
    cluster: Cluster, files: ClientCertPaths, sources: SnapshotSources, name: str, snapshot: str
) -> AbstractContextManager[SnapshotCapture]:
    """Start reading a snapshot from a member, in the way that was found.

    Args:
        snapshot: Its id; a directory on the host may be named after it.
    """
    if sources.way == "stream":
        return capture_snapshot_over_grpc(cluster.member(name), files)
    (db_bytes,) = (status.db_bytes for status in sources.statuses if status.name == name)
    return capture_snapshot_over_ssh(
        cluster, shell_for_running_member(Shell(cluster.host(name))).host, snapshot, db_bytes
    )


def _none_left(sources: SnapshotSources, last: EtcdFlowsError) -> SnapshotError:
    remedy = last.remedy or f"run: {format_command('check-cluster')}"
    if is_auth_error(last.message) and all(status.leader_id == "0" for status in sources.statuses):
        remedy = (
            "etcd's authentication refuses snapshots, and without a quorum nobody can change that: "
            f"`{format_command('check-cluster')}` shows how to restore the members' data"
        )
    return SnapshotError(
        f"none of {', '.join(choice.name for choice in sources.choices)} could be read completely; last error: "
        f"{last.message}",
        host=last.host,
        state="no snapshot was made; the members were only read",
        remedy=remedy,
    )
