"""The catalog of a store: its snapshots, ignored manifests and stored changes. Read by :mod:`.listing`."""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from itertools import groupby
from typing import Literal

from tasks.base.config.backup_age import is_future_dated
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.config.setting_history import SettingHistory
from tasks.base.copy_id import CopyId
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.units import plural
from tasks.data.snapshots.catalog.status import (
    DAMAGE_KINDS,
    INVALID_KINDS,
    BackupProblem,
    BackupStatus,
    ProblemKind,
    StoredMark,
    select_marks,
)
from tasks.data.snapshots.format.manifest import Manifest, SnapshotKind
from tasks.data.snapshots.format.marks import Mark, Verification, VerificationLevel, list_splits, mark_key_prefix
from tasks.data.snapshots.segments.chains import SegmentChain, SegmentIndex, list_chains
from tasks.data.snapshots.segments.files import ChangeSegment, segment_sort_key
from tasks.data.snapshots.segments.listing import IgnoredSegment
from tasks.data.snapshots.stores.base import ObjectInfo
from tasks.data.snapshots.stores.cluster_stores import build_store_copy_command
from tasks.data.snapshots.stores.last_seen import LastSeenSnapshot
lazy from tasks.data.snapshots.format.history import extract_history

CatalogState = Literal["present", "deleted", "missing", "unknown", "empty"]


@dataclass(frozen=True)
class CatalogEntry:
    """A snapshot in one store."""

    store: str
    manifest: Manifest
    marks: tuple[StoredMark, ...] = field(repr=False)  # including ignored ones
    status: BackupStatus
    bundle: bool = False  # whether it has a recovery bundle
    signer: str = ""  # the public key that has signed its manifest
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
    def name(self) -> CopyId:
        """The name of the requested state: the id, with the revision if that is not the snapshot's own."""
        if self.recovery_target is None or not self.recovery_target.revision:
            return CopyId(self.id)
        is_own_state = self.recovery_target.is_latest and self.revision <= self.manifest.revision_min
        return CopyId(self.id) if is_own_state else CopyId(self.id).at_revision(self.revision)

    @property
    def kind(self) -> SnapshotKind:
        """Why it was taken."""
        return self.manifest.kind

    @property
    def level(self) -> VerificationLevel:
        """The verification level that it has reached."""
        return self.status.level

    @property
    def verified(self) -> bool:
        """Whether it was opened or restored successfully (design.md#verification)."""
        return self.level in ("opened", "restored")

    @property
    def verified_at(self) -> float | None:
        """Unix time of the latest successful verification."""
        return self.status.verified_at

    @property
    def pinned(self) -> bool:
        """Whether it has an active pin."""
        return bool(self.status.pins)

    def list_marks[M: Mark](self, mark_type: type[M]) -> list[M]:
        """Return its marks of one type that count."""
        return select_marks(self.marks, mark_type)

    @property
    def passed_verifications(self) -> list[Verification]:
        """The verifications that it has passed."""
        return [verification for verification in self.list_marks(Verification) if verification.ok]

    def list_problems(self, *kinds: ProblemKind) -> list[BackupProblem]:
        """Return its problems of these kinds, including accepted ones."""
        return [problem for problem in self.status.problems if problem.kind in kinds]

    def list_warnings(self, *kinds: ProblemKind) -> list[BackupProblem]:
        """Return its problems of these kinds that the operator has not accepted."""
        return [problem for problem in self.list_problems(*kinds) if problem.id not in self.status.ended_ids]

    @property
    def unaccepted_damage(self) -> list[BackupProblem]:
        """The damage that the operator is warned of. For an invalid snapshot, its other parts don't matter."""
        return self.list_warnings(*(INVALID_KINDS if self.invalid_reason else DAMAGE_KINDS))

    @property
    def invalid_reason(self) -> str:
        """What is wrong with its data, so that it does not count as a backup; empty if it is valid."""
        problems = self.status.problems and self.list_problems(*INVALID_KINDS)
        return problems[0].reason if problems else ""

    @property
    def is_key_missing(self) -> bool:
        """Whether no age key is known to decrypt it (:mod:`.missing_keys`); only a repository knows that."""
        return bool(self.list_problems("missing-key"))

    @cached_property
    def is_outvoted(self) -> bool:
        """Whether a mark says that it is the data of one member, from which a majority of the members differed."""
        splits = list_splits(self.list_marks(Mark), self.manifest.revision_min)
        return any(split.difference == "outvoted" for split in splits)

    @property
    def is_selectable(self) -> bool:
        """Whether it may be used although nobody has named its id, as for a point in time, or under stored changes."""
        return not self.invalid_reason and not self.is_outvoted

    @property
    def is_regular_backup(self) -> bool:
        """Whether it is a valid scheduled or manual backup of the cluster itself."""
        return not self.invalid_reason and self.kind in ("scheduled", "manual")

    @property
    def damaged_parts(self) -> list[BackupProblem]:
        """The damage that leaves the snapshot valid, also if the operator has accepted it."""
        return self.list_problems(*DAMAGE_KINDS)

    @property
    def key_count(self) -> int | None:
        """Its number of keys, from its manifest or from a verification; None if neither has it."""
        counts = [self.manifest.keys, *(mark.contents.keys for mark in self.list_marks(Verification) if mark.contents)]
        return next((count for count in counts if count is not None), None)

    @property
    def warning_ids(self) -> list[str]:
        """What an acknowledgement ends. Whoever only accepts damage must not end the warning about a missing key."""
        problems = self.unaccepted_damage or self.list_warnings("missing-key")
        return [problem.id for problem in (*problems, *self.list_warnings("unverified-mark"))]

    def extend_to_target(self, segments: Iterable[ChangeSegment], target: RecoveryTarget) -> CatalogEntry | None:
        """Return the snapshot with the stored changes up to a later recovery target; None if they are missing."""
        extended = replace(self, recovery_target=target, segment_chain=self._find_chain(segments))
        return extended if extended.last_segment else None

    def extend_to_last_change(self, segments: Iterable[ChangeSegment]) -> CatalogEntry:
        """Return the snapshot with all stored changes that follow it without a gap; unchanged if there are none."""
        if not (chain := self._find_chain(segments)):
            return self
        target = RecoveryTarget(chain.last.until, max(self.manifest.started, chain.last.ended))
        return replace(self, recovery_target=target, segment_chain=chain)

    def _find_chain(self, segments: Iterable[ChangeSegment]) -> SegmentChain | None:
        """The segments that follow the snapshot without a gap. None follow data that their cluster has outvoted."""
        if self.is_outvoted:
            return None
        chains = (chain for chain in list_chains(segments) if chain.follows_snapshot(self.manifest))
        return max(chains, key=lambda chain: chain.last.lineage, default=None)

    def measure_unread_time(self, now: datetime) -> timedelta:
        """Return the time since it was stored or last read. Times in the future don't count."""
        times = (self.manifest.finished, *(mark.at for mark in self.passed_verifications))
        dates = (datetime.fromtimestamp(time, UTC) for time in times)
        return max(timedelta(0), now - max((date for date in dates if not is_future_dated(date, now)), default=now))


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
    # The segments whose names are believed; see tasks.data.snapshots.segments.listing.
    segments: tuple[ChangeSegment, ...] = field(default=(), repr=False)
    ignored_segments: tuple[IgnoredSegment, ...] = field(default=(), repr=False)
    has_all_segments: bool = True  # False if the store has too many to list them
    has_all_snapshots: bool = True  # False if some were left out

    @cached_property
    def newest_backup(self) -> CatalogEntry | None:
        """The newest valid backup of the cluster itself, by which freshness is judged (design.md#backup-age)."""
        return next((entry for entry in self.entries if entry.is_regular_backup), None)

    @property
    def verified_since(self) -> float | None:
        """Unix time at or after which each verified snapshot was last read; None if none is verified."""
        times = (entry.verified_at for entry in self.entries if entry.verified and not entry.invalid_reason)
        return min(filter(None, times), default=None)

    @cached_property
    def chains(self) -> list[tuple[SegmentChain, list[CatalogEntry]]]:
        """Each chain of changes, with the snapshots that it follows, by revision; of earlier ones only the newest."""
        valid_entries = [entry for entry in self.entries if self.segments and entry.is_selectable]
        valid_entries.sort(key=lambda entry: (entry.manifest.revision_min, entry.taken_at))
        chains = []
        for chain in list_chains(self.segments):
            entries = [entry for entry in valid_entries if chain.follows_snapshot(entry.manifest)]
            began = min(segment.began for segment in chain.segments)
            while len(entries) > 1 and max(entry.manifest.finished for entry in entries[:2]) < began:
                del entries[0]
            chains.append((chain, entries))
        return chains

    @property
    def recovery_windows(self) -> list[tuple[float, float]]:
        """Start and end (Unix time) of each range that allows point-in-time recovery, earliest first."""
        windows = list[tuple[float, float]]()
        for chain, entries in self.chains:
            start = min((entry.manifest.finished for entry in entries), default=math.inf)
            if start <= chain.last.ended:
                windows.append((start, max(start, chain.last.complete_until)))
        return sorted(windows)

    @property
    def base_snapshot_ids(self) -> set[str]:
        """The ids of the snapshots that stored changes are replayed onto: the first of each day (UTC).

        One would be enough, but then old changes could only be removed together with all newer ones.
        """
        return {
            min(same_day, key=lambda entry: entry.manifest.alarm).id
            for _, entries in self.chains
            for _, same_day in groupby(entries, lambda entry: entry.taken_at.date())
        }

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
        prefix = f"{mark_key_prefix(snapshot_id)}pin-"
        return [info.key for info in self.objects.get(snapshot_id, ()) if info.key.startswith(prefix)]

    def may_omit_snapshots_after(self, time: float) -> bool:
        """Whether one that was not read may be later than a Unix time; the newest two are always read."""
        return not self.has_all_snapshots and any(entry.manifest.started > time for entry in self.entries[1:2])

    def without_snapshots(self, snapshot_ids: Collection[str]) -> Catalog:
        """Return a copy of the catalog without the snapshots with these ids."""
        return replace(
            self,
            has_all_snapshots=self.has_all_snapshots and not snapshot_ids,
            entries=tuple(entry for entry in self.entries if entry.id not in snapshot_ids),
            objects={
                snapshot_id: objects for snapshot_id, objects in self.objects.items() if snapshot_id not in snapshot_ids
            },
        )

    @property
    def lost_snapshots_text(self) -> Wording:
        """Which snapshots the store no longer lists; empty if none are known."""
        if self.state == "deleted":
            if not self.deleted:
                until = RecoveryTarget(time=self.deleted_changes[-1].ended)
                return f"the newest changes, until {until}, were deleted in the store, and can be recovered"
            count = plural(len(self.deleted), "deleted or damaged snapshot")
            return f"{count} can be recovered (newest: {self.deleted[0].id})"
        if self.missing:
            if self.is_newest_only_ignored:
                return f"the newest snapshot that this machine has seen there can't be used any more: {self.missing.id}"
            subject = "the newest snapshots" if self.entries else "all snapshots that were stored there"
            location = f" (in {self.missing.where})" if self.missing.where != self.where else ""
            return f"{subject} are missing; the newest was {self.missing.id}{location}"
        if self.state == "unknown":
            return Message("it is unknown whether snapshots were deleted: ", self.version_listing_error)
        return ""

    @property
    def is_newest_only_ignored(self) -> bool:
        """Whether the newest snapshot that this machine has seen is still listed; its record may have only the time."""
        return any(self.missing and ignored.id.startswith(self.missing.id) for ignored in self.ignored)

    @property
    def lost_snapshots_remedy(self) -> Wording:
        """The command that recovers the store's deleted snapshots, or other advice if that is not possible."""
        if self.state == "deleted":
            return Command("snapshots undelete", "--plan")
        if self.missing and self.missing.mount:
            mount = self.missing.mount
            return f"if the snapshots are on another disk, mount it at {mount}; otherwise find out who removed them"
        copy_command = build_store_copy_command(self.store)
        copy_advice = (
            Message(copy_command.in_backticks, " copies them from another store, and ") if copy_command else ""
        )
        return Message(
            "find out who removed them; ", copy_advice, Command("snapshot-backup").in_backticks, " takes a new one"
        )

    def with_segments(self, segments: Iterable[ChangeSegment]) -> Catalog:
        """Return a copy of the catalog that has these segments instead of its own."""
        return replace(self, segments=SegmentIndex(segments))

    def find_last_segment(self, cluster_id: str) -> ChangeSegment | None:
        """Return the newest changes of the etcd cluster with this id; None if it has none here."""
        segments = (segment for segment in self.segments if segment.cluster_id == cluster_id)
        return max(segments, key=lambda segment: (segment.lineage, segment_sort_key(segment)), default=None)

    @property
    def setting_history(self) -> SettingHistory:
        """What its manifests record about the cluster files with which they were taken."""
        return extract_history(self.entries)
