"""All versions of keys: from the running cluster since its last compaction, and from stored changes before that."""

import math
import sys
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from hashlib import sha256
from itertools import accumulate
from typing import Literal

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.config.times import merge_periods
from tasks.base.messages import Message, Wording
from tasks.base.output.units import plural
from tasks.data.cluster.keyspace import KeyRange
from tasks.data.kubernetes.keys import normalize_registry_prefix, parse_kubernetes_metadata
from tasks.data.snapshots import ChangeSegment, Repository, SegmentContents, open_repository
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import KeyValue, parse_stored_key_value
from tasks.machines.etcd.watch import KeyChange
from tasks.operations.undo.plan import hash_value
from tasks.operations.undo.selection import KeySelection

#: ``terminating``: Kubernetes was asked to delete the object, and still has to delete what depends on it.
KeyEventKind = Literal["created", "changed", "terminating", "deleted"]
#: Returns what is needed of a version of a selected key, or None; gets its revision too, which a deletion lacks.
VersionReducer = Callable[[int, KeyValue], KeyValue | None]
_MAX_WATCHED_RANGES = 3
#: Shorter values need no more memory than their digests.
_MAX_UNABRIDGED_BYTES = 256


class ValueDigest(bytes):
    """The SHA-256 of a value that is only compared, in its place; ``size`` is that of the value, in bytes."""

    size: int


def abridge_value(key: bytes, value: bytes, registry: str) -> bytes:
    """Return a :class:`ValueDigest` of a long value. Objects of Kubernetes stay whole, since they are decoded."""
    if len(value) <= _MAX_UNABRIDGED_BYTES or key.startswith(normalize_registry_prefix(registry)):
        return value
    digest = ValueDigest(sha256(value).digest())
    digest.size = len(value)
    return digest


def abridge_item(item: KeyValue, registry: str) -> KeyValue:
    """Return the same key with the value of :func:`abridge_value`."""
    value = abridge_value(item.key, item.value, registry)
    return item if value is item.value else replace(item, value=value)


@dataclass(frozen=True)
class KeyVersion:
    """A key after one change."""

    revision: int
    key: bytes
    what: KeyEventKind
    at: float | None  # Unix time of the change; None if it was not recorded
    value: bytes = field(repr=False)  # empty for a deletion
    before_restore: bool = False  # whether the cluster was restored since, perhaps to a state without this change
    has_lease: bool = False

    @property
    def size(self) -> int:
        """Bytes of the value, also if that is abridged."""
        return self.value.size if isinstance(self.value, ValueDigest) else len(self.value)

    @property
    def sha256(self) -> str:
        """The checksum by which a plan refers to the value, also if that is abridged."""
        return self.value.hex() if isinstance(self.value, ValueDigest) else hash_value(self.value)


@dataclass(frozen=True)
class KeyHistory:
    """The known versions of some keys."""

    versions: Sequence[KeyVersion]  # the newest first; those from before a restore come last
    # Ranges of revisions since the last restore of which all changes are known: the first is excluded, the last
    # included.
    known: Sequence[tuple[int, int]] = ()
    replaced: str = ""  # the newest stored state from before the last restore; empty if none of the keys is in it
    compacted_revision: int = 0  # the members have all changes after it
    stored_since: Mapping[int, float] = field(default_factory=dict)  # Unix times at which ranges of `known` start

    @cached_property
    def _gaps(self) -> list[tuple[int, int]]:
        return list(find_revision_gaps([(0, 0), *self.known]))

    @property
    def complete_after(self) -> int:
        """All changes after this revision are known."""
        return self._gaps[-1][1] if self._gaps else 0

    def find_known_start(self, revision: int) -> int | None:
        """The revision after which all changes up to this one are known; None if this one's are not."""
        after, until = max((gap for gap in self._gaps if gap[0] < revision), default=(0, 0))
        return None if after < revision <= until else until


@dataclass
class _CollectedChanges:
    """Records by revision and key; ``marks`` are times and the newest revision at each (None: unknown time)."""

    records: dict[tuple[int, bytes], KeyValue] = field(default_factory=dict)
    marks: list[tuple[float | None, int]] = field(default_factory=list)
    unwatched: list[tuple[float, float]] = field(default_factory=list)
    ranges: list[tuple[int, int]] = field(default_factory=list)  # known changes: after a revision, until another one
    # When each stored range starts, by the revision before it.
    start_times: dict[int, float] = field(default_factory=dict)

    def add(self, changes: SegmentContents, end: int, selection: KeySelection, reduce: VersionReducer) -> None:
        """Add the changes of the selected keys up to a revision."""
        self.marks += [mark for mark in changes.marks if mark[1] <= end]
        self.unwatched += changes.unwatched
        self.ranges.append((changes.after, min(changes.until, end)))
        self.start_times[changes.after] = min(changes.began, self.start_times.get(changes.after, math.inf))
        for revision, record in changes.iter_changes():
            pair = parse_stored_key_value(record)
            if pair.key in selection and revision <= end and (reduced := reduce(revision, pair)):
                self.records[revision, pair.key] = reduced

    def add_member_changes(
        self, client: EtcdClient, span: KeyRange, selection: KeySelection, reduce: VersionReducer, first: int = 1
    ) -> None:
        """Add the changes of the selected keys in a range that a member has, from a revision on."""

        def to_record(change: KeyChange) -> tuple[tuple[int, bytes], KeyValue] | None:
            item = reduce(change.revision, parse_stored_key_value(change.record)) if change.key in selection else None
            return ((change.revision, change.key), item) if item else None

        start, records = client.read_history((span.start or b"\0", span.end or b"\0"), to_record, first)
        self.records.update(records)
        # A compaction also removes the deletions of its own revision.
        self.ranges.append((start - (start == first), sys.maxsize))


def _keep_whole(_revision: int, item: KeyValue) -> KeyValue:
    return item


def read_key_history(
    cluster: Cluster,
    live: MemberClients,
    selection: KeySelection,
    since: RecoveryTarget,
    warn: Callable[[Wording], None],
    reduce: VersionReducer = _keep_whole,
) -> KeyHistory:
    """All known versions of the selected keys.

    Args:
        since: Stored changes from before this time or revision are not read.
        warn: Called with a message if stored changes can't be read; all others are still listed.
        reduce: Is applied to each version as soon as it is read.

    Raises:
        EtcdFlowsError: No member responds.
    """
    current_changes, first = _CollectedChanges(), max(since.revision, 1)
    for span in _limit_ranges(selection.ranges_to_read):
        live.call_with_failover(
            partial(current_changes.add_member_changes, span=span, selection=selection, reduce=reduce, first=first)
        )
    compacted_revision = max((after for after, _ in current_changes.ranges), default=0)
    if since.revision and all(after < since.revision for after, _ in current_changes.ranges):
        return KeyHistory([*_iter_versions(current_changes)], current_changes.ranges, "", compacted_revision)
    changes_by_cluster, replaced = {live.cluster_id: current_changes}, ""
    if cluster.snapshots.stores:
        try:
            with open_repository(cluster) as repository:
                _ = repository.decryption_keys  # a missing key is one warning, and no damage of the changes
                _add_stored_changes(changes_by_cluster, repository, selection, since, warn, reduce)
                replaced = _find_newest_state(repository, [*changes_by_cluster][1:2])
        except EtcdFlowsError as error:
            warn(Message("stored changes can't be read: ", error.message))
    versions = [
        version
        for collected in changes_by_cluster.values()
        for version in _iter_versions(collected, before_restore=collected is not current_changes)
    ]
    replaced = replaced if versions and versions[-1].before_restore else ""
    return KeyHistory(versions, current_changes.ranges, replaced, compacted_revision, current_changes.start_times)


def read_member_history(client: EtcdClient, selection: KeySelection) -> list[KeyVersion]:
    """The versions of the selected keys that a member has not compacted, newest first."""
    changes = _CollectedChanges()
    for span in _limit_ranges(selection.ranges_to_read):
        changes.add_member_changes(client, span, selection, _keep_whole)
    return list(_iter_versions(changes))


def _limit_ranges(spans: Sequence[KeyRange]) -> Sequence[KeyRange]:
    """Each range needs its own pass through the history, so many are replaced by one that covers them."""
    return spans if len(spans) <= _MAX_WATCHED_RANGES else [KeyRange(spans[0].start, spans[-1].end)]


def _find_newest_state(repository: Repository, cluster_ids: Sequence[str]) -> str:
    """The name of the newest stored state of an etcd cluster; empty if there is none."""
    states = (
        entry.extend_to_last_change(catalog.segments)
        for catalog in repository.catalogs
        for entry in catalog.entries
        if entry.manifest.etcd_cluster_id in cluster_ids and entry.is_selectable
    )
    newest = max(states, key=lambda state: (state.revision, state.as_of), default=None)
    return newest.name if newest else ""


def _add_stored_changes(
    changes_by_cluster: dict[str, _CollectedChanges],
    repository: Repository,
    selection: KeySelection,
    since: RecoveryTarget,
    warn: Callable[[Wording], None],
    reduce: VersionReducer = _keep_whole,
) -> None:
    """Add the stored changes by etcd's cluster id, which every restore changes. A store may lack some changes."""
    for store, failure in repository.failed.items():
        warn(Message(f"store {store} is unavailable: ", failure.message))
    segments = [segment for catalog in repository.catalogs for segment in catalog.segments if _is_since(segment, since)]
    segments.sort(key=lambda segment: segment.ended, reverse=True)
    read_errors, listed_keys = list[EtcdFlowsError](), {segment.key for segment in segments}
    for cluster_id in dict.fromkeys(segment.cluster_id for segment in segments):
        history, stored = changes_by_cluster.setdefault(cluster_id, _CollectedChanges()), list[tuple[int, int]]()
        own_segments = [segment for segment in segments if segment.cluster_id == cluster_id]
        for segment, end, get_changes in repository.read_history(own_segments):
            stored.append((segment.after, min(segment.until, end)))
            try:
                changes = get_changes()
            except EtcdFlowsError as error:
                read_errors.append(error)
                history.marks.append((None, min(segment.until, end)))
                continue
            history.add(changes, end, selection, reduce)
        history.marks += [(None, begin) for _, begin in find_revision_gaps(stored)]
        for end, begin in find_revision_gaps([*stored, *history.ranges]):
            warn(
                f"changes between revisions {end} and {begin + 1} are not in any store; continuous-backup may "
                f"still be uploading them. The last stored state before them is 'at revision {end}'"
            )
    reasons = [error.message for error in read_errors]
    reasons += {
        ignored.segment.key: ignored.reason
        for catalog in repository.catalogs
        for ignored in catalog.ignored_segments
        if ignored.segment.key not in listed_keys and _is_since(ignored.segment, since)
    }.values()
    if reasons:
        warn(Message(f"{plural(len(reasons), 'file')} of stored changes can't be read: ", reasons[0]))


def _is_since(segment: ChangeSegment, since: RecoveryTarget) -> bool:
    return segment.ended >= since.time and segment.until >= since.revision


def find_revision_gaps(ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """The revisions at which gaps between ranges start and end."""
    ordered = sorted(ranges)
    ends = accumulate((until for _, until in ordered), max)
    return ((end, begin) for end, (begin, _) in zip(ends, ordered[1:], strict=False) if begin > end)


def _iter_versions(changes: _CollectedChanges, *, before_restore: bool = False) -> Iterator[KeyVersion]:
    marks = sorted(changes.marks, key=lambda mark: (mark[1], mark[0] is None))
    unwatched = merge_periods(changes.unwatched)
    for (revision, key), pair in sorted(changes.records.items(), key=lambda item: item[0], reverse=True):
        event: KeyEventKind = "created" if pair.create_revision == revision else "changed"
        if parse_kubernetes_metadata(pair.value).terminating:
            event = "terminating"
        timestamp = _find_revision_time(revision, marks)
        if timestamp and _is_in_period(timestamp, unwatched):
            timestamp = None
        event = event if pair.mod_revision else "deleted"
        yield KeyVersion(revision, key, event, timestamp, pair.value, before_restore, has_lease=bool(pair.lease))


def _is_in_period(time: float, periods: Sequence[tuple[float, float]]) -> bool:
    """Whether a time is after the start of one of these sorted periods, and not after its end."""
    index = bisect_left(periods, time, key=lambda period: period[1])
    return index < len(periods) and periods[index][0] < time


def _find_revision_time(revision: int, marks: Sequence[tuple[float | None, int]]) -> float | None:
    """When a revision was written: the first recorded time at which it, or a later one, was the newest."""
    low = bisect_left(marks, revision, key=lambda mark: mark[1])
    return marks[low][0] if 0 < low < len(marks) or (marks and low == 0 and marks[0][1] == revision) else None
