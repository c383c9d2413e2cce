"""Store a snapshot in all stores in parallel, while it is captured; the signed manifest comes last in each store.

So a backup can be interrupted at any point: a store first gets and verifies the data, then the manifest. Data without a
manifest is not a snapshot, and the sweep removes it.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from importlib.metadata import version as installed_version
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import new_snapshot_id
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import emit, report_if_slow
from tasks.base.run import current_run
from tasks.base.untrusted_input import to_printable_text, unreadable_record_error
from tasks.data.snapshots.bundle.recovery_bundle import make_recovery_bundle, recovery_bundle_key
from tasks.data.snapshots.capture.control_plane import ControlPlaneBackup, read_control_plane_backup
from tasks.data.snapshots.capture.fanout import DeferredUpload, all_stores_failed_error
from tasks.data.snapshots.capture.history_writer import HistoryWriter
from tasks.data.snapshots.capture.member import SnapshotCapture, SnapshotSourceFacts, open_snapshot_capture
from tasks.data.snapshots.capture.pipeline import TransferStats, UploadProgress, stream_snapshot_to_stores
from tasks.data.snapshots.capture.progress import BackupProgressReporter
from tasks.data.snapshots.capture.withheld_uploads import check_any_store_gets_data, load_upload_keys
from tasks.data.snapshots.capture.witness_records import MAX_WITNESSES, WitnessRecorder, read_witness_records
from tasks.data.snapshots.format.age_keys import EncryptionKeys
from tasks.data.snapshots.format.codec import SnapshotCodec, choose_compression
from tasks.data.snapshots.format.manifest import IMPORTED_KINDS, Manifest, SnapshotKind, manifest_key, snapshot_data_key
from tasks.data.snapshots.format.signing import (
    SigningKey,
    ensure_signing_key,
    format_public_key,
    load_trusted_public_keys,
    sign_json,
)
from tasks.data.snapshots.stores.base import ObjectUpload, SnapshotStore
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores
from tasks.data.snapshots.stores.manifests import find_vanished_snapshot, parse_manifest
from tasks.errors import EtcdFlowsError, ManifestError, SnapshotError, StoreConflict, StoreError
from tasks.machines.etcd.connect import MemberAddress, ReachableMembers
from tasks.machines.etcd.errors import LoginFailed, is_auth_error
from tasks.machines.etcd.ranking import RankedMember
from tasks.machines.parallel import ContextThreadPool
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.timelines.record import Timeline

#: Gets the names of the stores that have a snapshot so far, and the errors of those that have failed.
StoredCallback = Callable[[Collection[str], Mapping[str, StoreError]], object]


@dataclass(frozen=True)
class BackupRequest:
    """The snapshot to take, and who requested it."""

    cluster: Cluster
    timeline: Timeline | None  # the timeline of the members; None if no host could report it
    kind: SnapshotKind
    run_id: str = field(default_factory=lambda: current_run().id)
    requested_by: str = ""
    reason: str = ""
    for_changes: bool = False  # see Manifest, as for the next ones
    superseded_by: int = 0
    is_confirmed: bool = False
    accept: tuple[str, ...] | None = None  # see HistoryWriter

    @property
    def cluster_uuid(self) -> str:
        """Identity of the cluster; empty if unknown."""
        return self.timeline.uuid if self.timeline else ""


@dataclass(frozen=True)
class StoredSnapshot:
    """A snapshot in one or more stores.

    Args:
        manifests: The manifests, by the name of each store that has it.
        failed: The errors of the stores that did not get it, by name.
    """

    manifests: dict[str, Manifest]
    failed: dict[str, StoreError]
    transferred: TransferStats

    @property
    def manifest(self) -> Manifest:
        """The manifest in the first store that has it; others differ only in when and how the data was verified."""
        return next(iter(self.manifests.values()))


@dataclass(frozen=True)
class CompletedBackup(StoredSnapshot):
    """A snapshot of a member that is in at least one store.

    Args:
        source: The member that it was read from, and why.
        lost_snapshot_warnings: One for each store that has lost its earlier snapshots.
        kubernetes_keys_problem: Why the keys of Kubernetes could not be read; empty if they were, or are not wanted.
    """

    source: RankedMember
    address: MemberAddress  # how that member was reached
    lost_snapshot_warnings: tuple[str, ...] = ()
    kubernetes_keys_problem: Wording = ""


class UploadTarget:
    """The stores of a backup, and its keys. Not a dataclass: Prefect inspects those, and this has secrets.

    Args:
        stores: The stores, by name.
        encryption_keys: None to store the snapshot without encryption.

    Attributes:
        before_upload: Called for each store in its own thread, before anything is written to it.
        on_stored: Called with the results so far when the first store has the snapshot, and again for further stores.
        control_plane: The versions of Kubernetes for the manifest, and its files for the recovery bundle.
    """

    def __init__(
        self,
        stores: Mapping[str, SnapshotStore],
        encryption_keys: EncryptionKeys | None,
        signing_key: SigningKey,
        on_progress: Callable[[UploadProgress], None],
    ) -> None:
        self.stores = stores
        self.encryption_keys = encryption_keys
        self.signing_key = signing_key
        self.on_progress = on_progress
        self.before_upload: Callable[[SnapshotStore], object] = lambda _store: None
        self.on_stored: StoredCallback = lambda _names, _errors: None
        self.control_plane = ControlPlaneBackup()

    @classmethod
    def from_cluster(
        cls, cluster: Cluster, stores: Mapping[str, SnapshotStore], on_progress: Callable[[UploadProgress], None]
    ) -> UploadTarget:
        """Use the encryption that the cluster file sets; create the signing key if there is none."""
        check_any_store_gets_data(cluster.snapshots)
        encryption_keys = load_upload_keys(cluster)
        return cls(stores, encryption_keys, ensure_signing_key(cluster), on_progress)


@contextmanager
def open_upload_target(cluster: Cluster, kubernetes_versions: tuple[str, ...] = ()) -> Iterator[UploadTarget]:
    """Open all stores for a snapshot that is a file on this machine, and report the progress of its upload.

    Args:
        kubernetes_versions: The versions of Kubernetes for the snapshot's manifest.
    """
    progress = BackupProgressReporter(cluster.name)
    with open_cluster_stores(cluster) as stores:
        target = UploadTarget.from_cluster(cluster, stores, progress)
        target.control_plane = ControlPlaneBackup(kubernetes_versions)
        yield target
        progress.done()


#: Starts reading a snapshot; see :func:`tasks.data.snapshots.capture.member.open_snapshot_capture`.
CaptureOpener = Callable[[MemberAddress], AbstractContextManager[SnapshotCapture]]


def take_and_store_snapshot(
    request: BackupRequest, target: UploadTarget, sources: ReachableMembers, open_capture: CaptureOpener
) -> CompletedBackup:
    """Capture a snapshot from the best member, store it, verify it and sign its manifest.

    If a member fails during the capture, its data is discarded, and the next member is read from the start, with a new
    snapshot id and a new encryption key.

    Raises:
        SnapshotError: No member could be read completely.
        StoreError: No store has the snapshot.
    """
    for member in sources.choices:
        started_at = datetime.now(UTC)
        snapshot_id, address = new_snapshot_id(started_at), sources.addresses[member.name]
        try:
            with open_capture(address) as capture, WitnessRecorder() as recorder:
                if request.kind != "safety" and len(read_witness_records(request.cluster)) < MAX_WITNESSES:
                    capture.on_witness = partial(recorder.record_lease, request.cluster)
                stored = store_snapshot(request, target, capture, snapshot_id, started_at)
                recorder.record_stores(stored.transferred.stored)
            return CompletedBackup(stored.manifests, stored.failed, stored.transferred, member, address)
        except StoreError:
            raise
        except EtcdFlowsError as error:
            if member is sources.choices[-1] or _is_refused_by_all_members(error):
                raise _all_members_failed_error(sources, error) from error
            emit("warning", Message(f"{member.name}: ", error.message, "; trying the next member"))
    raise SnapshotError("there is no member to read from", remedy=Message("run: ", Command("check-cluster")))


def store_snapshot(
    request: BackupRequest, target: UploadTarget, capture: SnapshotCapture, snapshot_id: str, started_at: datetime
) -> StoredSnapshot:
    """Store a snapshot while it is captured.

    Each store gets its signed manifest as soon as it has the data, so that a restore does not use an older snapshot
    while other stores are slow.

    Raises:
        SnapshotError: The capture ended early, or is incomplete.
        StoreError: No store has the snapshot.
    """
    compression, pieces = choose_compression(iter(capture), request.cluster.snapshots.compression)
    codec = SnapshotCodec(compression, target.encryption_keys)
    data_key = snapshot_data_key(snapshot_id, codec.compression, codec.encryption)
    history = HistoryWriter(request.cluster, request.accept)
    uploads = {
        name: DeferredUpload(partial(_start_upload, history, target, store, data_key, capture.expected_bytes))
        for name, store in target.stores.items()
    }
    with ContextThreadPool(len(uploads), thread_name_prefix="manifest") as pool:
        writer = _ManifestWriter(request, target, capture, codec, snapshot_id, started_at, pool, history)
        transferred = stream_snapshot_to_stores(  # aborts uploads in their own threads, since that may hang too
            pieces,
            codec,
            uploads,
            on_progress=target.on_progress,
            on_stored=writer.write_new_manifests,
            expected_bytes=capture.expected_bytes,
            trailer=capture.trailer,
            is_urgent=request.kind == "safety",
        )
        stored = writer.finish(transferred)
    if not stored.manifests:
        raise all_stores_failed_error(stored.failed.values())
    return stored


def _start_upload(
    history: HistoryWriter, target: UploadTarget, store: SnapshotStore, data_key: str, expected_bytes: int
) -> ObjectUpload:
    history.read_store(store)
    target.before_upload(store)
    return store.upload(data_key, size_hint=expected_bytes)


def sign_manifest(manifest: Manifest, signing_key: SigningKey) -> bytes:
    """Return the document to store, once the catalog's reader has accepted it. A store may be write-only.

    Raises:
        InputError: The catalog would ignore it.
    """
    key = manifest_key(manifest.id)
    document = sign_json(key, manifest.to_json(), signing_key)
    try:
        parse_manifest(key, document, format_public_key(signing_key), manifest.cluster)
    except ManifestError as error:
        raise unreadable_record_error("the snapshot's manifest", error.message) from error
    return document


class _RecoveryBundle(NamedTuple):
    """The encrypted bundle; if there is none, it is empty, and the notes for the manifest say why."""

    content: bytes = b""
    notes: tuple[Wording, ...] = ()
    ca_fingerprint: str = ""  # the fingerprint of the CA whose key it has


@dataclass(repr=False)
class _ManifestWriter:
    """Completes a snapshot in each store that has its data: writes the recovery bundle, then the signed manifest."""

    request: BackupRequest
    target: UploadTarget
    capture: SnapshotCapture
    codec: SnapshotCodec
    snapshot_id: str
    started_at: datetime
    pool: ContextThreadPool  # one thread for each store
    history: HistoryWriter
    bundle: _RecoveryBundle | None = None
    pending: dict[str, Future[Manifest]] = field(default_factory=dict)
    manifests: dict[str, Manifest] = field(default_factory=dict)
    errors: dict[str, StoreError] = field(default_factory=dict)

    def write_new_manifests(self, transferred: TransferStats) -> None:
        """Start writing to the stores that have got the data, and report those that are complete. Does not wait."""
        started_names = {*self.pending, *self.manifests, *self.errors}
        if new_names := [name for name in transferred.stored if name not in started_names]:
            facts = self.capture.facts()
            if self.bundle is None:
                self.bundle = self._make_bundle(facts)
            facts = replace(facts, notes=(*facts.notes, *map(str, self.bundle.notes)))
            for name in new_names:
                manifest = self._make_manifest(facts, transferred, transferred.stored[name])
                store, manifest = self.target.stores[name], self.history.add_history(manifest, name)
                self.pending[name] = self.pool.submit(self._write, store, manifest, self.bundle)
        self._report_finished_stores(transferred)

    def finish(self, transferred: TransferStats) -> StoredSnapshot:
        """After all uploads have ended: wait until each store has its manifest, or has failed."""
        self.write_new_manifests(transferred)
        while self.pending:
            with report_if_slow(f"writing the manifest to {', '.join(self.pending)}"):
                wait(self.pending.values(), return_when=FIRST_COMPLETED)
            self._report_finished_stores(transferred)
        manifests = {name: self.manifests[name] for name in self.target.stores if name in self.manifests}
        return StoredSnapshot(manifests, self.errors | transferred.failed, transferred)

    def _report_finished_stores(self, transferred: TransferStats) -> None:
        finished_names = [name for name, future in self.pending.items() if future.done()]
        for name in finished_names:
            try:
                self.manifests[name] = self.pending.pop(name).result()
            except StoreError as error:
                self.errors[name] = error
        if finished_names and self.manifests:
            self.target.on_stored(tuple(self.manifests), self.errors | transferred.failed)

    def _write(self, store: SnapshotStore, manifest: Manifest, bundle: _RecoveryBundle) -> Manifest:
        if bundle.content:
            store.put(recovery_bundle_key(self.snapshot_id), bundle.content)
            manifest = replace(
                manifest,
                bundle_sha256=sha256(bundle.content).hexdigest(),
                bundled_ca=bundle.ca_fingerprint,
                has_kubernetes_keys=self.target.control_plane.files is not None,
            )
        document = sign_manifest(manifest, self.target.signing_key)
        with suppress(StoreConflict):  # ids are unique, so this snapshot was copied there in the meantime
            store.put(manifest_key(self.snapshot_id), document, only_new=True)
        return manifest

    def _make_bundle(self, facts: SnapshotSourceFacts) -> _RecoveryBundle:
        if self.target.encryption_keys is None or self.request.kind in IMPORTED_KINDS:
            return _RecoveryBundle()
        try:
            content = make_recovery_bundle(
                self.request.cluster,
                self.target.encryption_keys,
                signer=format_public_key(self.target.signing_key),
                cluster_uuid=self.request.cluster_uuid,
                snapshot_id=self.snapshot_id,
                etcd_version=facts.etcd_version,
                tool_version=installed_version("etcd-flows"),
                now=datetime.now(UTC),
                control_plane=self.target.control_plane.files,
                is_file_outdated=self.history.is_file_outdated(facts.members),
            )
            authority = load_ca_without_key(self.request.cluster)
        except EtcdFlowsError as error:  # that does not fail the backup
            return _RecoveryBundle(notes=(Message("there is no recovery bundle: ", error.message),))
        problem = self.target.control_plane.problem
        ca_fingerprint = authority.fingerprint if authority and authority.can_issue else ""
        return _RecoveryBundle(content, (problem,) if problem else (), ca_fingerprint)

    def _make_manifest(self, facts: SnapshotSourceFacts, transferred: TransferStats, proof: str) -> Manifest:
        request, codec = self.request, self.codec
        facts = replace(facts, source=to_printable_text(facts.source), notes=tuple(map(to_printable_text, facts.notes)))
        manifest = Manifest(
            **vars(facts),  # the fields have the same names in the manifest
            id=self.snapshot_id,
            kind="safety" if facts.alarm and request.kind not in IMPORTED_KINDS else request.kind,
            cluster=request.cluster.name,
            cluster_uuid=request.cluster_uuid,
            timeline=request.timeline,
            for_changes=request.for_changes,
            superseded_by=request.superseded_by,
            kubernetes_versions=self.target.control_plane.versions,
            compression=codec.compression,
            encryption=codec.encryption,
            recipients=codec.recipients,
            db_bytes=transferred.db_bytes,
            db_sha256=transferred.db_sha256,
            object=snapshot_data_key(self.snapshot_id, codec.compression, codec.encryption),
            object_bytes=transferred.object_bytes,
            object_sha256=transferred.object_sha256,
            proof=proof,
            started=self.started_at.timestamp(),
            finished=time.time(),
            held_seconds=round(transferred.held_seconds, 3),
            tool_version=installed_version("etcd-flows"),
            run_id=request.run_id,
            requested_by=to_printable_text(request.requested_by),
            reason=to_printable_text(request.reason),
        )
        # Only a quorum has the cluster's data, so nothing else can be confirmed.
        return replace(manifest, is_confirmed=request.is_confirmed and manifest.had_quorum)


def _is_refused_by_all_members(error: EtcdFlowsError) -> bool:
    """Whether an error is from etcd's authentication, whose users are the same on all members."""
    return isinstance(error, LoginFailed) or is_auth_error(error.message)


def _all_members_failed_error(sources: ReachableMembers, last_error: EtcdFlowsError) -> SnapshotError:
    state = "no snapshot was made; the members were only read"
    remedy = last_error.remedy or Message("run: ", Command("check-cluster"))
    if is_auth_error(last_error.message) and all(status.leader_id == "0" for status in sources.statuses):
        remedy = Message(
            "etcd's authentication refuses snapshots, and without a quorum nobody can change that: ",
            Command("check-cluster").in_backticks,
            " shows how to restore the members' data",
        )
    if _is_refused_by_all_members(last_error):
        return SnapshotError.from_cause(last_error, state=state, remedy=remedy)
    return SnapshotError(
        f"none of {', '.join(choice.name for choice in sources.choices)} could be read completely; last error",
        host=last_error.host,
        state=state,
        remedy=remedy,
    ).caused_by(last_error)


def capture_to_stores(
    request: BackupRequest,
    stores: Mapping[str, SnapshotStore],
    sources: ReachableMembers,
    on_stored: StoredCallback,
) -> CompletedBackup:
    """Take a snapshot, write it to all stores, and report the progress.

    Args:
        on_stored: Called with the results so far when the first store has the snapshot, and again for further stores.

    Raises:
        SnapshotError: No member could be read completely.
        StoreError: No store has the snapshot.
    """
    cluster = request.cluster
    progress = BackupProgressReporter(cluster.name)
    target = UploadTarget.from_cluster(cluster, stores, progress)
    target.on_stored = on_stored
    target.control_plane = read_control_plane_backup(cluster, request.kind, sources)
    trusted_keys, warnings = load_trusted_public_keys(cluster), dict[str, str]()

    def warn_if_emptied(store: SnapshotStore) -> None:
        if warning := describe_emptied_store(store, trusted_keys):
            emit("warning", warning)
            warnings[store.name] = warning

    target.before_upload = warn_if_emptied
    backup = take_and_store_snapshot(request, target, sources, partial(open_snapshot_capture, cluster))
    progress.done()
    store_names = ", ".join(backup.manifests)
    emit("done", f"snapshot {backup.manifest.id} is in {store_names}", seconds=backup.transferred.seconds)
    return replace(
        backup, lost_snapshot_warnings=tuple(warnings.values()), kubernetes_keys_problem=target.control_plane.problem
    )


def describe_emptied_store(store: SnapshotStore, trusted_keys: str | None) -> str:
    """Warn that a store lacks snapshots that it had before; empty if it does not. A newer snapshot would hide that.

    Directories refuse instead, unless another disk is mounted there, which is usual if disks are swapped in rotation.
    """
    with suppress(StoreError):  # write-only credentials can't list objects
        vanished = find_vanished_snapshot(store, trusted_keys)
        if vanished and vanished.where == store.where:
            text = f"{store.name}: earlier snapshots are missing from {store.where}; newest missing one: {vanished.id}"
            if not vanished.mount:
                return text
            emit("info", f"{text} (on another disk?)")
    return ""
