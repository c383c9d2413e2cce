"""A restore drill: start a member from a stored snapshot, compare its data, read, write, and record the result.

A drill needs only the store and the key (design.md#drills). It takes as long as the part of a restore that depends on
the snapshot.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Self

from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Message, Wording
from tasks.base.output.progress import emit, report_phase
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.format.marks import FailedDrill, VerifiedContents
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.verify.integrity import (
    VerificationResult,
    describe_manifest_mismatch,
    manifest_at_revision,
    record_verification,
)
from tasks.data.snapshots.verify.temporary_member import (
    EtcdutlSnapshotStatus,
    inspect_temporary_member,
    restore_temporary_data_dir,
    run_temporary_member,
    verify_database_pages,
)
from tasks.errors import (
    DecryptionError,
    EtcdFlowsError,
    InputError,
    PkiError,
    SnapshotDamaged,
    StoreCorrupt,
    StoreError,
)
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.startup import MEMBER_DISK_OVERHEAD_BYTES
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries, ensure_local_etcd_binaries, release_for_snapshot

#: Maximum number of keys to read with their values, starting with the first.
DRILL_SAMPLE_KEYS = 1000
#: Maximum bytes of these keys and values, approximately.
_SAMPLE_BYTES = 64 << 20
_TEST_KEY = b"etcd-flows/drill"


@dataclass(frozen=True)
class DrillOutcome(VerificationResult):
    """The result of a drill.

    Args:
        keys_read: Number of keys that were read with their values; None if the member did not start.
        phases: Name and seconds of each phase, in order.
        kubernetes_keys: What was verified about the stored keys of Kubernetes; empty if there are none.
    """

    keys_read: int | None
    phases: tuple[tuple[str, float], ...]
    kubernetes_keys: str = ""


class Drill:
    """One restore of a stored snapshot in a scratch directory. Its methods are the steps, in order.

    They run in a ``with`` block, at whose end the member is stopped and the directory is removed. A step raises
    ``StoreCorrupt`` or ``SnapshotDamaged`` if the snapshot is damaged; other errors say nothing about the snapshot.

    Args:
        scratch_parent: Directory with space for two copies of the database; None for $TMPDIR or /var/tmp.
    """

    _scratch_dir: Path
    _binaries: LocalEtcdBinaries
    _status: EtcdutlSnapshotStatus
    _client: EtcdClient

    def __init__(self, repository: Repository, entry: CatalogEntry, scratch_parent: Path | None = None) -> None:
        self._repository = repository
        self.entry = entry
        self._scratch_parent = scratch_parent
        self._manifest = entry.manifest
        self._resources = ExitStack()
        self._timings: list[tuple[str, float]] = []
        self._contents: VerifiedContents | None = None
        self._keys_read: int | None = None

    def __enter__(self) -> Self:
        needed_bytes = 2 * self._manifest.db_bytes + MEMBER_DISK_OVERHEAD_BYTES
        scratch = local_scratch_directory(self._scratch_parent, needed=needed_bytes)
        self._scratch_dir = self._resources.enter_context(scratch)
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._resources.__exit__(error_type, error, traceback)

    @property
    def database(self) -> Path:
        """The decrypted snapshot, once it is downloaded."""
        return self._scratch_dir / "snapshot.db"

    def download(self) -> None:
        """Fetch etcd's programs and the snapshot; for a point in time, also apply the stored changes to it."""
        with self._timed("fetch etcd's programs"):
            self._binaries = ensure_local_etcd_binaries(
                release_for_snapshot(self._repository.cluster.release, self._manifest.etcd_version)
            )
        with self._timed("fetch and decrypt the snapshot"):
            rebuilt = self._repository.download(self.entry, self.database).rebuilt
        if rebuilt:
            self._manifest = manifest_at_revision(self._manifest, rebuilt.revision)

    def restore(self) -> None:
        """Check all pages of the database, and create a data directory from it."""
        database, data_dir = self.database, self._scratch_dir / "member"
        with self._timed("check all pages"):
            self._status = verify_database_pages(database, self._binaries)
        with self._timed("restore"):
            restore_temporary_data_dir(
                database, self._binaries, data_dir, skip_hash_check=not self._manifest.has_trailer
            )

    def start_member(self) -> None:
        """Start a temporary member on the restored data."""
        with self._timed("start"):
            member = run_temporary_member(self._scratch_dir / "member", self._binaries)
            self._client = self._resources.enter_context(member)

    def verify_data(self) -> None:
        """Compare the member's revision and hash with the manifest, read some keys, and write one."""
        manifest = self._manifest
        with self._timed("compare, read, write"):
            hash_revision = manifest.hashkv.revision if manifest.hashkv else 0
            inspection = inspect_temporary_member(self._client, self._status, hash_revision)
            sample_size = min(DRILL_SAMPLE_KEYS, inspection.keys * _SAMPLE_BYTES // max(1, manifest.db_bytes))
            self._keys_read = len(self._client.get_prefix(b"", limit=max(1, sample_size)))
            _check_member_accepts_writes(self._client, str(inspection.revision).encode())
        self._contents = inspection.contents
        if mismatch := describe_manifest_mismatch(manifest, inspection):
            raise SnapshotDamaged(mismatch, remedy="use another snapshot")

    def outcome(self, damage: StoreCorrupt | SnapshotDamaged | None = None) -> DrillOutcome:
        """The result of the drill; ``damage`` is the error that has ended it, if any."""
        problem = ""
        remedy: Wording = ""
        if damage:
            problem = str(damage.message)
            remedy = "take a new backup now and run a drill with it; for a restore, "
            remedy += damage.remedy or "use another snapshot"
        return DrillOutcome(
            snapshot=self.entry.id,
            store=self.entry.store,
            level="stored" if isinstance(damage, StoreCorrupt) else "restored",
            damage=problem,
            remedy=remedy,
            contents=self._contents,
            seconds=sum(seconds for _, seconds in self._timings),
            keys_read=self._keys_read,
            phases=tuple(self._timings),
        )

    def record(self, outcome: DrillOutcome) -> bool:
        """Store the signed result, and return whether that was possible.

        Otherwise only warn: this machine's credentials may be meant only to read.
        """
        try:
            if self.entry.recovery_target and outcome.damage and outcome.level != "stored":
                self._record_failure(outcome.damage)  # the snapshot itself may be valid
                return True
            # The first record is the drill's. A second one, for damaged bytes, counts until the store has a valid copy.
            for level in dict.fromkeys(("restored", outcome.level)):
                record_verification(self._repository, self.entry, replace(outcome, level=level), datetime.now(UTC))
        except (InputError, PkiError, StoreError) as error:
            emit("warning", Message("not recorded: ", error.message))
            return False
        return True

    @contextmanager
    def record_errors(self) -> Iterator[None]:
        """Record an error that ends the block as a failed drill, for check-cluster on any machine.

        It says nothing about the snapshot, which stays valid. A drill that lacks a key or a store has not started,
        as on a colleague's machine; check-cluster reports that once the scheduled drill is overdue.
        """
        try:
            yield
        except InputError, DecryptionError, StoreError:
            raise
        except EtcdFlowsError as error:
            with suppress(EtcdFlowsError):  # the first error matters more
                self._record_failure(str(error.message))
            raise

    def _record_failure(self, reason: str) -> None:
        self._repository.mark(self.entry.store, FailedDrill.create(self.entry.manifest, datetime.now(UTC), reason))

    @contextmanager
    def _timed(self, phase_name: str) -> Iterator[None]:
        started = time.monotonic()
        with report_phase(phase_name):
            yield
        self._timings.append((phase_name, time.monotonic() - started))


def _check_member_accepts_writes(client: EtcdClient, value: bytes) -> None:
    client.put(_TEST_KEY, value)
    stored = client.get(_TEST_KEY)
    if stored is None or stored.value != value:
        raise SnapshotDamaged(
            "a member restored from this snapshot does not return a key that was just written",
            remedy="use another snapshot",
        )
