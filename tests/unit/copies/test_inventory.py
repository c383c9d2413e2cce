"""Which copies of the data count: examples, and random histories in which the writes of each snapshot are known."""

from collections.abc import Iterable
from dataclasses import replace
from datetime import timedelta
from typing import Any, get_args

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tasks.base.copy_id import CopyId
from tasks.data.copies import DataCopy
from tasks.data.copies.data_copy import CopyKind, Difference
from tasks.data.copies.inventory import Decision, build_inventory, explain_candidate, list_restore_decisions
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.snapshots.catalog.status import derive_status
from tasks.machines.etcd.members import HashKV
from tests.support.members.member_facts import CURRENT_TIMELINE
from tests.support.timelines.histories import CREATION, TimelineHistory

pytestmark = pytest.mark.slow

NOW = 100.0


def stored_copy(name: str, revision: int, time: float, **changes: Any) -> DataCopy:
    copy = DataCopy(CopyId(name), "backup", "c1", 1, revision, time, cluster_revision=revision, supersedable_since=time)
    return replace(copy, **changes)


def copy_on_host(name: str, revision: int, time: float, **changes: Any) -> DataCopy:
    return replace(DataCopy(CopyId(name), "directory", "c1", 1, revision, time), **changes)


RESTORED: dict[str, Any] = {"cluster_id": "c2", "timeline": 2}
OUTVOTED: dict[str, Any] = {"kind": "snapshot", "cluster_revision": None, "difference": Difference("outvoted")}
LEFT: dict[str, Any] = {"is_left_behind": True, "supersedable_since": 2}
RESTORE = Decision(10, "c2")
EXAMPLES: dict[str, tuple[list[DataCopy], list[Decision], str]] = {
    "a safety snapshot is newer than the backup": (
        [stored_copy("a", 27, 1), stored_copy("b", 80, 2, kind="snapshot")],
        [],
        "b",
    ),
    "a member without a quorum is behind": ([stored_copy("a", 80, 1), copy_on_host("b", 27, 2)], [], "a"),
    "a member without a quorum is ahead": ([stored_copy("a", 27, 1), copy_on_host("b", 80, 2)], [], "b"),
    "with equal data, the backup is used": ([stored_copy("a", 27, 1), copy_on_host("b", 27, 2)], [], "a"),
    "a member may have users that replayed changes lack": (
        [stored_copy("a@27", 27, 3, cluster_revision=None, raft_index=9), copy_on_host("b", 27, 2)],
        [],
        "b",
    ),
    "a member has got a user since the backup": (
        [stored_copy("a", 27, 1, raft_index=30), copy_on_host("b", 27, 2, kind="member", raft_index=31)],
        [],
        "b",
    ),
    "the backup has a user that a member has missed": (
        [stored_copy("a", 27, 1, raft_index=31), copy_on_host("b", 27, 2, kind="member", raft_index=30)],
        [],
        "a",
    ),
    "a restore by hand has started a new log": (
        [stored_copy("a", 27, 1, raft_index=900), stored_copy("b", 27, 2, raft_index=12)],
        [],
        "b",
    ),
    "with equal data, a running member is used": (
        [copy_on_host("a", 27, 1, kind="member"), copy_on_host("b", 27, 2)],
        [],
        "a",
    ),
    "with equal data, an intact directory is used": (
        [copy_on_host("a", 27, 1), copy_on_host("b", 27, 2, lacks_log=True)],
        [],
        "a",
    ),
    "a database has no cluster id": ([stored_copy("a", 27, 1), copy_on_host("b", 80, 2, cluster_id="")], [], "b"),
    "the cluster was emptied": ([stored_copy("a", 80, 1), stored_copy("b", 1, 2)], [], "a"),
    "and has writes of its own": ([stored_copy("a", 80, 1), stored_copy("b", 2, 2)], [], "b a"),
    "and has a higher revision by now": (
        [stored_copy("a", 80, 1), stored_copy("b", 1, 2), stored_copy("c", 90, 3)],
        [],
        "c a",
    ),
    "another cluster has a higher revision": (
        [stored_copy("a", 27, 1), stored_copy("b", 80, 2, cluster_id="c3")],
        [],
        "b a",
    ),
    "and was seen to have the data of the first": (
        [stored_copy("a", 27, 1, continued_by=frozenset({"c3"})), stored_copy("b", 80, 2, cluster_id="c3")],
        [],
        "b",
    ),
    "but no copy of it is left": ([stored_copy("a", 27, 1, continued_by=frozenset({"c3"}))], [], "a"),
    "the hashes of one revision differ": (
        [stored_copy("a", 27, 1, hash=HashKV(27, -1, 1)), stored_copy("b", 27, 2, hash=HashKV(27, -1, 2))],
        [],
        "b a",
    ),
    "a compaction changes the hash": (
        [stored_copy("a", 27, 1, hash=HashKV(27, -1, 1)), stored_copy("b", 27, 2, hash=HashKV(27, 20, 2))],
        [],
        "b",
    ),
    "a member has served on its own": (
        [stored_copy("a", 27, 1), copy_on_host("b", 80, 2, difference=Difference("served-alone"))],
        [],
        "b a",
    ),
    "two members have served on their own, together": (
        [
            stored_copy("a", 80, 1),
            *(
                copy_on_host(name, 27, 2, hash=HashKV(27, -1, 1), difference=Difference("served-alone"))
                for name in "bc"
            ),
        ],
        [],
        "c a",
    ),
    "a restore supersedes newer data": (
        [stored_copy("a", 80, 1), stored_copy("b", 27, 11, **RESTORED)],
        [RESTORE],
        "b",
    ),
    "machines are reset to before a restore": (
        [stored_copy("a", 80, 1), stored_copy("b", 27, 11, **RESTORED), stored_copy("c", 80, 12)],
        [RESTORE],
        "c b",
    ),
    "a host has missed the restore": (
        [stored_copy("a", 80, 1), stored_copy("b", 27, 11, **RESTORED), copy_on_host("c", 80, 12)],
        [RESTORE],
        "b",
    ),
    "and its etcd still runs, without a quorum": (
        [
            copy_on_host("a", 80, 1, supersedable_since=1),
            stored_copy("b", 27, 11, **RESTORED),
            copy_on_host("c", 80, 12, kind="member"),
        ],
        [RESTORE],
        "b",
    ),
    "and has writes that its plan did not show": (
        [stored_copy("a", 80, 1), stored_copy("b", 27, 11, **RESTORED), copy_on_host("c", 81, 12)],
        [RESTORE],
        "c b",
    ),
    "a slow clock dates a backup before its restore": ([stored_copy("a", 27, 9, **RESTORED)], [RESTORE], "a"),
    "a confirmation ends the doubt": ([stored_copy("a", 80, 1), stored_copy("b", 1, 2)], [Decision(2)], "b"),
    "a restore in the future supersedes nothing": ([stored_copy("a", 80, 1)], [Decision(NOW + 1, "c2")], "a"),
    "of several empty clusters, the last counts": (
        [stored_copy("a", 1, 1), stored_copy("b", 1, 2, cluster_id="c3")],
        [],
        "b",
    ),
    "directories of two unknown timelines are separate": (
        [copy_on_host("a", 27, 1, cluster_id=""), copy_on_host("b", 80, 2, cluster_id="", timeline=2)],
        [],
        "b a",
    ),
    "a backup has the hash of one of two earlier ones": (
        [
            stored_copy("a", 27, 1, hash=HashKV(27, -1, 1)),
            stored_copy("b", 27, 2, hash=HashKV(27, -1, 2)),
            stored_copy("c", 90, 3),
        ],
        [],
        "c a",
    ),
    "a snapshot differs from one member, and so from the one that is ahead of it": (
        [
            stored_copy("a", 27, 1, hash=HashKV(27, -1, 1)),
            copy_on_host("b", 80, 2, other_hashes=frozenset({HashKV(27, -1, 2)})),
            copy_on_host("c", 81, 3),
        ],
        [],
        "c a",
    ),
    "an outvoted copy is no head, even if it is the newest": (
        [stored_copy("a", 27, 1), stored_copy("b", 80, 2, **OUTVOTED)],
        [],
        "a",
    ),
    "nor if it is the only one": ([stored_copy("a", 80, 2, **OUTVOTED)], [], ""),
    "a directory that was left behind is newer than the backup": (
        [stored_copy("a", 27, 1), copy_on_host("b", 80, 2, **LEFT)],
        [],
        "b",
    ),
    "or is the only copy": ([copy_on_host("a", 80, 2, **LEFT)], [], "a"),
    "or differs from a member": (
        [
            copy_on_host("a", 80, 3, other_hashes=frozenset({HashKV(27, -1, 1)})),
            copy_on_host("b", 27, 2, hash=HashKV(27, -1, 2), **LEFT),
        ],
        [],
        "a b",
    ),
    "but not if it is as new as a member": ([copy_on_host("a", 27, 1), copy_on_host("b", 27, 2, **LEFT)], [], "a"),
    "nor if its revision is compacted": ([copy_on_host("a", 80, 3), copy_on_host("b", 27, 2, **LEFT)], [], "a"),
    "nor if it is of another cluster": (
        [copy_on_host("a", 27, 3), copy_on_host("b", 80, 2, cluster_id="c3", **LEFT)],
        [],
        "a",
    ),
    "nor if it was not read": ([stored_copy("a", 1, 3), copy_on_host("b", 0, 2, cluster_id="c3", **LEFT)], [], "a"),
    "a second snapshot of outvoted data is no head": (
        [
            stored_copy("a", 20, 1),
            stored_copy("b", 27, 2, kind="snapshot", cluster_revision=None, hash=HashKV(27, -1, 6)),
            stored_copy("c", 27, 2, hash=HashKV(27, -1, 6), **OUTVOTED),
        ],
        [],
        "a",
    ),
    "a backup with the hash of outvoted data is missing from later ones": (
        [
            stored_copy("a", 27, 1, hash=HashKV(27, -1, 6)),
            stored_copy("b", 27, 2, hash=HashKV(27, -1, 6), **OUTVOTED),
            stored_copy("c", 80, 3),
        ],
        [],
        "c a",
    ),
    "a backup in the future shows no rollback": ([stored_copy("a", 80, 1), stored_copy("b", 27, NOW + 1)], [], "a"),
}


@pytest.mark.parametrize(("copies", "decisions", "heads"), EXAMPLES.values(), ids=EXAMPLES)
def test_heads_are_the_copies_with_writes_that_no_other_has(
    copies: list[DataCopy], decisions: list[Decision], heads: str
) -> None:
    for ordered in (copies, copies[::-1]):
        assert [head.name for head in build_inventory(ordered, decisions, NOW).heads] == heads.split()


@pytest.mark.parametrize(
    ("other", "missing"),
    [
        pytest.param(copy_on_host("b", 27, 2), "", id="the same data"),
        pytest.param(copy_on_host("b", 26, 2), "", id="older data"),
        pytest.param(copy_on_host("b", 28, 2), "b", id="one more revision"),
        pytest.param(copy_on_host("b", 27, 2, cluster_id="c3"), "b", id="the same revision of another cluster"),
        pytest.param(copy_on_host("b", 1, 2, cluster_id="c3"), "", id="an empty cluster"),
    ],
)
def test_a_copy_lacks_each_head_that_has_other_writes(other: DataCopy, missing: str) -> None:
    inventory = build_inventory([stored_copy("a", 27, 1), other], [], NOW)
    assert [head.name for head in inventory.heads_missing_from("a")] == missing.split()
    assert inventory.heads_missing_from("unknown") == inventory.heads


def test_a_restore_supersedes_all_earlier_copies_except_those_of_its_own_cluster() -> None:
    """The clock of the machine that took the backup "b" is behind."""
    (decision,) = list_restore_decisions([CURRENT_TIMELINE])
    earlier = decision.time - 5
    copies = [
        stored_copy("a", 80, earlier),
        stored_copy("b", 27, earlier, cluster_id=CURRENT_TIMELINE.etcd_id, timeline=2),
    ]
    inventory = build_inventory(copies, [decision], decision.time + 1)
    assert (inventory.superseded, inventory.heads) == ((copies[0],), (copies[1],))


@pytest.mark.parametrize("kind", get_args(CopyKind))
def test_only_snapshots_count_as_stored(kind: CopyKind) -> None:
    assert DataCopy(CopyId("a"), kind, "c1", 1, 27, 1).is_stored is (kind in ("backup", "snapshot"))


def test_a_member_gets_the_timeline_of_the_backups_of_its_cluster() -> None:
    copies = [
        stored_copy("a", 27, 1, timeline=7),
        copy_on_host("b", 80, 2, timeline=0),
        copy_on_host("c", 5, 3, cluster_id="c3", timeline=0),
    ]
    inventory = build_inventory(copies, [], NOW)
    assert {copy.name: copy.timeline for copy in inventory.containers} == {"a": 7, "b": 7, "c": 0}


def test_a_backup_from_a_machine_whose_clock_is_ahead_is_no_rollback() -> None:
    history = TimelineHistory()
    history.write(3)
    asked_at = history.now - timedelta(seconds=30)
    member = DataCopy(CopyId("a"), "member", history.data.cluster_id, 0, 5, asked_at.timestamp(), cluster_revision=5)
    assert list_stored_copies([history.catalog]).take_inventory(asked_at, [member]).heads_missing_from("a") == ()


Event = tuple[str, int]
OWN_EVENTS = (
    "write",
    "write",
    "save_image",
    "back_up",
    "back_up_without_quorum",
    "restore",
    "prune",
    "confirm",
    "check",
)
ALL_EVENTS = (*OWN_EVENTS, "reset", "reset", "restore_by_hand")


def events_of(names: Iterable[str]) -> st.SearchStrategy[list[Event]]:
    return st.lists(st.tuples(st.sampled_from(tuple(names)), st.integers(0, 5)), min_size=8, max_size=30)


def apply_event(history: TimelineHistory, name: str, number: int) -> None:
    if name in ("back_up", "confirm"):
        history.back_up(is_confirmed=name == "confirm")
    elif name in ("save_image", "check"):
        getattr(history, name)()
    elif name == "prune":
        history.prune(keep_every=number + 2)
    else:
        getattr(history, name)(number)


def assert_heads_have_all_writes(history: TimelineHistory) -> None:
    assert history.required_writes <= history.writes_in([head.name for head in history.inventory.heads])


@given(events_of(ALL_EVENTS))
def test_every_stored_write_is_in_a_head_until_it_is_given_up(events: list[Event]) -> None:
    history = TimelineHistory()
    for event in events:
        apply_event(history, *event)
        assert_heads_have_all_writes(history)


@given(events_of(ALL_EVENTS))
# The empty backup changes no head until the next one is taken: it stays only because it is the newest.
@example([("write", 1), ("back_up", 0), ("reset", 0), ("write", 1), ("prune", 0), ("back_up", 0)])
def test_without_hashes_a_backup_with_a_lower_revision_is_enough(events: list[Event]) -> None:
    """The known limit: without a hash or such a backup, a reset is not noticed. Here, each one is seen as empty."""
    history = TimelineHistory(has_hashes=False)
    for name, number in events:
        apply_event(history, name, number)
        if name == "reset":
            after, history.data = history.data, history.data._replace(writes=(CREATION,))
            history.back_up()
            history.data = after
        assert_heads_have_all_writes(history)


@given(events_of(ALL_EVENTS))
@example([("write", 1), ("back_up", 0), ("reset", 0), ("write", 5), ("back_up", 0), ("prune", 5)])
def test_without_hashes_a_check_that_sees_a_lower_revision_is_enough(events: list[Event]) -> None:
    """As above; but a check leaves no snapshot that shows the reset, only its mark."""
    history = TimelineHistory(has_hashes=False)
    for name, number in events:
        apply_event(history, name, number)
        if name == "reset":
            after, history.data = history.data, history.data._replace(writes=(CREATION,))
            history.check()
            history.data = after
        assert_heads_have_all_writes(history)
        lacks_writes = not history.required_writes <= set(history.data.writes)
        assert history.check() or not lacks_writes


@given(events_of(ALL_EVENTS), st.booleans())
@example([("write", 1), ("back_up", 0), ("reset", 0), ("write", 5), ("back_up", 0), ("prune", 5)], False)
def test_the_witnesses_show_every_reset_without_a_hash_or_a_lower_revision(
    events: list[Event], has_hashes: bool
) -> None:
    history = TimelineHistory(has_hashes, has_leases=True)
    for event in events:
        apply_event(history, *event)
        assert_heads_have_all_writes(history)
        assert history.check() or history.required_writes <= set(history.data.writes)


@given(events_of(OWN_EVENTS))
@example([*4 * [("write", 0)], ("back_up", 0), ("confirm", 0), ("back_up", 0), ("prune", 0)])
def test_the_witnesses_raise_no_false_alarm_and_one_is_left(events: list[Event]) -> None:
    history = TimelineHistory(has_hashes=False, has_leases=True)
    for event in events:
        apply_event(history, *event)
        assert history.check() is None
        assert len(history.data.leases) == 1


def test_an_equal_hash_ends_a_recorded_difference() -> None:
    history = TimelineHistory()
    history.write(3)
    snapshot_id = history.back_up()
    history.save_image()
    history.reset(0)
    assert history.check()
    history.reset(1)
    history.has_hashes = False
    assert history.check(), "the revision alone does not"
    history.has_hashes = True
    assert history.check() is None
    history.has_hashes = False
    assert history.check() is None
    assert history.inventory.get(snapshot_id).difference is None


def test_a_lower_revision_is_remembered_after_the_marked_snapshot_is_damaged() -> None:
    history = TimelineHistory(has_hashes=False)
    history.write(3)
    older_id = history.back_up()
    history.write(3)
    newest_id = history.back_up()
    history.reset(0)
    history.check()
    newest = history.entries[newest_id]
    history.entries[newest_id] = replace(newest, status=derive_status(newest.manifest, (), None))
    history.write(20)
    missing = history.check()
    assert missing
    assert [head.name for head in missing.heads] == [older_id]


def test_repeated_checks_make_no_further_heads_of_one_lost_history() -> None:
    history = TimelineHistory()
    for _ in range(6):
        history.write(1)
        history.back_up()
    history.reset(0)
    history.write(20)
    assert history.check()
    heads = history.inventory.heads
    history.check()
    assert history.inventory.heads == heads


@given(events_of(OWN_EVENTS), st.booleans())
def test_there_is_one_head_unless_someone_else_splits_the_history(events: list[Event], has_hashes: bool) -> None:
    history = TimelineHistory(has_hashes)
    for event in events:
        apply_event(history, *event)
        (head,) = history.inventory.heads
        assert history.required_writes <= history.writes_in([head.name]) <= set(history.data.writes)


@given(events_of(ALL_EVENTS), st.sampled_from(["confirm", "restore"]), events_of(OWN_EVENTS))
def test_a_confirmation_or_a_restore_permanently_leaves_one_head(
    events: list[Event], decision: str, later_events: list[Event]
) -> None:
    history = TimelineHistory()
    for event in events:
        apply_event(history, *event)
    for event in [(decision, 0), *later_events]:
        apply_event(history, *event)
        assert len(history.inventory.heads) == 1


@pytest.mark.parametrize(("outvoted_revision", "is_highest"), [(9, False), (2, True)])
def test_a_revision_is_called_the_highest_only_among_all_that_are_offered(
    outvoted_revision: int, *, is_highest: bool
) -> None:
    inventory = build_inventory([stored_copy("a", 3, 1), stored_copy("b", outvoted_revision, 2, **OUTVOTED)], [], NOW)
    assert ("highest revision" in explain_candidate(inventory.get("a"), inventory)) == is_highest


def test_a_revision_that_a_differing_copy_has_too_is_not_called_the_highest() -> None:
    inventory = build_inventory([stored_copy("a", 3, 1), stored_copy("b", 3, 2, **OUTVOTED)], [], NOW)
    assert explain_candidate(inventory.get("a"), inventory).endswith("differs from another copy at the same revision")
