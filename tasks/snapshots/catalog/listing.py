"""The catalog: the snapshots in a store, and whether each is valid.

It needs only the store and the trusted public key; no host, no database, no local file. Only manifests that a trusted
key signed for this cluster are snapshots. All others are listed as :class:`IgnoredManifest`, and nothing in them is
used. Reading a catalog takes four listings (manifests, data, marks, bundles) and one small read for each manifest and
mark.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from tasks.errors import ManifestError, StoreCorrupt, StoreError, StoreMissing
from tasks.output.progress import report_if_slow
from tasks.output.units import plural
from tasks.snapshots.catalog.recovery_target import (
    RecoveryTarget,
    SegmentChain,
    SegmentIndex,
    extend_entry_to_last_change,
)
from tasks.snapshots.catalog.segments import SEGMENT_KEY_PREFIX as CHANGES
from tasks.snapshots.catalog.segments import (
    ChangeSegment,
    list_segments,
    parse_segment_listing,
    read_signed_segment_bytes,
)
from tasks.snapshots.catalog.sidecars import (
    VERIFICATION_LEVELS,
    Sidecar,
    StoredSidecar,
    VerificationLevel,
    VerificationStatus,
    derive_verification_status,
    match_sidecar_to_manifest,
    parse_sidecar,
)
from tasks.snapshots.format.manifest import Manifest, SnapshotKind, is_snapshot_id, manifest_from_json, manifest_key
from tasks.snapshots.format.signing import verify_signed_json, verify_signed_object
from tasks.snapshots.stores.base import (
    MAX_SMALL_OBJECT_BYTES,
    LastSeenSnapshot,
    ObjectInfo,
    SnapshotStore,
    collect_listing,
)
from tasks.threads import ContextThreadPool

if TYPE_CHECKING:
    from tasks.snapshots.stores.s3 import OriginalObjectVersions

#: Folders of a snapshot's objects other than its manifest: ``data/ID/...``, ``marks/ID/...``, ``bundles/ID.age``.
SNAPSHOT_OBJECT_PREFIXES = ("data/", "marks/", "bundles/")
#: Small objects to read in parallel: as many as the S3 client keeps connections (see s3_bucket).
PARALLEL_STORE_READS = 16
#: Maximum number that one thread reads at a time: a thread for each costs ten times as much as reading it from a disk.
MAX_READS_PER_BATCH = 50

T = TypeVar("T")

CatalogState = Literal["present", "deleted", "missing", "unknown", "empty"]


@dataclass(frozen=True)
class CatalogEntry:
    """A snapshot in one store."""

    store: str
    manifest: Manifest
    sidecars: tuple[StoredSidecar, ...] = field(repr=False)  # all marks next to it, including those that do not count
    verification: VerificationStatus
    problem: str = ""  # what is wrong with its data according to the listing; empty if nothing
    bundle: bool = False  # whether it has a recovery bundle
    recovery_target: RecoveryTarget | None = None  # the requested state, if it is not the snapshot's own
    segment_chain: SegmentChain | None = field(
        default=None, repr=False, compare=False
    )  # the changes that lead to it, if it is later
    missing_state_remedy: str = "use another snapshot"  # what to do if the snapshot turns out to lack that state
    # If that state is earlier: when the last state before it was stored, Unix time; 0 if none was
    previous_state_time: float = 0.0

    @property
    def id(self) -> str:
        """The snapshot's id."""
        return self.manifest.id

    @property
    def taken_at(self) -> datetime:
        """When its capture started, UTC."""
        return self.manifest.started_at

    @property
    def as_of(self) -> float:
        """Unix time of the requested state; if only its revision is known, the earliest possible time."""
        own = self.manifest.written or self.manifest.started
        if self.recovery_target is None:
            return own
        return self.recovery_target.time or (
            self.last_segment.began if self.last_segment else self.previous_state_time or own
        )

    @cached_property
    def last_segment(self) -> ChangeSegment | None:
        """The stored changes that contain the requested state; None if it is the snapshot's own, or earlier."""
        return (
            self.segment_chain.find_segment_containing(self.manifest.revision_min, self.recovery_target)
            if self.segment_chain and self.recovery_target
            else None
        )

    @cached_property
    def segments(self) -> tuple[ChangeSegment, ...]:
        """All changes between the snapshot and the requested state."""
        last = self.last_segment
        return (
            self.segment_chain.segments_between(self.manifest.revision_min, last) if self.segment_chain and last else ()
        )

    @property
    def revision(self) -> int:
        """The newest revision that the requested state is known to contain."""
        return (
            self.recovery_target.revision
            if self.recovery_target and self.recovery_target.revision
            else self.manifest.revision_min
        )

    @property
    def name(self) -> str:
        """The name of the requested state: the id, with the revision if that is not the snapshot's own."""
        if self.recovery_target is None or not self.recovery_target.revision:
            return self.id
        own = self.recovery_target.is_latest and self.revision <= self.manifest.revision_min
        return self.id if own else f"{self.id}@{self.revision}"

    @property
    def kind(self) -> SnapshotKind:
        """Why it was taken."""
        return self.manifest.kind

    @property
    def level(self) -> VerificationLevel:
        """How far it is verified."""
        return self.verification.level

    @property
    def verified(self) -> bool:
        """Whether it was opened or restored successfully (rule 16)."""
        return VERIFICATION_LEVELS.index(self.level) >= VERIFICATION_LEVELS.index("opened")

    @property
    def verified_at(self) -> float | None:
        """Unix time of the latest successful verification."""
        return self.verification.verified_at

    @property
    def pinned(self) -> bool:
        """Whether it has an active pin."""
        return bool(self.verification.pins)

    @property
    def unsound(self) -> str:
        """Why it does not count as a backup: what is wrong with its data. Empty if it does."""
        return self.problem or (f"failed verification: {self.verification.bad}" if self.verification.bad else "")

    @property
    def is_regular_backup(self) -> bool:
        """Whether it is a valid scheduled or manual backup of the cluster itself."""
        return not self.unsound and self.kind in ("scheduled", "manual")


@dataclass(frozen=True)
class IgnoredManifest:
    """An object among the manifests that is no snapshot: damaged, of another cluster, or signed by no trusted key."""

    store: str
    key: str
    id: str  # from the object's name; empty if that is not a snapshot's id
    why: str
    remedy: str
    bytes: int
    modified: datetime


@dataclass(frozen=True)
class Catalog:
    """Everything that one store lists."""

    store: str
    where: str
    cluster: str  # its name
    trusted_keys: str | None
    entries: tuple[CatalogEntry, ...]  # the newest first
    ignored: tuple[IgnoredManifest, ...] = ()  # the newest first
    # Objects next to the manifests, by the snapshot's id
    objects: Mapping[str, tuple[ObjectInfo, ...]] = field(default_factory=dict, repr=False)
    # Snapshots that were deleted or damaged, and can be recovered, the newest first. Without those older than the
    # newest valid one that is listed: retention deletes these.
    deleted: tuple[CatalogEntry, ...] = field(default=(), repr=False)
    version_listing_error: str = ""  # why deleted snapshots can't be listed; empty if they can
    # The newest snapshot that this machine has seen there, if neither it nor a newer one is listed
    missing: LastSeenSnapshot | None = field(default=None, compare=False)
    # Changes after the newest snapshot that were deleted, and can be recovered
    deleted_changes: tuple[ChangeSegment, ...] = field(default=(), repr=False)
    segments: tuple[ChangeSegment, ...] = field(default=(), repr=False)
    untrusted_changes_until: float = (
        0.0  # Unix time until which there are changes that no trusted key signed; 0 for none
    )

    @property
    def newest_backup(self) -> CatalogEntry | None:
        """The newest valid backup of the cluster itself, by which freshness is judged (rule 22)."""
        return next((entry for entry in self.entries if entry.is_regular_backup), None)

    @property
    def state(self) -> CatalogState:
        """The state of the store's snapshots.

        ``deleted``: some snapshots, or changes after the newest, were deleted or damaged and can be recovered, whatever
        else is listed. ``missing``: neither the newest snapshot that this machine has seen there nor a newer one is
        listed. ``unknown``: none is listed, and deleted ones can't be listed. ``empty``: the store shows no trace of
        any snapshot.
        """
        if self.deleted or self.deleted_changes:
            return "deleted"
        if self.missing:
            return "missing"
        if self.entries or self.ignored:
            return "present"
        return "unknown" if self.version_listing_error else "empty"

    @property
    def orphans(self) -> dict[str, tuple[ObjectInfo, ...]]:
        """Objects without a manifest: left by an interrupted capture or removal, or part of a running capture."""
        known = {entry.id for entry in self.entries} | {one.id for one in self.ignored}
        return {snapshot: found for snapshot, found in self.objects.items() if snapshot not in known}

    def without_snapshots(self, gone: Collection[str]) -> Catalog:
        """The catalog without some snapshots, given by their ids."""
        return replace(
            self,
            entries=tuple(entry for entry in self.entries if entry.id not in gone),
            objects={snapshot: found for snapshot, found in self.objects.items() if snapshot not in gone},
        )


def read_catalog(store: SnapshotStore, cluster: str, trusted: str | None) -> Catalog:
    """Read the catalog of a store, and check whether snapshots that should be there were deleted.

    Args:
        trusted: Public key that verifies manifests and marks; None if none is known.
    """
    originals = store.originals()
    with ContextThreadPool(2, thread_name_prefix="listing") as reader:
        segments = reader.submit(list_segments, store, trusted)
        versions = reader.submit(lambda: collect_listing(originals.list("manifests/")) if originals else [])
        catalog = _read(store, cluster, trusted)
        missing = store.record.find_missing_snapshot(entry.id for entry in catalog.entries)
        found = _with_genuine_end(store, segments.result())
        catalog = replace(
            catalog,
            missing=missing,
            segments=SegmentIndex(one for one in found if not one.is_untrusted),
            untrusted_changes_until=max((one.ended for one in found if one.is_untrusted), default=0.0),
        )
    store.record.remember(_newest_listed(catalog))
    if originals is None:
        return catalog
    try:
        if _lacks(catalog, versions.result()):
            catalog = replace(catalog, deleted=find_recoverable_snapshots(catalog, _read(originals, cluster, trusted)))
        changes = find_deleted_changes(catalog, originals)
        if changes and store.head(changes[-1].key) is None:  # otherwise it was stored after the listing
            catalog = replace(catalog, deleted_changes=changes)
        return catalog
    except StoreError as error:
        return replace(catalog, version_listing_error=error.message)


def _with_genuine_end(store: SnapshotStore, found: Sequence[ChangeSegment]) -> Sequence[ChangeSegment]:
    """Leave out forged segments that end last: their names would hide that no changes are stored any more.

    Others are verified when they are read.
    """
    forged = set[str]()
    for segment in sorted((one for one in found if not one.is_untrusted), key=lambda one: one.ended, reverse=True):
        try:
            read_signed_segment_bytes(segment, store)
        except ManifestError:
            forged.add(segment.key)
            continue
        except StoreError:  # merged since the listing, or unreadable: whatever needs it reports that
            pass
        break
    return [one for one in found if one.key not in forged] if forged else found


def find_vanished_snapshot(store: SnapshotStore, trusted: str | None) -> LastSeenSnapshot | None:
    """The newest snapshot that this machine has seen in a store, if neither it nor a newer one is there; else None.

    Reads only the manifests that may be newer, usually one.
    """
    known = store.record.newest
    ids = (_snapshot(one.key) for one in collect_listing(store.list("manifests/")))
    for snapshot in sorted((one for one in ids if known and one >= known.id), reverse=True):
        with suppress(ManifestError, StoreMissing, StoreCorrupt):
            verify_signed_object(manifest_key(snapshot), store.get(manifest_key(snapshot)), trusted)
            return None
    return store.record.find_missing_snapshot(())


def read_original_catalog(store: SnapshotStore, cluster: str, trusted: str | None) -> Catalog | None:
    """The catalog of a store's first versions; None if the store keeps no earlier versions."""
    originals = store.originals()
    return None if originals is None else _read(originals, cluster, trusted)


def find_recoverable_snapshots(
    catalog: Catalog, originals: Catalog, *, older: bool = False
) -> tuple[CatalogEntry, ...]:
    """Snapshots that were deleted or damaged in a store, and whose first versions still exist.

    Args:
        originals: The catalog of the store's first versions.
        older: Include those that retention may have deleted: older than the newest valid one that is listed.
    """
    intact = {entry.id for entry in catalog.entries if not entry.problem}
    damaged = {entry.id for entry in catalog.entries} | {one.id for one in catalog.ignored}
    newest = _newest_listed(catalog)
    return tuple(
        entry
        for entry in originals.entries
        if not entry.unsound
        and entry.id not in intact
        and (older or entry.id in damaged or _order(entry.id, originals.objects.get(entry.id, ())) > newest)
    )


def _order(snapshot: str, written: Iterable[ObjectInfo]) -> str:
    """Sort key of a snapshot by time: its id, or the time of its upload if a wrong clock put the id in the future.

    Otherwise a snapshot that was removed for that reason would be reported as deleted until then.
    """
    return min([snapshot, *(f"{one.modified:%Y%m%dT%H%M%SZ}" for one in written)])


def find_deleted_changes(catalog: Catalog, originals: OriginalObjectVersions) -> tuple[ChangeSegment, ...]:
    """Deleted changes that would extend the newest snapshot to a newer state than the listed ones do.

    This excludes changes that were merged, or removed because they were old.
    """
    newest, listed = catalog.newest_backup, {one.key: one for one in catalog.segments}
    if newest is None:
        return ()
    cluster, state = newest.manifest.etcd_cluster_id, extend_entry_to_last_change(newest, catalog.segments)
    # There may be many versions: list only those after the last change that can be restored.
    before = (one.key for one in catalog.segments if one.cluster_id == cluster and one.after <= state.revision)
    versions = originals.list(f"{CHANGES}{cluster}", max(before, default=""))
    found = {
        one.key: one
        for one in parse_segment_listing(catalog.store, versions, catalog.trusted_keys)
        if not one.is_untrusted
    }
    recovered = extend_entry_to_last_change(newest, (found | listed).values())
    return (
        tuple(one for one in recovered.segments if one.key not in listed) if recovered.revision > state.revision else ()
    )


def _newest_listed(catalog: Catalog) -> str:
    """Sort key (:func:`_order`) of the newest backup."""
    regular = (entry.id for entry in catalog.entries if entry.is_regular_backup)
    return max((_order(snapshot, catalog.objects.get(snapshot, ())) for snapshot in regular), default="")


def _lacks(catalog: Catalog, versions: Iterable[ObjectInfo]) -> bool:
    """Whether the listings suggest that something was deleted or damaged; otherwise nothing more is read."""
    if catalog.ignored or any(entry.problem for entry in catalog.entries):
        return True
    listed, newest = {entry.id for entry in catalog.entries}, _newest_listed(catalog)
    found = {entry.key.removeprefix("manifests/").removesuffix(".json"): entry for entry in versions}
    return any(is_snapshot_id(one) and _order(one, [found[one]]) > newest for one in found.keys() - listed)


def _read(store: SnapshotStore | OriginalObjectVersions, cluster: str, trusted: str | None) -> Catalog:
    with ContextThreadPool(len(SNAPSHOT_OBJECT_PREFIXES), thread_name_prefix="listing") as listings:
        # Manifests first: data is written before its manifest and removed after it, so a listed manifest has its data.
        listed = collect_listing(store.list("manifests/"))
        others = listings.map(lambda folder: collect_listing(store.list(folder)), SNAPSHOT_OBJECT_PREFIXES)
        beside = _beside(zip(SNAPSHOT_OBJECT_PREFIXES, others, strict=True))
    manifests = _read_all(
        store, listed, lambda key, data: _manifest(key, verify_signed_json(key, data, trusted), cluster)
    )
    unread = [found.unread for found in manifests.values() if isinstance(found, _Unusable) and found.unread]
    if unread and len(unread) == len(manifests):
        raise unread[0]
    # Of ignored manifests, nothing more is read.
    known = {_snapshot(key) for key, found in manifests.items() if isinstance(found, Manifest)}
    notes = [one for snapshot in known for one in beside.get(snapshot, ()) if one.key.startswith("marks/")]
    marks = _read_all(store, notes, lambda key, data: parse_sidecar(verify_signed_json(key, data, trusted)))
    entries, ignored = list[CatalogEntry](), list[IgnoredManifest]()
    for one in listed:
        snapshot, found = _snapshot(one.key), manifests.get(one.key)
        own = {mark.key: marks[mark.key] for mark in beside.get(snapshot, ()) if mark.key in marks}
        # An unreadable mark may be that of a failed verification.
        found = next((mark for mark in own.values() if isinstance(mark, _Unusable) and mark.unread), found)
        if isinstance(found, Manifest):
            entries.append(_entry(store.name, found, beside.get(snapshot, ()), own))
        elif found:  # otherwise it was removed after the listing
            name = snapshot if is_snapshot_id(snapshot) else ""
            ignored.append(IgnoredManifest(store.name, one.key, name, found.why, found.remedy, one.bytes, one.modified))
    entries.sort(key=lambda entry: (entry.taken_at, entry.id), reverse=True)
    ignored.sort(key=lambda entry: entry.modified, reverse=True)
    return Catalog(store.name, store.where, cluster, trusted, tuple(entries), tuple(ignored), beside)


def _snapshot(key: str) -> str:
    return key.removeprefix("manifests/").removesuffix(".json")


def _manifest(key: str, payload: Any, cluster: str) -> Manifest:
    manifest = manifest_from_json(payload)
    if manifest.cluster != cluster:
        raise ManifestError(f"of another cluster, {manifest.cluster}")
    return manifest


@dataclass(frozen=True)
class _Unusable:
    """A manifest or mark that can't be used. Not a ManifestError, whose traceback keeps the object in memory."""

    why: str
    remedy: str = ""
    unread: StoreError | None = None  # if its content is unknown


def _read_all(
    store: SnapshotStore | OriginalObjectVersions, listed: Sequence[ObjectInfo], parse: Callable[[str, bytes], T]
) -> dict[str, T | _Unusable]:
    """Read and parse manifests or marks, by key; objects that were removed since the listing are left out.

    Raises:
        StoreError: The store does not respond.
    """

    def read(entry: ObjectInfo) -> T | _Unusable | None:
        if entry.bytes > MAX_SMALL_OBJECT_BYTES:
            return _Unusable(f"too large: {entry.bytes} bytes")
        try:
            return parse(entry.key, store.get(entry.key))
        except StoreMissing:
            return None
        except ManifestError as error:
            return _Unusable(error.message, error.remedy or "")
        except StoreError as error:  # for example archived, or owned by another user: others may be readable
            if error.transient:
                raise
            return _Unusable(error.message, error.remedy or "", error)

    with (
        report_if_slow(f"reading {plural(len(listed), 'record')} in store {store.name}"),
        ContextThreadPool(PARALLEL_STORE_READS, thread_name_prefix="catalog") as readers,
    ):
        several = max(1, min(MAX_READS_PER_BATCH, len(listed) // PARALLEL_STORE_READS))
        parts = [listed[start : start + several] for start in range(0, len(listed), several)]
        results = chain.from_iterable(readers.map(lambda part: store.in_time(lambda: [*map(read, part)]), parts))
        return {entry.key: result for entry, result in zip(listed, results, strict=True) if result is not None}


def _beside(listings: Iterable[tuple[str, Iterable[ObjectInfo]]]) -> dict[str, tuple[ObjectInfo, ...]]:
    """Objects next to manifests, by the snapshot's id; other objects in those folders are ignored."""
    found: dict[str, list[ObjectInfo]] = {}
    for folder, entries in listings:
        for entry in entries:
            snapshot = entry.key.removeprefix(folder).partition("/")[0].removesuffix(".age")
            if is_snapshot_id(snapshot):
                found.setdefault(snapshot, []).append(entry)
    return {snapshot: tuple(entries) for snapshot, entries in found.items()}


def _entry(
    store: str, manifest: Manifest, beside: tuple[ObjectInfo, ...], marks: Mapping[str, Sidecar | _Unusable]
) -> CatalogEntry:
    found = tuple(
        match_sidecar_to_manifest(key, mark, manifest)
        if isinstance(mark, Sidecar)
        else StoredSidecar(key, None, mark.why)
        for key, mark in marks.items()
    )
    return CatalogEntry(
        store=store,
        manifest=manifest,
        sidecars=found,
        verification=derive_verification_status(manifest, found),
        problem=_problem(manifest, beside),
        bundle=any(entry.key.startswith("bundles/") for entry in beside),
    )


def _problem(manifest: Manifest, beside: Iterable[ObjectInfo]) -> str:
    sizes = {entry.key: entry.bytes for entry in beside}
    found = sizes.get(manifest.object)
    if found is None:
        return "its data is missing"
    if found != manifest.object_bytes:
        return f"its data has {found} bytes instead of {manifest.object_bytes}"
    return ""
