"""Point-in-time recovery: find the snapshot and the stored changes for the state at a revision or a time. Pure.

A snapshot contains every revision since the cluster's last compaction: without its later changes, it has an earlier
state. With the stored changes after it (:mod:`tasks.data.snapshots.segments.files`), it has any later state. See
:mod:`tasks.data.snapshots.segments.rebuild`.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.messages import Command, Message
from tasks.base.output.units import format_time
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.errors import InputError, Refused
from tasks.machines.timelines.record import MIN_REVISION_BUMP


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
        and (extended := entry.extend_to_target(segments.get(entry.store, ()), target))
    ]
    later = [entry for entry in entries if target.revision and _may_contain_revision(entry, target.revision)]
    if target.revision:
        _check_revision_unambiguous([*_without_duplicate_states(earlier, catalogs, target.revision), *later], target)
    if earlier:
        return max(earlier, key=lambda entry: (not entry.manifest.alarm, entry.taken_at, entry.verified))
    states = [entry.extend_to_last_change(segments.get(entry.store, ())) for entry in entries]
    if later:
        nearest = min(later, key=lambda entry: (entry.manifest.alarm, entry.manifest.revision_min, entry.taken_at))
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
    states = (state.extend_to_last_change(catalog.segments) for catalog in catalogs for state in catalog.entries)
    same_cluster = (state for state in states if state.manifest.etcd_cluster_id == entry.manifest.etcd_cluster_id)
    return max((state.as_of for state in same_cluster if state.revision <= target.revision), default=0.0)


def _earlier_state_remedy(states: Sequence[CatalogEntry], target: RecoveryTarget) -> str:
    """Return the remedy for a recovery target whose state was not stored."""
    # Lists show when a capture started, in whole seconds. Its data may be from after that time, so `at` can't use it.
    if listed := [state for state in states if target.time and int(state.snapshot_time) == target.time]:
        return f"to use the snapshot that is listed with that time, specify {listed[-1].id}"
    before = [
        state for state in states if (state.as_of < target.time if target.time else state.revision < target.revision)
    ]
    if not before:
        return "use a later state: the first stored state is newer than the requested one"
    last = max(before, key=lambda state: (not state.manifest.alarm, state.as_of))
    return f"to use the last state that was stored before it ({RecoveryTarget(time=last.as_of)}), specify {last.name}"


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
            f"{entry.name.at_revision(target.revision)} "
            f"(of the etcd cluster that was backed up at {format_time(entry.as_of)})"
            for entry in close
        )
        raise Refused(
            f"{target} exists more than once: the cluster was restored in between",
            remedy=f"specify the snapshot as well: {names}",
        )
