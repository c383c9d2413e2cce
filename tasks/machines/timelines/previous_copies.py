"""What was found out about the copies that a restore replaces. Pure.

These are observations; :mod:`tasks.operations.restore.loss` concludes from them what is lost.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from tasks.base.copy_id import CopyId
from tasks.machines.timelines.record import EMPTY_REVISION

#: Why a data directory gave only a part of its writes. ``no-database``: the log is not that of the database.
DataDirProblem = Literal["damaged", "no-database", "damaged-log", "no-log"]
UnreadReason = Literal[
    "unreachable", "no-data", "outdated", DataDirProblem, "not-read", "log-not-read", "store", "unusable"
]
#: Why the end of a member's log is not applied; :mod:`tasks.data.copies.last_writes` has the rules.
LogObstacle = Literal[
    "overtaken", "other-data", "later-data", "unread-copy", "other-entries", "gap", "no-database", "replay-failed"
]


@dataclass(frozen=True)
class ComparedCopy:
    """A previous copy that was compared with the restored data.

    Args:
        name: ``HOST:PATH``, or that of a snapshot.
        host: Name of the member that has used it; empty for a snapshot, and for a prepared directory.
        revision: Its newest one.
        common_revision: The restored data has all its writes up to this one; 0 if that is unknown.
        history: The same for copies of which one contains the others.
        snapshot: Name of a snapshot that was verified to have its data; empty if there is none.
        is_assumed: Whether the common revision follows only from revisions and times, since hashes can't be compared.
        is_outvoted: Whether it is the snapshot of a member's data from which a majority differed.
        is_running: Whether it is the data that a running member has reported.
        equal_group: The same for members that followed one leader, and had equal hashes; otherwise empty.
    """

    name: str
    host: str
    timeline: int
    revision: int
    common_revision: int
    history: str
    snapshot: str = ""
    is_assumed: bool = False
    is_outvoted: bool = False
    is_running: bool = False
    equal_group: str = ""

    @property
    def has_lost_writes(self) -> bool:
        """Whether the restored data lacks any of its writes, or may lack them."""
        return self.revision > max(self.common_revision, EMPTY_REVISION)

    @property
    def has_uncompared_writes(self) -> bool:
        """Whether the restored data is only assumed to have some of its writes."""
        return self.is_assumed and self.common_revision > EMPTY_REVISION


@dataclass(frozen=True)
class UnreadCopy:
    """A copy that could not be compared.

    Args:
        name: The name of a host or a store, or ``HOST:PATH``.
    """

    name: str
    reason: UnreadReason

    @property
    def host(self) -> str:
        """Name of its host, or of the store."""
        return CopyId(self.name).host


class LoggedChange(NamedTuple):
    """What a request in a log asks for.

    Args:
        key: The first one, if a range is deleted. The lease's id in hex, if one is revoked.
    """

    action: Literal["put", "delete", "delete-range", "revoke-lease"]
    key: bytes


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
class DataComparison:
    """How the restored data compares with the previous copies.

    Args:
        required_hosts: The hosts whose data is needed to know all acknowledged writes: none if a majority has served,
            otherwise all, since a member may not know yet that a write was committed.
        timeline: Number of the timeline that these hosts must have.
        serving_hosts: The members that had a leader.
        backups: The newest one of each history. If more members lack its data than may be behind, they may have
            been reset, and nothing shows what they had accepted after the backup.
        tolerated_failures: How many members may be behind a majority.
        has_later_writes: Whether members may have accepted writes after they were compared.
        logged: What the logs that were read have beyond these copies.
    """

    compared: tuple[ComparedCopy, ...] = ()
    unread: tuple[UnreadCopy, ...] = ()
    required_hosts: tuple[str, ...] = ()
    timeline: int = 0
    serving_hosts: frozenset[str] = frozenset()
    backups: tuple[ServedBackup, ...] = ()
    tolerated_failures: int = 0
    has_later_writes: bool = False
    logged: tuple[LoggedWrites, ...] = ()

    def find(self, name: str) -> ComparedCopy | None:
        """Return the compared copy with this name; None if there is none."""
        return next((copy for copy in self.compared if copy.name == name), None)

    def renamed(self, new_names: Mapping[str, str]) -> DataComparison:
        """Return the comparison with other names for the copies whose directories are moved."""
        return replace(
            self,
            compared=tuple(replace(copy, name=new_names.get(copy.name, copy.name)) for copy in self.compared),
            unread=tuple(replace(copy, name=new_names.get(copy.name, copy.name)) for copy in self.unread),
            logged=tuple(replace(writes, name=new_names.get(writes.name, writes.name)) for writes in self.logged),
        )

    def updated_with(self, compared: Sequence[ComparedCopy], unread: Sequence[UnreadCopy] = ()) -> DataComparison:
        """Return the comparison with what has been learned about these copies since."""
        replaced_names = {copy.name for copy in compared} | {copy.snapshot for copy in compared}
        read_names = replaced_names | {copy.name for copy in unread}
        return replace(
            self,
            compared=(*compared, *(copy for copy in self.compared if copy.name not in replaced_names)),
            unread=(*(copy for copy in self.unread if copy.name not in read_names), *unread),
        )

    @property
    def open_names(self) -> set[str]:
        """Names of the copies that may have writes which the restored data lacks, and that can still be read."""
        names = {copy.name for copy in self.compared if copy.has_lost_writes or copy.has_uncompared_writes}
        return names | {copy.name for copy in self.unread if copy.reason == "not-read"}
