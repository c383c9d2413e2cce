"""Which stored changes have expired, and which snapshots the others need. Pure."""

import math
from collections.abc import Iterable
from itertools import groupby, pairwise

from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.segments.files import ChangeSegment
from tasks.machines.etcd.members import UNUSED_AUTH

#: The most seconds of changes that one segment counts for; a longer one includes time without continuous-backup.
MAX_SEGMENT_SECONDS = 3600.0


def find_possible_base_snapshot_ids(catalog: Catalog) -> set[str]:
    """Return ``base_snapshot_ids``, with the snapshots that are bases if the names of changes are wrong.

    After a damaged or forged file, the changes of its day need a later snapshot. Changes that could not be listed or
    read may follow any snapshot. Only snapshots have users and roles, so those with new ones are bases too.
    """
    damaged_days = {entry.taken_at.date() for entry in catalog.entries if entry.list_problems("damaged-changes")}
    base_ids = catalog.base_snapshot_ids | _find_auth_snapshot_ids(catalog)
    base_ids |= {entry.id for entry in catalog.entries if entry.is_selectable and entry.taken_at.date() in damaged_days}
    if catalog.has_all_segments and not any(ignored.is_unread for ignored in catalog.ignored_segments):
        return base_ids
    days = groupby((entry for entry in catalog.entries if entry.is_selectable), lambda entry: entry.taken_at.date())
    return base_ids | {min(reversed([*same_day]), key=lambda entry: entry.manifest.alarm).id for _, same_day in days}


def _find_auth_snapshot_ids(catalog: Catalog) -> set[str]:
    """Return the snapshots among stored changes that have new users or roles; of each hour, only the last."""
    ids_by_hour = {
        (entry.manifest.etcd_cluster_id, entry.manifest.started // 3600): entry.id
        for _, entries in catalog.chains
        for earlier, entry in pairwise(entries)
        if entry.manifest.auth not in (None, earlier.manifest.auth or UNUSED_AUTH)
    }
    return set(ids_by_hour.values())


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
        for chain, entries in catalog.chains
        for segment in chain.segments
        if segment.ended < now - keep and (not entries or _is_contained_in_snapshot(segment, entries[0].manifest))
    }
    base_ids = catalog.base_snapshot_ids
    latest_base_time = min(now - keep, _start_of_stored_duration(catalog.segments, keep))
    base = next(
        (entry for entry in catalog.entries if entry.id in base_ids and entry.manifest.started <= latest_base_time),
        None,
    )
    if base:
        chain = base.extend_to_last_change(catalog.segments).segment_chain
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
