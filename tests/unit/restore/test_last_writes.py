"""Which end of a log may be applied to the restored data."""

from pathlib import Path

import pytest

from tasks.data.copies.last_writes import LogPosition, TailObstacle, find_obstacle
from tasks.data.snapshots.replay.log_tail import LogTail
from tasks.data.snapshots.replay.member_log import LogEntry, MemberLog

POSITION = LogPosition(last_index=10, term=2)


def make_tail(applied_index: int, terms: str, where: str = "a") -> LogTail:
    """``terms`` has a digit for each entry from the index 9 on; a dash for one that is missing."""
    entries = {9 + offset: LogEntry(int(term), Path(), 0, None) for offset, term in enumerate(terms) if term != "-"}
    return LogTail(where, MemberLog(entries=entries, last_index=max(entries)), applied_index)


CASES = {
    "it continues the data": (make_tail(10, "2222"), [], None),
    "its member is behind, and has logged the last entry of the data": (make_tail(9, "2222"), [], None),
    "its member is behind, and has logged another entry there": (make_tail(9, "1111"), [], TailObstacle("other-data")),
    "it has a gap": (make_tail(10, "22-2"), [], TailObstacle("gap")),
    "its database is lost": (make_tail(0, "2222"), [], None),
    "its database is lost, and it starts later": (make_tail(0, "--22"), [], TailObstacle("no-database")),
    "its database is lost, and it has another entry there": (make_tail(0, "3333"), [], TailObstacle("no-database")),
    "another log has a part of it": (make_tail(10, "2222"), [make_tail(10, "222", "b")], None),
    "a later leader has replaced it": (
        make_tail(10, "2222"),
        [make_tail(10, "223", "b")],
        TailObstacle("other-entries", "b"),
    ),
    "an earlier leader had other entries": (make_tail(10, "2222"), [make_tail(9, "1111", "b")], None),
}


@pytest.mark.parametrize(("tail", "others", "obstacle"), CASES.values(), ids=CASES)
def test_a_log_is_applied_only_if_raft_could_commit_it(
    tail: LogTail, others: list[LogTail], obstacle: TailObstacle | None
) -> None:
    assert find_obstacle(tail, POSITION, [tail, *others]) == obstacle
