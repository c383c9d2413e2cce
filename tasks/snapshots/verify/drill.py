"""Run a restore drill: start a member from a stored snapshot in a scratch directory, compare its data, read and write.

A drill needs only the store and the key (rule 33). It takes as long as the part of a restore that depends on the
snapshot.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tasks.config.release import ReleaseSpec
from tasks.errors import SnapshotDamaged, StoreCorrupt
from tasks.etcd.client import EtcdClient
from tasks.etcd.worker_tools import ensure_local_etcd_binaries, release_for_snapshot
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.sidecars import VerificationLevel
from tasks.snapshots.download.fetch import download_snapshot
from tasks.snapshots.format.age_keys import DecryptionKeys
from tasks.snapshots.format.manifest import Manifest
from tasks.snapshots.stores.base import SnapshotStore
from tasks.snapshots.verify.integrity import VerificationResult, describe_manifest_mismatch, manifest_at_revision
from tasks.snapshots.verify.temporary_member import (
    MEMBER_DISK_OVERHEAD_BYTES,
    SnapshotInspection,
    check_database_pages,
    inspect_temporary_member,
    local_scratch_directory,
    restore_temporary_data_dir,
    run_temporary_member,
)

#: Maximum number of keys to read with their values, starting with the first; and of bytes, approximately.
DRILL_SAMPLE_KEYS, _SAMPLE_BYTES = 1000, 64 << 20
_OWN = b"etcd-flows/drill"

DrillPhaseCallback = Callable[[str, float], None]


@dataclass(frozen=True)
class DrillOutcome(VerificationResult):
    """The result of a drill."""

    read: int | None  # number of keys that were read with their values; None if the member did not start
    phases: tuple[tuple[str, float], ...]  # name and seconds of each phase, in order


@dataclass
class _Clock:
    tell: DrillPhaseCallback
    phases: list[tuple[str, float]] = field(default_factory=list)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        self.phases.append((name, time.monotonic() - began))
        self.tell(*self.phases[-1])


def run_local_drill(
    entry: CatalogEntry,
    store: SnapshotStore,
    keys: DecryptionKeys | None,
    release: ReleaseSpec,
    *,
    where: Path | None = None,
    tell: DrillPhaseCallback = lambda name, seconds: None,
) -> DrillOutcome:
    """Restore one snapshot in a scratch directory, which is removed afterwards.

    Args:
        release: The source of etcd's programs; those of the snapshot's minor version are used.
        where: Directory with space for two copies of the database, by default the system's temporary directory.

    Raises:
        DecryptionError, InputError: The key is wrong or missing, which says nothing about the snapshot.
        StoreError: The store failed.
        SnapshotError: There is not enough disk space or memory, or etcd does not start for another reason.
    """
    clock = _Clock(tell)
    bad, remedy, contents, read = "", "", None, None
    level: VerificationLevel = "restored"
    try:
        with local_scratch_directory(where, needed=2 * entry.manifest.db_bytes + MEMBER_DISK_OVERHEAD_BYTES) as place:
            opened, read, expected = _restored(entry, store, keys, release, place, clock)
        contents, bad = opened.contents, describe_manifest_mismatch(expected, opened)
    except StoreCorrupt as error:
        level, bad, remedy = "stored", error.message, error.remedy or ""
    except SnapshotDamaged as error:
        bad, remedy = error.message, error.remedy or ""
    if bad:
        remedy = f"take a new backup now and run a drill with it; for a restore, {remedy or 'use another snapshot'}"
    took, phases = sum(seconds for _, seconds in clock.phases), tuple(clock.phases)
    return DrillOutcome(entry.id, entry.store, level, bad, remedy, contents, took, read, phases)


def _restored(
    entry: CatalogEntry,
    store: SnapshotStore,
    keys: DecryptionKeys | None,
    release: ReleaseSpec,
    place: Path,
    clock: _Clock,
) -> tuple[SnapshotInspection, int, Manifest]:
    """Run all phases; returns the member's contents, the number of keys read, and the manifest to compare with."""
    manifest, file, data_dir = entry.manifest, place / "snapshot.db", place / "member"
    with clock.phase("fetch etcd's programs"):
        tools = ensure_local_etcd_binaries(release_for_snapshot(release, manifest.etcd_version))
    with clock.phase("fetch and decrypt the snapshot"):
        rebuilt = download_snapshot(entry, store, keys, file).rebuilt
    if rebuilt:
        manifest = manifest_at_revision(manifest, rebuilt.revision)
    with clock.phase("check all pages"):
        status = check_database_pages(file, tools)
    with clock.phase("restore"):
        restore_temporary_data_dir(file, tools, data_dir, skip_hash_check=manifest.via == "raw")
    began = time.monotonic()
    with run_temporary_member(data_dir, tools) as client:
        clock.phases.append(("start", time.monotonic() - began))
        clock.tell(*clock.phases[-1])
        with clock.phase("compare, read, write"):
            opened = inspect_temporary_member(client, status, manifest.hashkv.revision if manifest.hashkv else 0)
            limit = min(DRILL_SAMPLE_KEYS, opened.keys * _SAMPLE_BYTES // max(1, manifest.db_bytes))
            return opened, _read(client, opened.revision, max(1, limit)), manifest


def _read(client: EtcdClient, revision: int, limit: int) -> int:
    """Read some keys with their values, then write one and read it back. Returns how many were read first."""
    read = len(client.get_prefix(b"", limit=limit))
    client.put(_OWN, str(revision).encode())
    back = client.get(_OWN)
    if back is None or back.value != str(revision).encode():
        raise SnapshotDamaged(
            "a member restored from this snapshot does not return a key that was just written",
            remedy="use another snapshot",
        )
    return read
