"""The stores of a cluster, and the backups in them. Code outside the data engine imports only the names below.

* :class:`Repository` (start here), from :func:`open_repository`: lists, saves, fetches and marks snapshots.
* :class:`Catalog`, :class:`CatalogEntry`, :class:`Manifest`: what a store has, one snapshot there, its description.
* :class:`Keyring`: whether this machine can sign, encrypt and decrypt.
* :func:`take_snapshot`: a backup as one task of another flow. :class:`StorePhase`: a phase with a task for each store.
* :class:`ChangeWatcher`, :class:`SegmentWriter`, :func:`pack_changes`: the changes between snapshots.
* :class:`StoreCopy`, :class:`SignatureReplacement`, :func:`find_recovery_bundle`: the work of one command each.
* :func:`judge_cluster_file`: whether the stores know of a later cluster file.

Each name is imported when it is first used. A database on this machine has a front of its own, :mod:`.database`.
"""

lazy from tasks.data.snapshots.bundle.current_file import advise_on_outdated_file, judge_cluster_file
lazy from tasks.data.snapshots.bundle.recovery_bundle import RecoveryBundle
lazy from tasks.data.snapshots.bundle.search import find_recovery_bundle
lazy from tasks.data.snapshots.capture.change_watcher import ChangeWatcher
lazy from tasks.data.snapshots.capture.member import open_snapshot_capture
lazy from tasks.data.snapshots.capture.segment_backlog import SegmentWriter
lazy from tasks.data.snapshots.capture.tasks import take_snapshot
lazy from tasks.data.snapshots.capture.upload import BackupRequest, CompletedBackup
lazy from tasks.data.snapshots.catalog import Catalog, CatalogEntry, CatalogState, IgnoredManifest
lazy from tasks.data.snapshots.download.store_copy import StoreCopy
lazy from tasks.data.snapshots.format.manifest import Manifest, SnapshotKind
lazy from tasks.data.snapshots.format.marks import VerificationLevel, VerifiedContents
lazy from tasks.data.snapshots.keyring import Keyring
lazy from tasks.data.snapshots.repository import Repository, open_repository
lazy from tasks.data.snapshots.repository.sign_again import SignatureReplacement
lazy from tasks.data.snapshots.segments.files import ChangeSegment, SegmentContents
lazy from tasks.data.snapshots.segments.packing import pack_changes
lazy from tasks.data.snapshots.stores.phase import StorePhase

__all__ = [
    "BackupRequest",
    "Catalog",
    "CatalogEntry",
    "CatalogState",
    "ChangeSegment",
    "ChangeWatcher",
    "CompletedBackup",
    "IgnoredManifest",
    "Keyring",
    "Manifest",
    "RecoveryBundle",
    "Repository",
    "SegmentContents",
    "SegmentWriter",
    "SignatureReplacement",
    "SnapshotKind",
    "StoreCopy",
    "StorePhase",
    "VerificationLevel",
    "VerifiedContents",
    "advise_on_outdated_file",
    "find_recovery_bundle",
    "judge_cluster_file",
    "open_repository",
    "open_snapshot_capture",
    "pack_changes",
    "take_snapshot",
]
