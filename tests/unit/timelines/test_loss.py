"""What a restore says that it loses."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from flows.reports.restore import LossModel
from tasks.output.blocks import LabelledLines
from tasks.output.plain import format_plain
from tasks.timelines.loss import ComparedCopy, DataComparison, ServedBackup, UnreadCopy, describe_loss
from tasks.timelines.loss_summary import summarize_loss
from tests.support.robustness.printed_text import check_text

HOSTS = ("a", "b", "c")
UNKNOWN = "UNKNOWN whether {} had writes that the restored data lacks: {}"
CRASH_CAVEAT = "if the members have crashed together, their very last write may be in no copy"
NOT_COMPARED = "the data of {} is not newer than the restored data, but could not be compared with it by hash; {}"
RESET = "the data may lack writes of a backup, as after a reset; nothing shows what was written after snapshot b1"


def member(host: str, revision: int = 20, **changes: Any) -> ComparedCopy:
    """Data that has the restored revision 20."""
    return replace(ComparedCopy(f"{host}:/data", host, 1, revision, min(revision, 20), "history"), **changes)


def compare(*copies: ComparedCopy, **changes: Any) -> DataComparison:
    return DataComparison(copies, timeline=1, tolerated_failures=1, **changes)


REPORTS = {
    "nothing": (
        compare(*map(member, HOSTS)),
        ["nothing was lost: the restored data has all writes of a, b, c"],
    ),
    "all members have stopped": (
        compare(*map(member, HOSTS), required_hosts=HOSTS),
        ["nothing was lost: the restored data has all writes of a, b, c", CRASH_CAVEAT],
    ),
    "all members have stopped, with later revisions": (
        compare(*(member(host, 21, snapshot="s1") for host in HOSTS), required_hosts=HOSTS),
        ["revision 21 of a, b, c was lost; it is in snapshot s1", CRASH_CAVEAT],
    ),
    "one member has no hash to compare": (
        compare(member("a"), member("b"), member("c", 15, history="s1", snapshot="s1", is_assumed=True)),
        ["the restored data has all writes of a, b", NOT_COMPARED.format("c", "it is in snapshot s1")],
    ),
    "a backup that was not opened is not said to keep anything": (
        compare(member("a"), ComparedCopy("b1", "", 1, 15, 15, "b1", is_assumed=True)),
        ["the restored data has all writes of a", NOT_COMPARED.format("b1", "").removesuffix("; ")],
    ),
    "an empty member needs no hash": (
        compare(member("a"), member("b", 1, is_assumed=True)),
        ["nothing was lost: the restored data has all writes of a, b"],
    ),
    "a compacted cluster is rolled back": (
        compare(*(member(host, 30, snapshot="s1", is_assumed=True) for host in HOSTS)),
        ["revisions 21 to 30 of a, b, c were lost (earlier ones could not be compared); they are in snapshot s1"],
    ),
    "rolled back past an earlier restore": (
        compare(member("a", 1_000_000_030, snapshot="s1")),
        [
            "revisions 21 to 1000000030 of a, except those that an earlier restore has replaced or skipped, were lost; "
            "they are in snapshot s1"
        ],
    ),
    "two histories": (
        compare(
            member("a", 30, snapshot="s1"),
            member("b", 29, snapshot="s1"),
            member("c", 12, common_revision=11, history="other", snapshot="s2"),
        ),
        [
            "revisions 21 to 30 of a, b were lost; they are in snapshot s1",
            "revision 12 of c was lost; it is in snapshot s2",
        ],
    ),
    "not stored": (
        compare(member("a", 30), has_later_writes=True),
        [
            "revisions 21 to 30 of a were lost; they are not stored as a snapshot, but still in a:/data",
            "UNKNOWN whether clients wrote more until the members were stopped: that would be only on the hosts",
        ],
    ),
    "no common revision is known": (
        compare(member("a", 30, common_revision=0, snapshot="s1")),
        ["the writes of a that the restored data lacks, up to revision 30, were lost; they are in snapshot s1"],
    ),
    "hosts without data": (
        compare(member("c"), required_hosts=HOSTS, unread=(UnreadCopy("b", "unreachable"),)),
        [
            "the restored data has all writes of c",
            UNKNOWN.format("b", "no response; any data stays on the host"),
            UNKNOWN.format("a", "the data is gone"),
            CRASH_CAVEAT,
        ],
    ),
    "all hosts are empty": (compare(required_hosts=HOSTS), [UNKNOWN.format("a, b, c", "the data is gone")]),
    "a host has only an earlier timeline": (
        compare(member("a"), member("b"), member("c", 5, timeline=0), required_hosts=HOSTS),
        [
            "the restored data has all writes that were found on a, b, c",
            UNKNOWN.format("c", "the data was replaced with other or older data"),
            CRASH_CAVEAT,
        ],
    ),
    "all members are behind the backup": (
        compare(*(member(host, 5) for host in HOSTS), backups=(ServedBackup("b1", 20),)),
        ["the restored data has all writes that were found on a, b, c", UNKNOWN.format("a, b, c", RESET)],
    ),
    "a majority is behind the backup": (
        compare(member("a", 5), member("b", 5), member("c"), backups=(ServedBackup("b1", 20, frozenset("c")),)),
        ["the restored data has all writes that were found on a, b, c", UNKNOWN.format("a, b", RESET)],
    ),
    "a minority is behind the backup": (
        compare(member("a", 5), member("b"), member("c"), backups=(ServedBackup("b1", 20, frozenset("bc")),)),
        ["nothing was lost: the restored data has all writes of a, b, c"],
    ),
}


@pytest.mark.parametrize(("comparison", "statements"), REPORTS.values(), ids=REPORTS)
def test_a_report_says_nothing_or_which_revisions_or_unknown(comparison: DataComparison, statements: list[str]) -> None:
    assert describe_loss(comparison, is_plan=False) == statements


@pytest.mark.parametrize("is_plan", [False, True], ids=["report", "plan"])
@pytest.mark.parametrize("has_later_writes", [False, True], ids=["stopped", "serving"])
@pytest.mark.parametrize("name", REPORTS)
def test_the_summary_says_what_the_fields_say(name: str, has_later_writes: bool, is_plan: bool) -> None:
    comparison = replace(REPORTS[name][0], has_later_writes=has_later_writes and name != "all hosts are empty")
    lines = summarize_loss(comparison, "14:30", is_plan=is_plan, to_store={"a:/data"})
    report = {"applied": False, "loss": LossModel.from_result(comparison).model_dump()}
    check_text(["disaster-restore"], report, format_plain([LabelledLines(tuple(lines))]))


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("nothing", [("lost", "nothing")]),
        ("all hosts are empty", [("lost", "whatever was written after 14:30; the members' data is gone")]),
        ("rolled back past an earlier restore", [("undone", "an unknown number of writes; kept in snapshot s1")]),
        (
            "two histories",
            [("undone", "10 writes of a, b; kept in snapshot s1"), ("undone", "1 write of c; kept in snapshot s2")],
        ),
        (
            "all members are behind the backup",
            [
                ("lost", "none of the writes that were found on a, b, c"),
                ("unknown", f"whether a, b, c had further writes: {RESET}"),
            ],
        ),
    ],
)
def test_the_summary_counts_writes_instead_of_naming_revisions(name: str, lines: list[tuple[str, str]]) -> None:
    assert summarize_loss(REPORTS[name][0], "14:30", is_plan=False) == lines


def test_a_plan_never_says_that_nothing_is_lost_while_clients_can_write() -> None:
    comparison = compare(member("a"), has_later_writes=True)
    assert describe_loss(comparison, is_plan=True, to_store={"a:/data"}) == [
        "the restored data has all writes of a so far",
        "what clients write from now until the members are stopped will be lost; it will be stored as a snapshot",
    ]


def test_a_plan_promises_a_snapshot_only_for_the_directories_that_it_stores() -> None:
    copies = (member(host, 15, history=host, is_assumed=True) for host in "ab")
    comparison = compare(*copies, unread=(UnreadCopy("c:/data", "not-read"), UnreadCopy("c:/other", "not-read")))
    assert describe_loss(comparison, is_plan=True, to_store={"a:/data", "c:/data"}) == [
        NOT_COMPARED.format("a", "it will be stored as a snapshot"),
        NOT_COMPARED.format("b", "it is not stored as a snapshot, but still in b:/data"),
        UNKNOWN.format("c:/data", "the data was not read; it will be read and stored after the restore"),
        UNKNOWN.format("c:/other", "the data was not read"),
    ]


def test_a_directory_that_is_read_after_the_restore_is_no_longer_unknown() -> None:
    planned = compare(member("a"), member("b"), unread=(UnreadCopy("c:/data", "not-read"),), required_hosts=HOSTS)
    assert planned.unknown == [UnreadCopy("c:/data", "not-read")]
    assert planned.updated_with([member("c", 25, snapshot="s1")]).unknown == []


def test_the_previous_data_is_that_of_most_members_and_not_the_highest_revision() -> None:
    comparison = compare(member("a", 29), member("b", 30), member("c", 60, history="other"))
    assert comparison.previous_data == member("b", 30)


@pytest.mark.parametrize(("revision", "may_be_newer"), [(30, False), (31, True)])
def test_a_single_member_may_have_newer_data_if_it_is_ahead(revision: int, may_be_newer: bool) -> None:
    comparison = compare(member("a", 29), member("b", 30), member("c", revision, history="other"))
    assert comparison.may_have_newer_previous_data == may_be_newer


def test_of_two_equally_large_sides_the_previous_data_is_the_one_that_was_given_up() -> None:
    given_up, restored = member("a", 15, common_revision=11), member("c", history="other")
    assert compare(given_up, restored).previous_data == given_up


def test_members_that_were_only_behind_the_restored_data_are_not_the_previous_data() -> None:
    behind = [member(host, 18, history="s1", snapshot="s1", is_assumed=True) for host in ("b", "c")]
    assert compare(member("a"), *behind).previous_data == member("a")


def test_data_of_an_earlier_timeline_is_not_the_previous_data() -> None:
    assert compare(member("c", 5, timeline=0, snapshot="s1"), required_hosts=HOSTS).previous_data is None
