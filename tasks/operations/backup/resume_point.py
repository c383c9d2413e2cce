"""Where continuous backup resumes, and whether its changes need a newer snapshot to start from. Pure."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from tasks.base.config.backup_age import is_future_dated
from tasks.data.snapshots import Catalog, ChangeSegment


@dataclass(frozen=True)
class ResumePoint:
    """The point after which changes have to be stored."""

    lineage: str
    after: int
    since: float  # Unix time until which that was the newest revision, or at which it arrived during a catch-up
    fingerprint: str = ""  # the fingerprint of the last stored record; empty if a snapshot ends there
    signer: str = ""  # short name of the key that made the fingerprint
    behind_since: float = 0.0  # see ChangeSegment


def find_resume_point(
    catalogs: Sequence[Catalog],
    cluster_id: str,
    now: datetime,
    *,
    snapshot_id: str = "",
    backlog: Sequence[ChangeSegment] = (),
    recipients: Collection[str] = (),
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
        recipients: The public keys that new data is encrypted for.
    """
    segment_points, snapshot_points = list[ResumePoint](), list[ResumePoint]()
    for catalog in catalogs:
        usable = {
            entry.id: ResumePoint(f"{cluster_id}.{entry.id}", entry.manifest.revision_min, entry.manifest.started)
            for entry in catalog.entries
            if entry.manifest.etcd_cluster_id == cluster_id and entry.is_selectable
            if set(entry.manifest.recipients) == set(recipients)
            if (entry.id == snapshot_id if snapshot_id else not is_future_dated(entry.taken_at, now))
        }
        snapshot_points += usable.values()
        if not catalog.has_all_segments:  # the last one that is listed is not the newest
            continue
        segments = (*catalog.segments, *(segment for segment in backlog if segment.store == catalog.store))
        for chain, entries in () if snapshot_id else replace(catalog, segments=segments).chains:
            if any(entry.id in usable for entry in entries):
                segment_points.append(_resume_point_after(chain.last, segments))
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


#: Bytes: a new snapshot is needed if the stored changes are larger than this and than half of the last snapshot...
MIN_BYTES_FOR_NEW_BASE = 64 << 20
#: ... or if they cover a longer time. That is more than a day, so that daily backups come first.
MAX_BASE_SNAPSHOT_AGE = timedelta(hours=26)


def find_outdated_base_snapshot(catalogs: Sequence[Catalog], lineage: str) -> str:
    """Id of the newest snapshot of a lineage if restores would have to add too many changes to it; else empty. Pure."""
    snapshots = {entry.id: entry for catalog in catalogs for entry in catalog.entries if not entry.invalid_reason}
    indexes = [
        catalog.with_segments(segment for segment in catalog.segments if segment.lineage == lineage).segments
        for catalog in catalogs
    ]
    states = (entry.extend_to_last_change(index) for entry in snapshots.values() for index in indexes)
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
