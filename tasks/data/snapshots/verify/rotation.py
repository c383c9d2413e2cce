"""Which copies a run of verify-snapshots reads, so that all kept backups are read again in rotation. Pure.

A snapshot is opened once. Afterwards, comparing its bytes with the signed manifest shows as much, and needs neither
the age key, nor disk space, nor etcd. See design.md#verification.
"""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import groupby, pairwise

from tasks.base.config.backup_age import is_future_dated
from tasks.data.snapshots.catalog import Catalog, CatalogEntry, list_copies_without_key_evidence
from tasks.data.snapshots.format.age_keys import DecryptionKeys
from tasks.data.snapshots.segments.chains import SegmentIndex
from tasks.data.snapshots.segments.files import ChangeSegment
from tasks.data.snapshots.verify.integrity import can_decrypt_snapshot

#: Each copy is read once in this many days. Each day has its share, so that the work is spread evenly.
ROTATION_DAYS = 7
#: Limits :func:`_compute_pause` to 15 days, so that a copy is still read before check-cluster reports it.
_MAX_PAUSE_DOUBLINGS = 4
#: Copies that were read within this time count towards the share of the same day.
_SAME_DAY = timedelta(hours=20)


@dataclass(frozen=True)
class VerificationQueue:
    """The copies that a run reads, in order.

    Args:
        to_open: The copies to open as databases.
        to_compare: The copies whose bytes are only compared with their manifests.
        reserve: The copies that are compared too if another copy in their store fails.
        undecryptable: All that no available key decrypts, the newest first.
        lacks_newest_key: Whether this machine has keys, but none for the newest snapshot; or none for a named one.
    """

    to_open: tuple[CatalogEntry, ...]
    to_compare: tuple[CatalogEntry, ...]
    reserve: tuple[CatalogEntry, ...] = ()
    undecryptable: tuple[CatalogEntry, ...] = ()
    lacks_newest_key: bool = False

    @property
    def chosen(self) -> tuple[CatalogEntry, ...]:
        """The copies that are read in any case."""
        return (*self.to_open, *self.to_compare)

    def with_reserve_of(self, store: str) -> VerificationQueue:
        """Return the queue in which the reserve of this store is chosen, too."""
        added = (entry for entry in self.reserve if entry.store == store)
        reserve = tuple(entry for entry in self.reserve if entry.store != store)
        return replace(self, to_compare=(*self.to_compare, *added), reserve=reserve)


def select_due_copies(catalogs: Sequence[Catalog], keys: DecryptionKeys | None, now: datetime) -> VerificationQueue:
    """Select the copies that were never opened, the newest first; then those whose turn it is, longest unread first.

    Each store's copy counts, since each may be damaged separately. Invalid copies are left out: they are known to be
    damaged.
    """
    valid = [entry for catalog in catalogs for entry in _list_valid_entries(catalog)]
    valid.sort(key=lambda entry: (entry.taken_at, entry.id), reverse=True)
    to_open = [entry for entry in valid if not entry.verified and can_decrypt_snapshot(entry.manifest, keys)]
    shares = {catalog.store: _compute_share(catalog, now) for catalog in catalogs}
    changes_by_store = {catalog.store: assign_segments(catalog) for catalog in catalogs}
    without_evidence = {(entry.store, entry.id) for entry in list_copies_without_key_evidence(valid)}

    def lacks_evidence_of_key(entry: CatalogEntry) -> bool:
        return (entry.store, entry.id) in without_evidence and can_decrypt_snapshot(entry.manifest, keys)

    def has_turn(entry: CatalogEntry) -> bool:
        if entry.unaccepted_damage or lacks_evidence_of_key(entry):  # the advice is to run verify-snapshots
            return True
        if entry.measure_unread_time(now) < _compute_pause(entry):
            return False
        changes = changes_by_store[entry.store].get(entry.id, AssignedChanges())
        return shares[entry.store] > 0 or _is_due(entry, changes, now)

    to_compare, reserve = list[CatalogEntry](), list[CatalogEntry]()
    for entry in sorted(valid, key=lambda entry: _find_last_turn(entry, now)):
        if entry in to_open:
            continue
        if has_turn(entry):
            to_compare.append(entry)
            shares[entry.store] -= 1
        else:
            reserve.append(entry)
    undecryptable = tuple(entry for entry in valid if not can_decrypt_snapshot(entry.manifest, keys))
    lacks_newest_key = keys is not None and bool(undecryptable) and undecryptable[0].id == valid[0].id
    return VerificationQueue(tuple(to_open), tuple(to_compare), tuple(reserve), undecryptable, lacks_newest_key)


def select_named_copies(entries: Sequence[CatalogEntry], keys: DecryptionKeys | None) -> VerificationQueue:
    """Select these copies, whenever they were read: each is opened if a key decrypts it."""
    decryptable = tuple(entry for entry in entries if can_decrypt_snapshot(entry.manifest, keys))
    undecryptable = tuple(entry for entry in entries if not can_decrypt_snapshot(entry.manifest, keys))
    return VerificationQueue(decryptable, undecryptable, (), undecryptable, lacks_newest_key=bool(undecryptable))


@dataclass(frozen=True)
class AssignedChanges:
    """The stored changes that are read with one snapshot.

    Args:
        gaps: The first and the last revision of each range that is missing next to one of these segments.
    """

    segments: tuple[ChangeSegment, ...] = ()
    gaps: tuple[tuple[int, int], ...] = ()


def assign_segments(catalog: Catalog) -> dict[str, AssignedChanges]:
    """Return the changes to read with each base snapshot, by its id: those up to the next one.

    Retention keeps a base as long as its changes, and so the record of their damage. Each segment belongs to exactly
    one snapshot: the oldest base also gets those before it; without any base, the oldest snapshot gets all.
    """
    valid_entries, base_ids = _list_valid_entries(catalog), catalog.base_snapshot_ids
    oldest_first = [entry for entry in reversed(valid_entries) if entry.id in base_ids] or valid_entries[-1:]
    start_times = [entry.manifest.started for entry in oldest_first]
    segments_by_id: dict[str, list[ChangeSegment]] = {entry.id: [] for entry in oldest_first}
    for segment in catalog.segments if oldest_first else ():
        index = max(0, bisect_right(start_times, segment.ended) - 1)
        segments_by_id[oldest_first[index].id].append(segment)
    gaps_by_segment = _find_gaps(catalog)
    return {
        snapshot_id: AssignedChanges(
            tuple(segments), tuple(gap for segment in segments for gap in gaps_by_segment.get(segment, ()))
        )
        for snapshot_id, segments in segments_by_id.items()
    }


def _find_gaps(catalog: Catalog) -> dict[ChangeSegment, list[tuple[int, int]]]:
    """The missing revisions, by a segment next to them: between two chains of a lineage, and damaged at its ends."""
    gaps = defaultdict[ChangeSegment, list[tuple[int, int]]](list)
    damaged = [ignored.segment for ignored in catalog.ignored_segments if not ignored.segment.is_untrusted]
    for lineage, group in groupby(SegmentIndex(catalog.segments).chains, lambda chain: chain.last.lineage):
        chains = list(group)
        for earlier, later in pairwise(chains):
            gaps[later.segments[0]].append((earlier.last.until + 1, later.segments[0].after))
        first, last = chains[0].segments[0], chains[-1].last
        for segment in (segment for segment in damaged if segment.lineage == lineage and segment.after < segment.until):
            if (segment.until, segment.ended) == (first.after, first.began):
                gaps[first].append((segment.after + 1, segment.until))
            if (segment.after, segment.began) == (last.until, last.ended):
                gaps[last].append((segment.after + 1, segment.until))
    return gaps


def _list_valid_entries(catalog: Catalog) -> list[CatalogEntry]:
    return [entry for entry in catalog.entries if not entry.invalid_reason]


def _compute_share(catalog: Catalog, now: datetime) -> int:
    """How many copies a run compares: what is left of the day's share, but at least one."""
    since = (now - _SAME_DAY).timestamp()
    compared_today = [
        entry for entry in catalog.entries if _find_last_turn(entry, now) > max(since, entry.manifest.started)
    ]
    return max(1, math.ceil(len(catalog.entries) / ROTATION_DAYS) - len(compared_today))


def _is_due(entry: CatalogEntry, changes: AssignedChanges, now: datetime) -> bool:
    """Whether a copy is read even if the run has had its share."""
    was_never_read = entry.verified_at is None
    lacks_bundle = entry.manifest.has_bundle and not entry.bundle
    is_bundle_recorded = bool(entry.list_problems("damaged-bundle"))
    is_late = entry.measure_unread_time(now) >= timedelta(days=ROTATION_DAYS)
    # Their damage has to be known before retention removes the later snapshots of that day.
    read_at = max((mark.at for mark in entry.passed_verifications if mark.reader), default=0.0)
    has_new_changes = any(segment.stored_at > read_at for segment in changes.segments)
    return was_never_read or is_late or has_new_changes or (lacks_bundle and not is_bundle_recorded)


def _find_last_turn(entry: CatalogEntry, now: datetime) -> float:
    """Unix time at which a copy was stored or last compared.

    Its opening does not count: a run opens the newest first, so the oldest would then have the last turn.
    """
    comparisons = (mark for mark in entry.passed_verifications if mark.reader and not mark.is_opening)
    return _select_latest([entry.manifest.started, *(mark.at for mark in comparisons)], now, default=0.0)


def _select_latest(times: Iterable[float], now: datetime, default: float) -> float:
    """A time in the future was recorded while a clock was wrong, and must not keep a copy from being read."""
    return max((time for time in times if not is_future_dated(datetime.fromtimestamp(time, UTC), now)), default=default)


def _compute_pause(entry: CatalogEntry) -> timedelta:
    """How long a copy is left out of the rotation: not at all, unless its store refuses to delete superseded marks.

    Every catalog reads all of them. So the pause doubles with each that is left, and a year adds about 25.
    """
    sources = [(mark.reader, mark.level) for mark in entry.passed_verifications if mark.reader]
    superseded_count = len(sources) - len(set(sources))
    return timedelta(days=2 ** min(superseded_count, _MAX_PAUSE_DOUBLINGS) - 1)
