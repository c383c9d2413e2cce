"""Continuous backup: store the changes of a running cluster in all stores, in segments.

Segments are packed by the hour (:mod:`tasks.backup.segment_packing`), and removed with old snapshots
(:mod:`tasks.backup.snapshot_removal`). If restores would have to add too many changes to a snapshot, a new one is
taken.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from tasks.errors import EtcdFlowsError, HostError
from tasks.etcd.client import EtcdClient
from tasks.etcd.watch import KeyChange
from tasks.messages import Command, Message
from tasks.snapshots.catalog.backup_age import is_future_dated
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.recovery_target import extend_entry_to_last_change, find_restorable_chains
from tasks.snapshots.catalog.segment_chains import SEGMENT_TIME_SLACK_SECONDS, SegmentIndex
from tasks.snapshots.catalog.segments import (
    ChangeSegment,
    SegmentContents,
    describe_revision_gap,
)
from tasks.snapshots.database.bolt_file import BoltItem
from tasks.snapshots.database.contents import REVISION_KEY_STRUCT
from tasks.snapshots.download.rebuild import FALLBACK_LEASE_TTL_SECONDS
from tasks.snapshots.format.age_keys import EncryptionKeys
from tasks.snapshots.format.codec import SnapshotCodec


def _new_snapshot_remedy() -> Message:
    return Message("take a snapshot: ", Command("snapshot-backup"))


class HistoryReplaced(HostError):
    """The cluster's history differs from the stored one."""


class RestoredExternally(HistoryReplaced):
    """The members no longer have the stored data: they were restored by hand, or their virtual machines rolled back."""


class ChangeWatcher:
    """Follows the changes of one member. Use it as a context manager.

    Args:
        after: The last revision that is already stored.
        since: Unix time until which that was the newest revision, or at which it arrived during a catch-up.
        is_last: Returns whether a record is the last stored one; None if that one is unknown.
        behind_since: If that catch-up was interrupted: Unix time since which changes may be missing; otherwise 0.
    """

    def __init__(
        self,
        client: EtcdClient,
        lineage: str,
        after: int,
        since: float,
        is_last: Callable[[bytes], bool] | None = None,
        *,
        behind_since: float = 0.0,
    ) -> None:
        self._client, self._lineage, self._after = client, lineage, after
        self._ttls: dict[int, int] = {}
        self._is_last = is_last
        #: Whether the member has more changes than fitted into the last segment: take the next one immediately.
        self.is_behind = False
        self._watch_started = time.time()
        self._revision_at_watch_start = client.newest_revision()
        self._stream = client.changes(after if is_last else after + 1)
        # The last segment has a later time if the clock was ahead when it was stored.
        self._since = min(since, self._stream.now())
        self._unwatched_since = min(behind_since or since, self._since)

    def __enter__(self) -> ChangeWatcher:
        return self

    def __exit__(self, *error: object) -> None:
        self._stream.__exit__(*error)

    def wait(self, seconds: float) -> None:
        """Wait before the next segment; not as long if there are too many changes to buffer, or if the member fails."""
        deadline = time.monotonic() + (0.0 if self.is_behind else seconds)
        while (remaining_seconds := deadline - time.monotonic()) > 0 and not self._stream.wait(
            min(remaining_seconds, 1.0)
        ):
            self._look_up_lease_ttls(self._stream.leases())  # later, the member may be down

    def next_segment(self, quiet: float = 0.0) -> SegmentContents | None:
        """All changes since the last segment; None if there are none.

        If the member fails, this returns what it has sent until then. Only the next call raises the error.

        Args:
            quiet: Seconds after which to return a segment without changes: it records that there were none.

        Raises:
            RevisionCompacted: The cluster has compacted some of the changes.
            TransientHostError: The member does not have them yet, or is unreachable.
            HistoryReplaced: The cluster lacks stored changes, or has a different one at the last stored revision.
        """
        asked_at = ended = self._stream.now()
        member_failed = False
        try:
            newest = self._client.newest_revision()
            # If the last stored change was compacted, the member sends nothing until there is a new change.
            changes, marks = self._stream.take(newest if newest > self._after else 0, 30.0)
        except EtcdFlowsError:
            changes, marks = self._stream.take(0, 1.0)
            if not changes or changes[-1].revision <= self._after:
                raise
            newest, ended, member_failed = changes[-1].revision, marks[-1][0], True
        if newest < self._after:
            raise self._restored_externally_error(
                f"revision {self._after} is stored, but the cluster is only at revision {newest}"
            )
        changes = self._unstored_changes(changes)
        if not changes and ended - self._since < quiet:
            return None
        until = changes[-1].revision if changes else newest
        self.is_behind = until < newest
        if marks:
            ended = max(self._since if self.is_behind else ended, marks[-1][0])
        leases = {change.lease for change in changes if change.lease}
        self._look_up_lease_ttls(leases)
        caught_up_at = next(
            (
                timestamp
                for timestamp, revision in marks
                if revision >= self._revision_at_watch_start and not self.is_behind
            ),
            ended + SEGMENT_TIME_SLACK_SECONDS,  # not within this segment: at its end, changes are still missing
        )
        # Changes from before the watch all arrive immediately, so their times are unknown.
        is_catch_up = self._revision_at_watch_start > self._after
        behind_since = 0.0
        if is_catch_up and caught_up_at > ended:
            behind_since = self._unwatched_since
            if until >= self._revision_at_watch_start:  # only changes that were made since then are missing
                behind_since = max(behind_since, self._watch_started)
        segment = SegmentContents(
            lineage=self._lineage,
            after=self._after,
            until=until,
            began=self._since,
            ended=ended,
            marks=marks,
            leases={lease: self._ttls.get(lease, FALLBACK_LEASE_TTL_SECONDS) for lease in leases},
            records=list(_to_database_records(changes)),
            unwatched=[(self._unwatched_since, caught_up_at)] if is_catch_up else [],
            behind_since=behind_since,
        )
        if gap := describe_revision_gap(segment.after, segment.until, segment.records):
            raise HistoryReplaced(f"the cluster {gap}", host=self._client.host, remedy=_new_snapshot_remedy())
        if self.is_behind and until >= self._revision_at_watch_start:  # a full buffer has interrupted the watch
            self._revision_at_watch_start, self._watch_started = newest, asked_at
            self._unwatched_since = segment.complete_until
        self.is_behind |= member_failed
        self._after, self._since = until, segment.ended
        return segment

    def _unstored_changes(self, changes: list[KeyChange]) -> list[KeyChange]:
        """The changes that are not stored yet. The last stored one must be unchanged (design rule 46)."""
        stored = [change for change in changes if change.revision <= self._after]
        if self._is_last and stored and not self._is_last(stored[-1].record):
            raise self._restored_externally_error(f"revision {self._after} differs from the stored one")
        self._is_last = None if changes else self._is_last
        return changes[len(stored) :]

    def _restored_externally_error(self, why: str) -> RestoredExternally:
        message = f"{why}: the cluster was restored without etcd-flows"
        return RestoredExternally(message, host=self._client.host, remedy=_new_snapshot_remedy())

    def _look_up_lease_ttls(self, leases: Iterable[int]) -> None:
        """Look up the TTLs of new leases, as far as the member responds."""
        with suppress(EtcdFlowsError):
            for lease in leases:
                if lease not in self._ttls:
                    self._ttls[lease] = self._client.lease_ttl(lease) or FALLBACK_LEASE_TTL_SECONDS


def _to_database_records(changes: list[KeyChange]) -> Iterator[BoltItem]:
    """Yield the changes as records of etcd's bucket ``key``, numbered within each revision."""
    revision = number = 0
    for change in changes:
        number = number + 1 if change.revision == revision else 0
        revision = change.revision
        key = REVISION_KEY_STRUCT.pack(revision, b"_", number)
        yield key + b"t" if change.deleted else key, change.record


# --- resuming ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ResumePoint:
    """The point after which changes have to be stored."""

    lineage: str
    after: int
    since: float  # Unix time until which that was the newest revision, or at which it arrived during a catch-up
    fingerprint: str = ""  # of the last stored record; empty if a snapshot ends there
    signer: str = ""  # short name of the key that made the fingerprint
    behind_since: float = 0.0  # see ChangeSegment


def find_resume_point(
    catalogs: Sequence[Catalog],
    cluster_id: str,
    now: datetime,
    *,
    snapshot_id: str = "",
    backlog: Sequence[ChangeSegment] = (),
    encryption_keys: EncryptionKeys | None = None,
) -> ResumePoint | None:
    """Find the point to resume from: after the newest change in any store, or waiting on this machine.

    None if no snapshot of this timeline can be used. Snapshots dated in the future can't: later states could not be
    found by their time. Snapshots encrypted for other keys can't either: those keys may have been replaced because they
    were lost.

    Args:
        cluster_id: etcd's, hexadecimal.
        snapshot_id: Id of the snapshot to start from, if earlier changes are no longer available.
        backlog: Changes on this machine that stores lack, and will get. Without catalogs, only they determine the
            point.
        encryption_keys: The current encryption keys.
    """
    codec = SnapshotCodec("none", encryption_keys)
    segment_points, snapshot_points = list[ResumePoint](), list[ResumePoint]()
    for catalog in catalogs:
        usable = {
            entry.id: ResumePoint(f"{cluster_id}.{entry.id}", entry.manifest.revision_min, entry.manifest.started)
            for entry in catalog.entries
            if entry.manifest.etcd_cluster_id == cluster_id and entry.is_selectable
            if entry.manifest.encryption == codec.encryption and set(entry.manifest.recipients) == set(codec.recipients)
            if (entry.id == snapshot_id if snapshot_id else not is_future_dated(entry.taken_at, now))
        }
        snapshot_points += usable.values()
        if not catalog.has_all_segments:  # the last one that is listed is not the newest
            continue
        segments = (*catalog.segments, *(segment for segment in backlog if segment.store == catalog.store))
        for last, entries in () if snapshot_id else find_restorable_chains(replace(catalog, segments=segments)):
            if any(entry.id in usable for entry in entries):
                segment_points.append(_resume_point_after(last, segments))
    point = max(segment_points or snapshot_points, key=_resume_point_sort_key, default=None)
    lineages = {point.lineage} if point else {segment.lineage for segment in backlog if not catalogs}
    later_segments = (
        segment for segment in backlog if segment.lineage in lineages and segment.cluster_id == cluster_id
    )
    backlog_points = [
        _resume_point_after(segment, backlog) for segment in later_segments if snapshot_id in ("", segment.lineage_id)
    ]
    return max([*backlog_points, *([point] if point else [])], key=_resume_point_sort_key, default=None)


def _resume_point_after(last: ChangeSegment, segments: Iterable[ChangeSegment]) -> ResumePoint:
    equivalent_segments = (
        segment for segment in segments if (segment.lineage, segment.until) == (last.lineage, last.until)
    )
    fingerprinted = next((segment for segment in equivalent_segments if segment.fingerprint), last)
    return ResumePoint(
        last.lineage, last.until, last.ended, fingerprinted.fingerprint, fingerprinted.signer, last.behind_since
    )


def _resume_point_sort_key(point: ResumePoint) -> tuple[str, int, float]:
    return point.lineage, point.after, point.since  # lineages, like ids of snapshots, sort by time


# --- new snapshots ----------------------------------------------------------------------------------------------------


#: Bytes: a new snapshot is needed if the stored changes are larger than this and than half of the last snapshot...
MIN_BYTES_FOR_NEW_BASE = 64 << 20
#: ... or if they cover a longer time. That is more than a day, so that daily backups come first.
MAX_BASE_SNAPSHOT_AGE = timedelta(hours=26)


def find_outdated_base_snapshot(catalogs: Sequence[Catalog], lineage: str) -> str:
    """Id of the newest snapshot of a lineage if restores would have to add too many changes to it; else empty. Pure."""
    snapshots = {entry.id: entry for catalog in catalogs for entry in catalog.entries if not entry.invalid_reason}
    indexes = [
        SegmentIndex(segment for segment in catalog.segments if segment.lineage == lineage) for catalog in catalogs
    ]
    states = (extend_entry_to_last_change(entry, index) for entry in snapshots.values() for index in indexes)
    followed = (state for state in states if state.segment_chain)
    newest = max(followed, key=lambda state: (state.manifest.revision_min, state.taken_at, state.as_of), default=None)
    if newest is None:
        return ""
    is_large = sum(segment.bytes for segment in newest.segments) > max(
        MIN_BYTES_FOR_NEW_BASE, newest.manifest.object_bytes / 2
    )
    return (
        newest.id if is_large or newest.as_of - newest.manifest.started > MAX_BASE_SNAPSHOT_AGE.total_seconds() else ""
    )
