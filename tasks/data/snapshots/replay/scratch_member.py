"""Let etcd apply entries of a member's log to a copy of its database, or to an empty one.

etcd is not started on the member's own files: it refuses them if the database is older than the newest raft snapshot,
or if any part of the log is damaged, however old. It gets a new log with only the selected requests, in a cluster of
members that don't exist. So it never has a leader: it contacts no real member, serves no client, and lets no lease
expire. Users, permissions and alarms stay in force, so it rejects the same requests as the member did.
``--force-new-cluster`` would fail for a learner or a removed member, and let leases expire.

A log is never replayed onto damaged data. Restores and ``salvage`` share this code.
"""

import json
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from tasks.base.local.scratch import local_scratch_directory, translate_write_errors
from tasks.base.output.progress import report_if_slow
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile, create_empty_bolt_file
from tasks.data.snapshots.database.contents import COMPACTION_META_KEYS
from tasks.data.snapshots.database.messages import ConfChange, Entry, HardState, WalMetadata, WalSnapshot
from tasks.data.snapshots.replay import records
from tasks.data.snapshots.replay.member_log import MEMBER_CHANGE_ENTRY, read_requests
from tasks.data.snapshots.replay.selection import Replay
from tasks.data.snapshots.verify.temporary_member import run_etcd_until
from tasks.errors import SnapshotDamaged
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.releases.etcd_versions import parse_version

_LOG_PATH = "member/wal/0000000000000000-0000000000000000.wal"
_OWN_ID, _FIRST_PEER_ID, _LAST_PEER_ID = 1, 2, 3
_TERM = 1
_FIRST_STORAGE_VERSION = (3, 6, 0)


def replay_log(replay: Replay, database: Path | None, target: Path, tools: LocalEtcdBinaries) -> None:
    """Write the database that a member would have had after the selected entries.

    Args:
        database: The one that the entries were selected for, with verified pages; None for nothing.
        target: The new database, in a private directory with space for it and for a copy of the entries. It may be
            ``database``, which is then replaced when the replay has succeeded.

    Raises:
        SnapshotDamaged: The database is damaged.
        TemporaryMemberFailed: etcd can't use the database, or an entry.
        SnapshotError: This machine lacks disk space or memory.
    """
    # A new leader's first entry is empty, and etcd records that it has applied it only with the next write.
    if database == target and next(read_requests(replay.log, replay.indexes), None) is None:
        with translate_write_errors(target.parent):
            _set_raft_state(target, replay.last_index, replay.term, replay.members)
        return
    with (
        translate_write_errors(target.parent),
        local_scratch_directory(target.parent) as scratch,
        report_if_slow("replaying the write-ahead log"),
    ):
        copy = scratch / "data" / MEMBER_DB_PATH
        copy.parent.mkdir(parents=True, mode=0o700)
        if database:
            shutil.copyfile(database, copy)
        else:
            create_empty_bolt_file(copy)
        if replay.indexes:
            _apply_entries(replay, scratch / "data", tools)
        copy.replace(target)


def _apply_entries(replay: Replay, data_dir: Path, tools: LocalEtcdBinaries) -> None:
    database, log_path = data_dir / MEMBER_DB_PATH, data_dir / _LOG_PATH
    _set_raft_state(database, index=0, term=0, members={})
    log_path.parent.mkdir(mode=0o700)
    records.write_records(log_path, _build_records(replay))
    with database.open("rb") as file:  # paths in the directory must not be used while etcd has it
        run_etcd_until(data_dir, tools, partial(_has_applied_all_entries, Path(f"/proc/self/fd/{file.fileno()}")))
    _set_raft_state(database, replay.last_index, replay.term, replay.members)
    if replay.indexes.start == 1 and replay.log.cluster_version:
        _set_versions(database, replay.log.cluster_version)


def _set_versions(database: Path, cluster_version: str) -> None:
    """Give a new database the versions that the requests about the cluster, which are not replayed, would have set."""
    with BoltFile(database) as file:
        meta, cluster = dict(file.items(b"meta")), dict(file.items(b"cluster"))
    cluster[b"clusterVersion"] = cluster_version.encode()
    if parse_version(cluster_version) >= _FIRST_STORAGE_VERSION:
        meta[b"storageVersion"] = cluster_version.encode()
    with BoltEditor(database) as editor:
        editor.replace(b"meta", sorted(meta.items()))
        editor.replace(b"cluster", sorted(cluster.items()))
        editor.commit()


def _set_raft_state(database: Path, index: int, term: int, members: Mapping[bytes, bytes]) -> None:
    with BoltFile(database) as file:
        meta = dict(file.items(b"meta"))
    meta[b"consistent_index"], meta[b"term"] = index.to_bytes(8, "big"), term.to_bytes(8, "big")
    with BoltEditor(database) as editor:
        editor.replace(b"meta", sorted(meta.items()))
        editor.replace(b"members", sorted(members.items()))
        editor.commit()


def _build_records(replay: Replay) -> Iterator[tuple[int, bytes]]:
    """The new log. Its last entry adds a member, which shows in the database when etcd has applied all others."""
    yield records.METADATA_RECORD, WalMetadata(node_id=_OWN_ID, cluster_id=_OWN_ID).SerializeToString()
    yield records.SNAPSHOT_RECORD, WalSnapshot(index=0, term=0).SerializeToString()
    index = 1
    yield records.ENTRY_RECORD, _encode_added_member(index, _FIRST_PEER_ID)
    for _, request in read_requests(replay.log, replay.indexes):
        index += 1
        yield records.ENTRY_RECORD, Entry(term=_TERM, index=index, data=request).SerializeToString()
    index += 1
    yield records.ENTRY_RECORD, _encode_added_member(index, _LAST_PEER_ID)
    yield records.STATE_RECORD, HardState(term=_TERM, commit=index).SerializeToString()


def _encode_added_member(index: int, member_id: int) -> bytes:
    member = json.dumps({"id": member_id, "peerURLs": [f"unix://absent:{member_id}"]}).encode()
    change = ConfChange(node_id=member_id, context=member).SerializeToString()
    return bytes(Entry(type=MEMBER_CHANGE_ENTRY, term=_TERM, index=index, data=change).SerializeToString())


def _has_applied_all_entries(database: Path) -> bool:
    """Whether the database has the last entry, and no compaction is still running in the background."""
    # etcd may reuse a page while it is read here. It then looks damaged, or it is a valid page of something else.
    with suppress(SnapshotDamaged), BoltFile(database) as file:
        members, meta = dict(file.items(b"members")), dict(file.items(b"meta"))
        if not file.is_newest_transaction():
            return False
        started, finished = (meta.get(key, b"") for key in COMPACTION_META_KEYS)
        return b"%x" % _LAST_PEER_ID in members and finished >= started
    return False
