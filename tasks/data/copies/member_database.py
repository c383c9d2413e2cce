"""Copying the data of a running member to this machine."""

import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

from tasks.base.copy_id import CopyId
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots.capture.data_dir_reader import DataDirReader
from tasks.data.snapshots.capture.member import build_source_facts, manifest_members_from_config
from tasks.data.snapshots.database.file import Database
from tasks.errors import EtcdFlowsError, SnapshotError
from tasks.machines.etcd.members import MemberStatus


def read_member_database(state: ClusterState, member: MemberStatus, reader: DataDirReader) -> Database:
    """Fetch and verify the data that a member serves, or has served.

    Raises:
        SnapshotError: The member could not be read completely, or its data is damaged.
    """
    data_dir = state.facts[member.name].data_dir
    database = _copy_idle_files(state, member, reader) or _request_snapshot(state, member, reader.scratch)
    taken_at, facts = database.read_at.timestamp(), database.facts
    if facts and not member.has_leader:  # it may have received nothing for days, so its data is dated like a directory
        # etcd writes to its database for each snapshot, also for that of a backup; to its log, it does not.
        taken_at = min(taken_at, data_dir.database_written or taken_at, data_dir.log_written or taken_at)
        keys = database.contents.keys
        facts = replace(facts, etcd_cluster_id="", origin_cluster_id=member.cluster_id, written=taken_at, keys=keys)
    name = CopyId.of_directory(member.name, data_dir.path)
    return replace(database, name=name, taken_at=taken_at, version=member.version, facts=facts)


def _request_snapshot(state: ClusterState, member: MemberStatus, scratch: Path) -> Database:
    directory = scratch / f"member-{member.name}"
    directory.mkdir(mode=0o700, exist_ok=True)
    only_member = state.cluster.with_only_hosts([member.name])
    return Database.from_member(only_member, directory / "snapshot.db").verify(state.cluster)


def _copy_idle_files(state: ClusterState, member: MemberStatus, reader: DataDirReader) -> Database | None:
    """Copy the files of a member without a leader: it does not change them, and they can be compressed on its host.

    That is faster than etcd's stream. The result is None unless the copy has what the member reports.
    """
    cluster, data_dir = state.cluster, state.facts[member.name].data_dir
    if member.has_leader or not (data_dir.is_open and data_dir.has_wal):
        return None
    scratch = Path(tempfile.mkdtemp(prefix=f"files-{member.name}-", dir=reader.scratch))
    try:
        copy = replace(reader, scratch=scratch).copy_and_inspect(cluster.host(member.name), data_dir.path)
        _check_same_data(copy, member)
    except EtcdFlowsError as error:
        emit("info", Message("requesting a snapshot, since its files can't be used: ", error.message), host=member.name)
        shutil.rmtree(scratch, ignore_errors=True)  # the snapshot needs the space
        return None
    reader.earlier_copies.append(copy)  # it has the end of the log, too
    members = manifest_members_from_config(cluster, member)
    notes = ["the member list is that of the cluster file, since there was no quorum"]
    return replace(copy, listing=None, facts=build_source_facts("host", member, member, copy.hashkv, members, notes))


def _check_same_data(copy: Database, member: MemberStatus) -> None:
    """Raise ``SnapshotError`` unless a copy has its whole log, and all that was applied."""
    has_revision = (copy.cluster_id, copy.contents.revision) == (member.cluster_id, member.revision)
    if not copy.has_whole_log or not has_revision or copy.contents.consistent_index < member.raft_applied:
        raise SnapshotError("they may lack some of its data", remedy="request a snapshot from the member")
