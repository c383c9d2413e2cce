"""The one comparison of two copies, rule by rule; and what each of its results is enough for."""

from dataclasses import replace
from typing import Any

import pytest

from tasks.base.copy_id import CopyId
from tasks.data.copies import DataCopy
from tasks.data.copies.containment import Containment, Purpose, compare_copies, is_enough
from tasks.data.copies.data_copy import Difference
from tasks.machines.etcd.members import HashKV

HASH = HashKV(20, -1, 7)
BACKUP = DataCopy(CopyId("b1"), "backup", "c1", 1, 20, 100.0, hash=HASH, supersedable_since=100.0)
MEMBER = DataCopy(CopyId("etcd-01:/data"), "member", "c1", 1, 30, 200.0, host="etcd-01", raft_index=50)
OLD_DIRECTORY = DataCopy(
    CopyId("etcd-01:/old"), "directory", "c1", 1, 0, 100.0, supersedable_since=100.0, host="etcd-01"
)


def member(*hashes: HashKV, **changes: Any) -> DataCopy:
    return replace(MEMBER, **changes).with_hashes(*hashes)


def backup(**changes: Any) -> DataCopy:
    return replace(BACKUP, **changes)


def snapshot_of(source: str, **changes: Any) -> DataCopy:
    return replace(
        DataCopy(CopyId("s1"), "snapshot", "c1", 1, 30, 150.0, source=source, taken_at=150.0, raft_index=50), **changes
    )


CASES = {
    "an equal hash": (member(HASH), BACKUP, Containment.CONTAINS),
    "an equal hash in another cluster": (member(HASH, cluster_id="c2"), BACKUP, Containment.CONTAINS),
    "an equal hash, in spite of a mark": (member(HASH), backup(difference=Difference("hash")), Containment.CONTAINS),
    "another hash": (member(replace(HASH, hash=8)), BACKUP, Containment.DIVERGED),
    "no hash": (MEMBER, BACKUP, Containment.PRESUMABLY_CONTAINS),
    "a hash from after a compaction": (member(HashKV(20, 10, 8)), BACKUP, Containment.PRESUMABLY_CONTAINS),
    "a hash that leaves out the stored changes": (
        member(HASH),
        backup(name=CopyId("b1@25"), revision=25),
        Containment.PRESUMABLY_CONTAINS,
    ),
    "a snapshot with its changes": (
        backup(name=CopyId("b1@25"), revision=25, hash=None, difference=Difference("hash")),
        backup(hash=None, difference=Difference("hash")),
        Containment.CONTAINS,
    ),
    "a lower revision": (member(revision=19), BACKUP, Containment.BEHIND),
    "another cluster": (member(cluster_id="c2"), BACKUP, Containment.UNKNOWN),
    "another cluster that was seen to have it": (
        member(cluster_id="c2"),
        backup(continued_by=frozenset({"c2"})),
        Containment.PRESUMABLY_CONTAINS,
    ),
    "a mark on the copy": (MEMBER, backup(difference=Difference("hash")), Containment.DIVERGED),
    "a mark on the container": (member(difference=Difference("outvoted")), BACKUP, Containment.DIVERGED),
    "a reset in between": (MEMBER, backup(difference=Difference("revision", 150.0, 5)), Containment.DIVERGED),
    "a reset after both": (
        MEMBER,
        backup(difference=Difference("revision", 250.0, 5)),
        Containment.PRESUMABLY_CONTAINS,
    ),
    "a snapshot of an unchanged member": (snapshot_of("etcd-01"), MEMBER, Containment.CONTAINS),
    "a snapshot of another member": (snapshot_of("etcd-02"), MEMBER, Containment.PRESUMABLY_CONTAINS),
    "a snapshot of an unchanged directory": (snapshot_of("etcd-01:/old"), OLD_DIRECTORY, Containment.CONTAINS),
    "a snapshot of a directory that was used again": (
        snapshot_of("etcd-01:/old", taken_at=50.0),
        OLD_DIRECTORY,
        Containment.PRESUMABLY_CONTAINS,
    ),
}


@pytest.mark.parametrize(("container", "copy", "expected"), CASES.values(), ids=CASES)
def test_only_hashes_and_origins_prove_that_a_copy_is_contained(
    container: DataCopy, copy: DataCopy, expected: Containment
) -> None:
    assert compare_copies(container, copy) == expected


@pytest.mark.parametrize("purpose", Purpose)
def test_proof_is_enough_for_everything_and_a_doubt_for_nothing(purpose: Purpose) -> None:
    sufficient_results = {result for result in Containment if is_enough(result, purpose)}
    assert sufficient_results - {Containment.PRESUMABLY_CONTAINS} == {Containment.CONTAINS}
