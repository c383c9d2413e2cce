"""Starts the raft log of restored data above every index of the previous cluster, so that clients can log in again.

The token that etcd returns for a password ends in the raft index of that login. Before a member rejects a token that it
does not know, it waits until it has applied that index (server/auth/simple_token.go, ``isValidSimpleToken``). etcdutl
starts a new log at the number of members. So a client with a token of the previous cluster would get only timeouts, and
never the refusal after which it logs in again.

etcdutl has no option for the index. So the directory that it has written is changed to that of a member which has just
got a raft snapshot from its leader: a snapshot file and two records of the log name the index, and the database says
that it includes it. This needs no setting, and so it also works for members that another tool has set up.
"""

import os
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import google_crc32c

from tasks.base.protobuf import parse_message
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile
from tasks.data.snapshots.database.messages import HardState, RaftSnapshot, RaftSnapshotFile, WalSnapshot
from tasks.data.snapshots.replay import records
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.timelines.record import timeline_start_time
from tasks.operations.restore.model import Restore

#: No cluster has applied more entries than this for each second since the epoch below, however often it was restored.
_MAX_ENTRIES_PER_SECOND = 200_000
_INDEX_EPOCH = datetime(2020, 1, 1, tzinfo=UTC)
_LOG_PATH = "member/wal/0000000000000000-0000000000000000.wal"
_TERM = 1  # that of all that etcdutl writes


def choose_first_index(restore: Restore) -> int:
    """The index at which the restored log starts; 0 for that of etcdutl, if no client can have a token."""
    was_enabled = restore.previous_auth is not None and restore.previous_auth.status.is_enabled
    may_have_tokens = was_enabled or restore.data.source.contents.auth_enabled or restore.cluster.clients is not None
    return compute_first_index(restore.data.timeline_number) if may_have_tokens else 0


def compute_first_index(timeline_number: int) -> int:
    """The index at which a timeline starts. It follows the clock: the previous index may be lost with the hosts."""
    return int((timeline_start_time(timeline_number) - _INDEX_EPOCH).total_seconds()) * _MAX_ENTRIES_PER_SECOND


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
