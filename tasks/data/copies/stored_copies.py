"""The copies in the stores: snapshots, and the changes after them. Pure.

Left out, and restored only by their ids: invalid snapshots, imported or salvaged files, whose cluster is unknown, and
those from a CORRUPT alarm, which may be of the damaged member, unless a difference is recorded for them.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from tasks.base.config.backup_age import CLOCK_SKEW_TOLERANCE
from tasks.data.copies.data_copy import DataCopy, Difference
from tasks.data.copies.inventory import ClusterRevision, Decision, Inventory, build_inventory, list_restore_decisions
from tasks.data.snapshots.catalog import Catalog, CatalogEntry
from tasks.data.snapshots.format.manifest import IMPORTED_KINDS, Manifest
from tasks.data.snapshots.format.marks import VERIFICATION_LEVELS, Equal, Mark, Split, list_splits
from tasks.data.snapshots.segments.chains import SEGMENT_TIME_SLACK_SECONDS
from tasks.machines.timelines.record import timeline_start_time

#: Of several differences of one snapshot, the first counts.
_DIFFERENCE_KINDS = ("outvoted", "hash", "revision")


@dataclass(frozen=True)
class StoredCopies:
    """What the stores have.

    Args:
        entries: The best entry for each copy, by the copy's name.
        marks: The marks of all stores, by the snapshot's id.
        recorded_revisions: The revisions from the marks; they count even if their snapshot has been damaged since.
    """

    copies: tuple[DataCopy, ...]
    decisions: frozenset[Decision]
    entries: Mapping[str, CatalogEntry]
    marks: Mapping[str, Sequence[Mark]]
    recorded_revisions: frozenset[ClusterRevision]

    def take_inventory(
        self, now: datetime, other_copies: Iterable[DataCopy] = (), other_decisions: Iterable[Decision] = ()
    ) -> Inventory:
        """Return the inventory of these copies, and of those on members and hosts if they are given."""
        latest_plausible_time = (now + CLOCK_SKEW_TOLERANCE).timestamp()
        # Members are asked after the stores are read, whatever the clock of the machine that took a backup has said.
        listed_at = find_time_after(self.copies, now)
        others = [
            replace(copy, time=max(copy.time, listed_at)) if copy.kind == "member" else copy for copy in other_copies
        ]
        decisions = [*self.decisions, *other_decisions]
        return build_inventory([*self.copies, *others], decisions, latest_plausible_time, self.recorded_revisions)

    def list_splits(self, copy: DataCopy) -> list[Split]:
        """Return the marks that record a difference between a stored copy and its cluster."""
        return list_splits(self.marks[copy.name.snapshot_id], copy.revision)


def find_time_after(copies: Iterable[DataCopy], now: datetime) -> float:
    """Return the first Unix time after all of these copies, except for those that are dated in the future."""
    latest_plausible_time = (now + CLOCK_SKEW_TOLERANCE).timestamp()
    times = (copy.time for copy in copies if copy.time <= latest_plausible_time)
    return math.nextafter(max(times, default=0.0), math.inf)


def list_stored_copies(catalogs: Sequence[Catalog]) -> StoredCopies:
    """List each snapshot once, and once more with the changes after it, if a store has any.

    Args:
        catalogs: The catalogs, in order of preference.
    """
    marks = dict[str, list[Mark]]()
    all_entries = [entry for catalog in catalogs for entry in catalog.entries]
    for entry in all_entries:
        marks.setdefault(entry.id, []).extend(entry.list_marks(Mark))  # a store may have missed some

    entries = dict[str, CatalogEntry]()
    for catalog in catalogs:
        for entry in catalog.entries:
            if not _is_in_inventory(entry, marks[entry.id]):
                continue
            extended = entry.extend_to_last_change(catalog.segments)
            for state in [entry, extended] if extended.revision > entry.revision else [entry]:
                entries[state.name] = max(entries.get(state.name, state), state, key=_verification_rank)
    copies = tuple(describe_entry(entry, marks[entry.id]) for entry in entries.values())
    decisions = _list_decisions(copies, entries)
    decided_at = max((decision.time for decision in decisions if not decision.cluster_id), default=-math.inf)
    recorded_revisions = set[ClusterRevision]()
    for entry in all_entries:
        if entry.manifest.started >= decided_at:  # a confirmation ends a mark, whatever the clock of its writer said
            recorded_revisions.update(_list_recorded_revisions(entry.manifest, marks[entry.id]))
    return StoredCopies(copies, decisions, entries, marks, frozenset(recorded_revisions))


def describe_entry(entry: CatalogEntry, marks: Sequence[Mark] = ()) -> DataCopy:
    """Describe a snapshot, or the state that the changes after it lead to.

    Args:
        marks: The marks of that snapshot.
    """
    manifest, timeline = entry.manifest, entry.manifest.timeline
    has_changes = entry.segment_chain is not None
    was_up_to_date = manifest.had_quorum and not has_changes
    # as_of would be wrong: within a catch-up, the last write may be later than that.
    last_write = entry.recovery_target.time + SEGMENT_TIME_SLACK_SECONDS if entry.recovery_target else entry.as_of
    supersedable_since = manifest.started
    if manifest.superseded_by:
        supersedable_since = min(supersedable_since, timeline_start_time(manifest.superseded_by).timestamp())
    return DataCopy(
        name=entry.name,
        kind="backup" if entry.is_regular_backup else "snapshot",
        cluster_id=manifest.data_cluster_id,
        timeline=timeline.number if timeline else 0,
        revision=entry.revision,
        time=last_write,
        cluster_revision=manifest.revision_max if was_up_to_date else None,
        hash=manifest.hashkv,
        keys=None if has_changes else manifest.keys,
        supersedable_since=supersedable_since,
        difference=_describe_difference(list_splits(marks, entry.revision)),
        continued_by=frozenset(
            mark.cluster_id for mark in marks if isinstance(mark, Equal) and mark.revision >= entry.revision
        ),
        source=manifest.source,
        taken_at=manifest.started,
        raft_index=manifest.raft_index,
        witness_lease=manifest.witness_lease or "",
        has_corrupt_alarm=manifest.alarm,
    )


def _list_recorded_revisions(manifest: Manifest, marks: Sequence[Mark]) -> Iterator[ClusterRevision]:
    """The first time is right after the copies that were listed, and needs no clock. The second covers other stores."""
    for split in list_splits(marks):
        if split.difference == "revision":
            for time in (split.since, split.at):
                yield ClusterRevision(manifest.data_cluster_id, time, split.revision)


def _is_in_inventory(entry: CatalogEntry, marks: Sequence[Mark]) -> bool:
    manifest = entry.manifest
    has_origin = bool(manifest.etcd_cluster_id or manifest.origin_cluster_id or manifest.timeline)
    is_imported_file = entry.kind in IMPORTED_KINDS and manifest.timeline is None
    is_suspect = manifest.alarm and not list_splits(marks, entry.revision)
    return has_origin and not is_imported_file and not entry.invalid_reason and not is_suspect


def _verification_rank(entry: CatalogEntry) -> int:
    return VERIFICATION_LEVELS.index(entry.level)


def _describe_difference(splits: Sequence[Split]) -> Difference | None:
    if not splits:
        return None
    split = min(
        splits, key=lambda split: (split.is_lease_missing, _DIFFERENCE_KINDS.index(split.difference), split.revision)
    )
    if split.difference == "revision":
        return Difference("revision", split.since, split.revision)
    return Difference("lease" if split.is_lease_missing else split.difference)


def _list_decisions(copies: Iterable[DataCopy], entries: Mapping[str, CatalogEntry]) -> frozenset[Decision]:
    """The restores and confirmations in the manifests. A snapshot with another hash than its cluster gives up none."""
    manifests = [entries[copy.name].manifest for copy in copies if not copy.has_other_hash]
    decisions = list_restore_decisions({manifest.timeline for manifest in manifests if manifest.timeline})
    decisions.update(Decision(manifest.started) for manifest in manifests if manifest.is_confirmed)
    return frozenset(decisions)
