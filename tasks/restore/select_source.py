"""The newest data of a cluster, wherever it is: in a store, in a running member, or on a disk."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path

from tasks.cluster.advice import NewestBackup
from tasks.cluster.data_dir_reader import DataDirCopy, DataDirReader
from tasks.cluster.inspect import find_newest_backup
from tasks.cluster.member_status import get_member_statuses
from tasks.cluster.state import (
    UNMANAGED_TIMELINE,
    ClusterState,
    data_dir_timeline_number,
    from_data_dir_args,
    unmanaged_timeline_number,
)
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotError
from tasks.etcd.identity import find_cluster_uuid
from tasks.etcd.members import MemberStatus
from tasks.hosts.facts import DataDir
from tasks.output.progress import emit
from tasks.output.units import plural
from tasks.overrides import Override
from tasks.restore.estimates import LastKnownState
from tasks.restore.fetch_source import FetchedSource, fetch_source
from tasks.restore.model import SnapshotChoice
from tasks.restore.source import RestoreSource
from tasks.snapshots.backup.run import take_snapshot
from tasks.snapshots.database.contents import read_database_contents
from tasks.timelines import rules
from tasks.timelines.host_timelines import get_data_dir_timeline
from tasks.timelines.record import timeline_start_time


def select_restore_source(
    state: ClusterState, choice: SnapshotChoice, accept: Collection[str], scratch: Path, *, plan_only: bool
) -> FetchedSource:
    """Find and fetch the data to restore: what the operator has named, else the newest data.

    Data of members is stored as a snapshot first, except for a plan.

    Raises:
        InputError: There is no such data, or no store for it.
        Refused: The operator has to name the source.
        SnapshotError: The data can't be read.
    """
    cluster, uuid = state.cluster, find_cluster_uuid(state.cluster, state.facts)
    if choice.data_dir:
        reader = DataDirReader(cluster, state.facts, scratch, "for a restore of this data")
        copy = _copy_named_data_dir(state, choice.data_dir, reader)
        return _fetch_from_copy(state, copy, reader, choice, accept, plan_only=plan_only)
    if choice.is_explicit:
        return fetch_source(cluster, choice, accept, scratch, uuid)

    backup = find_newest_backup(cluster, choice.store, uuid)
    timeline_number = _find_newest_timeline(state, backup, accept)
    all_statuses = get_member_statuses(cluster, state.facts)
    statuses = {name: status for name, status in all_statuses.items() if state.member(name).etcd == timeline_number}
    reader = DataDirReader(cluster, state.facts, scratch, "before a restore")
    copies = _copy_stopped_members(state, timeline_number, statuses, reader)
    compared = [*statuses.values(), *(copy.status for copy in copies)]
    newest_revision = max((status.revision for status in compared), default=0)
    if backup and backup.name and backup.data_position >= (timeline_number, newest_revision):
        return fetch_source(cluster, replace(choice, snapshot="latest"), accept, scratch, uuid)

    newest_member = max(statuses.values(), key=lambda status: status.revision, default=None)
    newest_copy = max(copies, key=lambda copy: (copy.status.revision, copy.etcd_starts), default=None)
    fetched = None
    if newest_member and newest_member.revision >= newest_revision:
        try:
            fetched = _fetch_from_member(state, newest_member, choice, accept, scratch, plan_only=plan_only)
        except SnapshotError as error:  # without a quorum, nobody can create etcd's users for etcd-flows
            emit("warning", f"copying its data directory instead: {error.message}", host=newest_member.name)
            more_copies = _copy_stopped_members(state, timeline_number, statuses.keys() - {newest_member.name}, reader)
            newest_copy = max(more_copies, key=lambda copy: copy.status.revision, default=newest_copy)
    if fetched is None:
        if newest_copy is None:
            remedy = "restore a snapshot: --file PATH"
            raise SnapshotError("no data can be read", state="nothing was changed", remedy=remedy)
        fetched = _fetch_from_copy(state, newest_copy, reader, choice, accept, plan_only=plan_only)

    read_members = {*statuses, *(copy.host.name for copy in copies)}
    unread_members = tuple(host.name for host in cluster.hosts if host.name not in read_members)
    last_known_state = LastKnownState(0, "all members", complete=not unread_members, unread_members=unread_members)
    return replace(fetched, notes=(_comparison_note(compared), *fetched.notes), last_known_state=last_known_state)


def _find_newest_timeline(state: ClusterState, backup: NewestBackup | None, accept: Collection[str]) -> int:
    """Number of the timeline that has the newest data, on the hosts or in the stores.

    Raises:
        Refused: A store can't be read, or it is not certain which timeline that is.
    """
    if backup and backup.unreadable_reason and Override.OLDER_DATA not in accept:
        raise Refused(
            f"the stores may have newer data that can't be used: {backup.unreadable_reason}",
            remedy="correct that; or restore the newest data that can be read, on members or in stores: "
            "--accept older-data",
        )
    observed = state.observed._replace(store=(backup.data_position,) if backup and backup.name else ())
    if rules.needs_explicit_source(observed):
        raise _ambiguous_source_error(state, backup)
    timeline_number, _ = rules.newest_data_version(observed)
    return timeline_number


def _list_data_dirs(state: ClusterState) -> Iterator[tuple[Host, DataDir, int]]:
    """Each data directory of the hosts that respond, with the number of its timeline; 0 if its data does not count."""
    unmanaged_number = unmanaged_timeline_number(state.facts.values())
    for host in state.cluster.with_only_hosts(state.facts).hosts:
        facts = state.facts[host.name]
        for directory in facts.data_dir.all:
            yield host, directory, data_dir_timeline_number(directory, facts, unmanaged_number)


def _ambiguous_source_error(state: ClusterState, backup: NewestBackup | None) -> Refused:
    """The error that lists the newest copy of each timeline, with the command that restores it."""
    options = dict[int, tuple[str, str]]()
    for host, directory, number in _list_data_dirs(state):
        if directory.log and number:
            options.setdefault(number, from_data_dir_args(host.name, directory.path))
    if backup and backup.name:
        options[backup.data_position[0]] = "--snapshot", backup.name
    if not options and backup and backup.problem:
        message = f"no host has data, and the backups can't be used now: {backup.problem}"
        return Refused(message, remedy="bring the store back; or restore a file: --file PATH")
    if not options:
        message = "no data was found, neither on the hosts nor in the stores"
        return Refused(message, remedy="restore a file: --file PATH")
    commands = []
    for number, option in sorted(options.items(), reverse=True):
        command = state.cluster.command("disaster-restore", *option, "--plan")
        if number > UNMANAGED_TIMELINE:
            command += f" (timeline {number}, started {timeline_start_time(number):%Y-%m-%d %H:%M:%S} UTC)"
        commands.append(command)
    return Refused(
        "it is not certain which data is the cluster's newest, since most hosts have no record of it",
        remedy=f"choose the data to restore: {'; or '.join(commands)}",
    )


def _copy_stopped_members(
    state: ClusterState, timeline_number: int, responding: Collection[str], reader: DataDirReader
) -> list[DataDirCopy]:
    """Copy the data directories of a timeline from all members except those that respond.

    Raises:
        SnapshotError: Data that may be the newest can't be read.
    """
    copies = []
    for host, directory, number in _list_data_dirs(state):
        has_used_data = (directory.log or directory.database) and not directory.prepared
        if host.name in responding or number != timeline_number or not has_used_data:
            continue
        try:
            copies.append(reader.copy_and_inspect(host, directory.path, get_data_dir_timeline(directory)))
        except (InputError, SnapshotError) as error:
            emit("warning", f"its data can't be read: {error.message}", host=host.name)
        except EtcdFlowsError as error:
            raise SnapshotError(
                f"the data of {host.name} may be the newest, and could not be read: {error.message}",
                state="nothing was changed",
                remedy=error.or_else(f"leave it out: --dead {host.name}").remedy or "run again",
            ) from error
    return copies


def _comparison_note(members: list[MemberStatus]) -> str:
    revisions = "; ".join(f"{member.name} revision {member.revision}" for member in members)
    return f"the newest data of {plural(len(members), 'member')} is restored ({revisions})"


def _fetch_from_member(
    state: ClusterState,
    member: MemberStatus,
    choice: SnapshotChoice,
    accept: Collection[str],
    scratch: Path,
    *,
    plan_only: bool,
) -> FetchedSource:
    """Store a snapshot of a running member, and fetch it."""
    cluster, timeline_number = state.cluster, state.member(member.name).etcd
    if plan_only:
        source = RestoreSource(
            name=f"data of {member.name}",
            path=None,
            bytes=member.db_bytes,
            sha256="",
            has_checksum=True,
            revision=member.revision,
            keys=None,
            taken_at=time.time(),
            timeline=timeline_number,
        )
        return FetchedSource(source)
    _check_has_store(cluster)
    timeline = state.find_timeline(timeline_number)
    backup = take_snapshot(cluster.with_only_hosts([member.name]), timeline, "safety", "before a restore")
    return fetch_source(cluster, replace(choice, snapshot=backup.manifest.id), accept, scratch)


def _fetch_from_copy(
    state: ClusterState,
    copy: DataDirCopy,
    reader: DataDirReader,
    choice: SnapshotChoice,
    accept: Collection[str],
    *,
    plan_only: bool,
) -> FetchedSource:
    """Store a copied data directory as a snapshot, and fetch it."""
    note = f"{copy.data.where}: read from a copy of the data directory"
    if not copy.etcd_starts:
        note += ", without its write-ahead log: the last writes are lost"
        accept = {*accept, Override.NO_CHECKSUM}
    if plan_only:
        return FetchedSource(_planned_source(copy, state.cluster), notes=(note,))
    _check_has_store(state.cluster)
    snapshot_id = reader.store_as_snapshot(copy, "safety" if copy.etcd_starts else "imported")
    fetched = fetch_source(state.cluster, replace(choice, snapshot=snapshot_id, data_dir=""), accept, reader.scratch)
    timeline_number = copy.timeline.number if copy.timeline else fetched.source.timeline
    return replace(fetched, notes=(note, *fetched.notes), source=replace(fetched.source, timeline=timeline_number))


def _check_has_store(cluster: Cluster) -> None:
    if not cluster.snapshots.stores:
        raise InputError(
            "members' data is stored as a snapshot before it is restored, but the cluster file has no store",
            remedy="add snapshots.stores; a directory on this machine is enough",
        )


def _copy_named_data_dir(state: ClusterState, location: str, reader: DataDirReader) -> DataDirCopy:
    """Copy a data directory, or only a database, from ``HOST:PATH`` or a path on this machine."""
    name, colon, path = location.partition(":")
    host = next((host for host in state.cluster.hosts if colon and host.name == name), None)
    if host is None:
        return reader.copy_and_inspect(state.cluster.hosts[0], Path(location).absolute(), is_local=True)
    if host.name not in state.facts:
        raise InputError(f"{host.name} does not respond", remedy="name a directory on another host")
    data_dirs = state.facts[host.name].data_dir
    if Path(path) == Path(host.paths.data_dir):
        path = data_dirs.path
    directory = next((directory for directory in data_dirs.all if directory.path == path.removesuffix("/member")), None)
    return reader.copy_and_inspect(host, path, get_data_dir_timeline(directory) if directory else None)


def _planned_source(copy: DataDirCopy, cluster: Cluster) -> RestoreSource:
    """What a copied data directory would be as a snapshot, for a plan: nothing is stored yet."""
    contents = read_database_contents(copy.database)
    return RestoreSource(
        copy.data.where,
        None,
        copy.status.db_bytes,
        "",
        copy.etcd_starts,
        copy.status.revision,
        contents.keys,
        copy.data.last_write_time or time.time(),
        version=copy.status.version,
        cluster=cluster.name,
        timeline=copy.timeline.number if copy.timeline else 0,
        contents=contents,
    )
