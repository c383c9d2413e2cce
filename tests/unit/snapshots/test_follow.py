"""How a watcher cuts the changes of a scripted member into segments."""

from __future__ import annotations

import time
from typing import Any, cast

import pytest

from tasks.backup.change_watcher import ChangeWatcher, HistoryReplaced
from tasks.etcd.client import EtcdClient
from tasks.snapshots.catalog.segments import SegmentContents, merge_segments
from tests.support.snapshots.scripted_member import ScriptedMember


def watch(member: ScriptedMember, after: int, since: float, **extra: Any) -> ChangeWatcher:
    return ChangeWatcher(cast(EtcdClient, member), "1", after, since, **extra)


def test_a_stored_time_in_the_future_is_replaced_by_the_current_time() -> None:
    """Otherwise all changes until then would get times in the future, and restores would find older states."""
    begin = time.time()
    segment = watch(ScriptedMember(20), 10, begin + 7200).next_segment()
    assert segment
    assert begin <= segment.began <= segment.ended <= time.time()
    assert (segment.after, segment.until) == (10, 20)


@pytest.mark.parametrize(
    ("newest", "is_last", "reason"),
    [(905, None, "only at revision 905"), (1100, lambda _record: False, "revision 1000 differs from the stored one")],
)
def test_a_cluster_restored_without_etcd_flows_raises_history_replaced(newest: int, is_last: Any, reason: str) -> None:
    with pytest.raises(HistoryReplaced, match=reason):
        watch(ScriptedMember(newest), 1000, time.time(), is_last=is_last).next_segment()


def test_the_watch_continues_if_the_last_stored_change_was_compacted() -> None:
    """A deleted key is gone then, and nothing comes until there is a new change."""
    member = ScriptedMember(1000)
    watcher = watch(member, 1000, time.time(), is_last=lambda record: record == b"1000")
    member.sent = 1000
    empty_segment = watcher.next_segment()
    assert empty_segment
    assert (empty_segment.after, empty_segment.until, member.waited_for) == (1000, 1000, 0)
    member.newest = 1010
    segment = watcher.next_segment()
    assert segment
    assert (segment.after, segment.until) == (1000, 1010)


def test_changes_after_a_full_buffer_have_no_exact_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """It interrupts the watch, however fast each part is stored, until all changes are read (design rule 50)."""
    member, segments = ScriptedMember(100), list[SegmentContents]()
    watcher = watch(member, 100, time.time())
    for last_buffered, newest in ((110, 200), (250, 400), (400, 400)):
        member.newest = last_buffered
        part, marks = member.take(last_buffered, 0.0)
        (last,) = marks
        buffered = part, [(last[0] - 0.001, last_buffered - 10), last]
        member.newest = newest
        with monkeypatch.context() as patched:
            patched.setattr(member, "take", lambda *_, buffered=buffered: buffered)
            segments += filter(None, [watcher.next_segment()])
    first, second, third = segments
    assert (first.until, second.until, third.until) == (110, 250, 400)
    assert first.unwatched == []
    ((unwatched_since, unwatched_until),) = second.unwatched
    assert unwatched_since == first.ended
    assert unwatched_until > second.ended, "changes are still missing at its end"
    assert first.ended < second.complete_until < second.ended, "it has all that existed when the first one was taken"
    assert merge_segments([first, second]).complete_until == second.complete_until
    assert third.unwatched == [(second.complete_until, third.marks[-1][0])]
    assert third.complete_until == third.ended
    empty_segment = watcher.next_segment(quiet=-1.0)
    assert empty_segment
    assert empty_segment.unwatched == []
