"""Read the catalogs of all stores in parallel. If one fails, the others are still used."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.output.progress import report_if_slow
from tasks.data.snapshots.catalog.listing import read_catalog
from tasks.data.snapshots.catalog.missing_keys import note_missing_keys
from tasks.data.snapshots.catalog.model import Catalog
from tasks.data.snapshots.catalog.recovery_target import extend_entry_to_last_change
from tasks.data.snapshots.format.signing import load_signing_key, load_trusted_public_keys
from tasks.data.snapshots.segments.chains import SegmentIndex
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores, run_on_stores
from tasks.errors import DirectoryMissing, Refused, StoreElsewhere, StoreError, join_remedies, raise_if_errors


@dataclass(frozen=True)
class SnapshotRepository:
    """The stores of a cluster, and their snapshots."""

    cluster: Cluster
    stores: Mapping[str, SnapshotStore]  # the requested stores by name, in the order of the cluster file
    catalogs: tuple[Catalog, ...]  # the catalogs of the stores that could be read, in that order
    failed: Mapping[str, StoreError]

    def filter_by_cluster_uuid(self, uuid: str) -> SnapshotRepository:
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


def newest_stored_time(catalog: Catalog) -> float:
    """Return the Unix time of the newest state that a store can restore; 0 if it has no regular backup."""
    regular = (entry for entry in catalog.entries if entry.is_regular_backup)
    return max((extend_entry_to_last_change(entry, catalog.segments).as_of for entry in regular), default=0.0)


@contextmanager
def open_repository(cluster: Cluster, only: str = "", *, only_latest: bool = False) -> Iterator[SnapshotRepository]:
    """Open and read the store named ``only``, or all stores if that is empty; close them when the block ends."""
    trusted = load_trusted_public_keys(cluster)
    with open_cluster_stores(cluster, only) as stores:
        yield read_repository(cluster, stores, trusted, only_latest=only_latest)


def read_repository(
    cluster: Cluster,
    stores: Mapping[str, SnapshotStore],
    trusted: str | None,
    patience: float | None = None,
    *,
    use_cache: bool = True,
    only_latest: bool = False,
    known: Iterable[Catalog] = (),
) -> SnapshotRepository:
    """Read the catalogs of all stores in parallel. A store that fails is listed in ``failed`` of the result.

    Args:
        patience: See :func:`~tasks.data.snapshots.stores.cluster_stores.run_on_stores`.
        use_cache, only_latest: See :func:`~tasks.data.snapshots.catalog.listing.read_catalog`.
        known: Catalogs that this run has just read; the stores of complete ones are not read again.
    """
    known_by_store = {catalog.store: catalog for catalog in known if catalog.has_all_snapshots}

    def read(store: SnapshotStore) -> Catalog:
        if store.name in known_by_store:
            return known_by_store[store.name]
        try:
            with report_if_slow(f"reading store {store.name}"):
                catalog = read_catalog(store, cluster.name, trusted, use_cache=use_cache, only_latest=only_latest)
        except DirectoryMissing:
            _check_directory_on_this_machine(cluster, store.name)
            raise
        if _is_empty(catalog):
            _check_directory_on_this_machine(cluster, store.name)
        return catalog

    catalogs, failed = run_on_stores(stores, read, patience)
    return SnapshotRepository(cluster, stores, note_missing_keys(list(catalogs.values()), cluster.snapshots), failed)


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
