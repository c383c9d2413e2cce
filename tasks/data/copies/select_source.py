"""Where a restore gets its data, and what happens if that is damaged.

==================  ===========================  ======================================================================
the data            is read by                   if it is damaged
==================  ===========================  ======================================================================
a snapshot          :mod:`.snapshot_source`      the next store is used; after the last, the error names the backup
                                                 before it
a file              :mod:`.snapshot_source`      the restore is refused
a running member    :mod:`.member_database`      its data directory counts instead
a data directory    ``DataDirReader``            it is rebuilt from its log, or its database is read alone. If neither
                                                 works, a named one is refused; otherwise the others are compared
==================  ===========================  ======================================================================

If the operator names nothing, :mod:`.restore_choice` chooses among all of these.

Damage that only the last verification of the chosen data finds ends the restore. No data is stored here, so ``--plan``
reads the same as the run.
"""

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tasks.base.copy_id import CopyId
from tasks.base.messages import Message, Options
from tasks.base.next_steps import NextStep
from tasks.base.output.progress import emit
from tasks.base.output.units import plural
from tasks.base.overrides import Override
from tasks.data.cluster.commands import build_salvage_command
from tasks.data.cluster.state import UNMANAGED_TIMELINE, ClusterState
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.host_copies import describe_read_data_dir, read_running_members
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.last_writes import add_last_writes, add_last_writes_to_named_data, has_logged_writes
from tasks.data.copies.latest import assess_newest_backup, find_skipped_newer_snapshots
from tasks.data.copies.member_database import read_member_database
from tasks.data.copies.restore_choice import RestoreSurvey, choose_data_to_restore, read_data_dir_at
from tasks.data.copies.restore_source import RestoreSource, SnapshotChoice
from tasks.data.copies.restored_data import compare_only_head
from tasks.data.copies.snapshot_source import add_store_contents, fetch_source, fetch_stored_source, find_fallback
from tasks.data.snapshots.capture.data_dir_reader import DataDirReader
from tasks.data.snapshots.catalog import find_named_snapshot
from tasks.data.snapshots.database import Database
from tasks.data.snapshots.database.unpacking import is_packed_file
from tasks.data.snapshots.repository import Repository, open_repository
from tasks.errors import Refused, SnapshotDamaged, SnapshotError, StoreCorrupt, join_remedies
from tasks.machines.install.identity import find_cluster_uuid

#: Returns the steps and the alternatives for a damaged newest backup, given the name of the state before it, if any.
DamageAdvisor = Callable[[ClusterState, str], tuple[list[NextStep], list[NextStep]]]


def select_restore_source(
    state: ClusterState,
    choice: SnapshotChoice,
    accept: Collection[str],
    scratch: Path,
    list_other_sources: DamageAdvisor,
) -> RestoreSource:
    """Find and fetch the data to restore: what the operator has named, else the newest data.

    Raises:
        InputError: There is no such data, or no store for it.
        Refused: The operator has to name the source.
        SnapshotError: The data can't be read.
    """
    cluster, uuid = state.cluster, find_cluster_uuid(state.cluster, state.facts)
    if _is_snapshot_file(Path(choice.data_dir)):
        choice = replace(choice, data_dir="", file=choice.data_dir)
    if choice.data_dir:
        return _fetch_named_data_dir(state, CopyId(choice.data_dir), scratch)
    if choice.is_explicit:
        has_data = any(member.data or member.etcd for member in state.observed.hosts)
        source = fetch_source(cluster, replace(choice, is_data_lost=not has_data), accept, scratch, uuid)
        return _compare_approved_source(state, source, scratch) if choice.is_approved_as_newest else source
    with _open_stores(state, choice.store) as repository:
        own_snapshots = repository.filter_by_cluster_uuid(uuid)
        _check_newest_data_usable(own_snapshots, accept)
        survey = RestoreSurvey.start(state, own_snapshots.catalogs, scratch)
        while True:  # until the head is fetched: each other round has learned something, or asks the operator
            inventory = survey.read_and_compare()
            head = choose_data_to_restore(state, inventory)
            if head is None:
                raise _no_data_error(state)
            if head.is_stored:
                source = _fetch_stored_head(survey, repository, head, choice, accept, list_other_sources)
                inventory = survey.compare_with_contents(head.name, source.database)  # only now is there a file
            elif on_host := _fetch_head_on_host(survey, repository, head):
                source = on_host
            else:
                continue
            if [other.name for other in inventory.heads] == [head.name]:
                return _complete_newest_data(source, survey, inventory)


@contextmanager
def _open_stores(state: ClusterState, store: str) -> Iterator[Repository]:
    """Read only the newest part of each catalog, if that is enough."""
    cluster = state.cluster
    if not cluster.snapshots.stores:
        yield Repository(cluster, {}, (), {})
        return
    with open_repository(cluster, store, only_latest=True, with_backlog=True) as repository:
        if not _needs_omitted_snapshots(state, repository):
            yield repository
            return
    with open_repository(cluster, store, with_backlog=True) as repository:
        yield repository


def _needs_omitted_snapshots(state: ClusterState, repository: Repository) -> bool:
    """Whether a member has stopped among backups that were not read: only those show if the others lost its writes."""
    data_dirs = [facts.data_dir for name, facts in state.facts.items() if name not in state.views]
    times = [time for data_dir in data_dirs for time in (data_dir.database_written, data_dir.log_written) if time]
    return any(catalog.may_omit_snapshots_after(time) for catalog in repository.catalogs for time in times)


def _is_snapshot_file(path: Path) -> bool:
    """Whether it is a file on this machine, and not the database as a data directory has it."""
    return os.path.isfile(path) and (path.name != "db" or is_packed_file(path))  # noqa: PTH113 - never raises


def _no_data_error(state: ClusterState) -> Refused:
    remedy = Message("restore a file: ", Options("--file", "PATH"))
    if name := next((name for name, facts in state.facts.items() if facts.data_dir.database_bytes), None):
        remedy += Message("; if there is none, salvage the damaged database: ", build_salvage_command(state, name))
    return Refused("no data can be read, neither on the hosts nor in the stores", remedy=remedy)


def _compare_approved_source(state: ClusterState, source: RestoreSource, scratch: Path) -> RestoreSource:
    """Compare a snapshot that was approved as the newest data with all copies, as the attempt that chose it did.

    If it is no longer the newest data, it gets no comparison here, and is treated like data that was named.

    Raises:
        SnapshotError: A directory can't be read, although it is not damaged.
    """
    survey = RestoreSurvey.start(state, source.others.catalogs, scratch)
    inventory = survey.read_and_compare()
    approved = inventory.find(source.name)
    if approved is None or inventory.heads_missing_from(approved.name):
        return source
    if (head := inventory.containers[approved]).is_stored:
        inventory = survey.compare_with_contents(head.name, source.database)
    if inventory.outvoted or [other.name for other in inventory.heads] != [head.name]:
        return source
    return _complete_newest_data(source, survey, inventory)


def _fetch_stored_head(
    survey: RestoreSurvey,
    repository: Repository,
    head: DataCopy,
    choice: SnapshotChoice,
    accept: Collection[str],
    list_other_sources: DamageAdvisor,
) -> RestoreSource:
    """If it is damaged in all stores, the operator has to choose: other data may lack writes."""
    copies = survey.copies
    entry = find_named_snapshot(copies.catalogs, head.name)
    for skipped, reason in find_skipped_newer_snapshots(copies.catalogs, entry):
        if skipped.invalid_reason or skipped.manifest.alarm:
            emit("warning", f"skipped: {skipped.id} in {skipped.store}: {reason}")
    try:
        return fetch_stored_source(repository, replace(choice, snapshot=head.name), accept, survey.reader.scratch)
    except (SnapshotDamaged, StoreCorrupt) as error:
        fallback = find_fallback(error, copies.catalogs, copies.stored.entries[head.name])
        error.with_steps(*list_other_sources(survey.state, fallback))
        raise


def _fetch_head_on_host(survey: RestoreSurvey, repository: Repository, head: DataCopy) -> RestoreSource | None:
    """None if it can't be read that way, which the survey then knows."""
    state, copies = survey.state, survey.copies
    if head.kind != "member":
        read_dir = survey.read_data_dir(head)
        return _describe_data_dir(state, read_dir, repository) if read_dir else None
    try:
        database = read_member_database(state, copies.members.statuses[head.host], survey.reader)
    except SnapshotError as error:  # without a quorum, nobody can create etcd's users for etcd-flows
        emit("warning", Message("copying its data directory instead: ", error.message), host=head.host)
        copies.members = copies.members.without(head.host)
        return None
    source = RestoreSource(database, state.cluster.name, timeline=copies.members.copies[head.host].timeline)
    return add_store_contents(state.cluster, source, repository)


def _check_newest_data_usable(repository: Repository, accept: Collection[str]) -> None:
    """Check that the newest data in the stores can be used.

    Raises:
        Refused: A store may have newer data that can't be used, and that was not accepted.
    """
    causes = assess_newest_backup(repository).unreadable if repository.stores else ()
    if causes and Override.OLDER_DATA not in accept:
        remedy = Message(
            join_remedies(causes) or "correct that",
            "; or restore the newest data that can be read, on members or in stores: ",
            Options("--accept", Override.OLDER_DATA),
        )
        raise Refused("the stores may have newer data that can't be used", remedy=remedy).caused_by(*causes)


def _complete_newest_data(source: RestoreSource, survey: RestoreSurvey, inventory: Inventory) -> RestoreSource:
    """Add what the only head was compared with, and the last writes of the members' logs."""
    (head,) = inventory.heads
    host_copies = [copy for copy in inventory.contained_in(head) if not copy.is_stored and not copy.is_left_behind]
    compared = [copy for copy in host_copies if copy.revision]
    notes = source.notes
    if compared and not head.is_stored:
        revisions = "; ".join(sorted(f"{copy.host} revision {copy.revision}" for copy in compared))
        notes = (f"the newest data of {plural(len(compared), 'member')} is restored ({revisions})", *notes)
    loss = compare_only_head(survey.state, inventory, survey.list_unread_dirs())
    return replace(
        source,
        timeline=max(source.timeline, head.timeline or UNMANAGED_TIMELINE),
        notes=notes,
        last_writes=add_last_writes(survey, source.original, head, inventory.undecided),
        others=replace(source.others, loss=loss, read_dirs=survey.databases),
    )


def _fetch_named_data_dir(state: ClusterState, location: CopyId, scratch: Path) -> RestoreSource:
    """Fetch the data of ``--from-data-dir``. A member that runs on it is asked for a snapshot, since it may write."""
    members = read_running_members(state.cluster, state, state.views)
    reader = DataDirReader(state.cluster, state.facts, scratch)
    for name, copy in members.copies.items():
        if copy.name == location:
            try:
                database = read_member_database(state, members.statuses[name], reader)
            except SnapshotError:
                break
            source = RestoreSource(database, state.cluster.name, timeline=copy.timeline)
            source = add_store_contents(state.cluster, source)
            return source if members.statuses[name].has_leader else _complete_named_data(state, source, copy, scratch)
    read_dir = read_data_dir_at(state, location, reader)
    source = _describe_data_dir(state, read_dir)
    if has_logged_writes(read_dir):
        return _complete_named_data(state, source, describe_read_data_dir(read_dir, source.timeline), scratch)
    return replace(source, others=replace(source.others, read_dirs=(read_dir,)))


def _complete_named_data(state: ClusterState, source: RestoreSource, data: DataCopy, scratch: Path) -> RestoreSource:
    survey = RestoreSurvey.start(state, source.others.catalogs, scratch)
    last_writes = add_last_writes_to_named_data(survey, source.original, data)
    return replace(source, last_writes=last_writes, others=replace(source.others, read_dirs=survey.databases))


def _describe_data_dir(state: ClusterState, read_dir: Database, repository: Repository | None = None) -> RestoreSource:
    """Describe a data directory that was copied to this machine; verify its database unless the replay has."""
    note = f"{read_dir.name}: read from a copy of the data directory"
    if not read_dir.has_whole_log:
        note += ", without its write-ahead log, or without the end of it"
        read_dir = read_dir.verify(state.cluster)
    timeline = read_dir.timeline.number if read_dir.timeline else 0
    source = RestoreSource(read_dir, state.cluster.name, timeline=timeline, notes=(note,))
    return add_store_contents(state.cluster, source, repository)
