"""The stores of a cluster as one: what they have, storing and reading a backup, and recording what is known about it.

Callers name a store by its name, and a snapshot by its catalog entry. They need no client, age key or signing key, and
they all get the same treatment of damage, in :meth:`Repository.fetch`. If one store fails, the others are still used.
"""

import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import wait
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property, partial
from operator import methodcaller
from pathlib import Path
from typing import Self

from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import SettingHistory
from tasks.base.copy_id import is_name_of_snapshot
from tasks.base.local.user import describe_local_user
from tasks.base.messages import Message, Options, Wording, offer
from tasks.base.output.progress import emit, report_if_slow
from tasks.base.run import current_run
from tasks.data.snapshots.bundle.current_file import read_newest_manifests
from tasks.data.snapshots.catalog import (
    Catalog,
    CatalogEntry,
    check_snapshot_listed,
    find_named_snapshot,
    newer_bundle_errors,
    note_missing_keys,
    read_catalog,
)
from tasks.data.snapshots.format.age_keys import DecryptionKeys, find_decryption_keys, load_decryption_keys
from tasks.data.snapshots.format.history import extract_history
from tasks.data.snapshots.format.marks import (
    MISSING_KEY_ID,
    Mark,
    Pin,
    Unpin,
    VerifiedContents,
    make_verification_mark,
    write_mark,
)
from tasks.data.snapshots.format.signing import (
    SigningKey,
    ensure_signing_key,
    load_signing_key,
    load_trusted_public_keys,
)
from tasks.data.snapshots.repository.removed_signers import may_hide_removal, omit_removed_signers
from tasks.data.snapshots.segments.chains import iter_current_segments
from tasks.data.snapshots.segments.files import ChangeSegment, SegmentContents, read_segment
from tasks.data.snapshots.stores.backend import LifecycleProblem
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.cluster_stores import check_store_names, open_cluster_stores, run_on_stores
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.data.snapshots.stores.kinds import create_store_client
from tasks.data.snapshots.stores.manifests import list_manifest_ids
from tasks.errors import (
    DirectoryMissing,
    EtcdFlowsError,
    InputError,
    ManifestError,
    Refused,
    SnapshotDamaged,
    StoreCorrupt,
    StoreElsewhere,
    StoreError,
    StoreUnavailable,
    join_remedies,
    raise_if_errors,
)
from tasks.machines.parallel import start_in_daemon_thread
lazy from tasks.base.local.scratch import local_scratch_directory
lazy from tasks.data.snapshots.bundle.recovery_bundle import RecoveryBundle, open_intact_bundle, read_intact_bundle
lazy from tasks.data.snapshots.capture.importing import import_database, open_foreign_file
lazy from tasks.data.snapshots.capture.segment_backlog import (
    SegmentWriter,
    list_backlog_segments,
    prepare_segment_backlog_dir,
    upload_permitted_backlog,
)
lazy from tasks.data.snapshots.capture.upload import (
    BackupRequest,
    CompletedBackup,
    StoredCallback,
    StoredSnapshot,
    UploadTarget,
    capture_to_stores,
)
lazy from tasks.data.snapshots.database.file import Database
lazy from tasks.data.snapshots.download.fetch import download_snapshot, prefetch_segments
lazy from tasks.data.snapshots.repository.run_signers import list_keys_for_run, merge_catalogs, name_segment_signers
lazy from tasks.data.snapshots.stores.phase import StoreResults, apply_store_plan
lazy from tasks.data.snapshots.stores.probe import StoreProbe, probe_store, write_test_object
lazy from tasks.machines.etcd.connect import ReachableMembers
lazy from tasks.machines.plans.model import Plan


@dataclass(frozen=True)
class Repository:
    """The stores of a cluster, and their snapshots."""

    cluster: Cluster
    stores: Mapping[str, SnapshotStore]  # the requested stores by name, in the order of the cluster file
    catalogs: tuple[Catalog, ...] = ()  # the catalogs of the stores that could be read, in that order
    failed: Mapping[str, StoreError] = field(default_factory=dict)  # why each other store has no catalog

    @classmethod
    @contextmanager
    def connect(cls, cluster: Cluster, only: str = "", catalogs: Iterable[Catalog] | None = None) -> Iterator[Self]:
        """Like :func:`open_repository`, but send no request: until :meth:`read`, all stores count as failed.

        Args:
            catalogs: Those that this run has read before; the repository has them instead.
        """
        with open_cluster_stores(cluster, only) as stores:
            unread = {name: StoreError(f"store {name} was not read", remedy="report this as a bug") for name in stores}
            yield cls(cluster, stores, tuple(catalogs or ()), unread if catalogs is None else {})

    @classmethod
    @contextmanager
    def open_database(cls, cluster: Cluster, catalogs: Iterable[Catalog], entry: CatalogEntry) -> Iterator[Database]:
        """Fetch a state from stores that this run has read, and remove its file when the block ends."""
        with cls.connect(cluster, catalogs=catalogs) as repository, local_scratch_directory() as scratch:
            yield repository.fetch(entry, scratch / "snapshot.db")

    def select(self, names: Collection[str]) -> Repository:
        """Return the repository with only these stores. Raises ``InputError`` if one of them is unknown."""
        check_store_names(self.stores, names)
        return replace(
            self,
            stores={name: store for name, store in self.stores.items() if name in names},
            catalogs=tuple(catalog for catalog in self.catalogs if catalog.store in names),
            failed={name: error for name, error in self.failed.items() if name in names},
        )

    def read(
        self,
        trusted: str | None = None,
        *,
        patience: float | None = None,
        use_cache: bool = True,
        only_latest: bool = False,
        known: Iterable[Catalog] = (),
    ) -> Repository:
        """Read all stores in parallel, and return the repository with their catalogs, and the errors of the others.

        Args:
            trusted: Public keys, separated by spaces; by default this machine's, and those in the cluster file that no
                later one has removed.
            patience: See :func:`~tasks.data.snapshots.stores.cluster_stores.run_on_stores`.
            use_cache, only_latest: See :func:`~tasks.data.snapshots.catalog.listing.read_catalog`.
            known: Catalogs that this run has just read; the stores of complete ones are not read again.
        """
        cluster, keys = self.cluster, trusted or load_trusted_public_keys(self.cluster)
        known_by_store = {catalog.store: catalog for catalog in known if catalog.has_all_snapshots}

        def read(store: SnapshotStore) -> Catalog:
            if store.name in known_by_store:
                return known_by_store[store.name]
            try:
                with report_if_slow(f"reading store {store.name}"):
                    catalog = read_catalog(store, cluster.name, keys, use_cache=use_cache, only_latest=only_latest)
            except DirectoryMissing:
                _check_directory_on_this_machine(cluster, store.name)
                raise
            if _is_empty(catalog):
                _check_directory_on_this_machine(cluster, store.name)
            return catalog

        catalogs, failed = run_on_stores(self.stores, read, patience)
        if not trusted and only_latest and may_hide_removal(cluster, catalogs.values(), keys):
            return self.read(patience=patience, use_cache=use_cache)
        if not trusted and (kept_keys := omit_removed_signers(cluster, catalogs.values(), keys)) != keys:
            keys, known_by_store = kept_keys, {}
            catalogs, failed = run_on_stores(self.stores, read, patience)
        return replace(self, catalogs=note_missing_keys(list(catalogs.values()), cluster.snapshots), failed=failed)

    def read_setting_histories(self, seconds: float) -> list[SettingHistory]:
        """Return the history of the settings in each store that responds in time, from its newest manifests."""
        read_newest = partial(read_newest_manifests, self.cluster)
        reads = [start_in_daemon_thread(partial(read_newest, store), name) for name, store in self.stores.items()]
        histories = list[SettingHistory]()
        for read in wait(reads, seconds).done:
            with suppress(EtcdFlowsError):
                histories.append(extract_history(read.result()))
        return histories

    def with_signers(self, signers: Sequence[str]) -> Repository:
        """Return the repository with the data of further signers, for this run only; see :mod:`.run_signers`."""
        trusted = list_keys_for_run(self.cluster, self.stores, self.catalogs, signers)
        repository = self._read_again(trusted) if trusted else self
        catalogs = (name_segment_signers(catalog, self.stores[catalog.store]) for catalog in repository.catalogs)
        return replace(repository, catalogs=tuple(catalogs))

    def _read_again(self, trusted: str) -> Repository:
        catalogs_by_store = {catalog.store: catalog for catalog in self.catalogs}
        with ExitStack() as stack:
            # Without a state directory, or later runs would miss the newest snapshot that this one has seen.
            stores = {
                settings.name: stack.enter_context(closing(create_store_client(settings, self.cluster.name)))
                for settings in self.cluster.snapshots.stores
                if settings.name in catalogs_by_store
            }
            extended = Repository(self.cluster, stores).read(trusted)
        catalogs = tuple(merge_catalogs(catalogs_by_store[catalog.store], catalog) for catalog in extended.catalogs)
        return replace(self, catalogs=catalogs, failed={**self.failed, **extended.failed})

    def create_segment_writer(self) -> SegmentWriter:
        """Return what stores recorded changes; see :meth:`SegmentWriter.for_cluster`."""
        return SegmentWriter.for_cluster(self.cluster, self.stores, self.signing_key)

    def find(self, selector: str) -> CatalogEntry:
        """Find a snapshot by its id, or a state by its time; see :func:`find_named_snapshot`. A store has to work."""
        self.check_any_store_readable()
        return find_named_snapshot(self.catalogs, selector)

    def get_catalog(self, store: str) -> Catalog:
        """Return the catalog of a store; raises if there is no such store, or if it could not be read."""
        selected = self.select([store])
        if selected.failed:
            raise selected.failed[store]
        return selected.catalogs[0]

    def check_snapshot_exists(self, name: str, patience: float) -> None:
        """Look for an id, or a part of it, usually without reading a record.

        Raises:
            InputError: All stores can be read, and none has such a snapshot.
        """
        listed_ids, failed = run_on_stores(self.stores, list_manifest_ids, patience)
        if failed or any(is_name_of_snapshot(name, listed_id) for ids in listed_ids.values() for listed_id in ids):
            return
        # Only the catalogs have the deleted snapshots, and what the error says about the others.
        repository = self.read(patience=patience)
        if not repository.failed:
            check_snapshot_listed(repository.catalogs, name)

    @cached_property
    def decryption_keys(self) -> DecryptionKeys | None:
        """The age keys; None if the cluster file refers to none. Raises ``InputError`` if they are not available."""
        return load_decryption_keys(self.cluster.snapshots)

    @cached_property
    def signing_key(self) -> SigningKey:
        """The key with which this machine signs marks; it is created if there is none."""
        return ensure_signing_key(self.cluster)

    def save(self, request: BackupRequest, sources: ReachableMembers, on_stored: StoredCallback) -> CompletedBackup:
        """Take a snapshot of the best member, and write it to all stores; see :func:`capture_to_stores`."""
        return capture_to_stores(request, self.stores, sources, on_stored)

    def import_file(
        self, file: Path, scratch: Path, reason: str, etcd_version: str = ""
    ) -> tuple[StoredSnapshot, VerifiedContents]:
        """Unpack a file from elsewhere, open it, and store it; see :mod:`~tasks.data.snapshots.capture.importing`."""
        database, inspection = open_foreign_file(self.cluster, file, scratch, etcd_version)
        request = BackupRequest(self.cluster, None, "imported", str(uuid.uuid4()), describe_local_user(), reason)
        target = UploadTarget.from_cluster(self.cluster, self.stores, on_progress=lambda _progress: None)
        return import_database(request, target, database, inspection), inspection.contents

    def fetch(
        self, entry: CatalogEntry, destination: Path, *, is_durable: bool = False, marks_damage: bool = True
    ) -> Database:
        """Download a state. If it is damaged, use the next store that is known to have the same state.

        A snapshot whose bytes are damaged is marked in its store; damage in the changes after it is not.

        Args:
            marks_damage: False if the stores must stay as they are. A plan never marks.

        Raises:
            StoreCorrupt, SnapshotDamaged: It is damaged in all stores. For other errors, see :meth:`download`.
        """
        catalogs = self.catalogs
        while True:
            try:
                return self.download(entry, destination, is_durable=is_durable)
            except (SnapshotDamaged, StoreCorrupt) as error:
                if marks_damage and isinstance(error, StoreCorrupt):  # other damage may be in the changes after it
                    self._mark_as_damaged(entry, error)
                catalogs = tuple(catalog for catalog in catalogs if catalog.store != entry.store)
                if not (other_copy := _find_other_copy(catalogs, entry)):
                    raise
                emit("warning", Message(f"skipped: {entry.name} in {entry.store}: ", error.message))
                emit("info", f"fetching {entry.id} from {other_copy.store}")
                entry = other_copy

    def download(self, entry: CatalogEntry, destination: Path, *, is_durable: bool = False) -> Database:
        """Download exactly this store's copy, to test it; see :func:`~.download.fetch.download_snapshot`."""
        keys = self.decryption_keys if entry.manifest.encryption != "none" or entry.segments else None
        return download_snapshot(entry, self.stores[entry.store], keys, destination, is_durable=is_durable)

    def read_changes(self, segments: Sequence[ChangeSegment]) -> SegmentContents:
        """Read the first of these segments that can be read; otherwise raise the error of the last."""
        for segment in segments[:-1]:
            with suppress(EtcdFlowsError):
                return self.read_changes([segment])
        return read_segment(segments[-1], self.stores[segments[-1].store], self.decryption_keys)

    def read_history(
        self, segments: Iterable[ChangeSegment]
    ) -> Iterator[tuple[ChangeSegment, int, Callable[[], SegmentContents]]]:
        """Read the changes of one etcd cluster in parallel, each from the first store that can return it.

        Yields each segment, the last revision that no later lineage has replaced, and what returns its changes.
        """
        copies = dict[str, list[ChangeSegment]]()
        for segment in segments:
            copies.setdefault(segment.key, []).append(segment)
        ends = dict(iter_current_segments([first for first, *_ in copies.values()]))
        for segment, get_changes in prefetch_segments(ends, lambda segment: self.read_changes(copies[segment.key])):
            yield segment, ends[segment], get_changes

    def open_bundle(
        self, entries: Sequence[CatalogEntry], *, needs_key: bool = True
    ) -> tuple[CatalogEntry, RecoveryBundle]:
        """Open the first intact recovery bundle of these snapshots; see :func:`open_intact_bundle`.

        Args:
            needs_key: If false, an age key that this machine lacks is no ``InputError``, but an error of the bundles.
        """
        keys = self.decryption_keys if needs_key else find_decryption_keys(self.cluster.snapshots)
        return open_intact_bundle(self.stores, keys, entries)

    def describe_later_backups(self, snapshot: CatalogEntry) -> Wording:
        """Say why a backup after this one may have another CA; empty if there is no sign of that."""
        newest_backups = [catalog.newest_backup for catalog in self.catalogs if catalog.newest_backup]
        if any(backup.taken_at > snapshot.taken_at for backup in newest_backups):
            return "later backups do not have it"
        if self.failed:
            return f"store {', '.join(self.failed)} is unavailable"
        return next((error.message for error in newer_bundle_errors(self.catalogs, snapshot)), "")

    def describe_bundle_damage(self, entry: CatalogEntry) -> str:
        """Read a snapshot's bundle, and say why it can't be used; empty if it is intact, or if none was stored.

        Raises:
            StoreUnavailable: The store does not respond.
        """
        try:
            if entry.manifest.has_bundle:
                read_intact_bundle(entry, self.stores[entry.store])
        except StoreUnavailable:
            raise
        except (ManifestError, StoreError) as error:
            return str(error.message)
        return ""

    def list_backlog(self) -> tuple[ChangeSegment, ...]:
        """List the changes that wait on this machine for these stores."""
        backlog_dir = prepare_segment_backlog_dir(self.cluster)
        return list_backlog_segments(backlog_dir, self.stores, load_trusted_public_keys(self.cluster))

    def upload_backlog(self, seconds: float | None = None, patience: float | None = None) -> dict[str, StoreError]:
        """Upload those changes, waiting this long for each store; return the errors by store.

        Raises:
            InputError, PkiError: Plain ones could not be encrypted.
        """
        upload = partial(upload_permitted_backlog, self.cluster, time_limit=seconds)
        return run_on_stores(self.stores, upload, patience)[1]

    def read_last_records(
        self, folder: str, is_intact: Callable[[bytes], object]
    ) -> tuple[dict[str, bytes], dict[str, StoreError]]:
        """Read the last unsigned object in each subfolder. Return them by their place in words, and errors by store."""

        def read(store: SnapshotStore) -> dict[str, bytes]:
            keys = {info.key.rpartition("/")[0]: info.key for info in store.list(f"{folder}/")}.values()
            return {f"{key} in store {store.name}": read_confirmed(store, key, is_intact=is_intact) for key in keys}

        contents, errors = run_on_stores(self.stores, read)
        return {place: content for records in contents.values() for place, content in records.items()}, errors

    def add_records(self, folder: str, records: Mapping[str, bytes]) -> dict[str, StoreError]:
        """Give each store those of these unsigned objects in a folder that it lacks; return the errors by store."""

        def add(store: SnapshotStore) -> None:
            for key in sorted(records.keys() - {info.key for info in store.list(f"{folder}/")}):
                store.put(key, records[key])

        return run_on_stores(self.stores, add)[1]

    def apply(self, plan: Plan) -> StoreResults:
        """Run a plan that changes only stores; see :class:`~.stores.phase.StorePhase`."""
        return apply_store_plan(self.cluster, plan, self.stores)

    def mark(self, store: str, mark: Mark) -> None:
        """Sign a mark, and write it to the store with this name.

        Raises:
            StoreError: The store does not accept it.
            InputError, PkiError: This machine can't sign.
        """
        write_mark(self.stores[store], mark, self.signing_key)

    def pin(self, copy: CatalogEntry, reason: str, store: str = "") -> None:
        """Have retention keep a snapshot in its store, or in another one to which it was copied."""
        self.mark(store or copy.store, Pin.create(copy.manifest, datetime.now(UTC), reason))

    def unpin(self, copy: CatalogEntry, reason: str) -> bool:
        """End the pins of a copy; False if it has none. A mark that can't be verified counts as a pin, but stays."""
        return self._end(copy, [pin for pin in copy.status.pins if pin not in copy.warning_ids], reason)

    def acknowledge(self, copies: Sequence[CatalogEntry], reason: str) -> list[str]:
        """End the warnings about the copies of one snapshot; return the stores that had any."""
        store_names = [copy.store for copy in copies if self._end(copy, copy.warning_ids, reason)]
        if any(MISSING_KEY_ID in copy.warning_ids for copy in copies):
            # Next to all backups with that key, since retention may remove the one that was named first.
            for entry in (entry for catalog in self.catalogs for entry in catalog.entries):
                if entry.manifest.recipients == copies[0].manifest.recipients and entry.id != copies[0].id:
                    self._end(entry, [MISSING_KEY_ID], reason)
        return store_names

    def acknowledge_ignored(self, snapshot_id: str, reason: str) -> list[str]:
        """End the warning about all ignored manifests of each store in which this is one; return those stores."""
        store_names = []
        for catalog in self.catalogs:
            if any(manifest.id == snapshot_id for manifest in catalog.unaccepted_manifests):
                keys = tuple(manifest.key for manifest in catalog.unaccepted_manifests)
                self.mark(catalog.store, Unpin.create(snapshot_id, datetime.now(UTC), reason, ends=keys))
                store_names.append(catalog.store)
        return store_names

    def _end(self, copy: CatalogEntry, ids: Sequence[str], reason: str) -> bool:
        if ids:
            self.mark(copy.store, Unpin.create(copy.manifest, datetime.now(UTC), reason, ends=tuple(ids)))
        return bool(ids)

    def _mark_as_damaged(self, entry: CatalogEntry, damage: StoreCorrupt) -> None:
        """Let every machine know, so that no advice offers that copy again, and no report says that it keeps writes."""
        if current_run().is_plan_only:
            return
        mark = make_verification_mark(entry.manifest, "stored", datetime.now(UTC), failure=str(damage.message))
        try:
            self.mark(entry.store, mark)
        except EtcdFlowsError as error:
            emit("warning", Message(f"{entry.id} could not be marked as damaged in {entry.store}: ", error.message))

    def filter_by_cluster_uuid(self, uuid: str) -> Repository:
        """Exclude snapshots of other clusters with the same name; if none is known to be of this cluster, keep all."""

        def foreign_ids(catalog: Catalog) -> set[str]:
            return {entry.id for entry in catalog.entries if entry.manifest.cluster_uuid not in ("", uuid)}

        entries = [entry for catalog in self.catalogs for entry in catalog.entries]
        if not uuid or not any(entry.is_regular_backup and entry.manifest.cluster_uuid == uuid for entry in entries):
            return self
        manifests = [entry.manifest for entry in entries]
        foreign_etcd_ids = {
            manifest.etcd_cluster_id for manifest in manifests if manifest.cluster_uuid not in ("", uuid)
        }
        foreign_etcd_ids -= {manifest.etcd_cluster_id for manifest in manifests if manifest.cluster_uuid in ("", uuid)}

        def without_foreign_data(catalog: Catalog) -> Catalog:
            if foreign_etcd_ids:
                segments = (segment for segment in catalog.segments if segment.cluster_id not in foreign_etcd_ids)
                catalog = catalog.with_segments(segments)
            return catalog.without_snapshots(foreign_ids(catalog))

        return replace(self, catalogs=tuple(map(without_foreign_data, self.catalogs)))

    def check_any_store_writable(self, *, by_writing: bool = False) -> None:
        """Check that at least one store has credentials, or a directory that can be written.

        Args:
            by_writing: Whether to write a small object, which a plan must not. Otherwise, no request is sent.

        Raises:
            StoreError, MultipleErrors: None has.
        """
        check = write_test_object if by_writing else methodcaller("check_can_write")
        writable, errors = run_on_stores(self.stores, check, patience=0)
        if not writable:
            raise_if_errors(list(errors.values()), "no store can be written")

    def probe(self, store: str) -> StoreProbe:
        """Try every kind of request in the store with this name, with test objects."""
        return probe_store(self.stores[store])

    def find_lifecycle_problem(self, store: str) -> LifecycleProblem | None:
        """Return what is wrong with the rules by which that store's server removes objects itself, or None."""
        return self.stores[store].find_lifecycle_problem()

    def check_any_store_readable(self) -> None:
        """Check that at least one store could be read.

        Raises:
            StoreError, MultipleErrors: All stores failed.
        """
        if not self.catalogs:
            raise_if_errors(list(self.failed.values()), "no store can be read")

    @property
    def unavailable_store_error(self) -> Refused | None:
        """The error if a store with possibly newer data failed, or may be on another machine; else None."""
        problems = dict(self.failed)
        if any(catalog.entries for catalog in self.catalogs):
            missing_names = [name for name, error in self.failed.items() if isinstance(error, DirectoryMissing)]
            empty_names = [catalog.store for catalog in self.catalogs if _is_empty(catalog)]
            for name in (*missing_names, *empty_names):
                if directory := _find_directory(self.cluster, name):
                    problems[name] = StoreElsewhere(name, directory)
        available = [catalog for catalog in self.catalogs if catalog.store not in problems]
        if not problems or not available:
            return None
        names, best = ", ".join(problems), max(available, key=newest_stored_time).store
        if_lost = f"; if {names} is permanently lost, or new and empty, use only {best}: add "
        remedy = Message(join_remedies(problems.values()), offer(if_lost, Options("--store", best)))
        title = f"store {names} is unavailable, and may have newer data"
        return Refused(title, remedy=remedy).caused_by(*problems.values())


def _find_other_copy(catalogs: Sequence[Catalog], entry: CatalogEntry) -> CatalogEntry | None:
    """The same state in these stores; None if they lack it, or if it is known only by its time."""
    if entry.recovery_target and not entry.recovery_target.revision:
        return None
    with suppress(InputError, Refused):
        return find_named_snapshot(catalogs, entry.name)
    return None


def newest_stored_time(catalog: Catalog) -> float:
    """Return the Unix time of the newest state that a store can restore; 0 if it has no regular backup."""
    regular = (entry for entry in catalog.entries if entry.is_regular_backup)
    return max((entry.extend_to_last_change(catalog.segments).as_of for entry in regular), default=0.0)


@contextmanager
def open_repository(
    cluster: Cluster,
    only: str = "",
    *,
    only_latest: bool = False,
    signers: Sequence[str] | None = None,
    with_backlog: bool = False,
) -> Iterator[Repository]:
    """Open and read the store named ``only``, or all stores if that is empty; close them when the block ends.

    Args:
        signers: Further signers whose data is trusted; see :mod:`.run_signers`.
        with_backlog: Whether to add the changes that wait on this machine, and by default the signers of the current
            run. That is all the data that can be restored; it must not decide what is deleted.

    Raises:
        InputError: The cluster file has no such store, or none at all.
    """
    with Repository.connect(cluster, only) as repository:
        # The backlog is listed first: a segment that is uploaded meanwhile is then in at least one of the two lists.
        backlog = [segment for segment in repository.list_backlog() if not segment.is_untrusted] if with_backlog else []
        repository = repository.read(only_latest=only_latest)
        if with_backlog or signers is not None:
            repository = repository.with_signers(signers or current_run().trusted_signers)
        yield replace(repository, catalogs=tuple(_add_backlog(catalog, backlog) for catalog in repository.catalogs))


def _add_backlog(catalog: Catalog, backlog: Iterable[ChangeSegment]) -> Catalog:
    pending = [segment for segment in backlog if segment.store == catalog.store]
    if not pending:
        return catalog
    return catalog.with_segments({segment.key: segment for segment in (*pending, *catalog.segments)}.values())


def _find_directory(cluster: Cluster, store_name: str) -> Path | None:
    return next((store.directory for store in cluster.snapshots.stores if store.name == store_name), None)


def _is_empty(catalog: Catalog) -> bool:
    return not (catalog.entries or catalog.ignored or catalog.objects or catalog.segments)


def _check_directory_on_this_machine(cluster: Cluster, store_name: str) -> None:
    """Check whether a store that is empty or missing here can be the real one.

    Raises:
        StoreElsewhere: It is a directory, the cluster file lists a machine that signs, and this one has no key.
    """
    directory = _find_directory(cluster, store_name)
    if directory and cluster.snapshots.signing.trusted_keys and not load_signing_key(cluster):
        raise StoreElsewhere(store_name, directory)
