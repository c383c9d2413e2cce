"""Reading the previous data directories after a restore, and storing each history in them once.

Only hashes show that one directory has the data of another. Members that serve together may still differ, for example
after some of them were reset to images, and equal or lower revisions don't show it.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from tasks.base.config.cluster import Host
from tasks.base.copy_id import CopyId
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.base.output.progress import emit
from tasks.data.cluster.safety_snapshot import PREVIOUS_DATA_REASON
from tasks.data.cluster.state import ClusterState
from tasks.data.copies.common_revision import CommonRevision
from tasks.data.copies.containment import Containment, Purpose, contains
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.hash_readers import HashReader, add_hashes_for, open_hash_reader
from tasks.data.copies.host_copies import describe_members, describe_read_data_dir, explain_unreadable_dir
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.last_writes import TailObstacle, get_log_position, list_logged_writes
from tasks.data.copies.loss import LoggedWrites, Loss, ServedBackup, UnreadCopy, UnreadReason
from tasks.data.copies.preserve import preserve_database
from tasks.data.copies.restored_data import SourceComparer, add_common_revision, has_backup_data, open_source_comparer
from tasks.data.copies.stored_copies import StoredCopies, list_stored_copies
from tasks.data.snapshots.capture.data_dir_reader import DataDirReader
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.database.reader import DatabaseReader
from tasks.data.snapshots.repository import open_repository
from tasks.errors import EtcdFlowsError, InputError, SnapshotDamaged
from tasks.machines.hosts.facts import DataDir
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import open_shell
from tasks.machines.timelines.host_timelines import get_data_dir_timeline, get_timeline_at
from tasks.machines.timelines.record import TimelineSource, timeline_start_time


@dataclass(frozen=True)
class Replacement:
    """The restore that has replaced directories.

    Args:
        timeline_number: The number of the timeline that it has created.
        loss: As far as the other copies were compared before it.
        was_interrupted: Whether another run has compared them, so that the result is unknown.
        database: Its data with the history; None if this machine does not have that.
        read_dirs: The directories that were copied to this machine before it.
    """

    timeline_number: int
    source: TimelineSource
    loss: Loss
    was_interrupted: bool = False
    database: Database | None = None
    read_dirs: tuple[Database, ...] = ()

    @classmethod
    def from_interrupted_restore(cls, state: ClusterState, directories: Sequence[CopyId]) -> Replacement:
        """Describe the restore of the current timeline, which has not stored these directories. Pure."""
        timeline = state.find_timeline(state.current_timeline_number)
        source = timeline.source if timeline else TimelineSource("empty")
        noted_hosts = {directory.host for directory in directories}
        unread = [UnreadCopy(directory, "not-read") for directory in directories]
        other_names = [host.name for host in state.cluster.hosts if host.name not in noted_hosts]
        unread += [UnreadCopy(name, _explain_missing_note(state, name)) for name in other_names]
        previous_timelines = filter(None, (get_timeline_at(state.facts[name.host], name.path) for name in directories))
        previous_number = max((previous.number for previous in previous_timelines), default=0)
        tolerated_failures = state.cluster.tolerated_failures
        loss = Loss(unread=tuple(unread), timeline=previous_number, tolerated_failures=tolerated_failures)
        return cls(state.current_timeline_number, source, loss, was_interrupted=True)

    def preserve(self, state: ClusterState, directories: Sequence[CopyId]) -> ReadPreviousData:
        """Read the directories, and store each whose data is in no other one, and in no snapshot of this restore.

        If a host, a store or this machine fails, the rest is still done. A damaged directory is only reported.
        """
        try:
            with local_scratch_directory() as scratch:
                return _PreviousDataRun(state, self, self.loss, scratch).read_and_store(directories)
        except EtcdFlowsError as error:
            return ReadPreviousData(self.loss, [error])


class ReadPreviousData(NamedTuple):
    """What the restore has lost, and why some of the previous data is not read or not stored."""

    loss: Loss
    errors: list[EtcdFlowsError]


class _ReadMember(NamedTuple):
    """A directory that was copied to this machine.

    Args:
        followers: The members that had equal data before the restore, and have got at most as far.
    """

    copy: DataCopy
    read_dir: Database
    followers: tuple[DataCopy, ...]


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


@dataclass
class _PreviousDataRun:
    """What one run has learned about the previous data so far."""

    state: ClusterState
    replacement: Replacement
    earlier: Loss
    scratch: Path
    compared: list[DataCopy] = field(default_factory=list)
    unread: list[UnreadCopy] = field(default_factory=list)
    logged: list[LoggedWrites] = field(default_factory=list)
    errors: list[EtcdFlowsError] = field(default_factory=list)

    @cached_property
    def reader(self) -> DataDirReader:
        return DataDirReader(self.state.cluster, self.state.facts, self.scratch, [*self.replacement.read_dirs])

    @cached_property
    def stored(self) -> StoredCopies:
        """If no store can be read, the attempt to store a directory reports that."""
        with open_repository(self.state.cluster) as repository:
            return list_stored_copies(repository.catalogs)

    def read_and_store(self, directories: Sequence[CopyId]) -> ReadPreviousData:
        groups = self.earlier.group_equal_members(directories)
        members = [member for member in map(self._read_furthest, groups) if member]
        backups = self.earlier.backups
        with open_source_comparer(
            self.state, self.replacement.source, self.replacement.database, self.stored
        ) as comparer:
            if self.replacement.was_interrupted:
                backups = self._compare_earlier_snapshots(comparer)
            remaining = sorted(members, key=lambda member: _rank_newest_first(member.copy))
            while remaining:
                history, backups = self._compare_and_store(remaining, comparer, backups)
                remaining = [member for member in remaining if member not in history]
        # One member that has served shows what the cluster has accepted until it was stopped.
        read_hosts = {member.copy.host for member in members if member.read_dir.has_whole_log}
        loss = replace(
            self.earlier.updated_with(self.compared, self.unread),
            has_later_writes=self.earlier.has_later_writes and read_hosts.isdisjoint(self.state.serving_members),
            backups=backups,
            logged=(*self.earlier.logged, *self.logged),
        )
        return ReadPreviousData(loss, self.errors)

    def _read_furthest(self, group: Sequence[CopyId]) -> _ReadMember | None:
        """Copy the directory of the member that got furthest, or of the next one if that has a problem."""
        revisions = self._read_revisions(group) if len(group) > 1 else {}
        candidates = sorted(group, key=lambda directory: -revisions.get(directory, math.inf))
        best_member = None
        for position, directory in enumerate(candidates):
            read_dir = self._copy(directory)
            if read_dir is None:
                continue
            copy = self._describe(directory, read_dir)
            followers = [
                replace(follower, revision=min(copy.revision, max(follower.revision, revisions.get(other, 0))))
                for other in candidates[position + 1 :]
                if (follower := self.earlier.find(other))
            ]
            if best_member is None or copy.revision >= best_member.copy.revision:
                best_member = _ReadMember(copy, read_dir, tuple(followers))
            if read_dir.has_whole_log and copy.revision >= max(revisions.values(), default=0):
                break
        if best_member is None:
            self._note_unstored_members(group)
        return best_member

    def _note_unstored_members(self, group: Sequence[CopyId]) -> None:
        """Damage is no failure of the restore, unless a member has still had its data until the restore stopped it."""
        damaged_names = {copy.name for copy in self.unread}
        for directory in group:
            copy = self.earlier.find(directory)
            if copy and copy.kind == "member" and not copy.snapshot and copy.name in damaged_names:
                remedy = Message("if that data is needed, see ", Command("salvage", "--help", cluster=NO_CLUSTER))
                self.errors.append(SnapshotDamaged(f"{directory.path} can't be read", host=copy.host, remedy=remedy))

    def _list_stored_followers(self, members: Sequence[_ReadMember]) -> list[DataCopy]:
        """The members that were stored before the stop, and were equal to one of these, which has got further."""
        read_names, followers = {member.copy.name for member in members}, list[DataCopy]()
        groups = {copy.equal_group for copy in self.earlier.compared if copy.name in read_names} - {""}
        for copy in self.earlier.compared:
            is_contained = copy.equal_group in groups and copy.revision <= members[0].copy.revision
            if copy.snapshot and is_contained and copy.name not in read_names:
                followers.append(copy)
        return followers

    def _read_revisions(self, group: Sequence[CopyId]) -> dict[CopyId, int]:
        """Read the revisions of the directories; those that can't be read are left out."""
        paths = {directory.host: directory.path for directory in group}

        def read_revision(host: Host) -> int:
            with open_shell(host) as shell, DatabaseReader.open(f"{paths[host.name]}/member/snap/db", shell) as reader:
                return reader.read_last_revision()

        revisions, _ = run_on_hosts(self.state.cluster.with_only_hosts(paths).hosts, in_thread(read_revision))
        return {directory: revisions[directory.host] for directory in group if directory.host in revisions}

    def _copy(self, directory: CopyId) -> Database | None:
        """Copy a directory to this machine.

        The result is None if it can't be read, or if its member was stored before it was stopped, and it has nothing
        later.
        """
        earlier_copy = self.earlier.find(directory)
        stored_revision = earlier_copy.revision if earlier_copy and earlier_copy.snapshot else 0
        try:
            read_dir = self.reader.read(directory)
        except (InputError, SnapshotDamaged) as error:
            if not stored_revision:
                warning = Message(f"its previous data can't be read, and stays in {directory.path}: ", error.message)
                emit("warning", warning, host=directory.host)
                problem = explain_unreadable_dir(self.state.facts[directory.host], directory.path)
                self.unread.append(UnreadCopy(directory, problem))
            return None
        except EtcdFlowsError as error:
            self.errors.append(error)
            return None
        if read_dir.contents.revision <= stored_revision:
            return None
        if read_dir.problem:
            self.unread.append(UnreadCopy(directory, read_dir.problem))
        return read_dir

    def _describe(self, directory: CopyId, read_dir: Database) -> DataCopy:
        state = self.state
        members = describe_members(state, state.statuses, state.views, 0.0)
        number = read_dir.timeline.number if read_dir.timeline else state.member(directory.host).runs
        difference = members[directory.host].difference if directory.host in members else None
        return replace(describe_read_data_dir(read_dir, number), difference=difference)

    def _compare_earlier_snapshots(self, comparer: SourceComparer) -> tuple[ServedBackup, ...]:
        """Repeat what the interrupted run has compared; returns the newest backups from before it."""
        inventory = _take_earlier_inventory(self.stored, self.replacement.timeline_number)
        self.compared += comparer.compare_heads([*inventory.heads, *inventory.outvoted], inventory, self.stored)
        return tuple(ServedBackup(backup.name, backup.revision) for backup in inventory.newest_backups)

    def _compare_and_store(
        self, members: Sequence[_ReadMember], comparer: SourceComparer, backups: Sequence[ServedBackup]
    ) -> tuple[list[_ReadMember], tuple[ServedBackup, ...]]:
        """Compare the first member with the others, the restored data and the backups, and store it.

        Returns:
            The members that it contains, itself first; and the backups, with those of them that have their writes.
        """
        newest, history = members[0].copy, [members[0]]
        inventory = self.stored.take_inventory(datetime.now(UTC), [newest])
        with open_hash_reader(self.state.cluster, members[0].read_dir, newest.hash) as read_hash:
            for member in members[1:]:
                if contains(add_hashes_for(newest, read_hash, member.copy), member.copy, Purpose.SKIP_STORING):
                    history.append(member)
            common = _find_common_revision(newest, read_hash, comparer, inventory, self.earlier.find(newest.name))
            updated_backups = []
            for backup in backups:
                backup_copy = inventory.find(backup.name)
                is_held = backup_copy and has_backup_data(inventory.get(newest.name), read_hash, backup_copy)
                holders = {member.copy.host for member in history if member.copy.revision >= backup.revision}
                updated_backups.append(replace(backup, holders=backup.holders | holders) if is_held else backup)

        snapshot_id = self._store(members[0])
        copies = [member.copy for member in history]
        copies += [follower for member in history for follower in member.followers]
        copies += self._list_stored_followers(history)
        for copy in copies:
            stored_copy = replace(copy, snapshot=snapshot_id)
            self.compared.append(add_common_revision(stored_copy, common, f"read from {newest.name}"))
        if self.earlier.required_hosts:  # otherwise, each write that was acknowledged is in a database
            self._list_logged_writes(history)
        return history, tuple(updated_backups)

    def _store(self, member: _ReadMember) -> str:
        """Returns the id of its snapshot; empty if it could not be stored."""
        number = self.replacement.timeline_number
        # Other snapshots don't count: they may be damaged by now, and retention may remove them soon.
        for snapshot in self.stored.copies:
            is_of_restore = self.stored.entries[snapshot.name].manifest.superseded_by == number
            if is_of_restore and contains(snapshot, member.copy, Purpose.SKIP_STORING):
                return snapshot.name
        try:
            snapshot_id = preserve_database(self.state, member.read_dir, PREVIOUS_DATA_REASON, superseded_by=number)
        except EtcdFlowsError as error:
            self.errors.append(error)
            return ""
        emit("detail", f"data from before the restore is in snapshot {snapshot_id}", host=member.copy.host)
        return snapshot_id

    def _list_logged_writes(self, history: Sequence[_ReadMember]) -> None:
        """The snapshot has only the entries that a member knew to be committed."""
        position = get_log_position(history[0].read_dir)
        for member in history:
            tail = member.read_dir.tail
            if tail and tail.applied_index:
                logged = list_logged_writes(tail, position, TailObstacle("other-data"))
                self.logged += [writes for writes in logged if writes.may_be_lost]


def _rank_newest_first(copy: DataCopy) -> tuple[int, bool, int, str]:
    return -copy.revision, copy.lacks_log, -copy.raft_index, copy.name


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


def _find_common_revision(
    copy: DataCopy, read_hash: HashReader, comparer: SourceComparer, inventory: Inventory, earlier: DataCopy | None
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
