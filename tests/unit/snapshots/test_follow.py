"""How a watcher cuts the changes of a scripted member into segments."""

import time
from typing import Any, cast

import pytest

from tasks.data.snapshots import ChangeWatcher
from tasks.data.snapshots.capture.change_watcher import ClockJumped
from tasks.data.snapshots.segments.files import merge_segments
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.members import AuthStatus
from tasks.machines.etcd.watch import HistoryReplaced
from tests.support.snapshots.scripted_member import ScriptedMember


def watch(member: ScriptedMember, after: int, since: float, **extra: Any) -> ChangeWatcher:
    return ChangeWatcher(cast(EtcdClient, member), "1", after, since, **extra)


def test_a_stored_time_in_the_future_is_replaced_by_the_current_time() -> None:
    """Otherwise all changes until then would get times in the future, and restores would find older states."""
    begin = time.time()
    with watch(ScriptedMember(20), 10, begin + 7200) as watcher:
        segment = watcher.next_segment()
    assert segment
    assert begin <= segment.began <= segment.ended <= time.time()
    assert (segment.after, segment.until) == (10, 20)
    assert segment.unwatched, "it is unknown when they were written"


@pytest.mark.parametrize(
    ("newest", "is_last", "reason"),
    [(905, None, "only at revision 905"), (1100, lambda _record: False, "revision 1000 differs from the stored one")],
)
def test_a_cluster_restored_without_etcd_flows_raises_history_replaced(newest: int, is_last: Any, reason: str) -> None:
    with (
        pytest.raises(HistoryReplaced, match=reason),
        watch(ScriptedMember(newest), 1000, time.time(), is_last=is_last) as watcher,
    ):
        watcher.next_segment()


def test_the_watch_continues_if_the_last_stored_change_was_compacted() -> None:
    """A deleted key is gone then, and nothing comes until there is a new change."""
    member = ScriptedMember(1000)
    with watch(member, 1000, time.time(), is_last=lambda record: record == b"1000") as watcher:
        member.sent = 1000
        empty_segment = watcher.next_segment()
        assert empty_segment
        assert (empty_segment.after, empty_segment.until, member.waited_for) == (1000, 1000, 0)
        member.newest = 1010
        segment = watcher.next_segment()
    assert segment
    assert (segment.after, segment.until) == (1000, 1010)


def test_a_jump_of_the_clock_stores_no_change_with_a_wrong_time() -> None:
    """After a suspend, the stream's clock is behind: a restore would include changes from after its time."""
    member = ScriptedMember(10)
    with watch(member, 10, time.time()) as watcher:
        member.newest, member.clock_jump = 20, 25.0
        with pytest.raises(ClockJumped, match="by 25 s"):
            watcher.next_segment()


def test_a_part_of_a_catch_up_says_since_when_changes_are_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    """However fast each part is stored (design.md#complete-changes)."""
    member, outage = ScriptedMember(200), time.time() - 600
    with watch(member, 100, outage) as watcher:
        first_part = member.take(200, 0.0)[0][:50], [(time.time(), 150)]
        with monkeypatch.context() as patched:
            patched.setattr(member, "take", lambda *_: first_part)
            first = watcher.next_segment()
        member.sent = 150
        second, third = watcher.next_segment(), watcher.next_segment(quiet=-1.0)
    assert first
    assert second
    assert third
    assert (first.until, first.complete_until, first.unwatched) == (150, outage, [(outage, first.ended + 1)])
    assert (second.until, second.complete_until) == (200, second.ended)
    assert second.unwatched == [(outage, second.marks[-1][0])]
    assert merge_segments([first, second]).complete_until == second.ended
    assert third.unwatched == []


def test_a_change_of_users_is_stored_although_no_key_has_changed() -> None:
    member = ScriptedMember(10)
    with watch(member, 10, time.time()) as watcher:
        watcher.next_segment()
        assert watcher.next_segment(quiet=60.0) is None
        member.auth = AuthStatus(is_enabled=True, revision=4)
        segment = watcher.next_segment(quiet=60.0)
    assert segment
    assert segment.auth == member.auth
