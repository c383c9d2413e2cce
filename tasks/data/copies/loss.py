"""What a restore loses, as one value: what was seen of the other copies, and what follows from that. Pure.

The plan has it as far as it is known before the restore. The report has it again, once the previous data was read and
stored. :mod:`.loss_text` puts it into words.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, NamedTuple

from tasks.base.copy_id import CopyId
from tasks.data.copies.data_copy import DataCopy
from tasks.data.snapshots.database.file import DataDirProblem
from tasks.data.snapshots.replay.log_tail import LoggedChange
from tasks.machines.etcd.leases import GrantedLease
from tasks.machines.etcd.users import AuthLoss

UnreadReason = Literal[
    "unreachable", "no-data", "outdated", DataDirProblem, "not-read", "log-not-read", "store", "unusable"
]
#: Why the end of a member's log is not applied; :mod:`.last_writes` has the rules.
LogObstacle = Literal[
    "overtaken", "other-data", "later-data", "unread-copy", "other-entries", "gap", "no-database", "replay-failed"
]


class UnreadCopy(NamedTuple):
    """A copy that could not be compared, and may have had further writes.

    Args:
        name: The name of a host or a store, or ``HOST:PATH``.
        missing_backup: A backup whose writes it may lack, as after a reset; empty for none.
    """

    name: str
    reason: UnreadReason
    missing_backup: str = ""

    @property
    def host(self) -> str:
        """Name of its host, or of the store."""
        return CopyId(self.name).host


@dataclass(frozen=True)
class LoggedWrites:
    """The writes at the end of a member's log, which its database lacks.

    Args:
        name: ``HOST:PATH``.
        entries: Index and term of each.
        changes: Each once, in order. A transaction counts with both of its branches.
        obstacle: None if they are applied to the restored data.
        obstacle_name: The name of the copy that stands against them; empty if there is none.
    """

    name: str
    entries: frozenset[tuple[int, int]] = field(repr=False)
    changes: tuple[LoggedChange, ...] = field(repr=False)
    obstacle: LogObstacle | None = None
    obstacle_name: str = ""

    @property
    def may_be_lost(self) -> bool:
        """Whether some of them may have been acknowledged, and are not restored."""
        return self.obstacle not in (None, "overtaken")


@dataclass(frozen=True)
class ServedBackup:
    """One of the newest backups. A majority of the members had its data when it was taken.

    Args:
        holders: Names of the members whose previous data has all its writes: by its hash, or else by revisions.
    """

    name: str
    revision: int
    holders: frozenset[str] = frozenset()


@dataclass(frozen=True)
class PreviousHistory:
    """Previous copies of which the first contains the others.

    Args:
        is_on_all_members: Whether no member that was compared has other data.
    """

    copies: tuple[DataCopy, ...]
    is_on_all_members: bool

    @property
    def newest(self) -> DataCopy:
        """The copy that has all of their writes."""
        return self.copies[0]

    @property
    def hosts(self) -> list[str]:
        """Names of the members that had these copies."""
        return sorted({copy.host for copy in self.copies if copy.host})

    @property
    def first_lost_revision(self) -> int | None:
        """The first revision that the restored data lacks; None if that is unknown."""
        common_revision = min(copy.common_revision for copy in self.copies)
        return common_revision + 1 if common_revision else None


class RestoredOrigin(NamedTuple):
    """What the loss depends on, of the restored data.

    Args:
        name: The name of the snapshot, the file, or ``HOST:PATH``.
        snapshot: Name of the snapshot that has it; empty if there is none.
        time: Unix time of its state; None if that is unknown.
        dropped_leases: The leases that are not restored.
        auth_loss: What it lacks of users, roles and the authentication setting; None if nothing is known to be lost.
    """

    name: str = ""
    snapshot: str = ""
    time: float | None = None
    dropped_leases: tuple[GrantedLease, ...] = ()
    auth_loss: AuthLoss | None = None


@dataclass(frozen=True)
class Loss:
    """What a restore loses. The fields are observations, and the properties conclude from them.

    Args:
        compared: The previous copies, each with the revision that it has in common with the restored data.
        required_hosts: The hosts whose data is needed to know all acknowledged writes: none if a majority has served,
            otherwise all, since a member may not know yet that a write was committed.
        timeline: Number of the timeline that these hosts must have.
        serving_hosts: The members that had a leader.
        backups: The newest one of each history. If more members lack its data than may be behind, they may have
            been reset, and nothing shows what they had accepted after the backup.
        tolerated_failures: How many members may be behind a majority.
        has_later_writes: Whether members may have accepted writes after they were compared.
        has_open_files: Whether any member that runs still has its files, in which such writes outlast its stop.
        logged: What the logs that were read have beyond these copies, restored or not.
        to_store: The copies that the restore has yet to read and store, as ``HOST:PATH``; None once it has ended.
    """

    compared: tuple[DataCopy, ...] = ()
    unread: tuple[UnreadCopy, ...] = ()
    required_hosts: tuple[str, ...] = ()
    timeline: int = 0
    serving_hosts: frozenset[str] = frozenset()
    backups: tuple[ServedBackup, ...] = ()
    tolerated_failures: int = 0
    has_later_writes: bool = False
    has_open_files: bool = True
    logged: tuple[LoggedWrites, ...] = ()
    origin: RestoredOrigin = field(default_factory=RestoredOrigin)
    to_store: frozenset[str] | None = None

    def find(self, name: str) -> DataCopy | None:
        """Return the compared copy with this name; None if there is none."""
        return next((copy for copy in self.compared if copy.name == name), None)

    def renamed(self, new_names: Mapping[str, CopyId]) -> Loss:
        """Return it with other names for the copies whose directories are moved."""
        return replace(
            self,
            compared=tuple(replace(copy, name=new_names.get(copy.name, copy.name)) for copy in self.compared),
            unread=tuple(copy._replace(name=new_names.get(copy.name, copy.name)) for copy in self.unread),
            logged=tuple(replace(writes, name=new_names.get(writes.name, writes.name)) for writes in self.logged),
        )

    def updated_with(self, compared: Sequence[DataCopy], unread: Sequence[UnreadCopy] = ()) -> Loss:
        """Return it with what has been learned about these copies since."""
        replaced_names = {copy.name for copy in compared} | {copy.snapshot for copy in compared}
        read_names = replaced_names | {copy.name for copy in unread}
        return replace(
            self,
            compared=(*compared, *(copy for copy in self.compared if copy.name not in replaced_names)),
            unread=(*(copy for copy in self.unread if copy.name not in read_names), *unread),
        )

    def with_unreachable(self, directories: Iterable[CopyId]) -> Loss:
        """Return it after the hosts of these directories were lost."""
        return self.updated_with((), [UnreadCopy(directory, "unreachable") for directory in directories])

    def group_equal_members(self, directories: Iterable[CopyId]) -> list[list[CopyId]]:
        """Group the directories of members that were equal before the restore; each other one is alone.

        Such members have applied the same log since, so the one that got furthest has the data of the others.
        """
        groups = dict[str, list[CopyId]]()
        for directory in directories:
            copy = self.find(directory)
            is_in_step = copy is not None and copy.equal_group and not copy.snapshot  # or its files may not be its data
            groups.setdefault(f"like {copy.equal_group}" if copy and is_in_step else directory, []).append(directory)
        return list(groups.values())

    @property
    def open_names(self) -> set[str]:
        """Names of the copies that may have writes which the restored data lacks, and that can still be read."""
        names = {copy.name for copy in self.compared if copy.has_lost_writes or copy.has_uncompared_writes}
        return names | {copy.name for copy in self.unread if copy.reason == "not-read"}

    @property
    def is_planned(self) -> bool:
        """Whether the restore has not happened yet."""
        return self.to_store is not None

    @property
    def dropped_key_count(self) -> int:
        """Number of the keys that are dropped with their leases."""
        return sum(len(lease.keys) for lease in self.origin.dropped_leases)

    @cached_property
    def undone(self) -> tuple[PreviousHistory, ...]:
        """The writes that other copies have, and the restored data lacks."""
        return self._group_by_history(copy for copy in self.compared if copy.has_lost_writes)

    @cached_property
    def not_compared(self) -> tuple[PreviousHistory, ...]:
        """The copies of which the restored data is only assumed to have writes."""
        # A snapshot with lost writes stays in its store, and is named for those already.
        histories = self._group_by_history(copy for copy in self.compared if copy.host or not copy.has_lost_writes)
        return tuple(history for history in histories if any(copy.has_uncompared_writes for copy in history.copies))

    @cached_property
    def unknown(self) -> tuple[UnreadCopy, ...]:
        """The copies that were not read, and those that no longer exist."""
        missing_backups = self._find_missing_backups()
        unread_hosts = {copy.host for copy in self.unread if copy.reason != "log-not-read"}
        current_hosts = {copy.host for copy in self.compared if copy.timeline == self.timeline}
        empty_hosts = set(self.required_hosts) - self._compared_hosts
        outdated_hosts = (set(self.required_hosts) & self._compared_hosts) - current_hosts
        outdated_hosts.update(missing_backups)
        copies = [
            *self.unread,
            *(UnreadCopy(name, "no-data") for name in sorted(empty_hosts - unread_hosts)),
            *(UnreadCopy(name, "outdated") for name in sorted(outdated_hosts - unread_hosts)),
        ]
        return tuple(
            copy._replace(missing_backup=missing_backups.get(copy.host, "")) if copy.reason == "outdated" else copy
            for copy in copies
        )

    @property
    def kept_hosts(self) -> tuple[str, ...]:
        """The members of which the restored data was verified to have all writes."""
        doubtful_hosts = {host for history in (*self.undone, *self.not_compared) for host in history.hosts}
        doubtful_hosts.update(copy.host for copy in self.unknown if copy.reason != "log-not-read")
        return tuple(sorted(self._compared_hosts - doubtful_hosts))

    @property
    def distinct_logs(self) -> list[LoggedWrites]:
        """Members mostly have the same entries: the restored ones, and each log that has further ones."""
        distinct_writes, known_entries = list[LoggedWrites](), set[tuple[int, int]]()
        for writes in sorted(self.logged, key=lambda writes: (writes.obstacle is not None, -len(writes.entries))):
            if not writes.entries <= known_entries:
                distinct_writes.append(writes)
                known_entries |= writes.entries
        return distinct_writes

    @cached_property
    def previous_data(self) -> DataCopy | None:
        """The copy that undoes the restore; None if there is none, or if it is unknown which.

        That is the data that clients were served before; of several such, or without any, what was given up.
        """

        def has_source(history: PreviousHistory) -> bool:
            return any(copy.name == self.origin.name for copy in history.copies)

        def rank(history: PreviousHistory) -> tuple[bool, bool, bool, bool, int, int]:
            newest = history.newest
            is_current = newest.timeline == self.timeline
            was_serving = not self.serving_hosts.isdisjoint(history.hosts)
            is_other_data = not has_source(history)
            return is_current, was_serving, newest.has_lost_writes, is_other_data, len(history.copies), newest.revision

        member_copies = [copy for copy in self.compared if copy.host and copy.timeline >= self.timeline]
        history = max(self._group_by_history(member_copies), key=rank, default=None)
        if history is None or (has_source(history) and not history.newest.has_lost_writes):
            return None
        if self.required_hosts and self._may_have_had_more(history.newest):
            return None
        return history.newest

    @property
    def _compared_hosts(self) -> set[str]:
        return {copy.host for copy in self.compared if copy.host}

    def _group_by_history(self, copies: Iterable[DataCopy]) -> tuple[PreviousHistory, ...]:
        copies_by_history = dict[str, list[DataCopy]]()
        for copy in sorted(copies, key=lambda copy: (-copy.revision, copy.name)):
            copies_by_history.setdefault(copy.history, []).append(copy)
        histories = list[PreviousHistory]()
        for history_copies in copies_by_history.values():
            hosts = {copy.host for copy in history_copies if copy.host}
            histories.append(PreviousHistory(tuple(history_copies), bool(hosts) and hosts == self._compared_hosts))
        return tuple(histories)

    def _find_missing_backups(self) -> dict[str, str]:
        """Map each member that may have been reset to before a backup to the name of that backup."""
        read_hosts = self._compared_hosts - {copy.host for copy in self.unread if copy.reason == "not-read"}
        missing_backups = dict[str, str]()
        for backup in reversed(self.backups):
            lacking_hosts = read_hosts - backup.holders
            if len(lacking_hosts) > self.tolerated_failures:
                missing_backups |= dict.fromkeys(lacking_hosts, backup.name)
        return missing_backups

    def _may_have_had_more(self, previous_data: DataCopy) -> bool:
        """Whether a member may have had all of this copy and more: a compaction hides that one contains another."""
        if any(copy.reason == "not-read" for copy in self.unread):
            return True
        member_copies = [copy for copy in self.compared if copy.host and copy.timeline == previous_data.timeline]
        return any(copy.revision > previous_data.revision for copy in member_copies)
