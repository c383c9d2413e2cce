"""The snapshot of a restore: finding it in the cluster's stores, or reading it from a file.

It is verified on the worker before any host is changed.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path

from tasks.cluster.data_dir_reader import DataDirCopy
from tasks.config.cluster import Cluster
from tasks.copies.latest import find_latest_stored_state, find_stored_state, stale_backup_error
from tasks.copies.stored_copies import list_stored_copies
from tasks.errors import (
    ChangesUnreadable,
    EtcdFlowsError,
    InputError,
    Refused,
    SnapshotDamaged,
    StoreCorrupt,
    StoreError,
)
from tasks.install.download import fetch_worker_tools
from tasks.messages import Command, Message, Options
from tasks.output.progress import emit
from tasks.output.units import format_size
from tasks.overrides import Override
from tasks.parallel import ContextThreadPool
from tasks.restore.contents import REVOKED_TTL_BY_LEASE_OPTION, is_near_quota, plan_database_changes
from tasks.restore.model import SnapshotChoice
from tasks.restore.source import RestoreSource, source_from_catalog_entry
from tasks.snapshots.capture.importing import check_database_file
from tasks.snapshots.catalog.find import describe_rebuilt_state, find_skipped_newer_snapshots
from tasks.snapshots.catalog.listing import read_catalog
from tasks.snapshots.catalog.model import Catalog, CatalogEntry
from tasks.snapshots.catalog.repository import (
    SnapshotRepository,
    newest_stored_time,
    open_cluster_stores,
    open_repository,
)
from tasks.snapshots.catalog.segments import (
    list_backlog_files,
    list_backlog_segments,
    prepare_segment_backlog_dir,
    upload_segment_backlog,
)
from tasks.snapshots.catalog.sidecars import make_verification_sidecar, write_sidecar
from tasks.snapshots.database.contents import read_database_contents
from tasks.snapshots.download.fetch import download_snapshot
from tasks.snapshots.download.rebuild import write_edited_snapshot
from tasks.snapshots.format.age_keys import load_decryption_keys
from tasks.snapshots.format.manifest import ManifestMember
from tasks.snapshots.format.signing import ensure_signing_key, load_trusted_public_keys
from tasks.snapshots.verify.temporary_member import (
    check_database_pages,
)
from tasks.timelines.loss import DataComparison


def check_store_configured(cluster: Cluster, choice: SnapshotChoice) -> None:
    """Check that the cluster file has the store that is needed, before any host is contacted.

    Raises:
        InputError: It has no such store, or none at all.
    """
    if choice.snapshot or choice.store:
        with open_cluster_stores(cluster, choice.store):
            pass


@dataclass(frozen=True)
class FetchedSource:
    """Data to restore, and what is known about newer data.

    Args:
        newest_revision: The newest revision of any backup; 0 for none.
        members: Of the cluster when the newest backup was taken.
        catalogs: Of the stores that could be read.
        unread_stores: Names of the others.
        comparison: With the other copies, if these were read to choose the source; otherwise None.
        planned_origin: For a plan, which stores nothing: ``HOST:PATH`` of the member or directory that has the data.
        planned_database: For a plan: the copy of that directory's database.
        read_dirs: The data directories that were copied to this machine on the way.
    """

    source: RestoreSource
    newest_revision: int = 0
    notes: tuple[str, ...] = ()
    members: tuple[ManifestMember, ...] = ()
    catalogs: tuple[Catalog, ...] = field(default=(), repr=False)
    unread_stores: tuple[str, ...] = ()
    comparison: DataComparison | None = None
    planned_origin: str = ""
    planned_database: Path | None = None
    read_dirs: tuple[DataDirCopy, ...] = field(default=(), repr=False)


@dataclass(frozen=True)
class PreparedSnapshot:
    """The file that every host gets; see :class:`tasks.restore.model.RestoredData`."""

    path: Path
    sha256: str
    bytes: int
    has_checksum: bool
    revision: int
    keys: int | None = None
    compacted: bool = False


def fetch_source(
    cluster: Cluster,
    choice: SnapshotChoice,
    accept: Collection[str],
    scratch: Path,
    uuid: str = "",
    *,
    marks_damage: bool = False,
) -> FetchedSource:
    """Find and fetch a snapshot, and check it against its manifest and etcd's own checksum.

    Args:
        accept: The safety checks that the operator overrides.
        uuid: Identity of the cluster; empty if no host knows it.
        marks_damage: Whether a damaged copy is marked in its store, as verify-snapshots does. A plan writes nothing.

    Raises:
        InputError: There is no such snapshot.
        Refused: It is not trusted or valid, or a store may have a newer one.
        SnapshotError, StoreCorrupt: It is damaged in all stores; the error names the backup before it.
    """
    if choice.file:
        return add_store_contents(cluster, _read_source_file(cluster, Path(choice.file)))
    with open_repository(cluster, choice.store) as repository:
        repository.check_any_store_readable()
        repository, entry = _select_snapshot(repository, choice, accept, uuid)
        return _fetch_any_copy(repository, entry, choice, scratch, marks_damage=marks_damage)


def _fetch_any_copy(
    repository: SnapshotRepository, entry: CatalogEntry, choice: SnapshotChoice, scratch: Path, *, marks_damage: bool
) -> FetchedSource:
    """Fetch a snapshot; if it is damaged, from the next store that has it. If none has, name the data before it."""
    catalogs = repository.catalogs
    while True:
        try:
            return _fetch_copy(repository, entry, scratch)
        except (SnapshotDamaged, StoreCorrupt) as error:
            if marks_damage and isinstance(error, StoreCorrupt):  # other damage may be in the changes after it
                _mark_as_damaged(repository, entry, error)
            catalogs = tuple(catalog for catalog in catalogs if catalog.store != entry.store)
            if other_copy := _find_other_copy(catalogs, entry):
                emit("warning", Message(f"skipped: {entry.name} in {entry.store}: ", error.message))
                entry = other_copy
                (scratch / f"{entry.id}.db").unlink(missing_ok=True)
                continue
            _add_fallback(error, repository, entry, choice.option)
            raise


def _mark_as_damaged(repository: SnapshotRepository, entry: CatalogEntry, error: StoreCorrupt) -> None:
    """Let every machine know, so that no advice offers that copy again, and no report says that it keeps writes."""
    mark = make_verification_sidecar(entry.manifest, "stored", datetime.now(UTC), failure=str(error.message))
    try:
        write_sidecar(repository.stores[entry.store], mark, ensure_signing_key(repository.cluster))
    except EtcdFlowsError as store_error:
        emit("warning", Message(f"{entry.id} could not be marked as damaged in {entry.store}: ", store_error.message))


def _add_fallback(error: EtcdFlowsError, repository: SnapshotRepository, entry: CatalogEntry, option: str) -> None:
    """Name the last state before the damaged data in the error's remedy."""
    fallback = find_fallback(error, repository.filter_by_cluster_uuid(entry.manifest.cluster_uuid).catalogs, entry)
    if isinstance(error, ChangesUnreadable):
        before = Options(option, fallback)
        error.remedy = Message(error.other, "; or restore the last state before these changes: ", before)
    elif fallback:
        error.remedy = Message("restore the backup before it: ", Options(option, fallback))
    else:
        error.remedy = Message("there is no earlier backup; to list all snapshots: ", Command("snapshots list"))


def _find_other_copy(catalogs: Sequence[Catalog], entry: CatalogEntry) -> CatalogEntry | None:
    """The same state in these stores; None if they lack it, or if it is known only by its time."""
    if entry.recovery_target and not entry.recovery_target.revision:
        return None
    try:
        return find_stored_state(catalogs, entry.name) if catalogs else None
    except (InputError, Refused):
        return None


def find_fallback(error: EtcdFlowsError, catalogs: Sequence[Catalog], entry: CatalogEntry) -> str:
    """Return the name of the newest state before an entry's that does not need its damaged part; empty for none.

    Args:
        error: Why the entry could not be read.
        catalogs: With only the snapshots of its cluster.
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
        return f"{earlier.id}@{entry.revision}"
    return earlier.name


def _fetch_copy(repository: SnapshotRepository, entry: CatalogEntry, scratch: Path) -> FetchedSource:
    cluster = repository.cluster
    emit("info", f"fetching {entry.id} ({format_size(entry.manifest.db_bytes)}) from {entry.store}")
    store, target = repository.stores[entry.store], scratch / f"{entry.id}.db"
    fetched = download_snapshot(entry, store, load_decryption_keys(cluster.snapshots), target)
    path = fetched.path
    with ContextThreadPool(1) as pool:  # in parallel, on two cores
        page_check = pool.submit(check_database_pages, path, fetch_worker_tools(cluster))
        contents = read_database_contents(path)
    number = _find_timeline_number(repository, entry)
    source = source_from_catalog_entry(entry, fetched, contents, page_check.result().revision, number)
    comparison = _add_catalogs(repository.filter_by_cluster_uuid(entry.manifest.cluster_uuid), source)
    notes = (*_note_outvoted(repository, entry), *describe_rebuilt_state(entry, fetched.rebuilt), *_access_notes(entry))
    return replace(comparison, notes=notes, members=comparison.members or entry.manifest.members)


def _find_timeline_number(repository: SnapshotRepository, entry: CatalogEntry) -> int:
    """The number of a snapshot's timeline; 0 if it is unknown. Without SSH, only other backups show it."""
    if entry.manifest.timeline:
        return entry.manifest.timeline.number
    copy = list_stored_copies(repository.catalogs).take_inventory(datetime.now(UTC)).find(entry.id)
    return copy.timeline if copy else 0


def _select_snapshot(
    repository: SnapshotRepository, choice: SnapshotChoice, accept: Collection[str], uuid: str
) -> tuple[SnapshotRepository, CatalogEntry]:
    """Find the chosen snapshot; also returns the part of the repository that was searched.

    Raises:
        Refused: The snapshot is chosen by time, and a store may have a newer one.
    """
    selector = choice.snapshot or "latest"
    is_by_time = selector == "latest" or choice.is_point_in_time
    if (store_error := repository.unavailable_store_error) and is_by_time and Override.OLDER_DATA not in accept:
        store_error.remedy = Message(
            store_error.remedy or "", "; or accept that: ", Options("--accept", Override.OLDER_DATA)
        )
        raise store_error
    for name, error in repository.failed.items():
        emit("warning", Message(f"store {name} is unavailable: ", error.message))
    if is_by_time:  # an id may be from before the cluster was re-created
        repository = repository.filter_by_cluster_uuid(uuid)
    if selector != "latest":
        return repository, find_stored_state(repository.catalogs, selector)
    entry = find_latest_stored_state(repository.catalogs, is_data_lost=choice.is_data_lost, option=choice.option)
    stale_error = stale_backup_error(repository.catalogs, entry)
    if stale_error and Override.OLDER_DATA not in accept:
        use_older = Message("to restore the older state: ", Options(choice.option, entry.name))
        stale_error.remedy = Message(stale_error.remedy, "; ", use_older) if stale_error.remedy else use_older
        raise stale_error
    for skipped, reason in find_skipped_newer_snapshots(repository.catalogs, entry):
        emit("warning", f"skipped: {skipped.id} in {skipped.store}: {reason}")
    return repository, entry


def upload_pending_changes(cluster: Cluster, choice: SnapshotChoice) -> None:
    """Upload the changes that are only on this machine, since the newest backup would lack them.

    One store that has them all is enough, so the one that lacks the fewest comes first. If a store was unavailable for
    a day, continuous-backup uploads the rest.

    Raises:
        Refused: The newest backup is requested, and no store accepts the changes.
    """
    backlog_dir, errors = prepare_segment_backlog_dir(cluster), list[StoreError]()
    names = [store.name for store in cluster.snapshots.stores if choice.store in ("", store.name)]
    pending_segments = list_backlog_segments(backlog_dir, names)
    if not pending_segments:
        return
    last_segment = max(pending_segments, key=lambda segment: segment.ended)
    emit("info", "uploading changes that are still only on this machine")
    with open_cluster_stores(cluster, choice.store) as stores:
        for store in sorted(stores.values(), key=lambda store: len(list_backlog_files(backlog_dir, store.name))):
            try:
                upload_segment_backlog(store, backlog_dir)
                if (
                    newest_stored_time(read_catalog(store, cluster.name, load_trusted_public_keys(cluster)))
                    >= last_segment.ended
                ):
                    break  # a store that was added since may have the last change, but not those before it
            except StoreError as error:
                errors.append(error)
    if len(errors) == len(names) and choice.snapshot in ("", "latest") and not (choice.file or choice.data_dir):
        until = datetime.fromtimestamp(max(segment.ended for segment in pending_segments), UTC)
        raise Refused(
            f"the changes up to {until:%Y-%m-%d %H:%M:%S} UTC are only on this machine, and no store accepts them",
            remedy=Message(
                "run the same command once a store accepts them; to restore without them, add ",
                Options(choice.option),
                " with the id of a snapshot",
            ),
        ).caused_by(errors[0])


def _note_outvoted(repository: SnapshotRepository, entry: CatalogEntry) -> tuple[str, ...]:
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


def read_unstored_source(cluster: Cluster, path: Path, origin: RestoreSource) -> FetchedSource:
    """Verify a member's data that is only in a file on this machine, since no store has accepted it.

    Args:
        origin: What is known about the data without the file: its name, time, version and timeline are used.

    Raises:
        SnapshotError: It is damaged.
    """
    source = replace(
        _read_source_file(cluster, path),
        name=origin.name,
        taken_at=origin.taken_at,
        version=origin.version,
        cluster=cluster.name,
        timeline=origin.timeline,
    )
    return add_store_contents(cluster, source)


def add_store_contents(cluster: Cluster, source: RestoreSource) -> FetchedSource:
    """Add what the stores have to data that is not from them. They are optional, but their newest revision counts."""
    if not cluster.snapshots.stores:
        return FetchedSource(source)
    try:
        with open_repository(cluster) as repository:
            repository.check_any_store_readable()
            return _add_catalogs(repository, source)
    except EtcdFlowsError as error:
        emit("warning", Message("the stores can't be searched for newer data: ", error.message))
        return FetchedSource(source, unread_stores=tuple(store.name for store in cluster.snapshots.stores))


def _add_catalogs(repository: SnapshotRepository, source: RestoreSource) -> FetchedSource:
    entries = [entry for catalog in repository.catalogs for entry in catalog.entries]
    members = tuple[ManifestMember, ...]()
    with suppress(InputError, Refused):  # there may be no regular backup, or it is unclear which is the latest
        members = find_latest_stored_state(repository.catalogs).manifest.members
    return FetchedSource(
        source,
        newest_revision=max((entry.manifest.revision_max for entry in entries), default=0),
        members=members,
        catalogs=tuple(repository.catalogs),
        unread_stores=tuple(repository.failed),
    )


def _read_source_file(cluster: Cluster, path: Path) -> RestoreSource:
    tools = fetch_worker_tools(cluster)
    with ContextThreadPool(1) as pool:  # both read the whole file, in parallel on two cores
        page_check = pool.submit(check_database_pages, path, tools)
        digest = check_database_file(path)
        contents = read_database_contents(path)
    return RestoreSource(
        name=f"file:{path.name}",
        path=path,
        bytes=digest.bytes,
        sha256=digest.sha256,
        has_checksum=digest.has_trailer,
        revision=page_check.result().revision,
        keys=contents.keys,
        taken_at=path.stat().st_mtime,
        contents=contents,
    )


def prepare_snapshot_file(
    cluster: Cluster, fetched: FetchedSource, leases: str, scratch: Path, *, names: Collection[str]
) -> PreparedSnapshot:
    """Write the file that all members get, without data that must not be restored; see :mod:`tasks.restore.contents`.

    Args:
        leases: Value of ``--leases``.
        names: Members of the restored cluster.

    Raises:
        SnapshotError: There is not enough disk space.
    """
    source = fetched.source
    compacted, ttl = is_near_quota(cluster, source.bytes), REVOKED_TTL_BY_LEASE_OPTION[leases]
    unchanged = PreparedSnapshot(
        source.path or scratch / "snapshot.db", source.sha256, source.bytes, source.has_checksum, source.revision
    )
    if source.path is None or source.contents is None:  # only a plan
        return replace(unchanged, keys=source.keys, compacted=compacted)
    changes = plan_database_changes(source.contents, ttl, names, compacted=compacted, login=cluster.client_login)
    if not changes:
        return replace(unchanged, keys=source.contents.keys)
    deleted = sum(len(lease.keys) for lease in changes.revoke)
    emit("detail", "preparing the snapshot for the restore" + ", without its history" * compacted)
    target = source.path if source.path.parent == scratch else scratch / "prepared.db"
    edited = write_edited_snapshot(source.path, target, changes)
    revision = changes.revision if deleted else source.contents.last_record
    keys = source.contents.keys - deleted
    return PreparedSnapshot(target, edited.sha256, edited.bytes, True, revision, keys, compacted=compacted)
