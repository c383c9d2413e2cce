"""What a restore loses: the comparison of the restored data with all previous copies, and its statements. Pure.

There are four statements: nothing was lost; these revisions were, and are in this snapshot; this copy is not newer,
but has no hash to compare, and is in this snapshot; this copy could not be read, so it is unknown. The plan has the
comparison from before the restore. The phases that store the previous data update it, and the report has the result.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from tasks.timelines.record import EMPTY_REVISION, MIN_REVISION_BUMP

UnreadReason = Literal["unreachable", "no-data", "outdated", "damaged", "no-log", "not-read", "store"]
_EXPLANATIONS: dict[UnreadReason, str] = {
    "unreachable": "no response; any data stays on the host",
    "no-data": "the data is gone",
    "outdated": "the data was replaced with other or older data",
    "damaged": "the data is damaged",
    "no-log": "the write-ahead log, which has the last writes, is missing, damaged or incomplete",
    "not-read": "the data was not read",
    "store": "the store can't be read",
}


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
        name: Of a host or a store, or ``HOST:PATH``.
    """

    name: str
    reason: UnreadReason

    @property
    def host(self) -> str:
        """Name of its host, or of the store."""
        return self.name.partition(":")[0]


@dataclass(frozen=True)
class LostWrites:
    """The writes of one history that the restored data lacks.

    Args:
        copies: The copies that have them, the newest first.
    """

    copies: tuple[ComparedCopy, ...]

    @property
    def newest(self) -> ComparedCopy:
        """The copy that has all of them."""
        return self.copies[0]

    @property
    def first_revision(self) -> int | None:
        """The first revision that is lost; None if that is unknown."""
        common_revision = min(copy.common_revision for copy in self.copies)
        return common_revision + 1 if common_revision else None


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
        backups: The newest one of each history. If more members lack its data than may be behind, they may have
            been reset, and nothing shows what they had accepted after the backup.
        tolerated_failures: How many members may be behind a majority.
        has_later_writes: Whether members may have accepted writes after they were compared.
    """

    compared: tuple[ComparedCopy, ...] = ()
    unread: tuple[UnreadCopy, ...] = ()
    required_hosts: tuple[str, ...] = ()
    timeline: int = 0
    backups: tuple[ServedBackup, ...] = ()
    tolerated_failures: int = 0
    has_later_writes: bool = False

    def find(self, name: str) -> ComparedCopy | None:
        """Return the compared copy with this name; None if there is none."""
        return next((copy for copy in self.compared if copy.name == name), None)

    def renamed(self, new_names: Mapping[str, str]) -> DataComparison:
        """Return the comparison with other names for the copies whose directories are moved."""
        return replace(
            self,
            compared=tuple(replace(copy, name=new_names.get(copy.name, copy.name)) for copy in self.compared),
            unread=tuple(replace(copy, name=new_names.get(copy.name, copy.name)) for copy in self.unread),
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
    def lost(self) -> list[LostWrites]:
        """The writes that the restored data lacks, by history."""
        histories = _group_by_history(copy for copy in self.compared if copy.has_lost_writes)
        return [LostWrites(copies) for copies in histories]

    @property
    def not_compared(self) -> list[tuple[ComparedCopy, ...]]:
        """The copies of which the restored data is only assumed to have writes, by history; in each, the newest first.

        A snapshot with lost writes is left out: it stays in its store, and is named for those already.
        """
        histories = _group_by_history(copy for copy in self.compared if copy.host or not copy.has_lost_writes)
        return [copies for copies in histories if any(copy.has_uncompared_writes for copy in copies)]

    @property
    def open_names(self) -> set[str]:
        """Names of the copies that may have writes which the restored data lacks, and that can still be read."""
        names = {copy.name for copy in self.compared if copy.has_lost_writes or copy.has_uncompared_writes}
        return names | self._not_read_names

    @property
    def _not_read_names(self) -> set[str]:
        return {copy.name for copy in self.unread if copy.reason == "not-read"}

    @property
    def missing_backups(self) -> dict[str, str]:
        """For each member that may have been reset to before a backup, the name of that backup."""
        not_read_hosts = {copy.host for copy in self.unread if copy.reason == "not-read"}
        read_hosts = {copy.host for copy in self.compared if copy.host} - not_read_hosts
        missing_backups = dict[str, str]()
        for backup in reversed(self.backups):
            lacking_hosts = read_hosts - backup.holders
            if len(lacking_hosts) > self.tolerated_failures:
                missing_backups |= dict.fromkeys(lacking_hosts, backup.name)
        return missing_backups

    @property
    def unknown(self) -> list[UnreadCopy]:
        """The copies that may have had further writes: those that were not read, and those that no longer exist."""
        unread_hosts = {copy.host for copy in self.unread}
        hosts_with_data = {copy.host for copy in self.compared if copy.host}
        current_hosts = {copy.host for copy in self.compared if copy.timeline == self.timeline}
        outdated_hosts = (hosts_with_data & set(self.required_hosts)) - current_hosts
        outdated_hosts.update(self.missing_backups)
        empty_hosts = set(self.required_hosts) - hosts_with_data
        return [
            *self.unread,
            *(UnreadCopy(name, "no-data") for name in sorted(empty_hosts - unread_hosts)),
            *(UnreadCopy(name, "outdated") for name in sorted(outdated_hosts - unread_hosts)),
        ]

    @property
    def is_last_write_uncertain(self) -> bool:
        """Whether members that have crashed together may have acknowledged a write that none of their copies shows.

        etcd does not flush its log for a new commit index alone (wal.Save), and a copy starts without later entries.
        """
        has_member_data = any(copy.host for copy in self.compared) or bool(self._not_read_names)
        return bool(self.required_hosts) and has_member_data

    @property
    def previous_data(self) -> ComparedCopy | None:
        """The newest copy of the data that most members had on the current timeline; None if none was compared.

        Of sides with equally many members, it is one that the restore has given up. Histories without lost writes are
        one side, since they are all part of the restored data.
        """
        lost_histories = {writes.newest.history for writes in self.lost}
        member_copies = [copy for copy in self.compared if copy.host and copy.timeline >= self.timeline]
        sides = _group_by_history(copy for copy in member_copies if copy.history in lost_histories)
        if kept_copies := [copy for copy in member_copies if copy.history not in lost_histories]:
            sides.append(_sort_newest_first(kept_copies))

        def rank(copies: Sequence[ComparedCopy]) -> tuple[bool, int, bool, int]:
            newest = copies[0]
            return newest.timeline == self.timeline, len(copies), newest.has_lost_writes, newest.revision

        largest = max(sides, key=rank, default=None)
        return largest[0] if largest else None

    @property
    def may_have_newer_previous_data(self) -> bool:
        """Whether a member may have had all of :attr:`previous_data` and more.

        Two histories do not prove different writes: a compaction also hides that one copy contains another.
        """
        previous_data = self.previous_data
        if previous_data is None:
            return False
        member_copies = [copy for copy in self.compared if copy.host and copy.timeline == previous_data.timeline]
        return any(copy.revision > previous_data.revision for copy in member_copies)


def _sort_newest_first(copies: Iterable[ComparedCopy]) -> tuple[ComparedCopy, ...]:
    return tuple(sorted(copies, key=lambda copy: (-copy.revision, copy.name)))


def _group_by_history(copies: Iterable[ComparedCopy]) -> list[tuple[ComparedCopy, ...]]:
    """In each group, the newest copy comes first."""
    groups = dict[str, list[ComparedCopy]]()
    for copy in _sort_newest_first(copies):
        groups.setdefault(copy.history, []).append(copy)
    return [tuple(group) for group in groups.values()]


def describe_loss(comparison: DataComparison, *, is_plan: bool, to_store: Collection[str] = ()) -> list[str]:
    """Return the statements about what a restore loses, one sentence each.

    Args:
        is_plan: Whether the restore has not happened yet.
        to_store: For a plan: the directories that the restore will read and store, as ``HOST:PATH``.
    """
    lost_histories = {writes.newest.history for writes in comparison.lost}
    uncompared_histories = {copies[0].history: copies for copies in comparison.not_compared}
    statements = [
        _describe_lost_writes(writes, is_plan, to_store, is_start_assumed=writes.newest.history in uncompared_histories)
        for writes in comparison.lost
    ]
    if not statements:
        statements += _describe_kept_writes(comparison, is_plan)
    statements += [
        _describe_uncompared_copies(copies, to_store)
        for history, copies in uncompared_histories.items()
        if history not in lost_histories
    ]
    if comparison.has_later_writes:
        statements.append(_describe_later_writes(is_plan, any(copy.name in to_store for copy in comparison.compared)))
    statements += _describe_unknown(comparison, to_store)
    if comparison.is_last_write_uncertain:
        statements.append("if the members have crashed together, their very last write may be in no copy")
    return statements


def describe_revisions(first: int, last: int) -> str:
    """Return ``revision 7``, or ``revisions 7 to 9``."""
    return f"revision {last}" if first == last else f"revisions {first} to {last}"


def describe_owners(copies: Sequence[ComparedCopy]) -> str:
    """Name the members that have these copies, or else the first copy."""
    hosts = ", ".join(sorted({copy.host for copy in copies if copy.host}))
    if copies[0].is_outvoted:
        return "a member that was outvoted"
    return hosts or ("an earlier state" if copies[0].snapshot else copies[0].name)


def _describe_place(copy: ComparedCopy, to_store: Collection[str], *, is_single: bool) -> str:
    """Say where the data of a copy is, in a sentence that starts with "it" or "they"."""
    pronoun, verb = ("it", "is") if is_single else ("they", "are")
    if copy.snapshot:
        return f"{pronoun} {verb} in snapshot {copy.snapshot}"
    if copy.name in to_store:
        return f"{pronoun} will be stored as a snapshot"
    return f"{pronoun} {verb} not stored as a snapshot, but still in {copy.name}"


def _describe_lost_writes(
    writes: LostWrites, is_plan: bool, to_store: Collection[str], *, is_start_assumed: bool
) -> str:
    newest, first_revision, owners = writes.newest, writes.first_revision, describe_owners(writes.copies)
    if first_revision is None:
        subject = f"the writes of {owners} that the restored data lacks, up to revision {newest.revision},"
    else:
        subject = f"{describe_revisions(first_revision, newest.revision)} of {owners}"
        if newest.revision - first_revision >= MIN_REVISION_BUMP:
            subject += ", except those that an earlier restore has replaced or skipped,"
    is_single = first_revision == newest.revision
    past = "was" if is_single else "were"
    statement = f"{subject} {'will be' if is_plan else past} lost"
    if is_start_assumed and first_revision:
        statement += " (earlier ones could not be compared)"
    return f"{statement}; {_describe_place(newest, to_store, is_single=is_single)}"


def _describe_uncompared_copies(copies: Sequence[ComparedCopy], to_store: Collection[str]) -> str:
    statement = f"the data of {describe_owners(copies)} is not newer than the restored data"
    statement += ", but could not be compared with it by hash"
    if not copies[0].host:  # a snapshot, which stays as it is; it was not opened
        return statement
    return f"{statement}; {_describe_place(copies[0], to_store, is_single=True)}"


def _describe_kept_writes(comparison: DataComparison, is_plan: bool) -> Iterator[str]:
    uncompared_hosts = {copy.host for copies in comparison.not_compared for copy in copies}
    names = {copy.host for copy in comparison.compared if copy.host} - uncompared_hosts
    if not names:
        return
    hosts = ", ".join(sorted(names))
    statement = f"the restored data has all writes of {hosts}"
    if any(copy.host in names for copy in comparison.unknown):
        yield f"the restored data has all writes that were found on {hosts}"
    elif comparison.has_later_writes:
        yield f"{statement} so far" if is_plan else f"{statement} up to the start of the restore"
    elif comparison.unknown or comparison.not_compared:
        yield statement
    else:
        yield f"nothing {'will be' if is_plan else 'was'} lost: {statement}"


def _describe_later_writes(is_plan: bool, will_be_stored: bool) -> str:
    if not is_plan:
        return "UNKNOWN whether clients wrote more until the members were stopped: that would be only on the hosts"
    place = "it will be stored as a snapshot" if will_be_stored else "it stays only on the hosts"
    return f"what clients write from now until the members are stopped will be lost; {place}"


def _describe_unknown(comparison: DataComparison, to_store: Collection[str]) -> Iterator[str]:
    for explanation, names in explain_unknown_copies(comparison, to_store).items():
        yield f"UNKNOWN whether {', '.join(names)} had writes that the restored data lacks: {explanation}"


def explain_unknown_copies(comparison: DataComparison, to_store: Collection[str]) -> dict[str, list[str]]:
    """Return the names of the copies that may have had further writes, by the reason why that is unknown.

    Args:
        to_store: See :func:`describe_loss`.
    """
    names_by_explanation = dict[str, list[str]]()
    for copy in sorted(comparison.unknown, key=lambda copy: list(_EXPLANATIONS).index(copy.reason)):
        explanation = _EXPLANATIONS[copy.reason]
        if copy.reason == "not-read" and copy.name in to_store:
            explanation += "; it will be read and stored after the restore"
        if copy.reason == "outdated" and (backup_name := comparison.missing_backups.get(copy.host)):
            # Not certain: members that crash may not know yet that the backup's last write was committed, and data
            # that was restored by hand may have no hash to compare.
            explanation = "the data may lack writes of a backup, as after a reset"
            explanation += f"; nothing shows what was written after snapshot {backup_name}"
        names_by_explanation.setdefault(explanation, []).append(copy.name)
    return names_by_explanation
