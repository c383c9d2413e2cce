"""Read the catalog of a store: its snapshots, and whether each is valid.

It needs only the store and the trusted public key; no host, no database, no local file. Only manifests that a trusted
key signed for this cluster are snapshots. All others are listed as :class:`IgnoredManifest`, and nothing in them is
used. Reading a catalog takes six listings (manifests, data, marks, bundles, changes, version), a read for each
manifest and mark that this machine has not read before (:mod:`.record_cache`), and a few reads of changes
(:mod:`tasks.data.snapshots.segments.listing`).
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from itertools import chain
from typing import NamedTuple

from tasks.base.copy_id import is_snapshot_id
from tasks.base.output.progress import report_if_slow
from tasks.base.output.units import plural
from tasks.data.snapshots.catalog.deleted import (
    find_deleted_changes,
    find_recoverable_snapshots,
    may_have_lost_snapshots,
    newest_backup_sort_key,
)
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry, IgnoredManifest
from tasks.data.snapshots.catalog.record_cache import RecordCache
from tasks.data.snapshots.catalog.shortlist import is_enough_for_latest, select_deciding_snapshots
from tasks.data.snapshots.catalog.status import (
    StoredMark,
    derive_status,
    describe_unreadable_mark,
    read_mark,
    select_marks,
)
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.format.marks import Unpin
from tasks.data.snapshots.format.signing import read_claimed_signer
from tasks.data.snapshots.format.versions import check_store_version
from tasks.data.snapshots.segments.chains import SegmentIndex
from tasks.data.snapshots.segments.listing import read_segment_listing
from tasks.data.snapshots.stores.base import (
    MAX_SMALL_OBJECT_BYTES,
    PARALLEL_STORE_READS,
    ObjectInfo,
    SnapshotStore,
    VersionHistory,
    collect_listing,
)
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.data.snapshots.stores.manifests import parse_manifest, parse_manifest_id
from tasks.errors import EtcdFlowsError, ManifestError, StoreError, StoreMissing
from tasks.machines.parallel import ContextThreadPool

#: Folders of a snapshot's objects other than its manifest: ``data/ID/...``, ``marks/ID/...``, ``bundles/ID.age``.
SNAPSHOT_OBJECT_PREFIXES = ("data/", "marks/", "bundles/")
#: Maximum number that one thread reads at a time: a thread for each costs ten times as much as reading it from a disk.
MAX_READS_PER_BATCH = 50


def read_catalog(
    store: SnapshotStore, cluster_name: str, trusted: str | None, *, use_cache: bool = True, only_latest: bool = False
) -> Catalog:
    """Read the catalog of a store, and check whether snapshots that should be there were deleted.

    Args:
        trusted: Public keys that may sign manifests and marks, separated by spaces; None if none is known.
        use_cache: If false, all records are read from the store, and replace this machine's copies.
        only_latest: Leave out the snapshots that decide nothing about ``latest``, or about what its restore loses.

    Raises:
        StoreError: The store can't be listed, has a newer format, or none of its manifests can be read.
    """
    cache = RecordCache.for_store(store)
    if not use_cache:
        cache.clear()
    originals = store.originals(trusted)
    with ContextThreadPool(2, thread_name_prefix="listing") as reader:
        version_check = reader.submit(check_store_version, store, cluster_name, trusted)
        segments = reader.submit(read_segment_listing, store, trusted)
        snapshots = _SnapshotReader(store, cluster_name, trusted, cache)
        catalog = snapshots.read_for_latest(segments.result().segments) if only_latest else snapshots.read_all()
        version_check.result()
        missing = store.record.find_missing_snapshot(entry.id for entry in catalog.entries)
        changes_listing = segments.result()
        catalog = replace(
            catalog,
            missing=missing,
            segments=changes_listing.segments,
            ignored_segments=changes_listing.ignored,
            has_all_segments=changes_listing.is_complete,
        )
    store.record.remember(newest_backup_sort_key(catalog))
    if originals is None:
        return catalog
    try:
        with ContextThreadPool(1, thread_name_prefix="listing") as reader:
            deleted_changes = reader.submit(find_deleted_changes, catalog, originals)
            if may_have_lost_snapshots(catalog, originals):
                first_versions = _SnapshotReader(originals, cluster_name, trusted).read_all()
                catalog = replace(catalog, deleted=find_recoverable_snapshots(catalog, first_versions))
        changes = deleted_changes.result()
        damaged_keys = {ignored.segment.key for ignored in catalog.ignored_segments}
        # One that exists, and was not seen to be damaged, was stored after the listing.
        if changes and (changes[-1].key in damaged_keys or store.head(changes[-1].key) is None):
            catalog = replace(catalog, deleted_changes=changes)
        return catalog
    except StoreError as error:
        return replace(catalog, version_listing_error=error.message)


def read_original_catalog(store: SnapshotStore, cluster_name: str, trusted: str | None) -> Catalog | None:
    """Read the catalog of a store's first object versions; None if the store keeps no earlier versions."""
    originals = store.originals(trusted)
    return None if originals is None else _SnapshotReader(originals, cluster_name, trusted).read_all()


class _SignedManifest(NamedTuple):
    manifest: Manifest
    signer: str


_Record = _SignedManifest | IgnoredManifest | StoredMark


class _SnapshotReader:
    """Lists the snapshots of a store; then reads and verifies their manifests and marks, each at most once."""

    def __init__(
        self,
        store: SnapshotStore | VersionHistory,
        cluster_name: str,
        trusted: str | None,
        cache: RecordCache | None = None,
    ) -> None:
        self.store, self.cluster_name, self.trusted, self.cache = store, cluster_name, trusted, cache or RecordCache()
        self._records = dict[str, _Record | None]()  # None for one that was removed since the listing
        self._read_errors = dict[str, StoreError]()  # of the objects that the store does not return
        # Manifests first: data is written before its manifest and removed after it, so a listed manifest has its data.
        self._listed = collect_listing(store.list("manifests/"))
        self._ids = {info.key: parse_manifest_id(info.key) for info in self._listed}
        with ContextThreadPool(len(SNAPSHOT_OBJECT_PREFIXES), thread_name_prefix="listing") as listings:
            others = listings.map(lambda folder: collect_listing(store.list(folder)), SNAPSHOT_OBJECT_PREFIXES)
            self._objects = _group_by_snapshot(zip(SNAPSHOT_OBJECT_PREFIXES, others, strict=True))
        if self._listed and self.cache.has_saved_records:  # it shows whether this machine can still read them
            self.cache.discard(self._listed[-1])
            self._read(self._listed[-1:])
            if self._read_errors:
                self.cache.clear()

    def read_all(self) -> Catalog:
        """Return the catalog, without changes."""
        catalog = self._build_catalog(self._listed)
        if (
            catalog.ignored
            and not catalog.entries
            and self._read_errors.keys() >= {manifest.key for manifest in catalog.ignored}
        ):
            raise self._read_errors[min(manifest.key for manifest in catalog.ignored)]
        return catalog

    def read_for_latest(self, segments: SegmentIndex) -> Catalog:
        """Like :meth:`read_all`, but without the snapshots that decide nothing about ``latest`` (:mod:`.shortlist`)."""

        def read_manifests(positions: list[int]) -> list[Manifest | None]:
            records = self._read([self._listed[position] for position in positions])
            return [record.manifest if isinstance(record, _SignedManifest) else None for record in records]

        ids = list(self._ids.values())
        positions = select_deciding_snapshots(
            [self._objects.get(snapshot_id, ()) for snapshot_id in ids], read_manifests
        )
        unread_ids = set(ids).difference(ids[position] for position in positions)
        shortlist = self._build_catalog([self._listed[position] for position in positions]).without_snapshots(
            unread_ids
        )
        if is_enough_for_latest(replace(shortlist, segments=segments), max(unread_ids, default="")):
            return shortlist
        return self.read_all()

    def _build_catalog(self, listed: Sequence[ObjectInfo]) -> Catalog:
        manifests = {
            self._ids[info.key] or info.key: record
            for info, record in zip(listed, self._read(listed), strict=True)
            if record
        }
        # Next to an ignored manifest, only an unpin is read, with which the operator may have accepted it.
        marks = self._read(
            [
                info
                for snapshot_id, parsed in manifests.items()
                for info in self._objects.get(snapshot_id, ())
                if info.key.startswith(
                    f"marks/{snapshot_id}/unpin-" if isinstance(parsed, IgnoredManifest) else "marks/"
                )
            ]
        )
        self.cache.save(
            chain(self._listed, *(self._objects.get(snapshot_id, ()) for snapshot_id in self._ids.values()))
        )

        unpins = select_marks((mark for mark in marks if isinstance(mark, StoredMark)), Unpin)
        accepted_keys = {ended for unpin in unpins for ended in unpin.ends}
        store, entries, ignored = self.store, list[CatalogEntry](), list[IgnoredManifest]()
        for snapshot_id, parsed in manifests.items():
            if isinstance(parsed, IgnoredManifest):
                ignored.append(replace(parsed, is_accepted=parsed.key in accepted_keys))
            elif isinstance(parsed, _SignedManifest):
                self._confirm_missing_data(parsed.manifest)
                entries.append(_make_entry(store.name, parsed, self._objects.get(snapshot_id, ()), self._records))
        entries.sort(key=lambda entry: (entry.taken_at, entry.id), reverse=True)
        ignored.sort(key=lambda entry: entry.modified, reverse=True)
        return Catalog(
            store.name, store.where, self.cluster_name, self.trusted, (*entries,), (*ignored,), self._objects
        )

    def _confirm_missing_data(self, manifest: Manifest) -> None:
        """If the listing lacks a snapshot's data, or has another size, ask for that object, and correct the listing."""
        listed = self._objects.get(manifest.id, ())
        if any((info.key, info.bytes) == (manifest.object, manifest.object_bytes) for info in listed):
            return
        try:
            stored = self.store.head(manifest.object)
        except StoreError as error:  # for example owned by another user
            if error.transient:
                raise
            return
        if stored:
            self._objects[manifest.id] = (stored, *(info for info in listed if info.key != manifest.object))

    def _read(self, listed: Sequence[ObjectInfo]) -> list[_Record | None]:
        """Return the record of each object: from the cache, or else from the store.

        Raises:
            StoreError: The store does not respond.
        """
        unread = [info for info in listed if info.key not in self._records]
        self._records |= {info.key: self._read_cached(info) for info in unread}
        uncached = [info for info in unread if self._records[info.key] is None]
        batch_size = max(1, min(MAX_READS_PER_BATCH, len(uncached) // PARALLEL_STORE_READS))
        batches = [uncached[start : start + batch_size] for start in range(0, len(uncached), batch_size)]

        def read_batch(batch: Sequence[ObjectInfo]) -> dict[str, _Record | None]:
            return self.store.in_time(lambda: {info.key: self._read_stored(info) for info in batch})

        with (
            report_if_slow(f"reading {plural(len(uncached), 'record')} in store {self.store.name}"),
            ContextThreadPool(PARALLEL_STORE_READS, thread_name_prefix="catalog") as readers,
        ):
            for fetched in readers.map(read_batch, batches):
                self._records |= fetched
        return [self._records[info.key] for info in listed]

    def _read_cached(self, info: ObjectInfo) -> _Record | None:
        if (data := self.cache.get(info)) and _is_verified(record := self._parse(info, data)):
            return record
        self.cache.discard(info)
        return None

    def _read_stored(self, info: ObjectInfo) -> _Record | None:
        if info.bytes > MAX_SMALL_OBJECT_BYTES:
            return self._describe_unusable(info, ManifestError(f"too large: {info.bytes} bytes"))
        parse = lru_cache(partial(self._parse, info))  # so that a signature is verified once
        try:
            data = read_confirmed(self.store, info.key, is_intact=lambda data: _is_verified(parse(data)))
        except StoreMissing:
            return None
        except StoreError as error:  # for example archived, or owned by another user: others may be readable
            if error.transient:
                raise
            self._read_errors[info.key] = error
            return self._describe_unusable(info, error)
        if _is_verified(record := parse(data)):
            self.cache.add(info, data)
        return record

    def _parse(self, info: ObjectInfo, data: bytes) -> _Record:
        if info.key.startswith("marks/"):
            return read_mark(info.key, data, self.trusted)
        try:
            manifest = parse_manifest(info.key, data, self.trusted, self.cluster_name)
        except ManifestError as error:
            return self._describe_unusable(info, error)
        return _SignedManifest(manifest, read_claimed_signer(data) or "")

    def _describe_unusable(self, info: ObjectInfo, error: EtcdFlowsError) -> _Record:
        if info.key.startswith("marks/"):
            return describe_unreadable_mark(info.key, error.message)
        snapshot_id, remedy = parse_manifest_id(info.key), error.remedy or ""
        return IgnoredManifest(self.store.name, info.key, snapshot_id, error.message, remedy, info.bytes, info.modified)


def _is_verified(record: _Record) -> bool:
    """Whether a trusted key has signed it; nothing else is cached."""
    return record.content is not None if isinstance(record, StoredMark) else isinstance(record, _SignedManifest)


def _make_entry(
    store: str, signed: _SignedManifest, objects: Sequence[ObjectInfo], records: Mapping[str, _Record | None]
) -> CatalogEntry:
    manifest, marks = signed.manifest, list[StoredMark]()
    for stored in (records.get(info.key) for info in objects):
        if isinstance(stored, StoredMark):
            mark = stored.content
            is_foreign = mark and (mark.snapshot, mark.object_sha256) != (manifest.id, manifest.object_sha256)
            marks.append(replace(stored, ignored="it belongs to different data") if is_foreign else stored)
    status = derive_status(manifest, marks, next((info.bytes for info in objects if info.key == manifest.object), None))
    has_bundle = any(info.key.startswith("bundles/") for info in objects)
    return CatalogEntry(store, manifest, tuple(marks), status, has_bundle, signed.signer)


def _group_by_snapshot(listings: Iterable[tuple[str, Iterable[ObjectInfo]]]) -> dict[str, tuple[ObjectInfo, ...]]:
    """Objects next to manifests, by the snapshot's id; other objects in those folders are ignored."""
    objects_by_id: dict[str, list[ObjectInfo]] = {}
    for folder, entries in listings:
        for entry in entries:
            snapshot_id = entry.key.removeprefix(folder).partition("/")[0].removesuffix(".age")
            if is_snapshot_id(snapshot_id):
                objects_by_id.setdefault(snapshot_id, []).append(entry)
    return {snapshot_id: tuple(entries) for snapshot_id, entries in objects_by_id.items()}
