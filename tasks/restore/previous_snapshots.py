"""Which snapshot has the previous data of each member; a directory that is in none is stored.

Data counts as stored only if hashes show that. Members that serve together may still differ, for example after some
of them were reset to images, and equal or lower revisions don't show it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

from tasks.cluster.data_dir_reader import DataDirCopy, DataDirReader, restore_scratch_dir
from tasks.cluster.state import ClusterState
from tasks.copies.common_revision import CommonRevision
from tasks.copies.containment import Containment, Purpose, contains, is_enough
from tasks.copies.data_copy import DataCopy
from tasks.copies.hash_readers import HashReader, add_hashes_for, open_hash_reader
from tasks.copies.host_copies import describe_members, describe_read_data_dir, read_running_members
from tasks.copies.inventory import Inventory
from tasks.copies.restored_data import (
    RestoredState,
    SourceComparer,
    has_backup_data,
    open_source_comparer,
    to_compared_copy,
)
from tasks.copies.stored_copies import StoredCopies, list_stored_copies
from tasks.errors import InputError, SnapshotDamaged
from tasks.hosts.facts import DataDir
from tasks.messages import Message
from tasks.output.progress import emit
from tasks.plans.model import RunContext
from tasks.restore.model import Restore
from tasks.restore.verification import read_database_revision
from tasks.snapshots.catalog.repository import open_repository
from tasks.snapshots.format.manifest import Manifest
from tasks.ssh.shell import open_shell
from tasks.timelines.host_timelines import get_data_dir_timeline
from tasks.timelines.loss import ComparedCopy, DataComparison, ServedBackup, UnreadCopy, UnreadReason
from tasks.timelines.record import Timeline, timeline_start_time


class PreviousDataDir(NamedTuple):
    """A directory that a member has used until a restore."""

    host: str
    path: str

    @property
    def name(self) -> str:
        """``HOST:PATH``."""
        return f"{self.host}:{self.path}"


@dataclass(frozen=True)
class Replacement:
    """The restore that has replaced directories.

    Args:
        timeline_number: Of the timeline that it has created.
        comparison: Of its data with the other copies, as far as they were compared before it.
        was_interrupted: Whether another run has made that comparison, so that its result is unknown.
        read_dirs: The directories that were copied to this machine before it.
    """

    timeline_number: int
    source: RestoredState
    comparison: DataComparison
    was_interrupted: bool = False
    read_dirs: tuple[DataDirCopy, ...] = ()


@dataclass(frozen=True)
class _ReadHistory:
    """Directories that were read, of which the first has the hashes of the others at their revisions.

    Args:
        common: With the restored data.
        backups: Names of the newest backups whose data the first one has.
    """

    copies: tuple[DataCopy, ...]
    common: CommonRevision
    backups: frozenset[str]

    def has_any(self, names: Collection[str]) -> bool:
        """Whether one of its directories has one of these names."""
        return any(copy.name in names for copy in self.copies)

    def add_holders(self, backup: ServedBackup) -> ServedBackup:
        """Return a backup with those of its members that have all its writes."""
        if backup.name not in self.backups:
            return backup
        holders = {copy.host for copy in self.copies if copy.revision >= backup.revision}
        return replace(backup, holders=backup.holders | holders)

    def to_compared_copies(self, snapshot: str, followers: Sequence[ComparedCopy]) -> list[ComparedCopy]:
        """Describe its directories, which are in this snapshot, and those of members that have applied the same log."""
        copies = [to_compared_copy(copy, self.common, snapshot) for copy in self.copies]
        is_assumed = not is_enough(self.common.containment, Purpose.SAY_NOTHING_LOST)
        for copy in followers:
            common_revision = min(self.common.revision, copy.revision)
            copies.append(replace(copy, common_revision=common_revision, is_assumed=is_assumed))
        return [replace(copy, history=snapshot, snapshot=snapshot) for copy in copies]


def describe_interrupted_replacement(state: ClusterState, directories: Sequence[PreviousDataDir]) -> Replacement:
    """Describe the restore of the current timeline, which has not stored these directories. Pure."""
    timeline = state.find_timeline(state.current_timeline_number)
    source = RestoredState(timeline.source.name, timeline.source.revision) if timeline else RestoredState("", 0)
    noted_hosts = {directory.host for directory in directories}
    unread = [UnreadCopy(directory.name, "not-read") for directory in directories]
    other_names = [host.name for host in state.cluster.hosts if host.name not in noted_hosts]
    unread += [UnreadCopy(name, _explain_missing_note(state, name)) for name in other_names]
    previous_timelines = filter(None, (_find_timeline(state, directory) for directory in directories))
    previous_number = max((previous.number for previous in previous_timelines), default=0)
    tolerated_failures = state.cluster.tolerated_failures
    comparison = DataComparison(unread=tuple(unread), timeline=previous_number, tolerated_failures=tolerated_failures)
    return Replacement(state.current_timeline_number, source, comparison, was_interrupted=True)


def _explain_missing_note(state: ClusterState, name: str) -> UnreadReason:
    """Why the run that finishes a restore does not read the previous data of a host that has no note about it."""
    if name not in state.facts:
        return "unreachable"
    directories = [directory for directory in state.facts[name].data_dir.all if directory.has_data]
    previous = [directory for directory in directories if not _is_of_current_timeline(state, directory)]
    if not previous:
        return "no-data"
    # A host that was reset lacks the restored data, or has got it by being rebuilt.
    has_restored_data = len(previous) < len(directories)
    return "not-read" if has_restored_data and not all(directory.replaced for directory in previous) else "outdated"


def _is_of_current_timeline(state: ClusterState, directory: DataDir) -> bool:
    timeline = get_data_dir_timeline(directory)
    return timeline is not None and timeline.number == state.current_timeline_number


def record_members_in_snapshot(restore: Restore, manifest: Manifest, context: RunContext) -> None:
    """Record in the outcome which members have the data of the safety snapshot, which was read from one of them."""
    state, names = restore.state, {manifest.source}
    if manifest.source in state.serving_members:
        names |= _find_members_with_hash_of(state, manifest)
    stored_copies = [
        replace(copy, revision=manifest.revision_min, history=manifest.id, snapshot=manifest.id)
        for copy in restore.comparison.compared
        if copy.host in names and copy.revision <= manifest.revision_min
    ]
    context.outcome.comparison = restore.comparison.updated_with(stored_copies)


def _find_members_with_hash_of(state: ClusterState, manifest: Manifest) -> set[str]:
    """The members that serve, and whose data up to the snapshot's revision is in it; the others are read later."""
    members, revision = read_running_members(state.cluster, state, state.views), manifest.revision_min
    states = {
        name: replace(copy, revision=revision).with_hashes(members.read_hash(name, revision))
        for name, copy in members.copies.items()
        if name in state.serving_members
    }
    source = states.get(manifest.source)
    return {name for name, copy in states.items() if source and contains(source, copy, Purpose.SKIP_STORING)}


def store_previous_data_dirs(
    state: ClusterState, directories: Sequence[PreviousDataDir], replacement: Replacement, comparison: DataComparison
) -> DataComparison:
    """Store each directory whose data is in no snapshot and in no other directory; returns the updated comparison.

    Raises:
        EtcdFlowsError: A host, a store or this machine has failed. A damaged directory is only reported.
    """
    cluster = state.cluster
    with open_repository(cluster) as repository:
        repository.check_any_store_readable()
        stored = list_stored_copies(repository.catalogs)
    in_step = _read_revisions_of_stored_members(state, directories, comparison)
    selected = _select_to_read(directories, in_step, comparison)
    followers = [copy for name, copy in in_step.items() if name not in {directory.name for directory in selected}]
    with (
        restore_scratch_dir(cluster) as scratch,
        open_source_comparer(state, replacement.source, stored, scratch) as comparer,
    ):
        reader = DataDirReader(cluster, state.facts, scratch, "the data from before a restore", replacement.read_dirs)
        read_dirs, unread = _read_data_dirs(state, reader, selected)
        compared = list[ComparedCopy]()
        if replacement.was_interrupted:
            earlier_inventory = _take_earlier_inventory(stored, replacement.timeline_number)
            earlier_heads = [*earlier_inventory.heads, *earlier_inventory.outvoted]
            compared += comparer.compare_heads(earlier_heads, earlier_inventory, stored)
            earlier_backups = (
                ServedBackup(backup.name, backup.revision) for backup in earlier_inventory.newest_backups
            )
            comparison = replace(comparison, backups=tuple(earlier_backups))
        backups = comparison.backups
        for history in _group_and_compare(reader, read_dirs, comparer, stored, comparison):
            newest = history.copies[0]
            snapshot = _find_snapshot_with_data(newest, stored, replacement, comparison)
            if not snapshot:
                snapshot = reader.store_as_snapshot(read_dirs[newest], superseded_by=replacement.timeline_number)
            emit("detail", f"data from before the restore is in snapshot {snapshot}", host=newest.host)
            compared += history.to_compared_copies(snapshot, followers if history.has_any(in_step) else ())
            backups = tuple(map(history.add_holders, backups))
    # One member that has served shows what the cluster has accepted until it was stopped.
    final_hosts = {copy.host for copy in compared} | {copy.host for copy in in_step.values() if not selected}
    return replace(
        comparison.updated_with(compared, unread),
        has_later_writes=comparison.has_later_writes and final_hosts.isdisjoint(state.serving_members),
        backups=backups,
    )


def _take_earlier_inventory(stored: StoredCopies, number: int) -> Inventory:
    """The snapshots as they counted until the restore of this timeline, without those that it has taken itself."""
    earlier_copies = [
        copy
        for copy in stored.copies
        if copy.timeline != number and stored.entries[copy.name].manifest.superseded_by != number
    ]
    start_time = timeline_start_time(number).timestamp()
    earlier_decisions = frozenset(decision for decision in stored.decisions if decision.time < start_time)
    earlier = replace(stored, copies=tuple(earlier_copies), decisions=earlier_decisions)
    return earlier.take_inventory(datetime.now(UTC))


def _read_revisions_of_stored_members(
    state: ClusterState, directories: Sequence[PreviousDataDir], comparison: DataComparison
) -> dict[str, ComparedCopy]:
    """The members that had the data of the safety snapshot, with their last revisions, by ``HOST:PATH``.

    They have applied the same log since, so the one that got furthest has the data of the others.
    """
    copies = dict[str, ComparedCopy]()
    for directory in directories:
        copy = comparison.find(directory.name)
        if copy and copy.snapshot and directory.host in state.serving_members:
            with open_shell(state.cluster.host(directory.host)) as shell:
                revision = read_database_revision(shell, f"{directory.path}/member/snap/db")
            copies[copy.name] = replace(copy, revision=max(revision, copy.revision))
    return copies


def _select_to_read(
    directories: Sequence[PreviousDataDir], in_step: Mapping[str, ComparedCopy], comparison: DataComparison
) -> list[PreviousDataDir]:
    """Of the members that had the same data, only the one that got furthest: to store it, or to compare others."""
    others = [directory for directory in directories if directory.name not in in_step]
    is_unchanged = all(copy == comparison.find(name) for name, copy in in_step.items())
    is_compared = all(copy.has_lost_writes or not copy.has_uncompared_writes for copy in in_step.values())
    if not others and is_unchanged and is_compared:
        return []
    furthest = max(in_step, key=lambda name: in_step[name].revision, default="")
    return [directory for directory in directories if directory.name == furthest] + others


def _read_data_dirs(
    state: ClusterState, reader: DataDirReader, directories: Sequence[PreviousDataDir]
) -> tuple[dict[DataCopy, DataDirCopy], list[UnreadCopy]]:
    """Copy the directories to this machine; also returns those that can't be read, or only in part."""
    members = describe_members(state, state.statuses, state.views, 0.0)
    read_dirs, unread = dict[DataCopy, DataDirCopy](), list[UnreadCopy]()
    for directory in directories:
        timeline = _find_timeline(state, directory)
        try:
            read_dir = reader.copy_and_inspect(state.cluster.host(directory.host), directory.path, timeline)
        except (InputError, SnapshotDamaged) as error:
            warning = Message(f"its previous data can't be read, and stays in {directory.path}: ", error.message)
            emit("warning", warning, host=directory.host)
            unread.append(UnreadCopy(directory.name, "damaged"))
            continue
        if not read_dir.has_whole_log:
            unread.append(UnreadCopy(directory.name, "no-log"))
        number = timeline.number if timeline else state.member(directory.host).runs
        difference = members[directory.host].difference if directory.host in members else None
        read_dirs[replace(describe_read_data_dir(read_dir, number), difference=difference)] = read_dir
    return read_dirs, unread


def _find_timeline(state: ClusterState, directory: PreviousDataDir) -> Timeline | None:
    candidates = state.facts[directory.host].data_dir.all
    return get_data_dir_timeline(next((other for other in candidates if other.path == directory.path), None))


def _group_and_compare(
    reader: DataDirReader,
    read_dirs: Mapping[DataCopy, DataDirCopy],
    comparer: SourceComparer,
    stored: StoredCopies,
    comparison: DataComparison,
) -> Iterator[_ReadHistory]:
    """Yield each directory that no other contains, with those that it contains."""
    remaining = sorted(read_dirs, key=lambda copy: (-copy.revision, copy.lacks_log, copy.name))
    while remaining:
        newest, *others = remaining
        inventory = stored.take_inventory(datetime.now(UTC), [newest])
        with open_hash_reader(partial(reader.serve, read_dirs[newest]), newest.hash) as read_hash:
            contained = [
                copy for copy in others if contains(add_hashes_for(newest, read_hash, copy), copy, Purpose.SKIP_STORING)
            ]
            common = _find_common_revision(newest, read_hash, comparer, inventory, comparison.find(newest.name))
            listed_backups = filter(None, (inventory.find(backup.name) for backup in comparison.backups))
            backups = frozenset(
                backup.name
                for backup in listed_backups
                if has_backup_data(inventory.get(newest.name), read_hash, backup)
            )
        remaining = [copy for copy in others if copy not in contained]
        yield _ReadHistory((newest, *contained), common, backups)


def _find_common_revision(
    copy: DataCopy, read_hash: HashReader, comparer: SourceComparer, inventory: Inventory, earlier: ComparedCopy | None
) -> CommonRevision:
    """Compare a directory with the restored data, unless the comparison from before the restore is as good."""
    if earlier is None or earlier.revision < min(copy.revision, comparer.source.revision):
        return comparer.find_common_revision(copy, read_hash, inventory)
    # Later writes change nothing. Only hashes correct an assumption, which was made with all members in the inventory.
    containment = Containment.PRESUMABLY_CONTAINS if earlier.is_assumed else Containment.CONTAINS
    earlier_result = CommonRevision(earlier.common_revision, containment)
    if earlier.common_revision and not earlier.is_assumed:
        return earlier_result
    return comparer.search_common_revision(copy, read_hash) or earlier_result


def _find_snapshot_with_data(
    copy: DataCopy, stored: StoredCopies, replacement: Replacement, comparison: DataComparison
) -> str:
    """The name of a snapshot of this restore that has the hash of a directory's data; empty if there is none.

    Other snapshots don't count: they may be damaged by now, and retention may remove them soon.
    """
    earlier = comparison.find(copy.name)
    if earlier and earlier.snapshot and copy.revision <= earlier.revision:
        return earlier.snapshot
    for snapshot in stored.copies:
        is_of_restore = stored.entries[snapshot.name].manifest.superseded_by == replacement.timeline_number
        is_source = snapshot.name == replacement.source.name
        if (is_of_restore or is_source) and contains(snapshot, copy, Purpose.SKIP_STORING):
            return snapshot.name
    return ""
