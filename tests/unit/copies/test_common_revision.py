"""Up to which revision two copies have the same history."""

from dataclasses import replace

import pytest

from tasks.base.copy_id import CopyId
from tasks.data.copies import DataCopy
from tasks.data.copies.common_revision import (
    CommonRevision,
    infer_common_revision,
    may_have_branched_off,
    search_common_revision,
)
from tasks.data.copies.containment import Containment
from tasks.data.copies.hash_readers import HashReader
from tasks.data.copies.inventory import build_inventory
from tasks.data.copies.restored_data import group_by_history, has_backup_data
from tasks.machines.etcd.members import HashKV
from tasks.machines.timelines.record import TimelineSource
from tests.support.members.member_facts import CURRENT_TIMELINE


def make_reader(writes: str, compacted: int = -1) -> HashReader:
    """Each letter is one revision, starting with 1."""

    def read_hash(revision: int) -> HashKV | None:
        if not compacted <= revision <= len(writes):
            return None
        return HashKV(revision, compacted, int(writes[:revision], 36))

    return read_hash


@pytest.mark.parametrize(
    ("writes", "other_writes", "compactions", "expected"),
    [
        ("abcdefg", "abcd", (-1, -1), 4),
        ("abcdefg", "abcxy", (-1, -1), 3),
        ("abcdefg", "axcdefg", (-1, -1), 1),
        ("abcdefg", "abcxy", (3, 3), 3),
        ("abcdefg", "abxyz", (3, 3), 0),
        ("abcdefg", "abcde", (3, -1), None),
        ("abcdefg", "abcd", (6, -1), None),
    ],
)
def test_hashes_show_the_last_common_revision(
    writes: str, other_writes: str, compactions: tuple[int, int], expected: int | None
) -> None:
    readers = make_reader(writes, compactions[0]), make_reader(other_writes, compactions[1])
    assert search_common_revision(*readers, len(other_writes)) == expected


def test_a_member_that_is_behind_has_the_same_history_unless_its_hash_differs() -> None:
    writes = {"ahead": "abcdefg", "behind": "abc", "other": "abxy", "other, behind": "abx"}
    copies = [DataCopy(CopyId(name), "member", "c1", 1, len(letters), 0.0) for name, letters in writes.items()]
    groups = group_by_history(copies, {name: make_reader(letters) for name, letters in writes.items()})
    assert [[copy.name for copy in group] for group in groups] == [["ahead", "behind"], ["other", "other, behind"]]


PRESUMED = Containment.PRESUMABLY_CONTAINS
ORIGIN = TimelineSource("snapshot", "origin", 1, 20)
#: Timeline 2 was restored from the snapshot ``origin``.
TIMELINES = {2: replace(CURRENT_TIMELINE, number=2, etcd_id="c2", source=ORIGIN, first_revision=1000)}
COPIES = {
    name: DataCopy(CopyId(name), "backup", cluster_id, timeline, revision, time)
    for time, (name, cluster_id, timeline, revision) in enumerate(
        [
            ("older", "c1", 1, 10),
            ("origin", "c1", 1, 20),
            ("safety", "c1", 1, 30),
            ("restored", "c2", 2, 1005),
            ("by hand", "c3", 2, 5000),
        ]
    )
}


@pytest.mark.parametrize(
    ("copy", "source", "expected"),
    [
        ("safety", "older", CommonRevision(10, PRESUMED)),
        ("older", "safety", CommonRevision(10, PRESUMED)),
        ("restored", "older", CommonRevision(10, PRESUMED)),
        ("restored", "origin", CommonRevision(1000)),
        ("restored", "safety", CommonRevision(1000, PRESUMED)),
        ("safety", "restored", CommonRevision(20, PRESUMED)),
        ("older", "restored", CommonRevision(10, PRESUMED)),
        ("origin", "restored", CommonRevision(20)),
        ("by hand", "origin", CommonRevision(0)),
        ("by hand", "restored", CommonRevision(0)),
    ],
)
def test_the_records_of_restores_show_the_last_common_revision(
    copy: str, source: str, expected: CommonRevision
) -> None:
    inventory = build_inventory(COPIES.values(), (), 100.0)
    states = (copy, COPIES[copy].revision), (source, COPIES[source].revision)
    assert infer_common_revision(inventory, TIMELINES, *states) == expected


def test_a_backup_lacks_the_writes_that_its_restore_has_added_from_a_log() -> None:
    timelines = {2: replace(TIMELINES[2], source=replace(ORIGIN, has_logged_writes=True))}
    inventory = build_inventory(COPIES.values(), (), 100.0)
    assert infer_common_revision(inventory, timelines, ("restored", 1005), ("origin", 20)) == CommonRevision(20)


@pytest.mark.parametrize(
    ("writes", "compacted", "cluster_id", "expected"),
    [
        ("abcde", -1, "c1", True),
        ("abc", -1, "c1", False),
        ("abxyz", -1, "c1", False),
        ("abcde", -1, "by hand", True),
        ("abcde", 5, "c1", True),
        ("abcde", 5, "by hand", False),
    ],
)
def test_a_member_has_the_data_of_a_backup_by_its_hash_or_else_by_the_inventory(
    writes: str, compacted: int, cluster_id: str, expected: bool
) -> None:
    backup = DataCopy(CopyId("backup"), "backup", "c1", 1, 4, 1.0, hash=make_reader("abcd")(4))
    copy = DataCopy(CopyId("a:/data"), "directory", cluster_id, 1, len(writes), 2.0)
    inventory = build_inventory([backup, copy], (), 100.0)
    assert inventory.newest_backups == [backup]
    assert has_backup_data(copy, make_reader(writes, compacted), backup) == expected


@pytest.mark.parametrize(
    ("timeline", "revision", "time", "expected"),
    [
        pytest.param(1, 15, 50.0, False, id="an earlier state"),
        pytest.param(1, 15, 200.0, True, id="later, with a lower revision"),
        pytest.param(1, 0, 50.0, True, id="not read"),
        pytest.param(1, 30, 200.0, False, id="a later state"),
        pytest.param(2, 15, 200.0, False, id="the record of its timeline says where it starts"),
    ],
)
def test_a_copy_behind_a_snapshot_may_have_branched_off_unless_it_is_older(
    timeline: int, revision: int, time: float, *, expected: bool
) -> None:
    snapshot = DataCopy(CopyId("backup"), "backup", "id", timeline=1, revision=25, time=100.0)
    assert (
        may_have_branched_off(DataCopy(CopyId("etcd-01:/data"), "directory", "id", timeline, revision, time), snapshot)
        == expected
    )
