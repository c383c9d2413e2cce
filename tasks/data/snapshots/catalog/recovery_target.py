"""Point-in-time recovery: find the snapshot and the stored changes for the state at a revision or a time. Pure.

A snapshot contains every revision since the cluster's last compaction: without its later changes, it has an earlier
state. With the stored changes after it (:mod:`tasks.data.snapshots.catalog.segments`), it has any later state. See
:mod:`tasks.data.snapshots.download.rebuild`.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, pairwise

from tasks.base.config.times import parse_past_time
from tasks.base.messages import Command, Message
from tasks.base.output.units import format_time
from tasks.data.snapshots.catalog.damage import has_damaged_changes
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.data.snapshots.catalog.segment_chains import RecoveryTarget, SegmentChain, SegmentIndex
from tasks.data.snapshots.catalog.segments import ChangeSegment
from tasks.data.snapshots.format.manifest import Manifest
from tasks.errors import InputError, Refused
from tasks.machines.etcd.members import UNUSED_AUTH
from tasks.machines.timelines.record import MIN_REVISION_BUMP

#: Prefixes of a recovery target, in options that select a snapshot: ``at 2026-12-17 14:32Z``, ``at revision 123456``.
#: For a revision, ``at`` is optional.
RECOVERY_TARGET_PREFIXES = ("at ", "revision ")
#: The most seconds of changes that one segment counts for; a longer one includes time without continuous-backup.
MAX_SEGMENT_SECONDS = 3600.0

_REVISION_PATTERN = re.compile(r"revision[ :](\d{1,18})")


def parse_recovery_target(text: str) -> RecoveryTarget:
    """Parse a revision or a time, with or without ``at``.

    Raises:
        InputError: The text is neither; see also :func:`~tasks.base.config.times.parse_past_time`.
    """
    text = text.strip().removeprefix("at ")
    if match := _REVISION_PATTERN.fullmatch(text.strip()):
        if int(match[1]):
            return RecoveryTarget(int(match[1]))
        raise InputError("revisions start at 1", remedy="give 1 or a higher revision")
    return RecoveryTarget(time=parse_past_time(text).timestamp())


def find_snapshot_for_target(
    catalogs: Sequence[Catalog], usable: Iterable[CatalogEntry], target: RecoveryTarget
) -> CatalogEntry:
    """Find the snapshot to rebuild a recovery target from, with the changes to replay; none if it is later.

    An earlier snapshot with all changes since is preferred. Otherwise, for a revision, the next later snapshot is used,
    whose own history may reach back far enough. A snapshot from a CORRUPT alarm is the last choice.

    Args:
        usable: Snapshots that may be used, of all kinds: a safety snapshot has the newest changes of its timeline.

    Raises:
        InputError: No snapshot has, or can have, that state.
        Refused: It is unclear which state is meant, since a restore has repeated revisions.
    """
    entries = [entry for entry in usable if entry.manifest.is_from_running_cluster]
    segments = {catalog.store: catalog.segments for catalog in catalogs}
    earlier = [
        extended
        for entry in entries
        if _is_before_target(entry, target)
        and (extended := extend_entry_to_target(entry, segments.get(entry.store, ()), target))
    ]
    later = [entry for entry in entries if target.revision and _may_contain_revision(entry, target.revision)]
    if target.revision:
        _check_revision_unambiguous([*_without_duplicate_states(earlier, catalogs, target.revision), *later], target)
    if earlier:
        return max(earlier, key=lambda entry: (not _may_be_damaged(entry), entry.taken_at, entry.verified))
    states = [extend_entry_to_last_change(entry, segments.get(entry.store, ())) for entry in entries]
    if later:
        nearest = min(later, key=lambda entry: (_may_be_damaged(entry), entry.manifest.revision_min, entry.taken_at))
        return replace(nearest, missing_state_remedy=_earlier_state_remedy(states, target))
    newest = max(states, key=lambda state: state.as_of, default=None)
    if newest is None:
        raise InputError(
            f"there is no snapshot with the state at {target}",
            remedy=Message(Command("snapshots list").in_backticks, " shows what there is"),
        )
    is_after_newest = (
        target.time > newest.as_of if target.time else target.revision > max(map(_highest_revision, states))
    )
    if is_after_newest:
        raise InputError(
            f"{target} is after the newest stored state (revision {newest.revision}, "
            f"{RecoveryTarget(time=newest.as_of)})",
            remedy=Message(
                f"to use that state, specify {newest.name}; if the cluster still works, run ",
                Command("snapshot-backup").in_backticks,
                ", then this again",
            ),
        )
    if target.time:
        revisions = Message(
            "or specify a revision: ", Command("history", "--prefix", "").in_backticks, " lists those of all keys"
        )
        raise InputError(
            f"the changes up to {target} were not stored by continuous-backup",
            remedy=Message(f"{_earlier_state_remedy(states, target)}; ", revisions),
        )
    raise InputError(
        f"no snapshot contains the state at {target}: the cluster had compacted it before the next backup",
        remedy=_earlier_state_remedy(states, target),
    )


def last_stored_time_before(catalogs: Iterable[Catalog], entry: CatalogEntry, target: RecoveryTarget) -> float:
    """Return the Unix time of the last stored state at or before the target revision; 0 if there is none."""
    states = (extend_entry_to_last_change(state, catalog.segments) for catalog in catalogs for state in catalog.entries)
    same_cluster = (state for state in states if state.manifest.etcd_cluster_id == entry.manifest.etcd_cluster_id)
    return max((state.as_of for state in same_cluster if state.revision <= target.revision), default=0.0)


def _earlier_state_remedy(states: Iterable[CatalogEntry], target: RecoveryTarget) -> str:
    """Return the remedy for a recovery target whose state was not stored."""
    before = [
        state for state in states if (state.as_of < target.time if target.time else state.revision < target.revision)
    ]
    if not before:
        return "use a later state: the first stored state is newer than the requested one"
    last = max(before, key=lambda state: (not _may_be_damaged(state), state.as_of))
    return f"to use the last state that was stored before it ({RecoveryTarget(time=last.as_of)}), specify {last.name}"


def _may_be_damaged(entry: CatalogEntry) -> bool:
    return entry.manifest.alarm


def extend_entry_to_target(
    entry: CatalogEntry, segments: Iterable[ChangeSegment], target: RecoveryTarget
) -> CatalogEntry | None:
    """Return the snapshot with the stored changes up to a later recovery target; None if they are missing."""
    chain = _find_chain_after(entry, segments)
    extended = replace(entry, recovery_target=target, segment_chain=chain)
    return extended if extended.last_segment else None


def extend_entry_to_last_change(entry: CatalogEntry, segments: Iterable[ChangeSegment]) -> CatalogEntry:
    """Return the snapshot with all stored changes that follow it without a gap; unchanged if there are none."""
    if not (chain := _find_chain_after(entry, segments)):
        return entry
    return replace(
        entry,
        recovery_target=RecoveryTarget(chain.last.until, max(entry.manifest.started, chain.last.ended)),
        segment_chain=chain,
    )


def iter_current_segments(segments: Collection[ChangeSegment]) -> Iterator[tuple[ChangeSegment, int]]:
    """Yield the segments of one cluster id, each with the last revision that no later lineage has replaced."""
    end = sys.maxsize
    ordered = sorted(segments, key=_segment_lineage, reverse=True)
    for lineage_segments in (list(group) for _, group in groupby(ordered, _segment_lineage)):
        yield from ((segment, end) for segment in lineage_segments if segment.after < end)
        end = min(end, *(segment.after for segment in lineage_segments))


def _segment_lineage(segment: ChangeSegment) -> str:
    return segment.lineage


def find_recovery_windows(catalog: Catalog) -> list[tuple[float, float]]:
    """Return start and end (Unix time) of each range that allows point-in-time recovery, earliest first."""
    windows = list[tuple[float, float]]()
    for last, entries in find_restorable_chains(catalog):
        start = min(entry.manifest.finished for entry in entries)
        if start <= last.ended:
            windows.append((start, max(start, last.complete_until)))
    return sorted(windows)


def find_base_snapshot_ids(catalog: Catalog) -> set[str]:
    """Return the ids of the snapshots that stored changes are replayed onto: the first of each day (UTC).

    One would be enough, but then old changes could only be removed together with all newer ones.
    """
    return _select_first_of_each_day(entries for _, entries in find_restorable_chains(catalog))


def find_possible_base_snapshot_ids(catalog: Catalog) -> set[str]:
    """Like :func:`find_base_snapshot_ids`, with the snapshots that are bases if the names of changes are wrong.

    After a damaged or forged file, the changes of its day need a later snapshot. Changes that could not be listed or
    read may follow any snapshot. Only snapshots have users and roles, so those with new ones are bases too.
    """
    damaged_days = {entry.taken_at.date() for entry in catalog.entries if has_damaged_changes(entry)}
    base_ids = find_base_snapshot_ids(catalog) | _find_auth_snapshot_ids(catalog)
    base_ids |= {entry.id for entry in catalog.entries if entry.is_selectable and entry.taken_at.date() in damaged_days}
    if catalog.has_all_segments and not any(ignored.is_unread for ignored in catalog.ignored_segments):
        return base_ids
    return base_ids | _select_first_of_each_day([[entry for entry in reversed(catalog.entries) if entry.is_selectable]])


def _find_auth_snapshot_ids(catalog: Catalog) -> set[str]:
    """Return the snapshots among stored changes that have new users or roles; of each hour, only the last."""
    ids_by_hour = {
        (entry.manifest.etcd_cluster_id, entry.manifest.started // 3600): entry.id
        for _, entries in find_restorable_chains(catalog)
        for earlier, entry in pairwise(entries)
        if entry.manifest.auth not in (None, earlier.manifest.auth or UNUSED_AUTH)
    }
    return set(ids_by_hour.values())


def _select_first_of_each_day(sequences: Iterable[Sequence[CatalogEntry]]) -> set[str]:
    return {
        min(same_day, key=_may_be_damaged).id
        for entries in sequences
        for _, same_day in groupby(entries, lambda entry: entry.taken_at.date())
    }


def find_segments_before_base(catalog: Catalog, keep: float, now: float) -> list[ChangeSegment]:
    """Return the segments that have expired.

    These are the changes before the newest base that is old enough, so that all others can still be restored, and old
    changes that no longer follow any snapshot.

    Args:
        keep: Seconds of changes to keep after such a base, both by the clock and by the stored changes: neither a clock
            that is ahead nor a time in which nothing was stored makes changes old.
        now: Unix time.
    """
    expired = {
        segment
        for chain, entries in _chains_with_snapshots(catalog)
        for segment in chain.segments
        if segment.ended < now - keep and (not entries or _is_contained_in_snapshot(segment, entries[0].manifest))
    }
    base_ids, latest_base_time = (
        find_base_snapshot_ids(catalog),
        min(now - keep, _start_of_stored_duration(catalog.segments, keep)),
    )
    base = next(
        (entry for entry in catalog.entries if entry.id in base_ids and entry.manifest.started <= latest_base_time),
        None,
    )
    if base:
        chain = _find_chain_after(base, catalog.segments)
        later = set(chain.segments_since(base.manifest.revision_min) if chain else ())
        expired |= {
            segment
            for segment in catalog.segments
            if segment.ended < base.manifest.started
            and (segment not in later or _is_contained_in_snapshot(segment, base.manifest))
        }
    return [segment for segment in catalog.segments if segment in expired]


def _is_contained_in_snapshot(segment: ChangeSegment, manifest: Manifest) -> bool:
    """Whether a snapshot contains all changes of an earlier segment."""
    return segment.ended < manifest.started and segment.until <= manifest.revision_min


def _start_of_stored_duration(segments: Iterable[ChangeSegment], seconds: float) -> float:
    """The latest Unix time since which this many seconds of changes are stored."""
    stored = 0.0
    for segment in sorted(segments, key=lambda segment: segment.began, reverse=True):
        stored += min(max(segment.ended - segment.began, 0), MAX_SEGMENT_SECONDS)
        if stored >= seconds:
            return segment.began
    return -math.inf


def find_restorable_chains(catalog: Catalog) -> list[tuple[ChangeSegment, list[CatalogEntry]]]:
    """Return the last segment of each chain, with the snapshots that can be extended to it, sorted by revision."""
    return [(chain.last, entries) for chain, entries in _chains_with_snapshots(catalog) if entries]


def find_unrestorable_chains(catalog: Catalog) -> list[SegmentChain]:
    """Return the chains that follow no valid snapshot of their store."""
    return [chain for chain, entries in _chains_with_snapshots(catalog) if not entries]


def _chains_with_snapshots(catalog: Catalog) -> Iterator[tuple[SegmentChain, list[CatalogEntry]]]:
    """Yield each chain with the snapshots that it follows; of those before its first segment only the newest."""
    valid_entries = [entry for entry in catalog.entries if entry.is_selectable]
    valid_entries.sort(key=lambda entry: (entry.manifest.revision_min, entry.taken_at))
    for chain in _chains_of(catalog.segments):
        entries = [entry for entry in valid_entries if chain.follows_snapshot(entry.manifest)]
        began = min(segment.began for segment in chain.segments)
        while len(entries) > 1 and max(entry.manifest.finished for entry in entries[:2]) < began:
            del entries[0]
        yield chain, entries


def _find_chain_after(entry: CatalogEntry, segments: Iterable[ChangeSegment]) -> SegmentChain | None:
    """The segments that follow a snapshot without a gap. None follow data that their cluster has outvoted."""
    if entry.is_outvoted:
        return None
    chains = (chain for chain in _chains_of(segments) if chain.follows_snapshot(entry.manifest))
    return max(chains, key=lambda chain: chain.last.lineage, default=None)


def _chains_of(segments: Iterable[ChangeSegment]) -> tuple[SegmentChain, ...]:
    return (segments if isinstance(segments, SegmentIndex) else SegmentIndex(segments)).chains


def _is_before_target(entry: CatalogEntry, target: RecoveryTarget) -> bool:
    manifest = entry.manifest
    return manifest.revision_max <= target.revision if target.revision else manifest.finished <= target.time


def _may_contain_revision(entry: CatalogEntry, revision: int) -> bool:
    """Whether a later snapshot may still contain that state; only its data shows that for certain."""
    manifest = entry.manifest
    compacted = manifest.hashkv.compact_revision if manifest.hashkv else 0
    return compacted <= revision <= manifest.revision_max


def _highest_revision(state: CatalogEntry) -> int:
    return max(state.revision, state.manifest.revision_max)


def _without_duplicate_states(
    entries: Sequence[CatalogEntry], catalogs: Iterable[Catalog], revision: int
) -> Iterator[CatalogEntry]:
    """Leave out a lineage that starts at this revision if another one of the cluster ends there: the state is equal."""
    continuing_lineages = {
        segment.lineage for catalog in catalogs for segment in catalog.segments if segment.until > revision
    }
    last_segments = [(entry, last) for entry in entries if (last := entry.last_segment)]
    ended_cluster_ids = {
        last.cluster_id
        for _, last in last_segments
        if last.after < revision and last.lineage not in continuing_lineages
    }
    return (entry for entry, last in last_segments if last.after < revision or last.cluster_id not in ended_cluster_ids)


def _check_revision_unambiguous(entries: Sequence[CatalogEntry], target: RecoveryTarget) -> None:
    """Refuse a revision that exists in two timelines: before and after a restore that did not raise revisions."""
    nearest: dict[str, CatalogEntry] = {}
    cluster_ids_with_changes = {entry.manifest.etcd_cluster_id for entry in entries if entry.segment_chain}
    for entry in sorted(entries, key=lambda entry: abs(entry.manifest.revision_min - target.revision)):
        cluster_id = entry.manifest.etcd_cluster_id
        if entry.segment_chain or cluster_id not in cluster_ids_with_changes:
            nearest.setdefault(entry.segment_chain.last.lineage if entry.segment_chain else cluster_id, entry)
    close = [
        entry
        for entry in nearest.values()
        if abs(entry.manifest.revision_min - target.revision) < MIN_REVISION_BUMP // 2
    ]
    if len(close) > 1:
        names = " or ".join(
            f"{entry.id}@{target.revision} (of the etcd cluster that was backed up at {format_time(entry.as_of)})"
            for entry in close
        )
        raise Refused(
            f"{target} exists more than once: the cluster was restored in between",
            remedy=f"specify the snapshot as well: {names}",
        )


@dataclass(frozen=True)
class RebuiltState:
    """The state that a database was rebuilt to."""

    revision: int  # the newest in the database
    time: float = 0.0  # Unix time up to which it has all changes; 0 if unknown
    is_time_exact: bool = True  # False unless the recorder was up to date then
    was_recorder_behind: bool = False  # whether that is known to be the reason; segments of 0.2.0 may not show it
    # Number of keys that the snapshot shows as changed later, by the first two parts of their paths (b"" for keys
    # without a path)
    later_changes_by_prefix: Mapping[bytes, int] = field(default_factory=dict)
