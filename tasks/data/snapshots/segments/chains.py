"""The chains of stored changes that lead from a snapshot to later states. Pure."""

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate, groupby
from operator import attrgetter

from tasks.base.config.recovery_target import RecoveryTarget
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.segments.files import ChangeSegment, segment_sort_key

#: Seconds by which a time may be wrong: changes are seen later than they are made, and times are rounded.
SEGMENT_TIME_SLACK_SECONDS = 1.0


class SegmentChain:
    """Segments of one lineage without a gap. Lookups use binary search, since there may be many.

    Args:
        segments: The segments, in order of their first revision; they may overlap.
    """

    def __init__(self, segments: Sequence[ChangeSegment]) -> None:
        self.segments = segments
        self._reached_revisions = list(accumulate((segment.until for segment in segments), max))
        # The part that ends a catch-up has changes as old as the others, but only their names say so.
        self._behind_since_by_revision = {
            segment.until: segment.behind_since for segment in segments if segment.behind_since
        }
        self._latest_time = max(max(segment.began, segment.ended) for segment in segments) + SEGMENT_TIME_SLACK_SECONDS
        # A clock may have been wrong for a while, so times are compared in the order of revisions.
        self._by_last_revision = sorted(segments, key=segment_sort_key)
        self.last = self._by_last_revision[-1]
        self._earliest_starts = list(accumulate((segment.began for segment in reversed(self._by_last_revision)), min))[
            ::-1
        ]

    def follows_snapshot(self, manifest: Manifest) -> bool:
        """Whether a snapshot is of this lineage, and these changes follow it."""
        first, revision = self.segments[0], manifest.revision_min
        if first.cluster_id != manifest.etcd_cluster_id or not first.after <= revision <= self.last.until:
            return False
        if first.lineage_id == manifest.id:
            return True
        if manifest.started > self._latest_time:
            return False
        index = bisect_right(self.segments, revision, key=lambda segment: segment.after)
        while index and self._reached_revisions[index - 1] >= revision:
            index -= 1
            segment = self.segments[index]
            behind_since = self._behind_since_by_revision.get(segment.after, segment.behind_since)
            if _covers_snapshot(manifest, segment, behind_since):
                return True
        return False

    def segments_since(self, revision: int) -> list[ChangeSegment]:
        """Return the segments after a revision, and those that end with it."""
        return [
            segment
            for segment in self.segments[bisect_left(self._reached_revisions, revision) :]
            if segment.until >= revision
        ]

    def find_segment_containing(self, revision: int, target: RecoveryTarget) -> ChangeSegment | None:
        """Return the segment after ``revision`` with the last change up to the target; None if it is not stored."""
        if target.revision:
            index = bisect_left(self._reached_revisions, target.revision)
            return self.segments[index] if index < len(self.segments) else None
        first = bisect_left(self._by_last_revision, revision, key=lambda segment: segment.until)
        last = self._by_last_revision[max(first, bisect_right(self._earliest_starts, target.time) - 1)]
        return None if last is self.last and last.ended < target.time else last

    def segments_between(self, revision: int, last: ChangeSegment) -> tuple[ChangeSegment, ...]:
        """Return the segments that lead from a revision to the segment ``last``, including that one."""
        needed = list[ChangeSegment]()
        for segment in self.segments_since(revision):
            if revision >= last.after:
                break
            if segment.until > revision:
                needed.append(segment)
                revision = segment.until
        return (*needed, last)


class SegmentIndex(tuple[ChangeSegment, ...]):
    """The segments of one store. Their chains are computed once, not again for each of its snapshots."""

    @cached_property
    def chains(self) -> tuple[SegmentChain, ...]:
        """The chains: segments of one lineage without a gap, in order of their first revision."""
        groups, reached = list[list[ChangeSegment]](), 0
        for segment in sorted(
            self, key=lambda segment: (segment.lineage, segment.after, -segment.until, segment.began)
        ):
            if not groups or segment.lineage != groups[-1][0].lineage or segment.after > reached:
                groups.append([])
                reached = segment.until
            groups[-1].append(segment)
            reached = max(reached, segment.until)
        return tuple(map(SegmentChain, groups))


def list_chains(segments: Iterable[ChangeSegment]) -> tuple[SegmentChain, ...]:
    """Return the chains of any segments."""
    return (segments if isinstance(segments, SegmentIndex) else SegmentIndex(segments)).chains


def iter_current_segments(segments: Collection[ChangeSegment]) -> Iterator[tuple[ChangeSegment, int]]:
    """Yield the segments of one cluster id, each with the last revision that no later lineage has replaced."""
    end = sys.maxsize
    ordered = sorted(segments, key=attrgetter("lineage"), reverse=True)
    for lineage_segments in (list(group) for _, group in groupby(ordered, attrgetter("lineage"))):
        yield from ((segment, end) for segment in lineage_segments if segment.after < end)
        end = min(end, *(segment.after for segment in lineage_segments))


def _covers_snapshot(manifest: Manifest, segment: ChangeSegment, behind_since: float) -> bool:
    """Whether a segment of a snapshot's cluster covers its revision at its time.

    Args:
        behind_since: If the segment is a part of a catch-up: Unix time since which changes were missing; otherwise 0.
    """
    if not segment.after <= manifest.revision_min <= segment.until:
        return False
    earliest_change = min(segment.began, behind_since or segment.began)
    if earliest_change - SEGMENT_TIME_SLACK_SECONDS > manifest.finished:  # only if nothing had changed in between
        return segment.after == manifest.revision_min and segment.lineage_id < manifest.id
    return manifest.started <= segment.ended + SEGMENT_TIME_SLACK_SECONDS
