"""The manifest of a snapshot: written last and never changed. Without it, a snapshot does not exist.

Objects of a cluster in a store (rule: one manifest for each store):

* ``manifests/ID.json``: the signed manifest (:mod:`tasks.data.snapshots.format.signing`).
* ``data/ID/snapshot.db[.zst][.age]``: the bytes.
* ``marks/ID/...json``: small signed notes added later: verifications, pins.
* ``bundles/ID.age``: the recovery bundle, for the loss of all hosts.

An id is the UTC time at which the capture started, and a random part, so ids sort by time.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, Literal

from pydantic import Field

from tasks.base.copy_id import is_snapshot_id
from tasks.data.snapshots.format.age_keys import missing_age_key_remedy
from tasks.errors import ManifestError
from tasks.machines.etcd.members import AuthStatus, HashKV, ManifestMember
from tasks.machines.hosts.json_records import JsonRecordFormat
from tasks.machines.timelines.record import Timeline, TimelineNumber

#: The note on a snapshot whose data may be damaged: etcd 3.5 does not report which member is affected.
CORRUPT_ALARM_NOTE = "taken during a CORRUPT alarm, so it may be the damaged copy"
SnapshotKind = Literal["scheduled", "manual", "safety", "imported", "salvaged"]
#: The kinds of files that etcd-flows did not take from the cluster.
IMPORTED_KINDS: tuple[SnapshotKind, ...] = ("imported", "salvaged")
ManifestCount = Annotated[int, Field(ge=0)]
ManifestSeconds = Annotated[float, Field(ge=0, lt=253402300800)]  # as a date: up to the year 9999
Sha256Hex = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
LeaseId = Annotated[str, Field(pattern=r"^[0-7]?[0-9a-f]{0,15}$")]  # 63 bits in hex, or empty


@dataclass(frozen=True)
class Manifest:
    """The signed description of a snapshot in one store.

    Args:
        id: See :func:`tasks.base.copy_id.new_snapshot_id`.
        kind: Why the snapshot was taken. ``safety``: before a restore, or during a CORRUPT alarm; ``imported``: taken
            by another tool; ``salvaged``: imported, and written by ``salvage`` from a damaged database.
        cluster: The cluster's name in the cluster file.
        cluster_uuid: Our own identity of the cluster, kept across restores; empty if not known (imported).
        etcd_cluster_id: etcd's cluster id, in hex; changes with every restore. It is empty unless
            :attr:`is_from_running_cluster`.
        members: All members; empty if not known.
        source: Name of the member it was read from, or of the file it was imported from.
        via: ``stream`` (gRPC to the worker), ``host`` (etcdctl on the member), ``file`` (imported), ``raw`` (a copy of
            ``member/snap/db``, which has no trailer).
        etcd_version: The etcd version of the source member.
        revision_min: Lower bound of the snapshot's revision.
        revision_max: Upper bound of the snapshot's revision; equal to the lower one if it is known exactly.
        raft_term: The source member's raft term at the capture.
        raft_index: The source member's raft index at the capture.
        hashkv: The source member's own hash just before the capture; None if unknown.
        compression: The compression of the stored object.
        encryption: The encryption of the stored object.
        recipients: Public keys that the snapshot is encrypted for; empty if it is not encrypted.
        db_bytes: Size of the database file, including its checksum trailer.
        db_sha256: SHA-256 of the database file, including its checksum trailer, in hex.
        object: Key of the data in the store.
        object_bytes: Size of the stored object.
        object_sha256: SHA-256 of the stored object, in hex.
        proof: How the stored data was verified, see :meth:`tasks.data.snapshots.stores.base.ObjectUpload.commit`.
        started: Unix time at which the capture started.
        finished: Unix time at which the last byte was stored.
        held_seconds: How long the member kept its read transaction open for it.
        tool_version: The version of etcd-flows that took the snapshot.
        run_id: The id of the run that took the snapshot.
        requested_by: Who requested the snapshot, as stated by the caller; not authenticated.
        reason: Why the snapshot was requested, as stated by the caller.
        notes: Remarks for the operator ("foreign: no hash of its own").
        written: For a snapshot of older data, the Unix time of the last write that it can contain; 0 if the data is as
            of ``started``.
        timeline: The source member's timeline; None if its host could not be queried.
        alarm: Whether there was a CORRUPT alarm.
        keys: Number of live keys just before the capture; None if unknown. See also :attr:`had_quorum`.
        origin_cluster_id: For a copy of a data directory, which has no ``etcd_cluster_id``: the id that it had.
        superseded_by: Number of the timeline that replaces this data, once it is committed; 0 if there is none.
        is_confirmed: Whether the operator has confirmed that this data is right, whatever earlier snapshots have.
        for_changes: Whether continuous-backup took it, as the start of the changes that it stores.
        is_comparable: Only in release 0.3.0: whether its keys were to be compared with the backup before it.
        bundle_sha256: SHA-256 of the recovery bundle (:mod:`tasks.data.snapshots.bundle.recovery_bundle`); empty if
            there is none.
        bundled_ca: Fingerprint of the CA whose key that bundle has; empty if it has none.
        has_kubernetes_keys: Whether that bundle has the files of a control plane.
        kubernetes_versions: With kubeadm, the versions of the API servers on the members' hosts, the oldest first;
            several during an upgrade. Empty if unknown.
        auth: The status of etcd's authentication just before the capture; None if unknown.
        witness_lease: Id of the lease that was granted once the snapshot had started, in hex
            (:mod:`tasks.data.copies.witnesses`). Empty if the cluster granted none; None if none was to be granted.
        setting_history: The lines of :mod:`tasks.base.config.setting_history`; empty if they are unknown.
        has_outdated_file: Whether the cluster file with which it was taken was outdated.
    """

    id: str
    kind: SnapshotKind
    cluster: str
    cluster_uuid: str
    etcd_cluster_id: str
    members: tuple[ManifestMember, ...]
    source: str
    via: Literal["stream", "host", "file", "raw"]
    etcd_version: str
    revision_min: ManifestCount
    revision_max: ManifestCount
    raft_term: ManifestCount
    raft_index: ManifestCount
    hashkv: HashKV | None
    compression: Literal["none", "zstd"]
    encryption: Literal["none", "age"]
    recipients: tuple[str, ...]
    db_bytes: ManifestCount
    db_sha256: Sha256Hex
    object: str
    object_bytes: ManifestCount
    object_sha256: Sha256Hex
    proof: str
    started: ManifestSeconds
    finished: ManifestSeconds
    held_seconds: ManifestSeconds
    tool_version: str
    run_id: str
    requested_by: str = ""
    reason: str = ""
    notes: tuple[str, ...] = ()
    written: ManifestSeconds = 0.0
    timeline: Timeline | None = None
    alarm: bool = False
    keys: ManifestCount | None = None
    origin_cluster_id: str = ""
    superseded_by: TimelineNumber = 0
    is_confirmed: bool = False
    for_changes: bool = False
    is_comparable: bool | None = None
    bundle_sha256: str = ""
    bundled_ca: str = ""
    has_kubernetes_keys: bool = False
    kubernetes_versions: tuple[str, ...] = ()
    auth: AuthStatus | None = None
    witness_lease: LeaseId | None = None
    setting_history: tuple[str, ...] = ()
    has_outdated_file: bool = False

    @property
    def started_at(self) -> datetime:
        """When the capture started, UTC."""
        return datetime.fromtimestamp(self.started, UTC)

    @property
    def is_of_older_data(self) -> bool:
        """Whether the data may be older than the capture: that of a file, a directory or a leaderless member."""
        return bool(self.written)

    @property
    def data_time(self) -> float:
        """The Unix time of the data: that of its last write if it is older, otherwise the start of the capture."""
        return self.written if self.is_of_older_data else self.started

    @property
    def had_quorum(self) -> bool:
        """Whether the source member is known to have had a quorum, and so all writes of its cluster.

        A running member's keys are counted with a linearizable read, which succeeds only then. Those of older data are
        counted in the database.
        """
        return self.keys is not None and not self.is_of_older_data

    @property
    def is_from_running_cluster(self) -> bool:
        """Whether this is the state of a running cluster at the time of the capture, which changes can continue."""
        return bool(self.etcd_cluster_id)

    @property
    def data_cluster_id(self) -> str:
        """The id in etcd of the cluster that wrote the data, also for a copy of a directory; empty if it is unknown."""
        timeline_id = self.timeline.etcd_id if self.timeline else ""
        return self.etcd_cluster_id or self.origin_cluster_id or timeline_id

    @property
    def has_trailer(self) -> bool:
        """Whether the database ends with etcd's checksum; a copy of ``member/snap/db`` does not."""
        return self.via != "raw"

    @property
    def has_bundle(self) -> bool:
        """Whether a recovery bundle was stored with the snapshot."""
        return bool(self.bundle_sha256)

    @property
    def is_imported(self) -> bool:
        """Whether it is a file that etcd-flows did not take from the cluster."""
        return self.kind in IMPORTED_KINDS

    def to_json(self) -> dict[str, Any]:
        """Return the JSON data that is signed and stored."""
        return _MANIFEST_FORMAT.to_data(self)

    @property
    def alarm_note(self) -> str:
        """What the operator is told if it was taken during a CORRUPT alarm; otherwise empty."""
        return CORRUPT_ALARM_NOTE if self.alarm else ""

    @property
    def missing_key_remedy(self) -> str:
        """What to do on a machine that can't decrypt it."""
        return missing_age_key_remedy(self.recipients)


_MANIFEST_FORMAT = JsonRecordFormat("etcd-flows-snapshot/1", Manifest, strict=True)


def manifest_key(snapshot_id: str) -> str:
    """Return the key of a snapshot's manifest: ``manifests/ID.json``."""
    return f"manifests/{snapshot_id}.json"


def snapshot_data_key(snapshot_id: str, compression: str, encryption: str) -> str:
    """Return the key of a snapshot's data: ``data/ID/snapshot.db[.zst][.age]``."""
    suffix = {"zstd": ".zst"}.get(compression, "") + (".age" if encryption == "age" else "")
    return f"data/{snapshot_id}/snapshot.db{suffix}"


def manifest_from_json(data: Any) -> Manifest:
    """Read the result of :meth:`Manifest.to_json`; keys that a newer version has added are ignored.

    Raises:
        ManifestError: The data is not a manifest, or has a format that this version does not know.
    """
    try:
        manifest = _MANIFEST_FORMAT.from_data(data)
        if not is_snapshot_id(manifest.id):
            raise ValueError(f"{manifest.id[:60]!r} is not a snapshot id")
        if manifest.object != snapshot_data_key(manifest.id, manifest.compression, manifest.encryption):
            raise ValueError(f"it refers to the data of another snapshot, {manifest.object[:100]!r}")
        if manifest.revision_min > manifest.revision_max:
            raise ValueError(f"revisions from {manifest.revision_min} to {manifest.revision_max}")
    except ValueError as error:
        raise ManifestError(
            f"the manifest is damaged, or of another version of etcd-flows: {str(error)[:200]}",
            remedy="use another snapshot, or the version that wrote it",
        ) from None
    return manifest
