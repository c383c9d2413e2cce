"""Read the catalog of a store: its snapshots, and whether each is valid.

It needs only the store and the trusted public key; no host, no database, no local file. Only manifests that a trusted
key signed for this cluster are snapshots. All others are listed as :class:`IgnoredManifest`, and nothing in them is
used. Reading a catalog takes six listings (manifests, data, sidecars, bundles, changes, version), a read for each
manifest and sidecar that this machine has not read before (:mod:`.record_cache`), and a few reads of changes
(:mod:`.segment_listing`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from typing import TypeVar

from tasks.base.messages import Wording
from tasks.base.output.progress import report_if_slow
from tasks.base.output.units import plural
from tasks.data.snapshots.catalog.model import Catalog, CatalogEntry, IgnoredManifest
from tasks.data.snapshots.catalog.record_cache import RecordCache
from tasks.data.snapshots.catalog.recovery_target import extend_entry_to_last_change
from tasks.data.snapshots.catalog.segment_listing import read_segment_listing, verify_segment_names
from tasks.data.snapshots.catalog.segments import SEGMENT_KEY_PREFIX, ChangeSegment, parse_segment_listing
from tasks.data.snapshots.catalog.sidecars import (
    StoredSidecar,
    derive_verification_status,
    describe_unreadable_sidecar,
    list_valid_records,
    match_sidecar_to_manifest,
    read_sidecar,
)
from tasks.data.snapshots.format.manifest import Manifest, is_snapshot_id, manifest_from_json, manifest_key
from tasks.data.snapshots.format.signing import is_signed_by, read_claimed_signer, verify_signed_json
from tasks.data.snapshots.format.versions import check_store_version
from tasks.data.snapshots.stores.base import (
    MAX_SMALL_OBJECT_BYTES,
    LastSeenSnapshot,
    ObjectInfo,
    SnapshotStore,
    VersionHistory,
    collect_listing,
)
from tasks.errors import ManifestError, StoreCorrupt, StoreError, StoreMissing
from tasks.machines.parallel import ContextThreadPool

#: Folders of a snapshot's objects other than its manifest: ``data/ID/...``, ``marks/ID/...``, ``bundles/ID.age``.
SNAPSHOT_OBJECT_PREFIXES = ("data/", "marks/", "bundles/")
#: Small objects to read in parallel: as many as the S3 client keeps connections (see s3_bucket).
PARALLEL_STORE_READS = 16
#: Maximum number that one thread reads at a time: a thread for each costs ten times as much as reading it from a disk.
MAX_READS_PER_BATCH = 50

T = TypeVar("T")


def read_catalog(store: SnapshotStore, cluster_name: str, trusted: str | None, *, use_cache: bool = True) -> Catalog:
    """Read the catalog of a store, and check whether snapshots that should be there were deleted.

    Args:
        trusted: Public keys that may sign manifests and sidecars, separated by spaces; None if none is known.
        use_cache: If false, all records are read from the store, and replace this machine's copies.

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
        catalog = _read_snapshots(store, cluster_name, trusted, cache)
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
    store.record.remember(_newest_backup_sort_key(catalog))
    if originals is None:
        return catalog
    try:
        if _may_have_lost_snapshots(catalog, originals):
            catalog = replace(
                catalog, deleted=find_recoverable_snapshots(catalog, _read_snapshots(originals, cluster_name, trusted))
            )
        changes = find_deleted_changes(catalog, originals)
        damaged_keys = {ignored.segment.key for ignored in catalog.ignored_segments}
        # One that exists, and was not seen to be damaged, was stored after the listing.
        if changes and (changes[-1].key in damaged_keys or store.head(changes[-1].key) is None):
            catalog = replace(catalog, deleted_changes=changes)
        return catalog
    except StoreError as error:
        return replace(catalog, version_listing_error=error.message)


def find_vanished_snapshot(store: SnapshotStore, trusted: str | None) -> LastSeenSnapshot | None:
    """Return the newest snapshot that this machine has seen in a store, if the store has neither it nor a newer one.

    Usually reads only that manifest, and lists nothing.
    """
    recorded = store.record.newest
    if recorded is None or (is_snapshot_id(recorded.id) and _has_signed_manifest(store, recorded.id, trusted)):
        return None
    newer_ids = sorted((listed_id for listed_id in list_manifest_ids(store) if listed_id > recorded.id), reverse=True)
    if any(_has_signed_manifest(store, snapshot_id, trusted) for snapshot_id in newer_ids):
        return None
    return store.record.find_missing_snapshot(())


def list_manifest_ids(store: SnapshotStore) -> list[str]:
    """Return the ids in the names of a store's manifests, which are not read."""
    return list(filter(None, (_snapshot_id_of(info.key) for info in collect_listing(store.list("manifests/")))))


def _has_signed_manifest(store: SnapshotStore, snapshot_id: str, trusted: str | None) -> bool:
    with suppress(StoreMissing, StoreCorrupt):
        return is_signed_by(manifest_key(snapshot_id), store.get(manifest_key(snapshot_id)), trusted)
    return False


def read_original_catalog(store: SnapshotStore, cluster_name: str, trusted: str | None) -> Catalog | None:
    """Read the catalog of a store's first object versions; None if the store keeps no earlier versions."""
    originals = store.originals(trusted)
    return None if originals is None else _read_snapshots(originals, cluster_name, trusted)


def find_recoverable_snapshots(
    catalog: Catalog, originals: Catalog, *, older: bool = False
) -> tuple[CatalogEntry, ...]:
    """Return the snapshots that were deleted or damaged in a store, and whose first versions still exist.

    Args:
        originals: The catalog of the store's first versions.
        older: Include those that retention may have deleted: older than the newest valid one that is listed.
    """
    intact = {entry.id for entry in catalog.entries if not entry.problem}
    damaged = {entry.id for entry in catalog.entries} | {ignored.id for ignored in catalog.ignored}
    newest = _newest_backup_sort_key(catalog)
    return tuple(
        entry
        for entry in originals.entries
        if not entry.invalid_reason
        and entry.id not in intact
        and (older or entry.id in damaged or _upload_sort_key(entry.id, originals.objects.get(entry.id, ())) > newest)
    )


def _upload_sort_key(snapshot_id: str, objects: Iterable[ObjectInfo]) -> str:
    """Sort key of a snapshot by time: its id, or the time of its upload if a wrong clock put the id in the future.

    Otherwise a snapshot that was removed for that reason would be reported as deleted until then.
    """
    return min([snapshot_id, *(f"{info.modified:%Y%m%dT%H%M%SZ}" for info in objects)])


def find_deleted_changes(catalog: Catalog, originals: VersionHistory) -> tuple[ChangeSegment, ...]:
    """Return the deleted segments that would extend the newest snapshot further than the listed ones do.

    This excludes changes that were packed, or removed because they were old.
    """
    newest, listed = catalog.newest_backup, {segment.key: segment for segment in catalog.segments}
    if newest is None:
        return ()
    cluster_id, state = newest.manifest.etcd_cluster_id, extend_entry_to_last_change(newest, catalog.segments)
    # There may be many versions: list only those after the last change that can be restored.
    restorable_keys = (
        segment.key
        for segment in catalog.segments
        if segment.cluster_id == cluster_id and segment.after <= state.revision
    )
    versions = originals.list(f"{SEGMENT_KEY_PREFIX}{cluster_id}", max(restorable_keys, default=""))
    unlisted = [
        segment
        for segment in parse_segment_listing(catalog.store, versions, catalog.trusted_keys)
        if segment.key not in listed and segment.until >= state.revision
    ]
    if all(segment.until == state.revision for segment in unlisted):
        return ()
    first_versions = verify_segment_names(originals, unlisted).segments
    recovered = extend_entry_to_last_change(newest, (*catalog.segments, *first_versions))
    if recovered.revision <= state.revision:
        return ()
    return tuple(segment for segment in recovered.segments if segment.key not in listed)


def _newest_backup_sort_key(catalog: Catalog) -> str:
    """Sort key (:func:`_upload_sort_key`) of the newest backup."""
    regular = (entry.id for entry in catalog.entries if entry.is_regular_backup)
    return max((_upload_sort_key(snapshot, catalog.objects.get(snapshot, ())) for snapshot in regular), default="")


def _may_have_lost_snapshots(catalog: Catalog, originals: VersionHistory) -> bool:
    """Whether the listings suggest that something was deleted or damaged; otherwise nothing more is read."""
    if catalog.ignored or any(entry.problem for entry in catalog.entries):
        return True
    listed_ids, newest = {entry.id for entry in catalog.entries}, _newest_backup_sort_key(catalog)
    # No id is lower than its sort key, so the versions of older manifests don't matter.
    versions = collect_listing(originals.list("manifests/", f"manifests/{newest}" if newest else ""))
    version_by_id = {_snapshot_id_of(entry.key): entry for entry in versions}
    return any(
        snapshot_id and _upload_sort_key(snapshot_id, [version_by_id[snapshot_id]]) > newest
        for snapshot_id in version_by_id.keys() - listed_ids
    )


def _read_snapshots(
    store: SnapshotStore | VersionHistory, cluster_name: str, trusted: str | None, cache: RecordCache | None = None
) -> Catalog:
    cache = cache or RecordCache()
    with ContextThreadPool(len(SNAPSHOT_OBJECT_PREFIXES), thread_name_prefix="listing") as listings:
        # Manifests first: data is written before its manifest and removed after it, so a listed manifest has its data.
        listed = collect_listing(store.list("manifests/"))
        other_listings = listings.map(lambda folder: collect_listing(store.list(folder)), SNAPSHOT_OBJECT_PREFIXES)
        objects_by_id = _group_by_snapshot(zip(SNAPSHOT_OBJECT_PREFIXES, other_listings, strict=True))

    def parse(key: str, data: bytes) -> _SignedManifest:
        return _SignedManifest(parse_manifest(key, data, trusted, cluster_name), read_claimed_signer(data) or "")

    # The newest one shows whether this machine can still read what it has cached.
    for info in listed[-1:]:
        cache.discard(info)
    manifests = _read_small_objects(store, listed, parse, cache)
    newest = manifests.get(listed[-1].key) if listed else None
    if isinstance(newest, _UnusableObject) and newest.read_error and cache.has_saved_records:
        cache.clear()
        manifests = _read_small_objects(store, listed, parse, cache)
    read_errors = [
        parsed.read_error for parsed in manifests.values() if isinstance(parsed, _UnusableObject) and parsed.read_error
    ]
    if read_errors and len(read_errors) == len(manifests):
        raise read_errors[0]
    # Next to an ignored manifest, only an unpin is read, with which the operator may have accepted it.
    valid_ids = {_snapshot_id_of(key) for key, parsed in manifests.items() if isinstance(parsed, _SignedManifest)}
    sidecar_objects = [
        info
        for snapshot_id in map(_snapshot_id_of, manifests)
        for info in objects_by_id.get(snapshot_id, ())
        if info.key.startswith("marks/" if snapshot_id in valid_ids else f"marks/{snapshot_id}/unpin-")
    ]
    sidecars = _read_small_objects(store, sidecar_objects, lambda key, data: read_sidecar(key, data, trusted), cache)
    cache.save([*listed, *sidecar_objects])
    records = list_valid_records(sidecar for sidecar in sidecars.values() if isinstance(sidecar, StoredSidecar))
    accepted_keys = {ended for record in records if record.kind == "unpin" for ended in record.ends}
    entries, ignored = list[CatalogEntry](), list[IgnoredManifest]()
    for manifest_object in listed:
        snapshot_id, parsed = _snapshot_id_of(manifest_object.key), manifests.get(manifest_object.key)
        own_sidecars = {
            info.key: sidecars[info.key] for info in objects_by_id.get(snapshot_id, ()) if info.key in sidecars
        }
        if isinstance(parsed, _SignedManifest):
            entries.append(_make_entry(store.name, parsed, objects_by_id.get(snapshot_id, ()), own_sidecars))
        elif parsed:  # otherwise it was removed after the listing
            ignored.append(
                IgnoredManifest(
                    store.name,
                    manifest_object.key,
                    snapshot_id,
                    parsed.reason,
                    parsed.remedy,
                    manifest_object.bytes,
                    manifest_object.modified,
                    is_accepted=manifest_object.key in accepted_keys,
                )
            )
    entries.sort(key=lambda entry: (entry.taken_at, entry.id), reverse=True)
    ignored.sort(key=lambda entry: entry.modified, reverse=True)
    return Catalog(store.name, store.where, cluster_name, trusted, tuple(entries), tuple(ignored), objects_by_id)


def _snapshot_id_of(key: str) -> str:
    """Return the snapshot's id if the key is exactly that of a manifest; otherwise nothing."""
    snapshot_id = key.removeprefix("manifests/").removesuffix(".json")
    return snapshot_id if is_snapshot_id(snapshot_id) and key == manifest_key(snapshot_id) else ""


def parse_manifest(key: str, data: bytes, trusted: str | None, cluster_name: str) -> Manifest:
    """Read the signed manifest that is stored under a key, as the catalog does.

    Raises:
        ManifestError: The catalog ignores it.
    """
    if len(data) > MAX_SMALL_OBJECT_BYTES:
        raise ManifestError(f"too large: {len(data)} bytes")
    manifest = manifest_from_json(verify_signed_json(key, data, trusted))
    if manifest.cluster != cluster_name:
        raise ManifestError(f"of another cluster, {manifest.cluster}")
    return manifest


@dataclass(frozen=True)
class _SignedManifest:
    """A verified manifest, and the public key that has signed it."""

    manifest: Manifest
    signer: str


@dataclass(frozen=True)
class _UnusableObject:
    """A manifest or sidecar that can't be used. Not a ManifestError, whose traceback keeps the object in memory."""

    reason: Wording
    remedy: Wording = ""
    read_error: StoreError | None = None  # set if it could not be read, so that its content is unknown


def _read_small_objects(
    store: SnapshotStore | VersionHistory,
    listed: Sequence[ObjectInfo],
    parse: Callable[[str, bytes], T],
    cache: RecordCache,
) -> dict[str, T | _UnusableObject]:
    """Read and parse manifests or sidecars, by key; objects that were removed since the listing are left out.

    Raises:
        StoreError: The store does not respond.
    """

    def read_cached(entry: ObjectInfo) -> T | None:
        with suppress(ManifestError):
            if (data := cache.get(entry)) and _is_verified(result := parse(entry.key, data)):
                return result
        cache.discard(entry)
        return None

    def read(entry: ObjectInfo) -> T | _UnusableObject | None:
        if entry.bytes > MAX_SMALL_OBJECT_BYTES:
            return _UnusableObject(f"too large: {entry.bytes} bytes")
        try:
            result = parse(entry.key, data := store.get(entry.key))
        except StoreMissing:
            return None
        except ManifestError as error:
            return _UnusableObject(error.message, error.remedy or "")
        except StoreError as error:  # for example archived, or owned by another user: others may be readable
            if error.transient:
                raise
            return _UnusableObject(error.message, error.remedy or "", error)
        if _is_verified(result):
            cache.add(entry, data)
        return result

    results: dict[str, T | _UnusableObject | None] = {entry.key: read_cached(entry) for entry in listed}
    uncached = [entry for entry in listed if results[entry.key] is None]
    with (
        report_if_slow(f"reading {plural(len(uncached), 'record')} in store {store.name}"),
        ContextThreadPool(PARALLEL_STORE_READS, thread_name_prefix="catalog") as readers,
    ):
        batch_size = max(1, min(MAX_READS_PER_BATCH, len(uncached) // PARALLEL_STORE_READS))
        batches = [uncached[start : start + batch_size] for start in range(0, len(uncached), batch_size)]
        fetched = chain.from_iterable(readers.map(lambda batch: store.in_time(lambda: [*map(read, batch)]), batches))
        results.update(zip((entry.key for entry in uncached), fetched, strict=True))
    return {key: result for key, result in results.items() if result is not None}


def _is_verified(parsed: object) -> bool:
    """Whether a trusted key has signed a record; nothing else is cached. For a manifest, parsing has checked that."""
    return not isinstance(parsed, StoredSidecar) or parsed.record is not None


def _group_by_snapshot(listings: Iterable[tuple[str, Iterable[ObjectInfo]]]) -> dict[str, tuple[ObjectInfo, ...]]:
    """Objects next to manifests, by the snapshot's id; other objects in those folders are ignored."""
    objects_by_id: dict[str, list[ObjectInfo]] = {}
    for folder, entries in listings:
        for entry in entries:
            snapshot_id = entry.key.removeprefix(folder).partition("/")[0].removesuffix(".age")
            if is_snapshot_id(snapshot_id):
                objects_by_id.setdefault(snapshot_id, []).append(entry)
    return {snapshot_id: tuple(entries) for snapshot_id, entries in objects_by_id.items()}


def _make_entry(
    store: str,
    signed: _SignedManifest,
    objects: tuple[ObjectInfo, ...],
    sidecars: Mapping[str, StoredSidecar | _UnusableObject],
) -> CatalogEntry:
    manifest = signed.manifest
    matched = tuple(
        match_sidecar_to_manifest(sidecar, manifest)
        if isinstance(sidecar, StoredSidecar)
        else describe_unreadable_sidecar(key, sidecar.reason)
        for key, sidecar in sidecars.items()
    )
    return CatalogEntry(
        store=store,
        manifest=manifest,
        sidecars=matched,
        verification=derive_verification_status(manifest, matched),
        problem=_describe_data_problem(manifest, objects),
        bundle=any(entry.key.startswith("bundles/") for entry in objects),
        signer=signed.signer,
    )


def _describe_data_problem(manifest: Manifest, objects: Iterable[ObjectInfo]) -> str:
    sizes = {entry.key: entry.bytes for entry in objects}
    stored_bytes = sizes.get(manifest.object)
    if stored_bytes is None:
        return "its data is missing"
    if stored_bytes != manifest.object_bytes:
        return f"its data has {stored_bytes} bytes instead of {manifest.object_bytes}"
    return ""
