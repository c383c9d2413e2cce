"""Which entries of a write-ahead log are replayed, for histories that real members produce only by chance."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from tasks.data.snapshots.replay import records
from tasks.data.snapshots.replay.member_log import MemberLog, read_member_log, read_requests, select_log_files
from tasks.data.snapshots.replay.records import ENTRY_RECORD, write_records
from tasks.data.snapshots.replay.selection import select_all_entries
from tasks.data.snapshots.salvage.index import create_index
from tasks.data.snapshots.salvage.wal import compare_with_log
from tests.support.snapshots.protobuf import encode_protobuf_message

Record = tuple[int, bytes]
OWN_ID = 7
#: Marks the record that :func:`read_log` damages.
LOST = b"lost"


def entry(term: int, index: int, key: bytes = b"key") -> Record:
    request = encode_protobuf_message({4: encode_protobuf_message({1: key})})
    return records.ENTRY_RECORD, encode_protobuf_message({2: term, 3: index, 4: request})


def state(term: int, commit: int) -> Record:
    return records.STATE_RECORD, encode_protobuf_message({1: term, 3: commit})


def snapshot(term: int, index: int) -> Record:
    return records.SNAPSHOT_RECORD, encode_protobuf_message({1: index, 2: term})


def read_log(directory: Path, later_records: list[Record], member_ids: tuple[int, ...] = (OWN_ID, 8)) -> MemberLog:
    """Read the log of a new cluster, which has the entries up to index 3 before these records."""
    all_records = [(records.METADATA_RECORD, encode_protobuf_message({1: OWN_ID, 2: 1})), snapshot(0, 0)]
    for index, member_id in enumerate(member_ids, 1):
        change = encode_protobuf_message({3: member_id, 4: json.dumps({"id": member_id}).encode()})
        all_records.append((records.ENTRY_RECORD, encode_protobuf_message({1: 1, 2: 1, 3: index, 4: change})))
    all_records += [*(entry(2, index) for index in range(len(member_ids) + 1, 4)), state(2, 3), *later_records]
    path = directory / f"{0:016x}-{0:016x}.wal"
    records.write_records(path, all_records)
    path.write_bytes(path.read_bytes().replace(LOST, b"????") + bytes(4096))
    return read_member_log([path])


@pytest.mark.parametrize(
    ("later_records", "last_index", "is_complete"),
    [
        pytest.param([entry(2, 4), state(2, 4), entry(2, 5)], 4, True, id="not committed"),
        pytest.param([entry(2, 4), entry(2, 5), entry(3, 4), state(3, 4)], 4, True, id="replaced"),
        pytest.param([entry(2, 4), entry(3, 4, LOST), state(3, 4)], 3, False, id="its replacement is lost"),
        pytest.param([entry(2, 4), entry(2, 5, LOST), entry(2, 6), state(2, 6)], 3, False, id="a later one is lost"),
        pytest.param([entry(2, 4), state(2, 4), entry(2, 5, LOST)], 4, False, id="the last one is lost"),
        pytest.param([entry(2, 4), snapshot(3, 9), state(3, 9)], 3, False, id="a snapshot from the leader"),
        pytest.param([entry(2, 4), state(2, 4), snapshot(2, 4)], 4, True, id="its own snapshot"),
    ],
)
def test_only_entries_that_are_known_to_be_committed_are_replayed(
    later_records: list[Record], last_index: int, tmp_path: Path, *, is_complete: bool
) -> None:
    replay = select_all_entries(read_log(tmp_path, later_records), applied_index=0)
    assert replay
    assert (replay.last_index, replay.is_complete) == (last_index, is_complete)


def test_a_replaced_entry_is_not_read(tmp_path: Path) -> None:
    log = read_log(tmp_path, [entry(2, 4, b"old"), entry(3, 4, b"new"), state(3, 4)])
    ((_, request),) = read_requests(log, [4])
    assert request.endswith(b"new")


@pytest.mark.parametrize(("member_ids", "applied_index"), [((OWN_ID,), 0), ((OWN_ID, 8), 4)])
def test_an_entry_is_committed_by_the_only_voter_or_by_being_in_the_database(
    member_ids: tuple[int, ...], applied_index: int, tmp_path: Path
) -> None:
    replay = select_all_entries(read_log(tmp_path, [entry(2, 4)], member_ids), applied_index)
    assert replay
    assert (replay.last_index, replay.is_complete) == (4, True)


def test_the_log_of_a_restored_cluster_is_not_replayed_onto_nothing(tmp_path: Path) -> None:
    assert select_all_entries(read_log(tmp_path, [snapshot(1, 2)]), applied_index=0) is None


@pytest.mark.parametrize(
    ("first_indexes", "snapshot_term", "applied_index", "expected"),
    [
        pytest.param([0, 50, 90], 2, 95, [0, 50, 90], id="a complete log may replace the database"),
        pytest.param([0, 50, 90], 2, None, [0, 50, 90], id="a complete log needs no database"),
        pytest.param([0, 50, 90], 1, 95, [90], id="the log after a restore replaces no database"),
        pytest.param([0, 50, 90], 1, None, [], id="the log after a restore needs a database"),
        pytest.param([20, 50, 90], 2, 89, [50, 90], id="a purged log continues the database"),
        pytest.param([20, 50, 90], 2, None, [], id="a purged log needs a database"),
    ],
)
def test_only_files_that_a_replay_can_use_are_selected(
    first_indexes: list[int], snapshot_term: int, applied_index: int | None, expected: list[int]
) -> None:
    files = {index: Path(f"wal/{number:016x}-{index:016x}.wal") for number, index in enumerate(first_indexes)}
    paths = [Path("snap/db"), Path(f"snap/{snapshot_term:016x}-{3:016x}.snap"), *files.values()]
    assert select_log_files(paths, applied_index) == [files[index] for index in expected]


@pytest.mark.parametrize(("key", "count"), [(b"/registry/a", 1), (b"etcd-flows/gate/etcd-01", 0)])
def test_a_test_write_after_the_database_is_no_lost_write(tmp_path: Path, key: bytes, count: int) -> None:
    """etcd does not save its database for a write that changes nothing."""
    path, deletion = tmp_path / "0000000000000000-0000000000000000.wal", encode_protobuf_message({1: key})
    entry = encode_protobuf_message({2: 2, 3: 1, 4: encode_protobuf_message({5: deletion})})
    write_records(path, [(ENTRY_RECORD, entry)])
    with closing(create_index()) as index:
        assert compare_with_log(read_member_log([path]), 0, range(0), index).later_writes == count
