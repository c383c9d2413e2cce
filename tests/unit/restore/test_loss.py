"""What a restore says that it loses."""

from dataclasses import replace
from typing import Any

import pytest

from tasks.base.output.blocks import LabelledLines
from tasks.base.output.plain import format_plain
from tasks.data.copies import DataCopy, Loss, LossModel
from tasks.data.copies.loss import LoggedWrites, RestoredOrigin, ServedBackup, UnreadCopy
from tasks.data.copies.loss_text import describe_loss, list_loss_statements
from tasks.data.snapshots.replay.log_tail import LoggedChange
from tasks.machines.etcd.leases import GrantedLease
from tests.support.restore.restores import make_compared_copy
from tests.support.robustness.printed_text import check_text

HOSTS = ("a", "b", "c")
ORIGIN = RestoredOrigin("s0", "s0", 0.0)
UNKNOWN = "unknown: whether {} had further writes: {}"
NOT_COMPARED = "unknown: whether {} had other writes: that data is not newer, but could not be compared"
KEPT = "lost: none of the writes that {} had applied"
NO_DATABASE = "the database was lost or replaced, and only the write-ahead log is left"
RESET = "the data may lack writes of a backup, as after a reset; nothing shows what was written after snapshot b1"
LAST_WRITES = LoggedWrites(
    "a:/data", frozenset({(8, 2), (9, 2)}), (LoggedChange("put", b"/x"), LoggedChange("delete-range", b"/y"))
)


def member(host: str, revision: int = 20, **changes: Any) -> DataCopy:
    """Data that has the restored revision 20."""
    return replace(make_compared_copy(f"{host}:/data", revision, min(revision, 20)), **changes)


def compare(*copies: DataCopy, **changes: Any) -> Loss:
    return replace(Loss(copies, timeline=1, tolerated_failures=1, origin=ORIGIN), **changes)


REPORTS = {
    "nothing": (compare(*map(member, HOSTS)), ["lost: nothing"]),
    "all members have stopped": (compare(*map(member, HOSTS), required_hosts=HOSTS), ["lost: nothing"]),
    "all members have stopped, with later revisions": (
        compare(*(member(host, 21, snapshot="s1") for host in HOSTS), required_hosts=HOSTS),
        ["undone: 1 write, revision 21; kept in snapshot s1"],
    ),
    "one member has no hash to compare": (
        compare(member("a"), member("b"), member("c", 15, history="s1", snapshot="s1", is_assumed=True)),
        [KEPT.format("a, b"), NOT_COMPARED.format("c") + "; kept in snapshot s1"],
    ),
    "a backup that was not opened is not said to keep anything": (
        compare(member("a"), make_compared_copy("b1", 15, 15, kind="backup", host="", history="b1", is_assumed=True)),
        [KEPT.format("a"), NOT_COMPARED.format("b1")],
    ),
    "an empty member needs no hash": (compare(member("a"), member("b", 1, is_assumed=True)), ["lost: nothing"]),
    "a compacted cluster is rolled back": (
        compare(*(member(host, 30, snapshot="s1", is_assumed=True) for host in HOSTS)),
        ["undone: 10 writes, revisions 21 to 30 (earlier ones could not be compared); kept in snapshot s1"],
    ),
    "rolled back past an earlier restore": (
        compare(member("a", 1_000_000_030, snapshot="s1")),
        ["undone: an unknown number of writes, revisions 21 to 1000000030; kept in snapshot s1"],
    ),
    "rolled back past an earlier restore, after which nobody wrote": (
        compare(member("a", 1_000_000_020, snapshot="s1")),
        ["undone: an unknown number of writes, revisions 21 to 1000000020; kept in snapshot s1"],
    ),
    "two histories": (
        compare(
            member("a", 30, snapshot="s1"),
            member("b", 29, snapshot="s1"),
            member("c", 12, common_revision=11, history="other", snapshot="s2"),
        ),
        [
            "undone: 10 writes of a, b, revisions 21 to 30; kept in snapshot s1",
            "undone: 1 write of c, revision 12; kept in snapshot s2",
        ],
    ),
    "not stored": (
        compare(member("a", 30), has_later_writes=True),
        [
            "undone: 10 writes, revisions 21 to 30; kept only in a:/data",
            "unknown: whether clients wrote more until the members were stopped: that would be in no snapshot",
        ],
    ),
    "no common revision is known": (
        compare(member("a", 30, common_revision=0, snapshot="s1")),
        ["undone: an unknown number of writes, up to revision 30; kept in snapshot s1"],
    ),
    "hosts without data": (
        compare(member("c"), required_hosts=HOSTS, unread=(UnreadCopy("b", "unreachable"),)),
        [
            KEPT.format("c"),
            UNKNOWN.format("b", "no response; any data stays on the host"),
            UNKNOWN.format("a", "the data is gone"),
        ],
    ),
    "all hosts are empty": (
        compare(required_hosts=HOSTS),
        ["lost: whatever was written after 1970-01-01 00:00:00 UTC; the members' data is gone"],
    ),
    "a member whose database is lost has kept nothing": (
        compare(member("a", 1), unread=(UnreadCopy("a:/data", "no-database"),)),
        [UNKNOWN.format("a:/data", NO_DATABASE)],
    ),
    "a host has only an earlier timeline": (
        compare(member("a"), member("b"), member("c", 5, timeline=0), required_hosts=HOSTS),
        [KEPT.format("a, b"), UNKNOWN.format("c", "the data was replaced with other or older data")],
    ),
    "all members are behind the backup": (
        compare(*(member(host, 5) for host in HOSTS), backups=(ServedBackup("b1", 20),)),
        [UNKNOWN.format("a, b, c", RESET)],
    ),
    "a majority is behind the backup": (
        compare(member("a", 5), member("b", 5), member("c"), backups=(ServedBackup("b1", 20, frozenset("c")),)),
        [KEPT.format("c"), UNKNOWN.format("a, b", RESET)],
    ),
    "a minority is behind the backup": (
        compare(member("a", 5), member("b"), member("c"), backups=(ServedBackup("b1", 20, frozenset("bc")),)),
        ["lost: nothing"],
    ),
    "the last writes are restored, and another log has some of them": (
        compare(member("a"), logged=(replace(LAST_WRITES, entries=frozenset({(8, 2)}), obstacle="gap"), LAST_WRITES)),
        [
            "lost: nothing",
            "log: 2 writes at the end of the log in a:/data are restored, too: put /x, delete keys from /y",
        ],
    ),
    "the last writes are left out": (
        compare(member("a"), logged=(replace(LAST_WRITES, obstacle="later-data", obstacle_name="b1"),)),
        [
            KEPT.format("a"),
            "log: 2 writes at the end of the log in a:/data are not applied, since b1 has later data: put /x, "
            "delete keys from /y",
        ],
    ),
}


@pytest.mark.parametrize(("loss", "statements"), REPORTS.values(), ids=REPORTS)
def test_a_report_says_what_is_undone_lost_or_unknown(loss: Loss, statements: list[str]) -> None:
    assert list_loss_statements(loss) == statements


@pytest.mark.parametrize("to_store", [None, frozenset({"a:/data"})], ids=["report", "plan"])
@pytest.mark.parametrize("has_later_writes", [False, True], ids=["stopped", "serving"])
@pytest.mark.parametrize("name", REPORTS)
def test_the_text_says_what_the_fields_say(name: str, has_later_writes: bool, to_store: frozenset[str] | None) -> None:
    loss = replace(REPORTS[name][0], has_later_writes=has_later_writes and name != "all hosts are empty")
    model = LossModel.from_loss(replace(loss, to_store=to_store))
    report = {"applied": False, "loss": model.model_dump()}
    check_text(["disaster-restore"], report, format_plain([LabelledLines(model.lines)]))


def test_keys_that_are_dropped_with_their_leases_are_lost() -> None:
    origin = ORIGIN._replace(dropped_leases=(GrantedLease("a1", 30, (b"/locks/a",)), GrantedLease("b2", 60)))
    assert describe_loss(compare(member("a"), origin=origin)) == [
        ("lost", "keys with a lease, which clients have to create again: 1 key below /locks/ (TTL 30 s)"),
        ("lost", "nothing else"),
    ]


def test_a_plan_never_says_that_nothing_is_lost_while_clients_can_write() -> None:
    assert describe_loss(compare(member("a"), has_later_writes=True, to_store={"a:/data"})) == [
        ("undone", "whatever clients write until the members are stopped; kept in a safety snapshot")
    ]


def test_a_plan_promises_no_snapshot_of_later_writes_if_no_member_has_its_files() -> None:
    loss = compare(member("a"), has_later_writes=True, to_store={"a:/data"}, has_open_files=False)
    assert describe_loss(loss) == [
        ("lost", "whatever clients write from now on; the members' files were deleted or replaced")
    ]


def test_a_plan_promises_a_snapshot_only_for_the_directories_that_it_stores() -> None:
    copies = (member(host, 15, history=host, is_assumed=True) for host in "ab")
    loss = compare(*copies, unread=(UnreadCopy("c:/data", "not-read"), UnreadCopy("c:/other", "not-read")))
    assert list_loss_statements(replace(loss, to_store=frozenset({"a:/data", "c:/data"}))) == [
        NOT_COMPARED.format("a") + "; kept in a safety snapshot",
        NOT_COMPARED.format("b") + "; kept only in b:/data",
        UNKNOWN.format("c:/data", "the data was not read; it will be read and stored after the restore"),
        UNKNOWN.format("c:/other", "the data was not read"),
    ]


ALONE = member("c", 60, history="alone")
DOWN: dict[str, Any] = {"required_hosts": HOSTS}
#: The source, the copies, further facts, and the member whose data undoes the restore.
UNDOS: dict[str, tuple[str, list[DataCopy], dict[str, Any], str | None]] = {
    "that of most members, not the highest revision": (
        "s0",
        [member("a", 29), member("b", 30), ALONE],
        {"serving_hosts": frozenset("ab")},
        "b",
    ),
    "what was served, even if nothing of it is undone": (
        "s0",
        [member("a"), member("b"), ALONE],
        {"serving_hosts": frozenset("ab")},
        "a",
    ),
    "that of a member which has served alone": (
        "s0",
        [member("a", 29), member("b", 30), ALONE],
        {"serving_hosts": frozenset("c"), **DOWN},
        "c",
    ),
    "of two sides that have served, the one that is given up": (
        "a:/data",
        [member("a", 22), member("b", 22), ALONE],
        {"serving_hosts": frozenset(HOSTS)},
        "c",
    ),
    "of two sides that were down, the one that is given up": (
        "s0",
        [member("a", 15, common_revision=11), member("c", 15, history="other")],
        DOWN,
        "a",
    ),
    "none if it is what was restored": (
        "a:/data",
        [member("a"), member("b", 18, history="s1", snapshot="s1", is_assumed=True)],
        DOWN,
        None,
    ),
    "none if a single member may have had more": ("s0", [member("a", 29), member("b", 30), ALONE], DOWN, None),
    "none of an earlier timeline": ("s0", [member("c", 5, timeline=0, snapshot="s1")], DOWN, None),
}


@pytest.mark.parametrize(("source", "copies", "facts", "host"), UNDOS.values(), ids=UNDOS)
def test_the_undo_restores_the_data_that_clients_had(
    source: str, copies: list[DataCopy], facts: dict[str, Any], host: str | None
) -> None:
    previous_data = compare(*copies, origin=ORIGIN._replace(name=source), **facts).previous_data
    assert (previous_data and previous_data.host) == host
