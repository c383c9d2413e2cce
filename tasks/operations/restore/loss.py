"""What a restore loses, as one value; :mod:`tasks.operations.restore.loss_text` puts it into words. Pure.

The plan computes it from what is known before the restore. The report computes it again, once the previous data was
read and stored.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tasks.base.copy_id import CopyId
from tasks.data.snapshots.database.contents import DatabaseLease
from tasks.machines.timelines.previous_copies import (
    ComparedCopy,
    DataComparison,
    LoggedWrites,
    UnreadCopy,
    UnreadReason,
)
from tasks.operations.restore.auth import AuthLoss


@dataclass(frozen=True)
class PreviousHistory:
    """Previous copies of which the first contains the others.

    Args:
        is_on_all_members: Whether no member that was compared has other data.
    """

    copies: tuple[ComparedCopy, ...]
    is_on_all_members: bool

    @property
    def newest(self) -> ComparedCopy:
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


class UnknownCopy(NamedTuple):
    """A copy that may have had further writes.

    Args:
        name: The name of a host or a store, or ``HOST:PATH``.
        missing_backup: A backup whose writes it may lack, as after a reset; empty for none.
    """

    name: str
    reason: UnreadReason
    missing_backup: str = ""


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
    dropped_leases: tuple[DatabaseLease, ...] = ()
    auth_loss: AuthLoss | None = None


@dataclass(frozen=True)
class Loss:
    """What a restore loses.

    Args:
        undone: The writes that other copies have, and the restored data lacks.
        not_compared: The copies of which the restored data is only assumed to have writes.
        kept_hosts: The members of which the restored data was verified to have all writes.
        has_later_writes: Whether the members may have accepted writes after they were compared.
        has_open_files: Whether any member that runs still has its files, in which such writes outlast its stop.
        logged: The writes at the ends of the members' logs, restored or not.
        previous_data: The copy that undoes the restore; None if there is none, or if it is unknown which.
        to_store: The copies that the restore has yet to read and store, as ``HOST:PATH``; None once it has ended.
    """

    origin: RestoredOrigin
    undone: tuple[PreviousHistory, ...]
    not_compared: tuple[PreviousHistory, ...]
    unknown: tuple[UnknownCopy, ...]
    kept_hosts: tuple[str, ...]
    has_later_writes: bool
    has_open_files: bool
    logged: tuple[LoggedWrites, ...]
    previous_data: ComparedCopy | None
    to_store: frozenset[str] | None

    @property
    def is_planned(self) -> bool:
        """Whether the restore has not happened yet."""
        return self.to_store is not None

    @property
    def dropped_key_count(self) -> int:
        """Number of the keys that are dropped with their leases."""
        return sum(len(lease.keys) for lease in self.origin.dropped_leases)


def compute_loss(
    origin: RestoredOrigin,
    comparison: DataComparison,
    to_store: Collection[str] | None = None,
    *,
    has_open_files: bool = True,
) -> Loss:
    """Conclude what a restore loses; see :class:`Loss` for the arguments."""
    undone = _group_by_history([copy for copy in comparison.compared if copy.has_lost_writes], comparison)
    # A snapshot with lost writes stays in its store, and is named for those already.
    other_copies = [copy for copy in comparison.compared if copy.host or not copy.has_lost_writes]
    not_compared = [
        history
        for history in _group_by_history(other_copies, comparison)
        if any(copy.has_uncompared_writes for copy in history.copies)
    ]
    unknown = _list_unknown_copies(comparison)
    doubtful_hosts = {host for history in (*undone, *not_compared) for host in history.hosts}
    doubtful_hosts.update(CopyId(copy.name).host for copy in unknown if copy.reason != "log-not-read")
    return Loss(
        origin=origin,
        undone=tuple(undone),
        not_compared=tuple(not_compared),
        unknown=tuple(unknown),
        kept_hosts=tuple(sorted(_list_compared_hosts(comparison) - doubtful_hosts)),
        has_later_writes=comparison.has_later_writes,
        has_open_files=has_open_files,
        logged=tuple(_drop_repeated_writes(comparison.logged)),
        previous_data=_select_previous_data(origin, comparison),
        to_store=None if to_store is None else frozenset(to_store),
    )


def _list_compared_hosts(comparison: DataComparison) -> set[str]:
    return {copy.host for copy in comparison.compared if copy.host}


def _group_by_history(copies: Iterable[ComparedCopy], comparison: DataComparison) -> list[PreviousHistory]:
    copies_by_history = dict[str, list[ComparedCopy]]()
    for copy in sorted(copies, key=lambda copy: (-copy.revision, copy.name)):
        copies_by_history.setdefault(copy.history, []).append(copy)
    all_hosts, histories = _list_compared_hosts(comparison), list[PreviousHistory]()
    for history_copies in copies_by_history.values():
        hosts = {copy.host for copy in history_copies if copy.host}
        histories.append(PreviousHistory(tuple(history_copies), is_on_all_members=bool(hosts) and hosts == all_hosts))
    return histories


def _list_unknown_copies(comparison: DataComparison) -> list[UnknownCopy]:
    """Return the copies that were not read, and those that no longer exist."""
    missing_backups = _find_missing_backups(comparison)
    unread_hosts = {copy.host for copy in comparison.unread if copy.reason != "log-not-read"}
    hosts_with_data = _list_compared_hosts(comparison)
    current_hosts = {copy.host for copy in comparison.compared if copy.timeline == comparison.timeline}
    empty_hosts = set(comparison.required_hosts) - hosts_with_data
    outdated_hosts = (set(comparison.required_hosts) & hosts_with_data) - current_hosts
    outdated_hosts.update(missing_backups)
    copies = [
        *comparison.unread,
        *(UnreadCopy(name, "no-data") for name in sorted(empty_hosts - unread_hosts)),
        *(UnreadCopy(name, "outdated") for name in sorted(outdated_hosts - unread_hosts)),
    ]
    return [
        UnknownCopy(copy.name, copy.reason, missing_backups.get(copy.host, "") if copy.reason == "outdated" else "")
        for copy in copies
    ]


def _find_missing_backups(comparison: DataComparison) -> dict[str, str]:
    """Map each member that may have been reset to before a backup to the name of that backup."""
    not_read_hosts = {copy.host for copy in comparison.unread if copy.reason == "not-read"}
    read_hosts = _list_compared_hosts(comparison) - not_read_hosts
    missing_backups = dict[str, str]()
    for backup in reversed(comparison.backups):
        lacking_hosts = read_hosts - backup.holders
        if len(lacking_hosts) > comparison.tolerated_failures:
            missing_backups |= dict.fromkeys(lacking_hosts, backup.name)
    return missing_backups


def _drop_repeated_writes(logged: Sequence[LoggedWrites]) -> list[LoggedWrites]:
    """Members mostly have the same entries: keep the restored ones, and each log that has further ones."""
    distinct_writes, known_entries = list[LoggedWrites](), set[tuple[int, int]]()
    for writes in sorted(logged, key=lambda writes: (writes.obstacle is not None, -len(writes.entries))):
        if not writes.entries <= known_entries:
            distinct_writes.append(writes)
            known_entries |= writes.entries
    return distinct_writes


def _select_previous_data(origin: RestoredOrigin, comparison: DataComparison) -> ComparedCopy | None:
    """The data that clients were served before; of several such, or without any, what the restore has given up."""
    member_copies = [copy for copy in comparison.compared if copy.host and copy.timeline >= comparison.timeline]

    def has_source(history: PreviousHistory) -> bool:
        return any(copy.name == origin.name for copy in history.copies)

    def rank(history: PreviousHistory) -> tuple[bool, bool, bool, bool, int, int]:
        newest = history.newest
        is_current = newest.timeline == comparison.timeline
        was_serving = not comparison.serving_hosts.isdisjoint(history.hosts)
        is_other_data = not has_source(history)
        return is_current, was_serving, newest.has_lost_writes, is_other_data, len(history.copies), newest.revision

    history = max(_group_by_history(member_copies, comparison), key=rank, default=None)
    if history is None or (has_source(history) and not history.newest.has_lost_writes):
        return None
    if comparison.required_hosts and _may_have_had_more(history.newest, comparison):
        return None
    return history.newest


def _may_have_had_more(previous_data: ComparedCopy, comparison: DataComparison) -> bool:
    """Whether a member may have had all of this copy and more: a compaction hides that one copy contains another."""
    if any(copy.reason == "not-read" for copy in comparison.unread):
        return True
    member_copies = [copy for copy in comparison.compared if copy.host and copy.timeline == previous_data.timeline]
    return any(copy.revision > previous_data.revision for copy in member_copies)
