"""Fetching the data to restore from a store, a member or a disk; :mod:`tasks.copies.restore_choice` chooses it."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from tasks.advice.newest_backup import summarize_backups
from tasks.advice.restore import build_salvage_command, list_other_sources
from tasks.cluster.data_dir_reader import DataDirCopy, DataDirReader
from tasks.cluster.readable_snapshots import check_can_decrypt_new_snapshots
from tasks.cluster.state import (
    UNMANAGED_TIMELINE,
    ClusterState,
)
from tasks.config.cluster import Cluster
from tasks.copies.data_copy import DataCopy
from tasks.copies.host_copies import read_running_members
from tasks.copies.inventory import Inventory
from tasks.copies.restore_choice import RestoreSurvey, choose_data_to_restore, copy_named_data_dir
from tasks.copies.restored_data import compare_only_head
from tasks.copies.survey import CopySurvey
from tasks.errors import (
    InputError,
    PkiError,
    Refused,
    SnapshotDamaged,
    SnapshotError,
    StoreCorrupt,
    StoreError,
    join_remedies,
)
from tasks.etcd.members import MemberStatus
from tasks.install.identity import find_cluster_uuid, timeline_to_sign
from tasks.messages import Message, Options
from tasks.output.progress import emit
from tasks.output.units import format_time, plural
from tasks.overrides import Override
from tasks.restore.fetch_source import (
    FetchedSource,
    add_store_contents,
    fetch_source,
    find_fallback,
    read_unstored_source,
)
from tasks.restore.model import SnapshotChoice
from tasks.restore.source import RestoreSource
from tasks.snapshots.capture.tasks import save_snapshot, take_snapshot
from tasks.snapshots.catalog.find import find_named_snapshot, find_skipped_newer_snapshots
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.repository import open_repository
from tasks.snapshots.database.contents import read_database_contents
from tasks.snapshots.format.manifest import SnapshotKind

#: Seconds since the last write of a member without a leader, from which on the plan mentions that write.
_MIN_NOTED_AGE_SECONDS = 60


def select_restore_source(
    state: ClusterState, choice: SnapshotChoice, accept: Collection[str], scratch: Path, *, plan_only: bool
) -> FetchedSource:
    """Find and fetch the data to restore: what the operator has named, else the newest data.

    Data of members is stored as a snapshot first if a store accepts it, except for a plan.

    Raises:
        InputError: There is no such data, or no store for it.
        Refused: The operator has to name the source.
        SnapshotError: The data can't be read.
    """
    cluster, uuid = state.cluster, find_cluster_uuid(state.cluster, state.facts)
    if choice.data_dir:
        return _fetch_named_data_dir(state, choice, accept, scratch, plan_only=plan_only)
    if choice.is_explicit:
        has_data = any(member.data or member.etcd for member in state.observed.hosts)
        choice = replace(choice, is_data_lost=not has_data)
        return fetch_source(cluster, choice, accept, scratch, uuid, marks_damage=not plan_only)

    catalogs = _read_catalogs(cluster, choice.store, uuid, accept)
    survey = _start_survey(state, catalogs, scratch)
    while True:  # until the head is fetched: each other round has learned something about a copy, or asks the operator
        inventory = survey.read_and_compare()
        head = choose_data_to_restore(state, inventory)
        if head is None:
            raise _no_data_error(state)
        fetched = _fetch_head(survey, head, choice, accept, plan_only=plan_only)
        if fetched is None:
            continue
        if head.is_stored:  # only now is there a file to compare
            inventory = survey.compare_with_contents(head.name, fetched.source.path)
        if [other.name for other in inventory.heads] == [head.name]:
            return _add_comparison(fetched, survey, inventory)


def _start_survey(state: ClusterState, catalogs: Sequence[Catalog], scratch: Path) -> RestoreSurvey:
    members = read_running_members(state.cluster, state, state.views)
    reader = DataDirReader(state.cluster, state.facts, scratch, "before a restore")
    return RestoreSurvey(state, CopySurvey(state.cluster, catalogs, members, state), reader)


def _no_data_error(state: ClusterState) -> Refused:
    remedy = Message("restore a file: ", Options("--file", "PATH"))
    if name := next((name for name, facts in state.facts.items() if facts.data_dir.database_bytes), None):
        remedy += Message("; if there is none, salvage the damaged database: ", build_salvage_command(state, name))
    return Refused("no data can be read, neither on the hosts nor in the stores", remedy=remedy)


def compare_approved_source(state: ClusterState, fetched: FetchedSource, scratch: Path) -> FetchedSource:
    """Compare a snapshot that was approved as the newest data with all copies, as the attempt that chose it did.

    If it is no longer the newest data, it gets no comparison here, and is treated like data that was named.

    Raises:
        SnapshotError: A directory can't be read, although it is not damaged.
    """
    survey = _start_survey(state, fetched.catalogs, scratch)
    inventory = survey.read_and_compare()
    approved = inventory.find(fetched.source.name)
    if approved is None or inventory.heads_missing_from(approved.name):
        return fetched
    if (head := inventory.containers[approved]).is_stored:
        inventory = survey.compare_with_contents(head.name, fetched.source.path)
    if inventory.outvoted or [other.name for other in inventory.heads] != [head.name]:
        return fetched
    return _add_comparison(fetched, survey, inventory)


def _fetch_head(
    survey: RestoreSurvey, head: DataCopy, choice: SnapshotChoice, accept: Collection[str], *, plan_only: bool
) -> FetchedSource | None:
    """Fetch a copy, wherever it is; None if it can't be read that way, which the survey then knows."""
    state, reader, copies = survey.state, survey.reader, survey.copies
    if head.is_stored:
        entry = find_named_snapshot(copies.catalogs, head.name)
        for skipped, reason in find_skipped_newer_snapshots(copies.catalogs, entry):
            if skipped.invalid_reason or skipped.manifest.alarm:
                emit("warning", f"skipped: {skipped.id} in {skipped.store}: {reason}")
        try:
            choice = replace(choice, snapshot=head.name)
            return fetch_source(state.cluster, choice, accept, reader.scratch, marks_damage=not plan_only)
        except (SnapshotDamaged, StoreCorrupt) as error:
            fallback = find_fallback(error, copies.catalogs, copies.stored.entries[head.name])
            error.with_steps(*list_other_sources(state, fallback))
            raise
    if head.kind != "member":
        read_dir = survey.read_data_dir(head)
        return _fetch_from_copy(state, read_dir, reader, choice, accept, plan_only=plan_only) if read_dir else None
    status = copies.members.statuses[head.host]
    try:
        return _fetch_from_member(state, status, choice, accept, reader.scratch, plan_only=plan_only)
    except SnapshotError as error:  # without a quorum, nobody can create etcd's users for etcd-flows
        emit("warning", Message("copying its data directory instead: ", error.message), host=head.host)
        copies.members = copies.members.without(head.host)
        return None


def _read_catalogs(cluster: Cluster, store: str, uuid: str, accept: Collection[str]) -> Sequence[Catalog]:
    """The catalogs of the stores that can be read, with this cluster's snapshots.

    Raises:
        Refused: A store may have newer data that can't be used, and that was not accepted.
    """
    if not cluster.snapshots.stores:
        return ()
    with open_repository(cluster, store) as all_snapshots:
        repository = all_snapshots.filter_by_cluster_uuid(uuid)
    causes = summarize_backups(repository).unreadable
    if causes and Override.OLDER_DATA not in accept:
        remedy = Message(
            join_remedies(causes) or "correct that",
            "; or restore the newest data that can be read, on members or in stores: ",
            Options("--accept", Override.OLDER_DATA),
        )
        raise Refused("the stores may have newer data that can't be used", remedy=remedy).caused_by(*causes)
    return repository.catalogs


def _add_comparison(fetched: FetchedSource, survey: RestoreSurvey, inventory: Inventory) -> FetchedSource:
    """Add what the only head was compared with."""
    (head,) = inventory.heads
    source = replace(fetched.source, timeline=max(fetched.source.timeline, head.timeline or UNMANAGED_TIMELINE))
    host_copies = [copy for copy in inventory.contained_in(head) if not copy.is_stored and not copy.is_left_behind]
    compared = [copy for copy in host_copies if copy.revision]
    notes = fetched.notes
    if compared and not head.is_stored:
        revisions = "; ".join(sorted(f"{copy.host} revision {copy.revision}" for copy in compared))
        notes = (f"the newest data of {plural(len(compared), 'member')} is restored ({revisions})", *notes)
    comparison = compare_only_head(survey.state, inventory, survey.damaged_dirs)
    read_dirs = tuple(filter(None, survey.copies.read_dirs.values()))
    return replace(fetched, source=source, notes=notes, comparison=comparison, read_dirs=read_dirs)


def _fetch_named_data_dir(
    state: ClusterState, choice: SnapshotChoice, accept: Collection[str], scratch: Path, *, plan_only: bool
) -> FetchedSource:
    """Fetch the data of ``--from-data-dir``. A member that runs on it is asked for a snapshot, since it may write."""
    members = read_running_members(state.cluster, state, state.views)
    for name, copy in members.copies.items():
        if copy.name == choice.data_dir:
            with suppress(SnapshotError):
                return _fetch_from_member(state, members.statuses[name], choice, accept, scratch, plan_only=plan_only)
    reader = DataDirReader(state.cluster, state.facts, scratch, "for a restore of this data")
    read_dir = copy_named_data_dir(state, choice.data_dir, reader)
    fetched = _fetch_from_copy(state, read_dir, reader, choice, accept, plan_only=plan_only)
    return replace(fetched, read_dirs=(read_dir,))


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
    cluster, timeline_number = state.cluster, state.member(member.name).etcd or state.member(member.name).runs
    source = RestoreSource(
        name=f"{member.name}:{state.facts[member.name].data_dir.path}",
        path=None,
        bytes=member.db_bytes,
        sha256="",
        has_checksum=True,
        revision=member.revision,
        keys=None,
        taken_at=time.time(),
        timeline=timeline_number,
    )
    notes = _list_notes_on_age(state, member)
    if plan_only:
        planned = add_store_contents(cluster, replace(source, name=f"data of {member.name}"))
        return replace(planned, notes=notes, planned_origin=source.name)
    timeline = timeline_to_sign(cluster, state.facts, state.find_timeline(timeline_number))
    only_member = cluster.with_only_hosts([member.name])
    if snapshot_id := _try_to_store(
        cluster, lambda: take_snapshot(only_member, timeline, "safety", "before a restore").manifest.id
    ):
        fetched = fetch_source(cluster, replace(choice, snapshot=snapshot_id, data_dir=""), accept, scratch)
    else:
        path = scratch / f"member-{member.name}.db"
        save_snapshot(only_member, path)
        fetched = read_unstored_source(cluster, path, replace(source, version=member.version))
    return replace(fetched, notes=(*notes, *fetched.notes))


def _list_notes_on_age(state: ClusterState, member: MemberStatus) -> tuple[str, ...]:
    """A member's data is dated by when it is read. But without a leader, it may have received nothing for days."""
    last_write_time = state.facts[member.name].data_dir.database_written
    if member.has_leader or not last_write_time or time.time() - last_write_time < _MIN_NOTED_AGE_SECONDS:
        return ()
    return (f"{member.name} has no leader, and has written nothing since {format_time(last_write_time)}",)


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
    if not copy.has_whole_log:
        note += ", without its write-ahead log, or without the end of it"
        accept = {*accept, Override.NO_CHECKSUM}
    if plan_only:
        planned = add_store_contents(state.cluster, _planned_source(copy, state.cluster))
        return replace(planned, notes=(note,), planned_origin=copy.data.where, planned_database=copy.database)
    kind: SnapshotKind = "safety" if copy.has_whole_log else "imported"
    if snapshot_id := _try_to_store(state.cluster, lambda: reader.store_as_snapshot(copy, kind)):
        fetched = fetch_source(
            state.cluster, replace(choice, snapshot=snapshot_id, data_dir=""), accept, reader.scratch
        )
    else:
        fetched = read_unstored_source(state.cluster, copy.database, _planned_source(copy, state.cluster))
    timeline_number = copy.timeline.number if copy.timeline else fetched.source.timeline
    return replace(fetched, notes=(note, *fetched.notes), source=replace(fetched.source, timeline=timeline_number))


def _try_to_store(cluster: Cluster, store: Callable[[], str]) -> str:
    """Store the data to restore, and return the snapshot's id; empty if no store accepts it, or a key is unusable.

    The restore does not depend on that: it changes no existing directory, and gives the data to every host.
    """
    if not cluster.snapshots.stores:
        return ""
    try:
        check_can_decrypt_new_snapshots(cluster)  # the hosts get the data as it is read back from the store
        return store()
    except (StoreError, InputError, PkiError) as error:
        emit("warning", Message("the data is restored without being stored as a snapshot first: ", error.message))
        return ""


def _planned_source(copy: DataDirCopy, cluster: Cluster) -> RestoreSource:
    """What a copied data directory would be as a snapshot, for a plan: nothing is stored yet."""
    contents = read_database_contents(copy.database)
    return RestoreSource(
        copy.data.where,
        None,
        copy.status.db_bytes,
        "",
        copy.has_whole_log,
        copy.status.revision,
        contents.keys,
        copy.data.last_write_time or time.time(),
        version=copy.status.version,
        cluster=cluster.name,
        timeline=copy.timeline.number if copy.timeline else 0,
        contents=contents,
    )
