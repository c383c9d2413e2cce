"""The snapshot of a restore: finding it in the cluster's stores, or reading it from a file.

It is verified on the worker before any host can use it.
"""

import os
from collections.abc import Collection, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.local.incoming_database import IncomingDatabase, announce_database
from tasks.base.local.invoking_user import borrow_input_file
from tasks.base.local.scratch import check_local_disk_space
from tasks.base.messages import Command, Message, Options
from tasks.base.output.progress import emit
from tasks.base.output.units import format_size, format_time
from tasks.base.overrides import Override
from tasks.data.copies.latest import (
    find_latest_stored_state,
    find_skipped_newer_snapshots,
    find_snapshot,
    list_unusable_newer_data,
)
from tasks.data.copies.restore_source import OtherCopies, RestoreSource, SnapshotChoice
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.snapshots.catalog import Catalog, CatalogEntry, newer_data_errors
from tasks.data.snapshots.database import Database
from tasks.data.snapshots.database.file import read_file_pieces
from tasks.data.snapshots.database.unpacking import is_packed_file, unpack_snapshot_file
from tasks.data.snapshots.repository import Repository, open_repository
from tasks.errors import (
    ChangesUnreadable,
    EtcdFlowsError,
    InputError,
    Refused,
    SnapshotDamaged,
    SnapshotError,
    StoreCorrupt,
    join_remedies,
)
from tasks.machines.etcd.members import ManifestMember


def fetch_source(
    cluster: Cluster,
    choice: SnapshotChoice,
    accept: Collection[str],
    scratch: Path,
    uuid: str = "",
    *,
    marks_damage: bool = True,
) -> RestoreSource:
    """Find and fetch a snapshot, and check it against its manifest and etcd's own checksum.

    Args:
        accept: The safety checks that the operator overrides.
        uuid: Identity of the cluster; empty if no host knows it.
        marks_damage: Whether a damaged copy is marked in its store, as verify-snapshots does; never by a plan.

    Raises:
        InputError: There is no such snapshot.
        Refused: It is not trusted or valid, a store may have a newer one, or the state at that time is not known.
        SnapshotError, StoreCorrupt: It is damaged in all stores; the error names the backup before it.
    """
    if choice.file:
        path = borrow_input_file(Path(choice.file), scratch)
        source_file = path if is_packed_file(path) else _copy_named_file(path, scratch)  # unpacking copies it, too
        plain_file = unpack_snapshot_file(source_file, scratch, cluster).replace(scratch / path.name)
        database = Database.from_file(plain_file)
        announce_database(IncomingDatabase(plain_file, plain_file.stat().st_size))
        return add_store_contents(cluster, RestoreSource(database.verify(cluster)))
    only_latest = choice.snapshot in ("", "latest")
    with open_repository(cluster, choice.store, only_latest=only_latest, with_backlog=True) as repository:
        return fetch_stored_source(repository, choice, accept, scratch, uuid, marks_damage=marks_damage)


def fetch_stored_source(
    repository: Repository,
    choice: SnapshotChoice,
    accept: Collection[str],
    scratch: Path,
    uuid: str = "",
    *,
    marks_damage: bool = True,
) -> RestoreSource:
    """Like :func:`fetch_source`, from stores that were read already."""
    repository.check_any_store_readable()
    repository, entry = _select_snapshot(repository, choice, accept, uuid)
    emit("info", f"fetching {entry.id} ({format_size(entry.manifest.db_bytes)}) from {entry.store}")
    try:
        fetched = repository.fetch(entry, scratch / f"{entry.id}.db", marks_damage=marks_damage)
        _check_time_is_known(entry, fetched, choice.option)
        return _describe_snapshot(repository, entry, fetched.verify(repository.cluster))
    except (SnapshotDamaged, StoreCorrupt) as error:
        _add_fallback(error, repository, entry, choice.option)
        raise


def _copy_named_file(path: Path, scratch: Path) -> Path:
    """The operator's file may be replaced while the restore runs, so a private copy is verified and used."""
    target, pieces = scratch / path.name, read_file_pieces(path)
    first_piece = next(pieces, b"")  # raises if it can't be read
    try:
        status = path.stat()
        check_local_disk_space(scratch, status.st_size)
        with target.open("wb") as file:
            file.writelines(chain([first_piece], pieces))
        os.utime(target, (status.st_atime, status.st_mtime))
    except OSError as error:
        remedy = f"free up disk space in {scratch.parent}, then run again"
        raise SnapshotError(f"could not copy {path} to {scratch}: {error.strerror}", remedy=remedy) from error
    return target


def _add_fallback(error: EtcdFlowsError, repository: Repository, entry: CatalogEntry, option: str) -> None:
    """Name the last state before the damaged data in the error's remedy."""
    fallback = find_fallback(error, repository.filter_by_cluster_uuid(entry.manifest.cluster_uuid).catalogs, entry)
    if isinstance(error, ChangesUnreadable):
        before = Message("restore the last state before these changes: ", Options(option, fallback))
        error.remedy = Message(error.other, "; or " if error.other else "", before)
    elif fallback:
        error.remedy = Message("restore the backup before it: ", Options(option, fallback))
    else:
        error.remedy = Message("there is no earlier backup; to list all snapshots: ", Command("snapshots list"))


def find_fallback(error: EtcdFlowsError, catalogs: Sequence[Catalog], entry: CatalogEntry) -> str:
    """Return the name of the newest state before an entry's that does not need its damaged part; empty for none.

    Args:
        error: Why the entry could not be read.
        catalogs: The catalogs, with only the snapshots of its cluster.
    """
    if isinstance(error, ChangesUnreadable):
        return error.before
    earlier_catalogs = [
        catalog.without_snapshots({other.id for other in catalog.entries if other.taken_at >= entry.taken_at})
        for catalog in catalogs
    ]
    stored = list_stored_copies(earlier_catalogs)
    heads = stored.take_inventory(datetime.now(UTC)).heads
    if not heads:
        return ""
    earlier = stored.entries[heads[0].name]
    if earlier.segment_chain and earlier.manifest.revision_max < entry.revision < earlier.revision:
        return earlier.name.at_revision(entry.revision)
    return earlier.name


def _check_time_is_known(entry: CatalogEntry, fetched: Database, option: str) -> None:
    """Refuse a time for which only an earlier state is known; the operator can name that one."""
    target, rebuilt = entry.recovery_target, fetched.rebuilt
    if target and not target.revision and rebuilt and rebuilt.was_recorder_behind:
        known_until = format_time(rebuilt.time)
        raise Refused(
            f"the state at {target} is only known approximately: continuous-backup was not up to date then, so the "
            f"changes after {known_until} have no recorded time",
            state="nothing was changed",
            remedy=Message(
                f"to restore the state at {known_until}: ",
                Options(option, fetched.name),
                "; or specify a later revision: ",
                Command("history", "--prefix", "").in_backticks,
                " lists those of all keys",
            ),
        )


def _describe_snapshot(repository: Repository, entry: CatalogEntry, database: Database) -> RestoreSource:
    manifest = entry.manifest
    others = _describe_stores(repository.filter_by_cluster_uuid(manifest.cluster_uuid))
    return RestoreSource(
        database,
        cluster=manifest.cluster,
        uuid=manifest.cluster_uuid,
        timeline=_find_timeline_number(repository, entry),
        kubernetes_versions=manifest.kubernetes_versions,
        notes=(*_note_outvoted(repository, entry), *database.notes, *_access_notes(entry)),
        others=replace(others, members=others.members or manifest.members),
    )


def _find_timeline_number(repository: Repository, entry: CatalogEntry) -> int:
    """The number of a snapshot's timeline; 0 if it is unknown. Without SSH, only other backups show it."""
    if entry.manifest.timeline:
        return entry.manifest.timeline.number
    copy = list_stored_copies(repository.catalogs).take_inventory(datetime.now(UTC)).find(entry.id)
    return copy.timeline if copy else 0


def _select_snapshot(
    repository: Repository, choice: SnapshotChoice, accept: Collection[str], uuid: str
) -> tuple[Repository, CatalogEntry]:
    """Find the chosen snapshot; also returns the part of the repository that was searched.

    Raises:
        Refused: The snapshot is chosen by time, and a store may have a newer one.
    """
    selector = choice.snapshot or "latest"
    is_by_time = selector == "latest" or choice.is_point_in_time
    if (store_error := repository.unavailable_store_error) and is_by_time and Override.OLDER_DATA not in accept:
        newer_data = list_unusable_newer_data(repository.filter_by_cluster_uuid(uuid).catalogs)
        remedy = join_remedies([store_error, *newer_data])
        store_error.remedy = Message(remedy, "; or accept that: ", Options("--accept", Override.OLDER_DATA))
        raise store_error.caused_by(*store_error.causes, *newer_data)
    for name, error in repository.failed.items():
        emit("warning", Message(f"store {name} is unavailable: ", error.message))
    if is_by_time:  # an id may be from before the cluster was re-created
        repository = repository.filter_by_cluster_uuid(uuid)
    if selector != "latest":
        return repository, find_snapshot(repository.catalogs, selector)
    entry = find_latest_stored_state(repository.catalogs, is_data_lost=choice.is_data_lost, option=choice.option)
    newer_data = newer_data_errors(repository.catalogs, entry)
    if newer_data and Override.OLDER_DATA not in accept:
        use_older = Options(choice.option, entry.name)
        remedy = Message(join_remedies(newer_data), "; to restore the older state: ", use_older)
        raise Refused("", remedy=remedy).caused_by(*newer_data)
    for skipped, reason in find_skipped_newer_snapshots(repository.catalogs, entry):
        emit("warning", f"skipped: {skipped.id} in {skipped.store}: {reason}")
    return repository, entry


def _note_outvoted(repository: Repository, entry: CatalogEntry) -> tuple[str, ...]:
    """A note if the snapshot is probably damaged: once all members have it, no check shows that any more."""
    stored_copies = list_stored_copies(repository.catalogs).copies
    outvoted = [copy for copy in stored_copies if copy.name == entry.id and copy.is_outvoted]
    return tuple(f"{copy.name} was {copy.difference.explanation}" for copy in outvoted if copy.difference)


def _access_notes(entry: CatalogEntry) -> tuple[str, ...]:
    """A note if users and roles may be older than the keys: watches don't report changes to them."""
    if not entry.segments:
        return ()
    return (
        f"users, roles and the authentication setting are as of snapshot {entry.id}; later changes to them are missing",
    )


def add_store_contents(cluster: Cluster, source: RestoreSource, known: Repository | None = None) -> RestoreSource:
    """Add what the stores have to data that is not from them. They are optional, but their newest revision counts.

    Args:
        known: What this run has just read; the stores are read again unless it has all of them.
    """
    if not cluster.snapshots.stores:
        return source
    try:
        is_complete = known and len(known.catalogs) == len(cluster.snapshots.stores)
        with nullcontext(known) if known and is_complete else open_repository(cluster, with_backlog=True) as repository:
            repository.check_any_store_readable()
            others = _describe_stores(repository)
    except EtcdFlowsError as error:
        emit("warning", Message("the stores can't be searched for newer data: ", error.message))
        others = OtherCopies(unread_stores=tuple(store.name for store in cluster.snapshots.stores))
    return replace(source, others=others)


def _describe_stores(repository: Repository) -> OtherCopies:
    members = tuple[ManifestMember, ...]()
    with suppress(InputError, Refused):  # there may be no regular backup, or it is unclear which is the latest
        members = find_latest_stored_state(repository.catalogs).manifest.members
    catalogs = tuple(repository.catalogs)
    read_stores = {catalog.store for catalog in catalogs}
    unread_stores = tuple(store.name for store in repository.cluster.snapshots.stores if store.name not in read_stores)
    return OtherCopies(
        catalogs, unread_stores, members, tuple(list_unusable_newer_data(catalogs)), owner=repository.cluster
    )
