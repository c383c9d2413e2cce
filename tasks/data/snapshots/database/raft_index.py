"""Lets a restored member's raft log start at a given index.

etcdutl has no option for the index. So the directory that it has written is changed to that of a member which has just
got a raft snapshot from its leader: a snapshot file and two records of the log name the index, and the database says
that it includes it. This needs no setting, and so it also works for members that another tool has set up.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import google_crc32c

from tasks.base.protobuf import parse_message
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile
from tasks.data.snapshots.database.messages import HardState, RaftSnapshot, RaftSnapshotFile, WalSnapshot
from tasks.data.snapshots.replay import records
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH

_LOG_PATH = "member/wal/0000000000000000-0000000000000000.wal"
_TERM = 1  # that of all that etcdutl writes


def raise_raft_index(data_dir: Path, index: int) -> None:
    """Change a directory that etcdutl has written, and that etcd has never opened.

    Raises:
        ValueError: The files are not as etcdutl writes them.
        OSError: They can't be read or written.
    """
    log, database = data_dir / _LOG_PATH, data_dir / MEMBER_DB_PATH
    first_records = list(_read_first_records(log))
    marker = parse_message(WalSnapshot, first_records[-1][1])
    snapshot = _snapshot_path(data_dir, marker.index).read_bytes()
    _snapshot_path(data_dir, index).write_bytes(_with_index(snapshot, index))

    marker.index = index
    added_records = [
        (records.SNAPSHOT_RECORD, marker.SerializeToString()),
        (records.STATE_RECORD, HardState(term=_TERM, commit=index).SerializeToString()),
    ]
    allocated_bytes = log.stat().st_size
    log.unlink()
    records.write_records(log, [*first_records, *added_records])
    os.truncate(log, allocated_bytes)

    with BoltFile(database) as file:
        meta = dict(file.items(b"meta")) | {b"consistent_index": index.to_bytes(8, "big")}
    with BoltEditor(database) as editor:
        editor.replace(b"meta", sorted(meta.items()))
        editor.commit()


def _read_first_records(log: Path) -> Iterator[tuple[int, bytes]]:
    """Yield kind and data of the records that etcdutl has written. The last one is that of its raft snapshot."""
    for record in records.read_records(log):
        if isinstance(record, records.Interruption):
            break
        yield record.kind, record.data
        if record.kind == records.SNAPSHOT_RECORD and parse_message(WalSnapshot, record.data).index:
            return
    raise ValueError("its log has no raft snapshot")


def _snapshot_path(data_dir: Path, index: int) -> Path:
    return data_dir / f"member/snap/{_TERM:016x}-{index:016x}.snap"


def _with_index(snapshot_file: bytes, index: int) -> bytes:
    """The file of a raft snapshot with another index."""
    snapshot = parse_message(RaftSnapshot, parse_message(RaftSnapshotFile, snapshot_file).data)
    snapshot.metadata.index = index
    data = snapshot.SerializeToString()
    return bytes(RaftSnapshotFile(crc=google_crc32c.value(data), data=data).SerializeToString())
