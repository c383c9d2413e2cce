"""Fetching the data of a running member for a restore."""

import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

from tasks.base.copy_id import CopyId
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.cluster.data_dir_reader import DataDirCopy, DataDirReader
from tasks.data.cluster.state import ClusterState
from tasks.data.snapshots.capture.member import build_source_facts, manifest_members_from_config
from tasks.data.snapshots.capture.tasks import SavedSnapshot, save_snapshot
from tasks.data.snapshots.database.contents import DatabaseDigest
from tasks.errors import EtcdFlowsError, SnapshotError
from tasks.machines.etcd.members import MemberStatus
from tasks.operations.restore.fetch_source import describe_source_file, read_source_file
from tasks.operations.restore.source import RestoreSource


def fetch_from_member(state: ClusterState, member: MemberStatus, reader: DataDirReader) -> RestoreSource:
    """Fetch and verify the data that a member serves, or has served.

    Raises:
        SnapshotError: The member could not be read completely, or its data is damaged.
    """
    cluster, data_dir = state.cluster, state.facts[member.name].data_dir
    source, saved = _copy_idle_files(state, member, reader) or _request_snapshot(state, member, reader.scratch)
    taken_at = saved.started_at.timestamp()
    if not member.has_leader:  # it may have received nothing for days, so its data is dated like a directory
        # etcd writes to its database for each snapshot, also for that of a backup; to its log, it does not.
        taken_at = min(taken_at, data_dir.database_written or taken_at, data_dir.log_written or taken_at)
        facts = replace(saved.facts, etcd_cluster_id="", origin_cluster_id=member.cluster_id, written=taken_at)
        saved = replace(saved, facts=replace(facts, keys=source.contents.keys))
    return replace(
        source,
        name=CopyId.of_directory(member.name, data_dir.path),
        taken_at=taken_at,
        version=member.version,
        cluster=cluster.name,
        timeline=state.member(member.name).etcd or state.member(member.name).runs,
        unstored=saved,
    )


def _request_snapshot(state: ClusterState, member: MemberStatus, scratch: Path) -> tuple[RestoreSource, SavedSnapshot]:
    directory = scratch / f"member-{member.name}"
    directory.mkdir(mode=0o700, exist_ok=True)
    saved = save_snapshot(state.cluster.with_only_hosts([member.name]), directory / "snapshot.db")
    return read_source_file(state.cluster, saved.path, saved.digest), saved


def _copy_idle_files(
    state: ClusterState, member: MemberStatus, reader: DataDirReader
) -> tuple[RestoreSource, SavedSnapshot] | None:
    """Copy the files of a member without a leader: it does not change them, and they can be compressed on its host.

    That is faster than etcd's stream. The result is None unless the copy has what the member reports.
    """
    cluster, data_dir = state.cluster, state.facts[member.name].data_dir
    if member.has_leader or not (data_dir.is_open and data_dir.has_wal):
        return None
    scratch = Path(tempfile.mkdtemp(prefix=f"files-{member.name}-", dir=reader.scratch))
    try:
        copy = replace(reader, scratch=scratch).copy_and_inspect(cluster.host(member.name), data_dir.path)
        digest = _require_same_data(copy, member)
    except EtcdFlowsError as error:
        emit("info", Message("requesting a snapshot, since its files can't be used: ", error.message), host=member.name)
        shutil.rmtree(scratch, ignore_errors=True)  # the snapshot needs the space
        return None
    reader.earlier_copies.append(copy)  # it has the end of the log, too
    members = manifest_members_from_config(cluster, member)
    notes = ["the member list is that of the cluster file, since there was no quorum"]
    facts = build_source_facts("host", member, member, copy.hashkv, members, notes)
    source = describe_source_file(copy.database, digest, copy.contents, copy.contents.last_record)
    saved = SavedSnapshot(copy.database, facts, copy.read_at, digest)
    return replace(source, started_with=copy.binaries.version), saved


def _require_same_data(copy: DataDirCopy, member: MemberStatus) -> DatabaseDigest:
    """Return the digest of a copy; raises ``SnapshotError`` unless it has its whole log, and all that was applied."""
    has_revision = (copy.status.cluster_id, copy.status.revision) == (member.cluster_id, member.revision)
    if copy.digest is None or not has_revision or copy.status.raft_index < member.raft_applied:
        raise SnapshotError("they may lack some of its data", remedy="request a snapshot from the member")
    return copy.digest
