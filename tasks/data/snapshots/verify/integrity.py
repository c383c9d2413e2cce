"""Verify stored snapshots and record the results (design.md#verification).

All bytes are read back and hashed, decrypted, decompressed, and checked as a database: bbolt's pages, etcd's hash over
the keys, the number of keys (level ``opened``). Each result is stored as a signed
mark next to the snapshot; retention and ``latest`` use these marks. A wrong key, an unavailable store or a full disk
says nothing about the snapshot, so no mark is written then.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from tasks.base.config.release import ReleaseSpec
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Message, Wording
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.format.age_keys import DecryptionKeys
from tasks.data.snapshots.format.manifest import IMPORTED_KINDS, Manifest
from tasks.data.snapshots.format.marks import VerificationLevel, VerifiedContents, make_verification_mark
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.verify.temporary_member import SnapshotInspection, inspect_snapshot_file
from tasks.errors import SnapshotDamaged, StoreCorrupt
from tasks.machines.etcd.startup import MEMBER_DISK_OVERHEAD_BYTES
from tasks.machines.releases.etcd_tools import ensure_local_etcd_binaries, release_for_snapshot


def can_decrypt_snapshot(manifest: Manifest, keys: DecryptionKeys | None) -> bool:
    """Whether these keys can decrypt a snapshot, according to its manifest."""
    return manifest.encryption == "none" or (
        keys is not None and not set(manifest.recipients).isdisjoint(keys.public_keys)
    )


#: Opens a database file and returns its contents: (file, private scratch directory, manifest). Raises SnapshotDamaged
#: if the file is not a valid database.
SnapshotInspector = Callable[[Path, Path, Manifest], SnapshotInspection]


@dataclass(frozen=True)
class VerificationResult:
    """The result of verifying one copy of a snapshot."""

    snapshot: str
    store: str
    level: VerificationLevel  # how far the copy was verified; if that failed: the level that failed
    damage: str  # what is wrong; empty if the copy is valid
    remedy: Wording
    contents: VerifiedContents | None  # the contents of the database; None if it was not opened
    seconds: float


def verify_snapshot_copy(
    repository: Repository,
    entry: CatalogEntry,
    *,
    inspector: SnapshotInspector | None = None,
    scratch_parent: Path | None = None,
) -> VerificationResult:
    """Download one copy of a snapshot, and open it. A damaged copy is a result, not an error.

    Args:
        inspector: None for etcd's tools.
        scratch_parent: Directory with space for two copies of the database; by default the system's temporary
            directory.

    Raises:
        DecryptionError, InputError: The key is wrong or missing.
        StoreError: The store failed.
        SnapshotError: The disk is full.
    """
    started, inspector = time.monotonic(), inspector or partial(inspect_with_etcd, repository.cluster.release)
    level: VerificationLevel = "opened"
    damage, contents = "", None  # the damage is recorded in the store
    remedy: Wording = ""
    try:
        with local_scratch_directory(
            scratch_parent, needed=2 * entry.manifest.db_bytes + MEMBER_DISK_OVERHEAD_BYTES
        ) as scratch_dir:
            fetched = repository.download(entry, scratch_dir / "snapshot.db")
            inspection = inspector(fetched.path, scratch_dir, entry.manifest)
        contents, damage = inspection.contents, describe_manifest_mismatch(entry.manifest, inspection)
    except StoreCorrupt as error:
        level, damage, remedy = "stored", str(error.message), error.remedy or ""
    except SnapshotDamaged as error:
        damage, remedy = str(error.message), error.remedy or ""
    if damage:
        remedy = Message("take and verify a new backup now; for a restore, ", remedy or "use another snapshot")
    return VerificationResult(entry.id, entry.store, level, damage, remedy, contents, time.monotonic() - started)


def record_verification(repository: Repository, entry: CatalogEntry, result: VerificationResult, now: datetime) -> None:
    """Store a verification result as a signed mark next to the snapshot."""
    contents = None if entry.recovery_target else result.contents  # at another moment they are not the snapshot's
    mark = make_verification_mark(
        entry.manifest, result.level, now, failure=result.damage, contents=contents, seconds=result.seconds
    )
    repository.mark(entry.store, mark)


def verify_and_record(repository: Repository, entry: CatalogEntry) -> VerificationResult:
    """Like :func:`verify_snapshot_copy`, and record the result in that store."""
    result = verify_snapshot_copy(repository, entry)
    record_verification(repository, entry, result, datetime.now(UTC))
    return result


def inspect_with_etcd(release: ReleaseSpec, database: Path, scratch: Path, manifest: Manifest) -> SnapshotInspection:
    """Open a snapshot with the etcd tools of its minor version."""
    tools = ensure_local_etcd_binaries(release_for_snapshot(release, manifest.etcd_version))
    hash_revision = manifest.hashkv.revision if manifest.hashkv else 0
    return inspect_snapshot_file(database, tools, scratch, at=hash_revision, skip_hash_check=not manifest.has_trailer)


def manifest_at_revision(manifest: Manifest, revision: int) -> Manifest:
    """The manifest to compare a snapshot with that was rebuilt at another revision."""
    hashkv = manifest.hashkv if manifest.hashkv and manifest.hashkv.revision <= revision else None
    return replace(manifest, revision_min=revision, revision_max=revision, hashkv=hashkv)


def describe_manifest_mismatch(manifest: Manifest, inspection: SnapshotInspection) -> str:
    """Describe how a database differs from its manifest; empty if they match.

    Hashes are compared only if revision and compact revision are equal: otherwise a difference means nothing.
    """
    if (
        manifest.kind not in IMPORTED_KINDS
        and not manifest.revision_min <= inspection.revision <= manifest.revision_max
    ):
        return (
            f"the database is at revision {inspection.revision}, but the manifest has {manifest.revision_min} to "
            f"{manifest.revision_max}"
        )
    expected, actual = manifest.hashkv, inspection.hashkv_at
    if expected is None or actual is None:
        return ""
    is_comparable = (expected.revision, expected.compact_revision) == (actual.revision, actual.compact_revision)
    if is_comparable and expected.hash != actual.hash:
        return (
            f"at revision {actual.revision} the keys have the hash {actual.hash}, but the member reported "
            f"{expected.hash}"
        )
    return ""
