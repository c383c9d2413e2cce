"""The catalog of a store: its snapshots, ignored manifests and stored changes. Read by :mod:`.listing`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from typing import Literal

from tasks.base.messages import Wording
from tasks.data.snapshots.catalog.segment_chains import RecoveryTarget, SegmentChain
from tasks.data.snapshots.catalog.segment_listing import IgnoredSegment
from tasks.data.snapshots.catalog.segments import ChangeSegment
from tasks.data.snapshots.catalog.sidecars import (
    VERIFICATION_LEVELS,
    Sidecar,
    StoredSidecar,
    VerificationLevel,
    VerificationStatus,
    list_splits,
    list_valid_records,
    sidecar_key_prefix,
)
from tasks.data.snapshots.format.manifest import Manifest, SnapshotKind
from tasks.data.snapshots.stores.base import LastSeenSnapshot, ObjectInfo

CatalogState = Literal["present", "deleted", "missing", "unknown", "empty"]


@dataclass(frozen=True)
class CatalogEntry:
    """A snapshot in one store."""

    store: str
    manifest: Manifest
    sidecars: tuple[StoredSidecar, ...] = field(repr=False)  # all its sidecars, including ignored ones
    verification: VerificationStatus
    problem: str = ""  # what is wrong with its data according to the listing; empty if nothing
    bundle: bool = False  # whether it has a recovery bundle
    signer: str = ""  # the public key that has signed its manifest
    is_key_missing: bool = False  # see tasks.data.snapshots.catalog.missing_keys; only a repository knows that
    recovery_target: RecoveryTarget | None = None  # the requested state, if it is not the snapshot's own
    # The changes that lead to the requested state, if it is later than the snapshot
    segment_chain: SegmentChain | None = field(default=None, repr=False, compare=False)
    missing_state_remedy: str = "use another snapshot"  # what to do if the snapshot turns out to lack that state
    # If that state is earlier: when the last state before it was stored, Unix time; 0 if none was
    previous_state_time: float = 0.0

    @property
    def id(self) -> str:
        """The snapshot's id."""
        return self.manifest.id

    @property
    def taken_at(self) -> datetime:
        """When its capture started, UTC."""
        return self.manifest.started_at

    @property
    def snapshot_time(self) -> float:
        """Unix time of the snapshot's own data: for that of a stopped member, its last write."""
        return self.manifest.data_time

    @property
    def as_of(self) -> float:
        """Unix time of the requested state; if only its revision is known, the earliest possible time.

        If the stored changes end within a catch-up, it is the time up to which none is missing.
        """
        if self.recovery_target is None:
            return self.snapshot_time
        if self.recovery_target.is_latest and self.last_segment and self.last_segment.behind_since:
            return max(self.snapshot_time, self.last_segment.behind_since)
        if self.recovery_target.time:
            return self.recovery_target.time
        if self.last_segment:
            return self.last_segment.began
        return self.previous_state_time or self.snapshot_time

    @cached_property
    def last_segment(self) -> ChangeSegment | None:
        """The stored changes that contain the requested state; None if it is the snapshot's own, or earlier."""
        if self.segment_chain is None or self.recovery_target is None:
            return None
        return self.segment_chain.find_segment_containing(self.manifest.revision_min, self.recovery_target)

    @cached_property
    def segments(self) -> tuple[ChangeSegment, ...]:
        """All changes between the snapshot and the requested state."""
        if self.segment_chain is None or self.last_segment is None:
            return ()
        return self.segment_chain.segments_between(self.manifest.revision_min, self.last_segment)

    @property
    def revision(self) -> int:
        """The newest revision that the requested state is known to contain."""
        if self.recovery_target and self.recovery_target.revision:
            return self.recovery_target.revision
        return self.manifest.revision_min

    @property
    def name(self) -> str:
        """The name of the requested state: the id, with the revision if that is not the snapshot's own."""
        if self.recovery_target is None or not self.recovery_target.revision:
            return self.id
        is_own_state = self.recovery_target.is_latest and self.revision <= self.manifest.revision_min
        return self.id if is_own_state else f"{self.id}@{self.revision}"

    @property
    def kind(self) -> SnapshotKind:
        """Why it was taken."""
        return self.manifest.kind

    @property
    def level(self) -> VerificationLevel:
        """The verification level that it has reached; that it was opened does not count once its key is missing."""
        if self.is_key_missing:
            return min(self.verification.level, "stored", key=VERIFICATION_LEVELS.index)
        return self.verification.level

    @property
    def verified(self) -> bool:
        """Whether it was opened or restored successfully (design.md#verification)."""
        return VERIFICATION_LEVELS.index(self.level) >= VERIFICATION_LEVELS.index("opened")

    @property
    def verified_at(self) -> float | None:
        """Unix time of the latest successful verification."""
        return self.verification.verified_at

    @property
    def passed_verifications(self) -> list[Sidecar]:
        """The records of the verifications that it has passed."""
        return [record for record in list_valid_records(self.sidecars) if record.kind == "verification" and record.ok]

    @property
    def pinned(self) -> bool:
        """Whether it has an active pin."""
        return bool(self.verification.pins)

    @property
    def invalid_reason(self) -> str:
        """What is wrong with its data, so that it does not count as a backup; empty if it is valid."""
        return self.problem or (
            f"failed verification: {self.verification.failure}" if self.verification.failure else ""
        )

    @property
    def is_outvoted(self) -> bool:
        """Whether a mark says that it is the data of one member, from which a majority of the members differed."""
        splits = list_splits(list_valid_records(self.sidecars), self.manifest.revision_min)
        return any(split.difference == "outvoted" for split in splits)

    @property
    def is_selectable(self) -> bool:
        """Whether it may be used although nobody has named its id, as for a point in time, or under stored changes."""
        return not self.invalid_reason and not self.is_outvoted

    @property
    def is_regular_backup(self) -> bool:
        """Whether it is a valid scheduled or manual backup of the cluster itself."""
        return not self.invalid_reason and self.kind in ("scheduled", "manual")


@dataclass(frozen=True)
class IgnoredManifest:
    """An object among the manifests that is no snapshot: damaged, of another cluster, or signed by no trusted key."""

    store: str
    key: str
    id: str  # from the object's name; empty if that is not a snapshot's id
    reason: Wording
    remedy: Wording
    bytes: int
    modified: datetime
    is_accepted: bool = False  # whether the operator has ended the warning about it


@dataclass(frozen=True)
class Catalog:
    """Everything that one store lists."""

    store: str
    where: str
    cluster: str  # the cluster's name
    trusted_keys: str | None
    entries: tuple[CatalogEntry, ...]  # the newest first
    ignored: tuple[IgnoredManifest, ...] = ()  # the newest first
    # Objects next to the manifests, by the snapshot's id
    objects: Mapping[str, tuple[ObjectInfo, ...]] = field(default_factory=dict, repr=False)
    # Snapshots that were deleted or damaged, and can be recovered, the newest first. Without those older than the
    # newest valid one that is listed: retention deletes these.
    deleted: tuple[CatalogEntry, ...] = field(default=(), repr=False)
    version_listing_error: Wording = ""  # why deleted snapshots can't be listed; empty if they can
    # The newest snapshot that this machine has seen there, if neither it nor a newer one is listed
    missing: LastSeenSnapshot | None = field(default=None, compare=False)
    # Changes after the newest snapshot that were deleted, and can be recovered
    deleted_changes: tuple[ChangeSegment, ...] = field(default=(), repr=False)
    # The segments whose names are believed; see tasks.data.snapshots.catalog.segment_listing.
    segments: tuple[ChangeSegment, ...] = field(default=(), repr=False)
    ignored_segments: tuple[IgnoredSegment, ...] = field(default=(), repr=False)
    has_all_segments: bool = True  # False if the store has too many to list them

    @property
    def newest_backup(self) -> CatalogEntry | None:
        """The newest valid backup of the cluster itself, by which freshness is judged (design.md#backup-age)."""
        return next((entry for entry in self.entries if entry.is_regular_backup), None)

    @property
    def verified_since(self) -> float | None:
        """Unix time at or after which each verified snapshot was last read; None if none is verified."""
        times = (entry.verified_at for entry in self.entries if entry.verified and not entry.invalid_reason)
        return min(filter(None, times), default=None)

    @property
    def state(self) -> CatalogState:
        """The state of the store's snapshots.

        ``deleted``: some snapshots, or changes after the newest, were deleted or damaged and can be recovered, whatever
        else is listed. ``missing``: neither the newest snapshot that this machine has seen there nor a newer one is
        listed. ``unknown``: none is listed, and deleted ones can't be listed. ``empty``: the store shows no trace of
        any snapshot.
        """
        if self.deleted or self.deleted_changes:
            return "deleted"
        if self.missing:
            return "missing"
        if self.entries or self.ignored:
            return "present"
        return "unknown" if self.version_listing_error else "empty"

    @property
    def unaccepted_manifests(self) -> list[IgnoredManifest]:
        """The ignored manifests that have the name of a snapshot, and that the operator is warned of."""
        return [manifest for manifest in self.ignored if manifest.id and not manifest.is_accepted]

    def estimate_object_time(self, claimed_time: float, stored_at: float) -> float:
        """Return the Unix time that counts for an unverified object: that in its name, but not later than its upload.

        Otherwise, no backup would end the warning about a name from the future.

        Args:
            stored_at: The time of its upload by the store's clock, in whole seconds. The newest backup shows whether
                that clock is behind.
        """
        lag, newest = 0.0, self.newest_backup
        for info in self.objects.get(newest.id, ()) if newest else ():
            if newest and info.key == newest.manifest.object:
                lag = max(0.0, newest.manifest.finished - info.modified.timestamp())
        return min(claimed_time, stored_at + lag + 1)

    @property
    def orphans(self) -> dict[str, tuple[ObjectInfo, ...]]:
        """Objects without a manifest: left by an interrupted capture or removal, or part of a running capture."""
        known_ids = {entry.id for entry in self.entries} | {ignored.id for ignored in self.ignored}
        return {snapshot_id: objects for snapshot_id, objects in self.objects.items() if snapshot_id not in known_ids}

    def list_pin_keys(self, snapshot_id: str) -> list[str]:
        """Return the keys of the objects that have the name of a pin of a snapshot, whether or not it has ended."""
        prefix = f"{sidecar_key_prefix(snapshot_id)}pin-"
        return [info.key for info in self.objects.get(snapshot_id, ()) if info.key.startswith(prefix)]

    def without_snapshots(self, snapshot_ids: Collection[str]) -> Catalog:
        """Return a copy of the catalog without the snapshots with these ids."""
        return replace(
            self,
            entries=tuple(entry for entry in self.entries if entry.id not in snapshot_ids),
            objects={
                snapshot_id: objects for snapshot_id, objects in self.objects.items() if snapshot_id not in snapshot_ids
            },
        )
