"""The stores' part of the inventory (:mod:`tasks.timelines.inventory`): snapshots, and the changes after them. Pure.

Left out, and restored only by their ids: invalid snapshots, imported or salvaged files, whose cluster is unknown, and
those from a CORRUPT alarm, which may be of the damaged member, unless they are known to have writes that the cluster
lacks.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from tasks.errors import Refused
from tasks.etcd.members import HashKV
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.recovery_target import extend_entry_to_last_change
from tasks.snapshots.catalog.retention import CLOCK_SKEW_TOLERANCE
from tasks.snapshots.catalog.segment_chains import SEGMENT_TIME_SLACK_SECONDS
from tasks.snapshots.catalog.sidecars import VERIFICATION_LEVELS, StoredSidecar, find_continuing_clusters
from tasks.snapshots.format.manifest import IMPORTED_KINDS
from tasks.timelines.inventory import DataCopy, DataHash, Decision, Inventory, build_inventory, restore_decisions
from tasks.timelines.record import timeline_start_time

#: Number of snapshots whose hashes are compared with a member's: the newest may be a safety snapshot that never was.
_COMPARED_SNAPSHOTS = 2


@dataclass(frozen=True)
class StoredCopies:
    """What the stores have.

    Args:
        entries: The best entry for each copy, by the copy's name.
    """

    copies: tuple[DataCopy, ...]
    decisions: frozenset[Decision]
    entries: dict[str, CatalogEntry]

    def take_inventory(
        self, now: datetime, other_copies: Iterable[DataCopy] = (), other_decisions: Iterable[Decision] = ()
    ) -> Inventory:
        """Return the inventory of these copies, and of those on members and hosts if they are given."""
        latest_plausible_time = (now + CLOCK_SKEW_TOLERANCE).timestamp()
        # Members are asked after the stores are read, whatever the clock of the machine that took a backup has said.
        stored_until = max((copy.time for copy in self.copies if copy.time <= latest_plausible_time), default=0.0)
        others = [
            replace(copy, time=max(copy.time, math.nextafter(stored_until, math.inf)))
            if copy.kind == "member"
            else copy
            for copy in other_copies
        ]
        return build_inventory([*self.copies, *others], [*self.decisions, *other_decisions], latest_plausible_time)


def list_stored_copies(catalogs: Sequence[Catalog], split_ids: Collection[str] = ()) -> StoredCopies:
    """List each snapshot once, and once more with the changes after it, if a store has any.

    Args:
        catalogs: In order of preference.
        split_ids: Snapshots that have just been seen to differ from the cluster, in addition to those marked as such.
    """
    all_split_ids = {entry.id for catalog in catalogs for entry in catalog.entries if entry.verification.is_split}
    all_split_ids.update(split_ids)
    entries, sidecars = dict[str, CatalogEntry](), dict[str, list[StoredSidecar]]()
    for catalog in catalogs:
        for entry in filter(_is_in_inventory, catalog.entries):
            sidecars.setdefault(entry.id, []).extend(entry.sidecars)  # a store may have missed some
            extended = extend_entry_to_last_change(entry, catalog.segments)
            states = [entry, extended] if extended.revision > entry.revision else [entry]
            for state in states[-1:] if entry.id in all_split_ids else states:
                entries[state.name] = max(entries.get(state.name, state), state, key=_verification_rank)
    copies = tuple(
        _describe_entry(entry, sidecars[entry.id], is_split=entry.id in all_split_ids) for entry in entries.values()
    )

    manifests = [entry.manifest for entry in entries.values() if entry.id not in all_split_ids]
    decisions = restore_decisions({manifest.timeline for manifest in manifests if manifest.timeline})
    decisions.update(Decision(manifest.started) for manifest in manifests if manifest.is_confirmed)
    return StoredCopies(copies, frozenset(decisions), entries)


def _is_in_inventory(entry: CatalogEntry) -> bool:
    manifest = entry.manifest
    has_origin = bool(manifest.etcd_cluster_id or manifest.origin_cluster_id or manifest.timeline)
    is_imported_file = entry.kind in IMPORTED_KINDS and manifest.timeline is None
    is_suspect = manifest.alarm and not entry.verification.is_split
    return has_origin and not is_imported_file and not entry.invalid_reason and not is_suspect


def _verification_rank(entry: CatalogEntry) -> int:
    return VERIFICATION_LEVELS.index(entry.level)


def _describe_entry(entry: CatalogEntry, sidecars: Iterable[StoredSidecar], *, is_split: bool) -> DataCopy:
    manifest, timeline = entry.manifest, entry.manifest.timeline
    has_changes = entry.segment_chain is not None
    was_up_to_date = manifest.keys is not None and not manifest.written and not has_changes
    # Not as_of: within a catch-up, the last write may be later than that.
    last_write = entry.recovery_target.time + SEGMENT_TIME_SLACK_SECONDS if entry.recovery_target else entry.as_of
    known_since = manifest.started
    if manifest.superseded_by:
        known_since = min(known_since, timeline_start_time(manifest.superseded_by).timestamp())
    return DataCopy(
        name=entry.name,
        kind="backup" if entry.is_regular_backup else "snapshot",
        cluster_id=manifest.etcd_cluster_id or manifest.origin_cluster_id or (timeline.etcd_id if timeline else ""),
        timeline=timeline.number if timeline else 0,
        revision=entry.revision,
        time=last_write,
        cluster_revision=manifest.revision_max if was_up_to_date else None,
        hash=to_data_hash(manifest.hashkv),
        keys=None if has_changes else manifest.keys,
        known_since=known_since,
        is_split=is_split,
        continued_by=frozenset(find_continuing_clusters(sidecars, entry.revision)),
        raft_index=manifest.raft_index,
        has_corrupt_alarm=manifest.alarm,
    )


def to_data_hash(hashkv: HashKV | None) -> DataHash | None:
    """Convert a hash as etcd reports it; None if there is none."""
    return DataHash(hashkv.revision, hashkv.compact_revision, hashkv.hash) if hashkv else None


def select_snapshots_to_compare(inventory: Inventory, name: str) -> list[DataCopy]:
    """Return the newest snapshots that a member or a new snapshot seems to contain, without their stored changes.

    If machines were reset and then got enough writes, revisions show nothing: only hashes do.
    """
    copy = inventory.find(name)
    if copy is None:
        return []
    contained = [other for other in inventory.contained_in(inventory.containers[copy]) if other != copy]
    snapshots = [other for other in contained if other.is_stored and not other.is_replayed]
    return [snapshot for snapshot in snapshots if snapshot.revision <= copy.revision][:_COMPARED_SNAPSHOTS]


def select_hashes_to_compare(inventory: Inventory, name: str) -> dict[str, DataHash]:
    """Return the hashes of :func:`select_snapshots_to_compare`, as far as their manifests have them, by id."""
    return {snapshot.name: snapshot.hash for snapshot in select_snapshots_to_compare(inventory, name) if snapshot.hash}


def find_latest_entry(catalogs: Sequence[Catalog], now: datetime, *, with_changes: bool) -> CatalogEntry | None:
    """Find what ``latest`` means: the newest backup in the only head; None if there is no head.

    A newer safety snapshot is passed over, unless there is no such backup: it has the data from which the operator
    wanted to get away, and an interrupted command must restore the same data when it is run again.

    Args:
        with_changes: Whether to include the changes that are stored after it.

    Raises:
        Refused: There are several heads.
    """
    stored = list_stored_copies(catalogs)
    inventory = stored.take_inventory(now)
    if len(inventory.heads) > 1:
        raise Refused(
            "it is unclear which snapshot is the latest, since each of these has writes that the others lack: "
            f"{describe_copies(inventory.heads)}",
            remedy="give the id of the right one",
        )
    if not inventory.heads:
        return None
    return stored.entries[select_newest_backup(inventory, inventory.heads[0], with_changes=with_changes).name]


def select_newest_backup(inventory: Inventory, head: DataCopy, *, with_changes: bool = True) -> DataCopy:
    """Return the newest scheduled or manual backup that a head contains; the head itself if there is none."""
    backups = [copy for copy in inventory.contained_in(head) if copy.kind == "backup"]
    return next((copy for copy in backups if with_changes or not copy.is_replayed), head)


def describe_copies(copies: Iterable[DataCopy]) -> str:
    """List copies with their times, revisions and numbers of keys, for a message."""
    return "; ".join(copy.description for copy in copies)


def find_snapshots_that_heads_need(catalog: Catalog, removable_ids: Sequence[str], now: datetime) -> set[str]:
    """Return those of the snapshots without which a store would have other heads.

    These are the heads themselves, and the evidence: a backup that shows a rollback, a restore or a confirmation.

    Args:
        removable_ids: In the order in which they are given up.
    """

    def find_heads(without_ids: Collection[str]) -> set[str]:
        stored = list_stored_copies([replace(catalog.without_snapshots(without_ids), objects={})])
        return {head.name for head in stored.take_inventory(now).heads}

    heads = find_heads(()) if removable_ids else set()
    removed_ids, groups = set[str](), [removable_ids] if removable_ids else []
    while groups:  # usually, all can go at once; otherwise the group is halved until the needed ones are found
        group = groups.pop()
        if find_heads({*removed_ids, *group}) == heads:
            removed_ids.update(group)
        elif len(group) > 1:
            groups += [group[len(group) // 2 :], group[: len(group) // 2]]
    return set(removable_ids) - removed_ids
