"""Point-in-time recovery: find the snapshot and the stored changes for the state at a revision or a time. Pure.

A snapshot contains every revision since the cluster's last compaction: without its later changes, it has an earlier
state. With the stored changes after it (:mod:`tasks.snapshots.catalog.segments`), it has any later state. See
:mod:`.rebuild`.
"""

from __future__ import annotations

import math
import re
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from itertools import accumulate, groupby
from typing import TYPE_CHECKING

from tasks.config.commands import format_command
from tasks.config.values import InvalidConfigValue, parse_duration_setting
from tasks.errors import InputError, Refused
from tasks.snapshots.catalog.segments import ChangeSegment, segment_sort_key
from tasks.snapshots.format.manifest import Manifest

if TYPE_CHECKING:
    from tasks.snapshots.catalog.listing import Catalog, CatalogEntry

#: Start of the name of a moment, in options that name a snapshot: ``at 2026-12-17 14:32:10``, ``at revision 123456``.
#: For a revision, ``at`` is optional.
RECOVERY_TARGET_PREFIXES = ("at ", "revision ")
#: ``etcdutl snapshot restore`` adds at least this to revisions (``--bump-revision``, etcd docs, "Disaster
#: recovery"). Revisions of two timelines that are closer can't be distinguished by number.
RESTORE_REVISION_BUMP = 1_000_000_000
#: Seconds by which a time may be wrong: changes are seen later than they are made, and times are rounded.
SEGMENT_TIME_SLACK_SECONDS = 1.0
#: Seconds that a segment of an hour can cover; longer ones include a time without a run.
MAX_SEGMENT_SECONDS = 3600.0

_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?( ?(Z|UTC|[+-]\d\d:\d\d))?")
_REVISION = re.compile(r"revision[ :](\d{1,18})")


@dataclass(frozen=True)
class RecoveryTarget:
    """A state of the key space, by revision or by time."""

    revision: int = 0  # the newest revision of that state; 0 if it is given by its time
    # Unix time; the state is that of the last revision at or before it. With a revision: see newest.
    time: float = 0.0

    @property
    def is_latest(self) -> bool:
        """Whether this is the newest stored state: later revisions in the snapshot itself are kept."""
        return bool(self.revision and self.time)

    def __str__(self) -> str:
        if not self.time:
            return f"revision {self.revision}"
        return f"{datetime.fromtimestamp(self.time, UTC):%Y-%m-%d %H:%M:%S} UTC"


def parse_time_or_age(text: str, now: datetime) -> datetime:
    """A time, see :func:`parse_utc_time`, or a duration before now (``7d``)."""
    try:
        age: timedelta = parse_duration_setting(text)
    except InvalidConfigValue:
        return parse_utc_time(text)
    return now - age


def parse_utc_time(text: str) -> datetime:
    """Parse a time: ``2026-11-24T14:30``, with or without seconds; UTC unless it has an offset.

    Raises:
        InputError: The text is not such a time. A date alone is refused, since it is unclear whether it includes that
            day.
    """
    text = text.strip()
    try:
        if not _TIME.fullmatch(text):
            raise ValueError
        found = datetime.fromisoformat(re.sub(r" (?=[Z+-])", "", text.replace("UTC", "Z")))
    except ValueError:
        raise InputError(
            f"{text!r} is not a time",
            remedy="write 2026-11-24T14:30 (UTC), or 2026-11-24T15:30+01:00",
        ) from None
    return (found if found.tzinfo else found.replace(tzinfo=UTC)).astimezone(UTC)


def parse_recovery_target(text: str) -> RecoveryTarget:
    """Parse a revision or a time, with or without ``at``.

    Raises:
        InputError: The text is neither.
    """
    text = text.strip().removeprefix("at ")
    if found := _REVISION.fullmatch(text.strip()):
        if int(found[1]):
            return RecoveryTarget(int(found[1]))
        raise InputError("revisions start at 1", remedy="give 1 or a higher revision")
    return RecoveryTarget(time=parse_utc_time(text).timestamp())


def find_snapshot_for_target(
    catalogs: Sequence[Catalog], usable: Iterable[CatalogEntry], moment: RecoveryTarget
) -> CatalogEntry:
    """Find the snapshot to rebuild the state at a moment from, with the changes to add; none if the snapshot is later.

    An earlier snapshot with all changes since is preferred. Otherwise, for a revision, the next later snapshot is used,
    whose own history may reach back far enough. A snapshot from a CORRUPT alarm is the last choice.

    Args:
        usable: Snapshots that may be used, of all kinds: a safety snapshot has the newest changes of its timeline.

    Raises:
        InputError: No snapshot has, or can have, that state.
        Refused: It is unclear which state is meant, since a restore has repeated revisions.
    """
    entries = [entry for entry in usable if entry.manifest.etcd_cluster_id]
    segments = {catalog.store: catalog.segments for catalog in catalogs}
    earlier = [
        found
        for entry in entries
        if _is_before(entry, moment) and (found := extend_entry_to_target(entry, segments.get(entry.store, ()), moment))
    ]
    later = [entry for entry in entries if moment.revision and _may_hold(entry, moment.revision)]
    if moment.revision:
        _refuse_ambiguous([*_without_repeated(earlier, catalogs, moment.revision), *later], moment)
    if earlier:
        return max(earlier, key=lambda entry: (not _may_be_damaged(entry), entry.taken_at, entry.verified))
    states = [extend_entry_to_last_change(entry, segments.get(entry.store, ())) for entry in entries]
    if later:
        nearest = min(later, key=lambda entry: (_may_be_damaged(entry), entry.manifest.revision_min, entry.taken_at))
        return replace(nearest, missing_state_remedy=_use_earlier(states, moment))
    newest = max(states, key=lambda state: state.as_of, default=None)
    if newest is None:
        raise InputError(
            f"there is no snapshot with the state at {moment}",
            remedy=f"`{format_command('snapshots list')}` shows what there is",
        )
    is_new = moment.time > newest.as_of if moment.time else moment.revision > max(map(_highest, states))
    if is_new:
        raise InputError(
            f"{moment} is after the newest stored state (revision {newest.revision}, "
            f"{RecoveryTarget(time=newest.as_of)})",
            remedy=f"to use that state, specify {newest.name}; if the cluster still works, run "
            f"`{format_command('snapshot-backup')}`, then this again",
        )
    if moment.time:
        revisions = f"or specify a revision: `{format_command('history', '--prefix', '')}` lists those of all keys"
        raise InputError(
            f"the changes up to {moment} were not stored: continuous-backup was not running",
            remedy=f"{_use_earlier(states, moment)}; {revisions}",
        )
    raise InputError(
        f"no snapshot contains the state at {moment}: the cluster had compacted it before the next backup",
        remedy=_use_earlier(states, moment),
    )


def last_stored_time_before(catalogs: Iterable[Catalog], entry: CatalogEntry, moment: RecoveryTarget) -> float:
    """When the last state before a revision was stored, Unix time; 0 if none was."""
    states = (extend_entry_to_last_change(one, catalog.segments) for catalog in catalogs for one in catalog.entries)
    same = (one for one in states if one.manifest.etcd_cluster_id == entry.manifest.etcd_cluster_id)
    return max((one.as_of for one in same if one.revision <= moment.revision), default=0.0)


def _use_earlier(states: Iterable[CatalogEntry], moment: RecoveryTarget) -> str:
    """What to do if the state at a moment was not stored."""
    before = [one for one in states if (one.as_of < moment.time if moment.time else one.revision < moment.revision)]
    if not before:
        return "use a later state: the first stored state is newer than the requested one"
    last = max(before, key=lambda one: (not _may_be_damaged(one), one.as_of))
    return f"to use the last state that was stored before it ({RecoveryTarget(time=last.as_of)}), specify {last.name}"


def _may_be_damaged(entry: CatalogEntry) -> bool:
    return entry.manifest.alarm


def extend_entry_to_target(
    entry: CatalogEntry, segments: Iterable[ChangeSegment], moment: RecoveryTarget
) -> CatalogEntry | None:
    """A snapshot with the stored changes up to a later moment; None if they are missing."""
    run = _following(entry, segments)
    found = replace(entry, recovery_target=moment, segment_chain=run)
    return found if found.last_segment else None


def extend_entry_to_last_change(entry: CatalogEntry, segments: Iterable[ChangeSegment]) -> CatalogEntry:
    """A snapshot with all stored changes that follow it without a gap; unchanged if there are none."""
    if not (run := _following(entry, segments)):
        return entry
    return replace(
        entry,
        recovery_target=RecoveryTarget(run.last.until, max(entry.manifest.started, run.last.ended)),
        segment_chain=run,
    )


def iter_current_segments(segments: Collection[ChangeSegment]) -> Iterator[tuple[ChangeSegment, int]]:
    """The segments of one cluster id, each with the last revision that no later lineage has replaced."""
    end = sys.maxsize
    ordered = sorted(segments, key=_lineage, reverse=True)
    for found in (list(same) for _, same in groupby(ordered, _lineage)):
        yield from ((segment, end) for segment in found if segment.after < end)
        end = min(end, *(segment.after for segment in found))


def _lineage(segment: ChangeSegment) -> str:
    return segment.lineage


def find_recovery_windows(catalog: Catalog) -> list[tuple[float, float]]:
    """Time ranges in which any moment can be restored from a store, the earliest first: Unix times of start and end."""
    found = [
        (min(entry.manifest.finished for entry in entries), last.ended)
        for last, entries in find_restorable_chains(catalog)
    ]
    return sorted((begin, end) for begin, end in found if begin <= end)


def find_base_snapshot_ids(catalog: Catalog) -> set[str]:
    """Ids of the snapshots that are needed to restore stored changes: the first of each day (UTC).

    One would be enough, but then old changes could only be removed together with all newer ones.
    """
    return {
        min(same_day, key=_may_be_damaged).id
        for _, entries in find_restorable_chains(catalog)
        for _, same_day in groupby(entries, lambda e: e.taken_at.date())
    }


def find_segments_before_base(catalog: Catalog, keep: float, now: float) -> list[ChangeSegment]:
    """Stored changes that are too old.

    These are the changes before the newest base that is old enough, so that all others can still be restored, and old
    changes that no longer follow any snapshot.

    Args:
        keep: Seconds of changes to keep after such a base, both by the clock and by the stored changes: neither a clock
            that is ahead nor a time in which nothing was stored makes changes old.
        now: Unix time.
    """
    found = {
        segment
        for run, entries in _with_snapshots(catalog)
        for segment in run.segments
        if segment.ended < now - keep and (not entries or _precedes(segment, entries[0].manifest))
    }
    needed, latest = find_base_snapshot_ids(catalog), min(now - keep, _last_start(catalog.segments, keep))
    base = next((entry for entry in catalog.entries if entry.id in needed and entry.manifest.started <= latest), None)
    if base:
        run = _following(base, catalog.segments)
        later = set(run.segments_since(base.manifest.revision_min) if run else ())
        found |= {
            segment
            for segment in catalog.segments
            if segment.ended < base.manifest.started and (segment not in later or _precedes(segment, base.manifest))
        }
    return [segment for segment in catalog.segments if segment in found]


def _precedes(segment: ChangeSegment, manifest: Manifest) -> bool:
    """Whether a snapshot contains all changes of an earlier segment."""
    return segment.ended < manifest.started and segment.until <= manifest.revision_min


def _last_start(segments: Iterable[ChangeSegment], seconds: float) -> float:
    """The latest Unix time since which this many seconds of changes are stored."""
    stored = 0.0
    for one in sorted(segments, key=lambda one: one.began, reverse=True):
        stored += min(max(one.ended - one.began, 0), MAX_SEGMENT_SECONDS)
        if stored >= seconds:
            return one.began
    return -math.inf


def find_restorable_chains(catalog: Catalog) -> list[tuple[ChangeSegment, list[CatalogEntry]]]:
    """Runs of changes without a gap: the last segment, and the snapshots that can be extended to it, by revision."""
    return [(run.last, entries) for run, entries in _with_snapshots(catalog) if entries]


def _with_snapshots(catalog: Catalog) -> Iterator[tuple[SegmentChain, list[CatalogEntry]]]:
    """Runs of segments, and the snapshots that they follow; of those before the first segment only the newest."""
    sound = [entry for entry in catalog.entries if not entry.unsound]
    sound.sort(key=lambda entry: (entry.manifest.revision_min, entry.taken_at))
    for run in _runs_of(catalog.segments):
        entries = [entry for entry in sound if run.follows_snapshot(entry.manifest)]
        began = min(one.began for one in run.segments)
        while len(entries) > 1 and max(entry.manifest.finished for entry in entries[:2]) < began:
            del entries[0]
        yield run, entries


def _following(entry: CatalogEntry, segments: Iterable[ChangeSegment]) -> SegmentChain | None:
    """The segments that follow a snapshot without a gap."""
    found = (run for run in _runs_of(segments) if run.follows_snapshot(entry.manifest))
    return max(found, key=lambda run: run.last.lineage, default=None)


class SegmentChain:
    """Segments of one lineage without a gap. Each question takes a few steps, however many segments there are.

    Args:
        segments: In order of their first revision; they may overlap.
    """

    def __init__(self, segments: Sequence[ChangeSegment]) -> None:
        self.segments = segments
        self._reached = list(accumulate((one.until for one in segments), max))
        self._latest = max(max(one.began, one.ended) for one in segments) + SEGMENT_TIME_SLACK_SECONDS
        # A clock may have been wrong for a while, so times are compared in the order of revisions.
        self._ordered = sorted(segments, key=segment_sort_key)
        self.last = self._ordered[-1]
        self._began = list(accumulate((one.began for one in reversed(self._ordered)), min))[::-1]

    def follows_snapshot(self, manifest: Manifest) -> bool:
        """Whether a snapshot is of this lineage, and these changes follow it."""
        first, revision = self.segments[0], manifest.revision_min
        if first.cluster_id != manifest.etcd_cluster_id or not first.after <= revision <= self.last.until:
            return False
        if first.lineage_id == manifest.id:
            return True
        if manifest.started > self._latest:
            return False
        at = bisect_right(self.segments, revision, key=lambda one: one.after)
        while at and self._reached[at - 1] >= revision:
            at -= 1
            if _belongs(manifest, self.segments[at]):
                return True
        return False

    def segments_since(self, revision: int) -> list[ChangeSegment]:
        """The segments after a revision, and those that end with it."""
        return [one for one in self.segments[bisect_left(self._reached, revision) :] if one.until >= revision]

    def find_segment_containing(self, revision: int, moment: RecoveryTarget) -> ChangeSegment | None:
        """The segment with the last change up to a moment, of those after a revision; None if it is not stored."""
        if moment.revision:
            at = bisect_left(self._reached, moment.revision)
            return self.segments[at] if at < len(self.segments) else None
        first = bisect_left(self._ordered, revision, key=lambda one: one.until)
        last = self._ordered[max(first, bisect_right(self._began, moment.time) - 1)]
        return None if last is self.last and last.ended < moment.time else last

    def segments_between(self, revision: int, last: ChangeSegment) -> tuple[ChangeSegment, ...]:
        """The segments that lead from a revision to a segment, which comes last."""
        needed = list[ChangeSegment]()
        for segment in self.segments_since(revision):
            if revision >= last.after:
                break
            if segment.until > revision:
                needed.append(segment)
                revision = segment.until
        return (*needed, last)


class SegmentIndex(tuple[ChangeSegment, ...]):
    """The segments of one store. Their runs are found once, not again for each of its snapshots."""

    @cached_property
    def chains(self) -> tuple[SegmentChain, ...]:
        """Runs of one lineage without a gap, in order of their first revision."""
        found, reached = list[list[ChangeSegment]](), 0
        for segment in sorted(self, key=lambda one: (one.lineage, one.after, -one.until, one.began)):
            if not found or segment.lineage != found[-1][0].lineage or segment.after > reached:
                found.append([])
                reached = segment.until
            found[-1].append(segment)
            reached = max(reached, segment.until)
        return tuple(map(SegmentChain, found))


def _runs_of(segments: Iterable[ChangeSegment]) -> tuple[SegmentChain, ...]:
    return (segments if isinstance(segments, SegmentIndex) else SegmentIndex(segments)).chains


def _belongs(manifest: Manifest, segment: ChangeSegment) -> bool:
    """Whether a segment of a snapshot's cluster covers its revision at its time."""
    if not segment.after <= manifest.revision_min <= segment.until:
        return False
    if segment.began - SEGMENT_TIME_SLACK_SECONDS > manifest.finished:  # only if nothing had changed in between
        return segment.after == manifest.revision_min and segment.lineage_id < manifest.id
    return manifest.started <= segment.ended + SEGMENT_TIME_SLACK_SECONDS


def _is_before(entry: CatalogEntry, moment: RecoveryTarget) -> bool:
    manifest = entry.manifest
    return manifest.revision_max <= moment.revision if moment.revision else manifest.finished <= moment.time


def _may_hold(entry: CatalogEntry, revision: int) -> bool:
    """Whether a later snapshot may still contain that state; only its data shows that for certain."""
    manifest = entry.manifest
    compacted = manifest.hashkv.compact_revision if manifest.hashkv else 0
    return compacted <= revision <= manifest.revision_max


def _highest(state: CatalogEntry) -> int:
    return max(state.revision, state.manifest.revision_max)


def _without_repeated(
    entries: Sequence[CatalogEntry], catalogs: Iterable[Catalog], revision: int
) -> Iterator[CatalogEntry]:
    """Leave out a lineage that starts at this revision if another one of the cluster ends there: the state is equal."""
    longer = {one.lineage for catalog in catalogs for one in catalog.segments if one.until > revision}
    lasts = [(entry, last) for entry in entries if (last := entry.last_segment)]
    ended = {last.cluster_id for _, last in lasts if last.after < revision and last.lineage not in longer}
    return (entry for entry, last in lasts if last.after < revision or last.cluster_id not in ended)


def _refuse_ambiguous(entries: Sequence[CatalogEntry], moment: RecoveryTarget) -> None:
    """Refuse a revision that exists in two timelines: before and after a restore that did not raise revisions."""
    nearest: dict[str, CatalogEntry] = {}
    followed = {entry.manifest.etcd_cluster_id for entry in entries if entry.segment_chain}
    for entry in sorted(entries, key=lambda entry: abs(entry.manifest.revision_min - moment.revision)):
        cluster = entry.manifest.etcd_cluster_id
        if entry.segment_chain or cluster not in followed:
            nearest.setdefault(entry.segment_chain.last.lineage if entry.segment_chain else cluster, entry)
    close = [
        one for one in nearest.values() if abs(one.manifest.revision_min - moment.revision) < RESTORE_REVISION_BUMP // 2
    ]
    if len(close) > 1:
        names = " or ".join(f"{one.id}@{moment.revision}" for one in close)
        raise Refused(
            f"{moment} exists more than once: the cluster was restored in between",
            remedy=f"specify the snapshot as well: {names}",
        )


@dataclass(frozen=True)
class RebuiltState:
    """The state that a database was rebuilt to."""

    revision: int  # the newest in the database
    time: float = 0.0  # when that revision was written, Unix time; 0 if that is unknown, or the state was given by time
    uncertainty_seconds: float = (
        0.0  # seconds by which the time of that revision may be wrong; 0 if it is exact, or not needed
    )
    # Number of keys that the snapshot shows as changed later, by the first two parts of their paths (b"" for keys
    # without a path)
    later_changes_by_prefix: Mapping[bytes, int] = field(default_factory=dict)
