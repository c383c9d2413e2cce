"""The newest data of a cluster, wherever it is: in a store, in a running member, or on a disk."""

from __future__ import annotations

import time
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from tasks.cluster.advice import NewestBackup
from tasks.cluster.data_dir_reader import DataDirCopy, DataDirReader
from tasks.cluster.inspect import find_newest_backup
from tasks.cluster.member_status import get_member_statuses
from tasks.cluster.state import (
    ClusterState,
    data_dir_timeline_number,
    from_data_dir_args,
    unmanaged_timeline_number,
)
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotError
from tasks.etcd.identity import find_cluster_uuid
from tasks.etcd.members import MemberStatus
from tasks.output.progress import emit
from tasks.output.units import plural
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
    found: ClusterState, wanted: SnapshotChoice, accept: Collection[str], scratch: Path, *, plan_only: bool
) -> FetchedSource:
    """Find and fetch the data to restore: what the operator has named, else the newest data.

    Data of members is stored as a snapshot first, except for a plan.

    Raises:
        InputError: There is no such data, or no store for it.
        Refused: The operator has to name the source.
        SnapshotError: The data can't be read.
    """
    cluster, uuid = found.cluster, find_cluster_uuid(found.cluster, found.facts)
    if wanted.data_dir:
        reader = DataDirReader(cluster, found.facts, scratch, "for a restore of this data")
        return _from_copy(found, _named(found, wanted.data_dir, reader), reader, wanted, accept, plan_only=plan_only)
    if wanted.is_explicit:
        return fetch_source(cluster, wanted, accept, scratch, uuid)
    backup = find_newest_backup(cluster, wanted.store, uuid)
    if backup and backup.unreadable_reason and "older-data" not in accept:
        raise Refused(
            f"the stores may have newer data that can't be used: {backup.unreadable_reason}",
            remedy="correct that; or restore the newest data that can be read, on members or in stores: --accept "
            "older-data",
        )
    store = (backup.data_position,) if backup and backup.name else ()
    now = found.observed._replace(store=store)
    if rules.needs_explicit_source(now):
        raise _name_the_source(found, backup)
    top = rules.newest_data_version(now)[0]
    statuses = {
        name: one for name, one in get_member_statuses(cluster, found.facts).items() if found.member(name).etcd == top
    }
    reader = DataDirReader(cluster, found.facts, scratch, "before a restore")
    copies = _read_stopped(found, top, statuses, reader)
    living = max(statuses.values(), key=lambda one: one.revision, default=None)
    best = max(copies, key=lambda one: (one.status.revision, one.etcd_starts), default=None)
    reached = max([0, *(one.revision for one in statuses.values()), *(one.status.revision for one in copies)])
    if backup and backup.name and backup.data_position >= (top, reached):
        return fetch_source(cluster, replace(wanted, snapshot="latest"), accept, scratch, uuid)
    notes = _compared([*statuses.values(), *(one.status for one in copies)])
    given = None
    if living and living.revision >= reached:
        try:
            given = _from_living(found, living, wanted, accept, scratch, plan_only=plan_only)
        except SnapshotError as error:  # without a quorum, nobody can create etcd's users for etcd-flows
            emit("warning", f"copying its data directory instead: {error.message}", host=living.name)
            refused = _read_stopped(found, top, statuses.keys() - {living.name}, reader)
            best = max(refused, key=lambda one: one.status.revision, default=best)
    if given is None and best is None:
        raise SnapshotError(
            "no data can be read", state="nothing was changed", remedy="restore a snapshot: --file PATH"
        )
    if given is None and best:
        given = _from_copy(found, best, reader, wanted, accept, plan_only=plan_only)
    assert given is not None  # noqa: S101 - see above
    read = {*statuses, *(one.host.name for one in copies)}
    unread = tuple(host.name for host in cluster.hosts if host.name not in read)
    last = LastKnownState(0, "all members", complete=not unread, unread_members=unread)
    return replace(given, notes=(*notes, *given.notes), last_known_state=last)


def _name_the_source(found: ClusterState, backup: NewestBackup | None) -> Refused:
    """The error that lists the newest copy of each timeline, with the option that restores it."""
    options = dict[int, tuple[str, str]]()
    for host in found.cluster.hosts:
        for one in found.facts[host.name].data_dir.all if host.name in found.facts else ():
            if one.log and (
                number := data_dir_timeline_number(
                    one, found.facts[host.name], unmanaged_timeline_number(found.facts.values())
                )
            ):
                options.setdefault(number, from_data_dir_args(host.name, one.path))
    if backup and backup.name:
        options[backup.data_position[0]] = "--snapshot", backup.name
    each = [
        found.cluster.command("disaster-restore", *option, "--plan")
        + (f" (timeline {number}, started {timeline_start_time(number):%Y-%m-%d %H:%M:%S} UTC)" if number > 1 else "")
        for number, option in sorted(options.items(), reverse=True)
    ]
    if not each and backup and backup.problem:
        why = f"no host has data, and the backups can't be used now: {backup.problem}"
        return Refused(why, remedy="bring the store back; or restore a file: --file PATH")
    if not each:
        return Refused(
            "no data was found, neither on the hosts nor in the stores", remedy="restore a file: --file PATH"
        )
    return Refused(
        "it is not certain which data is the cluster's newest, since most hosts have no record of it",
        remedy=f"choose the data to restore: {'; or '.join(each)}",
    )


def _read_stopped(found: ClusterState, top: int, statuses: Collection[str], reader: DataDirReader) -> list[DataDirCopy]:
    """Copies of the current data of all members that do not respond.

    Raises:
        SnapshotError: Data that may be the newest can't be read.
    """
    copies = []
    for host in found.cluster.hosts:
        if host.name in statuses or host.name not in found.facts:
            continue
        for one in found.facts[host.name].data_dir.all:
            known = get_data_dir_timeline(one)
            number = (
                known.source.timeline
                if one.prepared and known
                else data_dir_timeline_number(
                    one, found.facts[host.name], unmanaged_timeline_number(found.facts.values())
                )
            )
            if number != top or one.prepared or not (one.log or one.database):
                continue
            try:
                copies.append(reader.copy_and_inspect(host, one.path, known))
            except (InputError, SnapshotError) as error:
                emit("warning", f"its data can't be read: {error.message}", host=host.name)
            except EtcdFlowsError as error:
                raise SnapshotError(
                    f"the data of {host.name} may be the newest, and could not be read: {error.message}",
                    state="nothing was changed",
                    remedy=error.or_else(f"leave it out: --dead {host.name}").remedy or "run again",
                ) from error
    return copies


def _compared(members: list[MemberStatus]) -> tuple[str, ...]:
    """Which members were compared."""
    said = "; ".join(f"{one.name} revision {one.revision}" for one in members)
    return (f"the newest data of {plural(len(members), 'member')} is restored ({said})",)


def _from_living(
    found: ClusterState,
    best: MemberStatus,
    wanted: SnapshotChoice,
    accept: Collection[str],
    scratch: Path,
    *,
    plan_only: bool,
) -> FetchedSource:
    cluster = found.cluster
    if plan_only:
        number = found.member(best.name).etcd
        return FetchedSource(
            RestoreSource(
                f"data of {best.name}", None, best.db_bytes, "", True, best.revision, None, time.time(), timeline=number
            )
        )
    _demand_store(cluster)
    timeline = found.find_timeline(found.member(best.name).etcd)
    stored = take_snapshot(cluster.with_only_hosts([best.name]), timeline, "safety", "before a restore").manifest.id
    return fetch_source(cluster, replace(wanted, snapshot=stored), accept, scratch)


def _from_copy(
    found: ClusterState,
    best: DataDirCopy,
    reader: DataDirReader,
    wanted: SnapshotChoice,
    accept: Collection[str],
    *,
    plan_only: bool,
) -> FetchedSource:
    note = f"{best.data.where}: read from a copy of the data directory"
    if not best.etcd_starts:
        note += ", without its write-ahead log: the last writes are lost"
    if plan_only:
        return FetchedSource(_planned_source(best, found.cluster), notes=(note,))
    _demand_store(found.cluster)
    stored = reader.store_as_snapshot(best, "safety" if best.etcd_starts else "imported")
    known = replace(wanted, snapshot=stored, data_dir="")
    consent = accept if best.etcd_starts else {*accept, "no-checksum"}
    got = fetch_source(found.cluster, known, consent, reader.scratch)
    timeline = best.timeline.number if best.timeline else got.source.timeline
    return replace(got, notes=(note, *got.notes), source=replace(got.source, timeline=timeline))


def _demand_store(cluster: Cluster) -> None:
    if not cluster.snapshots.stores:
        raise InputError(
            "members' data is stored as a snapshot before it is restored, but the cluster file has no store",
            remedy="add snapshots.stores; a directory on this machine is enough",
        )


def _named(found: ClusterState, named: str, reader: DataDirReader) -> DataDirCopy:
    """Copy a data directory, or only a database, from ``HOST:PATH`` or a path on this machine."""
    name, colon, path = named.partition(":")
    host: Host | None = next((one for one in found.cluster.hosts if colon and one.name == name), None)
    if host is None:
        return reader.copy_and_inspect(found.cluster.hosts[0], Path(named).absolute(), here=True)
    if host.name not in found.facts:
        raise InputError(f"{host.name} does not respond", remedy="name a directory on another host")
    facts = found.facts[host.name]
    path = facts.data_dir.path if Path(path) == Path(host.paths.data_dir) else path
    timeline = next(
        (get_data_dir_timeline(one) for one in facts.data_dir.all if one.path == path.removesuffix("/member")), None
    )
    return reader.copy_and_inspect(host, path, timeline)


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
