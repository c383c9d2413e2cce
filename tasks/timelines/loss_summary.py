"""What a restore loses, in writes and times. :mod:`tasks.timelines.loss` says the same in revisions. Pure.

Each line has a label: ``undone`` for writes that another copy still has, ``lost`` for those that none has, and
``unknown`` for what could not be read or compared.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from tasks.timelines.loss import ComparedCopy, DataComparison, LostWrites, describe_owners, explain_unknown_copies
from tasks.timelines.record import MIN_REVISION_BUMP

#: A label and its text.
LossLine = tuple[str, str]


def summarize_loss(
    comparison: DataComparison, data_time: str, *, is_plan: bool, to_store: Collection[str] = ()
) -> list[LossLine]:
    """Return the lines about what a restore loses; in the usual cases, only one.

    Args:
        data_time: Of the restored data, as it is shown; empty if it is unknown.
        is_plan: Whether the restore has not happened yet.
        to_store: For a plan: the directories that the restore will read and store, as ``HOST:PATH``.
    """
    if data_time and _is_all_data_gone(comparison):
        return [("lost", f"whatever was written after {data_time}; the members' data is gone")]
    lines = [("undone", text) for text in _describe_undone_writes(comparison, is_plan, to_store)]
    if not comparison.lost and not (is_plan and comparison.has_later_writes):
        lines += [("lost", text) for text in _describe_kept_writes(comparison)]
    return lines + [("unknown", text) for text in _describe_doubts(comparison, is_plan, to_store)]


def _is_all_data_gone(comparison: DataComparison) -> bool:
    """Whether every host is empty, and no snapshot may have other writes."""
    has_other_copies = any(copy.host for copy in comparison.compared) or comparison.lost or comparison.not_compared
    return {copy.reason for copy in comparison.unknown} == {"no-data"} and not has_other_copies


def _describe_undone_writes(comparison: DataComparison, is_plan: bool, to_store: Collection[str]) -> Iterator[str]:
    lost = comparison.lost
    has_later_writes = is_plan and comparison.has_later_writes
    is_one_history = len(lost) == 1 and _is_on_all_members(lost[0], comparison)
    if has_later_writes and is_one_history and _will_be_stored(lost[0].newest, to_store):
        yield f"{_describe_writes(lost[0], comparison)}, and any that follow; kept in a safety snapshot"
        return
    for writes in lost:
        yield f"{_describe_writes(writes, comparison)}; {_describe_place(writes.newest, to_store)}"
    if has_later_writes:
        is_stored = any(copy.name in to_store for copy in comparison.compared)
        place = "kept in a safety snapshot" if is_stored else "kept only on the hosts"
        yield f"whatever clients write until the members are stopped; {place}"


def _is_on_all_members(writes: LostWrites, comparison: DataComparison) -> bool:
    member_names = {copy.host for copy in comparison.compared if copy.host}
    return bool(member_names) and {copy.host for copy in writes.copies if copy.host} == member_names


def _will_be_stored(copy: ComparedCopy, to_store: Collection[str]) -> bool:
    return not copy.snapshot and copy.name in to_store


def _describe_writes(writes: LostWrites, comparison: DataComparison) -> str:
    """Each write, which may be a transaction with many keys, has its own revision; a restore skips many."""
    first_revision, last_revision = writes.first_revision, writes.newest.revision
    if first_revision is None or last_revision - first_revision >= MIN_REVISION_BUMP:
        text = "an unknown number of writes"
    elif first_revision == last_revision:
        text = "1 write"
    else:
        text = f"{last_revision - first_revision + 1} writes"
    if not _is_on_all_members(writes, comparison):
        text += f" of {describe_owners(writes.copies)}"
    if first_revision and any(copies[0].history == writes.newest.history for copies in comparison.not_compared):
        text += " (earlier ones could not be compared)"
    return text


def _describe_place(copy: ComparedCopy, to_store: Collection[str]) -> str:
    if copy.snapshot:
        return f"kept in snapshot {copy.snapshot}"
    return "kept in a safety snapshot" if copy.name in to_store else f"kept only in {copy.name}"


def _describe_kept_writes(comparison: DataComparison) -> Iterator[str]:
    uncompared_names = {copy.host for copies in comparison.not_compared for copy in copies}
    names = {copy.host for copy in comparison.compared if copy.host} - uncompared_names
    if not names:
        return
    if comparison.unknown or comparison.not_compared or comparison.has_later_writes:
        yield f"none of the writes that were found on {', '.join(sorted(names))}"
    else:
        yield "nothing"


def _describe_uncompared_copies(copies: Sequence[ComparedCopy], to_store: Collection[str]) -> str:
    text = f"whether {describe_owners(copies)} had other writes: that data is not newer, but could not be compared"
    if not copies[0].host:  # a snapshot, which stays as it is; it was not opened
        return text
    return f"{text}; {_describe_place(copies[0], to_store)}"


def _describe_doubts(comparison: DataComparison, is_plan: bool, to_store: Collection[str]) -> Iterator[str]:
    lost_histories = {writes.newest.history for writes in comparison.lost}
    for copies in comparison.not_compared:
        if copies[0].history not in lost_histories:
            yield _describe_uncompared_copies(copies, to_store)
    if comparison.has_later_writes and not is_plan:
        yield "whether clients wrote more until the members were stopped: that would be only on the hosts"
    for explanation, names in explain_unknown_copies(comparison, to_store).items():
        yield f"whether {', '.join(names)} had further writes: {explanation}"
    if comparison.is_last_write_uncertain:
        yield "whether any copy has the very last write, if the members have crashed together"
