"""Starts the raft log of restored data above every index of the previous cluster, so that clients can log in again.

The token that etcd returns for a password ends in the raft index of that login. Before a member rejects a token that it
does not know, it waits until it has applied that index (server/auth/simple_token.go, ``isValidSimpleToken``). etcdutl
starts a new log at the number of members. So a client with a token of the previous cluster would get only timeouts, and
never the refusal after which it logs in again.

etcdutl has no option for the index. So the directory that it has written is changed to that of a member which has just
got a raft snapshot from its leader: a snapshot file and two records of the log name the index, and the database says
that it includes it. This needs no setting, and so it also works for members that another tool has set up.
"""

import shlex
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import google_crc32c

from tasks.base.config.cluster import Host
from tasks.base.untrusted_input import translate_parse_errors
from tasks.data.snapshots.capture.remote_auth import copy_remote_bucket
from tasks.data.snapshots.database.bolt_file import BoltFile
from tasks.data.snapshots.database.messages import HardState, RaftSnapshot, RaftSnapshotFile, WalSnapshot, parse_message
from tasks.data.snapshots.replay import records
from tasks.data.snapshots.verify.temporary_member import MEMBER_DB_PATH
from tasks.machines.plans.model import RunContext, Step, fingerprint
from tasks.machines.ssh.scripts import shell_assignments
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.transfer import read_file_range
from tasks.machines.timelines.record import timeline_start_time
from tasks.operations.restore.model import Restore, RestoredData

#: No cluster has applied more entries than this for each second since the epoch below, however often it was restored.
_MAX_ENTRIES_PER_SECOND = 200_000
_INDEX_EPOCH = datetime(2020, 1, 1, tzinfo=UTC)
_LOG_PATH = "member/wal/0000000000000000-0000000000000000.wal"
_TERM = 1  # that of all that etcdutl writes
#: More than etcdutl writes to the log, or to the snapshot file: both have only the members.
_MAX_WRITTEN_BYTES = 64 << 10
_WRITE_SCRIPT = """
dd of="$file" bs=1 seek="$offset" conv=notrunc status=none
sync_trees "$file"
sync_dirs "${file%/*}"
"""


def plan_raft_index(restore: Restore, host: Host) -> Step | None:
    """The step that follows the unpacking on each host; None if no client can have a token."""
    was_enabled = restore.previous_auth is not None and restore.previous_auth.status.is_enabled
    if not (was_enabled or restore.data.source.contents.auth_enabled or restore.cluster.clients is not None):
        return None
    why = "clients with a password must be told to log in again"
    return Step(host.name, "raft-index", "start its raft log above the previous one", RaiseRaftIndex(restore.data), why)


def compute_first_index(timeline_number: int) -> int:
    """The index at which a timeline starts. It follows the clock: the previous index may be lost with the hosts."""
    return int((timeline_start_time(timeline_number) - _INDEX_EPOCH).total_seconds()) * _MAX_ENTRIES_PER_SECOND


@dataclass(frozen=True)
class RaiseRaftIndex:
    """Call :func:`raise_raft_index` for the new data directory."""

    data: RestoredData

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint("raft-index", self.data)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :class:`tasks.machines.plans.model.HostAction`."""
        raise_raft_index(shell, self.data.data_dir(host), compute_first_index(self.data.timeline_number))


def raise_raft_index(shell: Shell, data_dir: str, index: int) -> None:
    """Change a directory that etcdutl has written, and that etcd has never opened. A repetition writes the same bytes.

    Raises:
        CommandFailed: The files are not as etcdutl writes them.
    """
    owner_shell = shell.as_owner_of(shell.host.paths.data_dir)
    log_path, database = f"{data_dir}/{_LOG_PATH}", f"{data_dir}/{MEMBER_DB_PATH}"
    with tempfile.TemporaryDirectory() as directory, translate_parse_errors(shell.host.name, "the unpacked data"):
        scratch = Path(directory)
        first_records = list(_read_first_records(read_file_range(shell, log_path, 0, _MAX_WRITTEN_BYTES), scratch))
        marker = parse_message(WalSnapshot, first_records[-1][1])
        snapshot = read_file_range(shell, _snapshot_path(data_dir, marker.index), 0, _MAX_WRITTEN_BYTES)
        marker.index = index
        added_records = [
            (records.SNAPSHOT_RECORD, marker.SerializeToString()),
            (records.STATE_RECORD, HardState(term=_TERM, commit=index).SerializeToString()),
        ]
        records.write_records(scratch / "new.wal", [*first_records, *added_records])
        index_offset = _locate_applied_index(shell, database, scratch)
        # In this order, etcd refuses to start on what an interruption leaves, instead of skipping entries.
        _write_at(owner_shell, _snapshot_path(data_dir, index), 0, _with_index(snapshot, index))
        _write_at(owner_shell, log_path, 0, (scratch / "new.wal").read_bytes())
        _write_at(owner_shell, database, index_offset, index.to_bytes(8, "big"))


def _read_first_records(log_start: bytes, scratch: Path) -> Iterator[tuple[int, bytes]]:
    """Yield kind and data of the records that etcdutl has written. The last one is that of its raft snapshot."""
    (scratch / "old.wal").write_bytes(log_start)
    for record in records.read_records(scratch / "old.wal"):
        if isinstance(record, records.Interruption):
            break
        yield record.kind, record.data
        if record.kind == records.SNAPSHOT_RECORD and parse_message(WalSnapshot, record.data).index:
            return
    raise ValueError("its log has no raft snapshot")


def _snapshot_path(data_dir: str, index: int) -> str:
    return f"{data_dir}/member/snap/{_TERM:016x}-{index:016x}.snap"


def _with_index(snapshot_file: bytes, index: int) -> bytes:
    """The file of a raft snapshot with another index."""
    snapshot = parse_message(RaftSnapshot, parse_message(RaftSnapshotFile, snapshot_file).data)
    snapshot.metadata.index = index
    data = snapshot.SerializeToString()
    return bytes(RaftSnapshotFile(crc=google_crc32c.value(data), data=data).SerializeToString())


def _locate_applied_index(shell: Shell, database: str, scratch: Path) -> int:
    """The offset of the value of ``consistent_index`` in a database. bbolt has no checksum that covers it."""
    size = int(shell.run(f"stat -c %s -- {shlex.quote(database)}", what=f"reading {database}").text)
    with copy_remote_bucket(shell, database, size, b"meta", scratch) as path, BoltFile(path) as file:
        offsets = {file.data[key:value]: value for key, value, _ in file.item_offsets(b"meta")}
    return offsets[b"consistent_index"]


def _write_at(shell: Shell, path: str, offset: int, data: bytes) -> None:
    shell.run(shell_assignments(file=path, offset=str(offset)) + _WRITE_SCRIPT, stdin=[data], what=f"writing {path}")
