"""The newest data of a cluster, wherever it is: the only head of its inventory, in a store, a member or on a disk."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from tasks.advice.known_data import summarize_backups
from tasks.advice.restore import build_salvage_command, list_other_sources
from tasks.cluster.data_dir_reader import DataDirCopy, DataDirReader
from tasks.cluster.inventory import build_restore_command, read_running_members
from tasks.cluster.readable_snapshots import check_can_decrypt_new_snapshots
from tasks.cluster.state import (
    UNMANAGED_TIMELINE,
    ClusterState,
)
from tasks.config.cluster import Cluster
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
from tasks.next_steps import NextStep, run_step
from tasks.output.progress import emit
from tasks.output.units import format_time, plural
from tasks.overrides import Override
from tasks.restore.comparison import compare_only_head
from tasks.restore.fetch_source import (
    FetchedSource,
    add_store_contents,
    fetch_source,
    find_fallback,
    read_unstored_source,
)
from tasks.restore.model import SnapshotChoice
from tasks.restore.source import RestoreSource
from tasks.restore.survey import DataSurvey, copy_named_data_dir
from tasks.snapshots.capture.tasks import save_snapshot, take_snapshot
from tasks.snapshots.catalog.find import find_skipped_newer_snapshots, find_snapshot
from tasks.snapshots.catalog.inventory import list_stored_copies
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.repository import open_repository
from tasks.snapshots.database.contents import read_database_contents
from tasks.snapshots.format.manifest import SnapshotKind
from tasks.timelines import rules
from tasks.timelines.inventory import DataCopy, Inventory

#: Number of copies from before earlier restores that are offered, too, if the operator has to choose.
_MAX_GIVEN_UP_CHOICES = 3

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
    reader = DataDirReader(cluster, state.facts, scratch, "before a restore")
    survey = DataSurvey(state, catalogs, read_running_members(cluster, state, state.views), reader)
    while True:  # until the head is fetched: each other round has learned something about a copy, or asks the operator
        inventory = survey.take_inventory()
        head = _require_only_head(state, inventory)
        if survey.find_contradictions(inventory, head):
            continue
        fetched = _fetch_head(survey, head, choice, accept, plan_only=plan_only)
        if fetched and not (head.is_stored and survey.find_contradictions(inventory, head, fetched.source)):
            return _add_comparison(fetched, survey, inventory, head)


def compare_approved_source(state: ClusterState, fetched: FetchedSource, scratch: Path) -> FetchedSource:
    """Compare a snapshot that was approved as the newest data with all copies, as the attempt that chose it did.

    If it is no longer the newest data, it gets no comparison here, and is treated like data that was named.

    Raises:
        SnapshotError: A directory can't be read, although it is not damaged.
    """
    reader = DataDirReader(state.cluster, state.facts, scratch, "before a restore")
    survey = DataSurvey(state, fetched.catalogs, read_running_members(state.cluster, state, state.views), reader)
    inventory = survey.take_inventory()
    approved = inventory.find(fetched.source.name)
    if approved is None or inventory.heads_missing_from(approved.name):
        return fetched
    head = inventory.containers[approved]
    if survey.find_contradictions(inventory, head, fetched.source):
        return fetched
    # That attempt has stored a member's data, which needs no hash to be compared with itself.
    origin = find_snapshot(fetched.catalogs, approved.name).manifest.source if approved.kind == "snapshot" else ""
    if (member := survey.members.copies.get(origin)) and member.revision == approved.revision:
        survey.matching_names.add(member.name)
    return _add_comparison(fetched, survey, inventory, head)


def _fetch_head(
    survey: DataSurvey, head: DataCopy, choice: SnapshotChoice, accept: Collection[str], *, plan_only: bool
) -> FetchedSource | None:
    """Fetch a copy, wherever it is; None if it can't be read that way, which the survey then knows."""
    state, reader = survey.state, survey.reader
    if head.is_stored:
        entry = find_snapshot(survey.catalogs, head.name)
        for skipped, reason in find_skipped_newer_snapshots(survey.catalogs, entry):
            if skipped.invalid_reason or skipped.manifest.alarm:
                emit("warning", f"skipped: {skipped.id} in {skipped.store}: {reason}")
        try:
            choice = replace(choice, snapshot=head.name)
            return fetch_source(state.cluster, choice, accept, reader.scratch, marks_damage=not plan_only)
        except (SnapshotDamaged, StoreCorrupt) as error:
            stored_state = list_stored_copies(survey.catalogs).entries[head.name]
            error.with_steps(*list_other_sources(state, find_fallback(error, survey.catalogs, stored_state)))
            raise
    if head.kind != "member":
        read_dir = survey.read_data_dir(head)
        return _fetch_from_copy(state, read_dir, reader, choice, accept, plan_only=plan_only) if read_dir else None
    status = survey.members.statuses[head.host]
    try:
        return _fetch_from_member(state, status, choice, accept, reader.scratch, plan_only=plan_only)
    except SnapshotError as error:  # without a quorum, nobody can create etcd's users for etcd-flows
        emit("warning", Message("copying its data directory instead: ", error.message), host=head.host)
        survey.members = survey.members.without(head.host)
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


def _require_only_head(state: ClusterState, inventory: Inventory) -> DataCopy:
    """Return the data to restore.

    Raises:
        Refused: The operator has to choose: there are several heads or none, or the hosts don't confirm the only one.
    """
    heads = inventory.heads
    if len(heads) > 1:
        raise _choice_error(state, heads, "each of several copies has writes that the others lack")
    if heads:
        version = (_timeline_of(heads[0]), heads[0].revision)
        observed = state.observed._replace(store=(version,))
        if not rules.needs_explicit_source(observed) and rules.newest_data_version(observed)[0] == version[0]:
            return heads[0]
    choices = [*heads, *_list_older_choices(inventory)]
    if not choices:
        remedy = Message("restore a file: ", Options("--file", "PATH"))
        if name := next((name for name, facts in state.facts.items() if facts.data_dir.database_bytes), None):
            remedy += Message("; if there is none, salvage the damaged database: ", build_salvage_command(state, name))
        raise Refused("no data can be read, neither on the hosts nor in the stores", remedy=remedy)
    raise _choice_error(state, choices, "most hosts have no record of it")


def _timeline_of(copy: DataCopy) -> int:
    return copy.timeline or UNMANAGED_TIMELINE


def _list_older_choices(inventory: Inventory) -> list[DataCopy]:
    """The newest copies that were given up, and the newest data that hosts use in spite of that."""
    superseded = set(inventory.superseded)
    in_use = {
        copy.cluster_id: copy
        for copy, container in reversed(list(inventory.containers.items()))
        if container in superseded and not copy.is_stored and copy not in superseded
    }
    given_up = [copy for copy in inventory.superseded if inventory.containers[copy] == copy]
    return [*in_use.values(), *given_up[:_MAX_GIVEN_UP_CHOICES]]


def _choice_error(state: ClusterState, choices: Iterable[DataCopy], reason: str) -> Refused:
    """The error that lists copies with time, revision and number of keys, and the command that restores each."""
    restores = [run_step(copy.details, build_restore_command(state, copy)) for copy in choices]
    message = f"it is not certain which data is the cluster's newest, since {reason}"
    return Refused(message).with_steps([NextStep("choose", "Choose the data to restore")], restores)


def _add_comparison(fetched: FetchedSource, survey: DataSurvey, inventory: Inventory, head: DataCopy) -> FetchedSource:
    """Add what the head was compared with."""
    source = replace(fetched.source, timeline=max(fetched.source.timeline, _timeline_of(head)))
    compared = [copy for copy in inventory.contained_in(head) if not copy.is_stored and copy.revision]
    notes = fetched.notes
    if compared and not head.is_stored:
        revisions = "; ".join(sorted(f"{copy.host} revision {copy.revision}" for copy in compared))
        notes = (f"the newest data of {plural(len(compared), 'member')} is restored ({revisions})", *notes)
    comparison = compare_only_head(survey.state, inventory, head, survey.matching_names, survey.unreadable_dirs)
    read_dirs = tuple(filter(None, survey.read_dirs.values()))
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
