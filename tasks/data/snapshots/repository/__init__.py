"""The stores of a cluster as one: what they have, reading a backup, and recording what was learned about it.

Callers name a snapshot by its catalog entry. They need no store, age key or signing key for it, and they all get the
same treatment of damage, in :meth:`Repository.fetch`. If one store fails, the others are still used.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit, report_if_slow
from tasks.base.run import current_run
from tasks.data.snapshots.catalog import (
    Catalog,
    CatalogEntry,
    extend_entry_to_last_change,
    find_named_snapshot,
    note_missing_keys,
    read_catalog,
)
from tasks.data.snapshots.format.age_keys import DecryptionKeys, load_decryption_keys
from tasks.data.snapshots.format.marks import Mark, make_verification_mark, write_mark
from tasks.data.snapshots.format.signing import (
    SigningKey,
    ensure_signing_key,
    load_signing_key,
    load_trusted_public_keys,
)
from tasks.data.snapshots.repository.removed_signers import may_hide_removal, omit_removed_signers
from tasks.data.snapshots.segments.chains import SegmentIndex
from tasks.data.snapshots.segments.files import ChangeSegment, SegmentContents, read_segment
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores, run_on_stores
from tasks.errors import (
    DirectoryMissing,
    EtcdFlowsError,
    InputError,
    Refused,
    SnapshotDamaged,
    StoreCorrupt,
    StoreElsewhere,
    StoreError,
    join_remedies,
    raise_if_errors,
)
lazy from tasks.base.local.scratch import local_scratch_directory
lazy from tasks.data.snapshots.database.file import Database
lazy from tasks.data.snapshots.download.fetch import download_snapshot


@dataclass(frozen=True)
class Repository:
    """The stores of a cluster, and their snapshots."""

    cluster: Cluster
    stores: Mapping[str, SnapshotStore]  # the requested stores by name, in the order of the cluster file
    catalogs: tuple[Catalog, ...]  # the catalogs of the stores that could be read, in that order
    failed: Mapping[str, StoreError]

    @cached_property
    def decryption_keys(self) -> DecryptionKeys | None:
        """The age keys; None if the cluster file refers to none. Raises ``InputError`` if they are not available."""
        return load_decryption_keys(self.cluster.snapshots)

    @cached_property
    def signing_key(self) -> SigningKey:
        """The key with which this machine signs marks; it is created if there is none."""
        return ensure_signing_key(self.cluster)

    def fetch(
        self, entry: CatalogEntry, destination: Path, *, is_durable: bool = False, marks_damage: bool = True
    ) -> Database:
        """Download a state. A damaged copy is marked in its store, and the next store that has the state is used.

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

    def mark(self, store: str, mark: Mark) -> None:
        """Sign a mark, and write it to the store with this name.

        Raises:
            StoreError: The store does not accept it.
            InputError, PkiError: This machine can't sign.
        """
        write_mark(self.stores[store], mark, self.signing_key)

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
                catalog = replace(catalog, segments=SegmentIndex(segments))
            return catalog.without_snapshots(foreign_ids(catalog))

        return replace(self, catalogs=tuple(map(without_foreign_data, self.catalogs)))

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
        remedy = Message(
            join_remedies(problems.values()),
            f"; if {names} is permanently lost, or new and empty, use only {best}: add ",
            Options("--store", best),
        )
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
    return max((extend_entry_to_last_change(entry, catalog.segments).as_of for entry in regular), default=0.0)


@contextmanager
def open_repository(cluster: Cluster, only: str = "", *, only_latest: bool = False) -> Iterator[Repository]:
    """Open and read the store named ``only``, or all stores if that is empty; close them when the block ends."""
    with open_cluster_stores(cluster, only) as stores:
        yield read_repository(cluster, stores, only_latest=only_latest)


@contextmanager
def reopen_repository(cluster: Cluster, catalogs: Iterable[Catalog]) -> Iterator[Repository]:
    """Open the stores again, with the catalogs that this run has read from them; close them when the block ends."""
    with open_cluster_stores(cluster) as stores:
        yield Repository(cluster, stores, tuple(catalogs), {})


@contextmanager
def open_stored_database(cluster: Cluster, catalogs: Iterable[Catalog], entry: CatalogEntry) -> Iterator[Database]:
    """Fetch a state from stores that this run has read, and remove its file when the block ends."""
    with reopen_repository(cluster, catalogs) as repository, local_scratch_directory() as scratch:
        yield repository.fetch(entry, scratch / "snapshot.db")


def read_repository(
    cluster: Cluster,
    stores: Mapping[str, SnapshotStore],
    trusted: str | None = None,
    *,
    patience: float | None = None,
    use_cache: bool = True,
    only_latest: bool = False,
    known: Iterable[Catalog] = (),
) -> Repository:
    """Read the catalogs of all stores in parallel. A store that fails is listed in ``failed`` of the result.

    Args:
        trusted: Public keys, separated by spaces; by default this machine's, and those in the cluster file that no
            later one has removed.
        patience: See :func:`~tasks.data.snapshots.stores.cluster_stores.run_on_stores`.
        use_cache, only_latest: See :func:`~tasks.data.snapshots.catalog.listing.read_catalog`.
        known: Catalogs that this run has just read; the stores of complete ones are not read again.
    """
    keys = trusted or load_trusted_public_keys(cluster)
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

    catalogs, failed = run_on_stores(stores, read, patience)
    if not trusted and only_latest and may_hide_removal(cluster, catalogs.values(), keys):
        return read_repository(cluster, stores, patience=patience, use_cache=use_cache)
    if not trusted and (kept_keys := omit_removed_signers(cluster, catalogs.values(), keys)) != keys:
        keys, known_by_store = kept_keys, {}
        catalogs, failed = run_on_stores(stores, read, patience)
    return Repository(cluster, stores, note_missing_keys(list(catalogs.values()), cluster.snapshots), failed)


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
