"""Read the parts of a stored backup, compare them with what was signed, and record the result. Needs no age key."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial

from tasks.base.output.progress import ProgressMeter
from tasks.base.output.units import describe_revisions, format_time, plural
from tasks.data.snapshots.catalog.damage import list_damage_records, list_unrepaired_records
from tasks.data.snapshots.catalog.listing import PARALLEL_STORE_READS
from tasks.data.snapshots.catalog.model import CatalogEntry
from tasks.data.snapshots.catalog.recovery_bundle import describe_bundle_damage
from tasks.data.snapshots.catalog.segments import ChangeSegment, read_signed_segment_bytes
from tasks.data.snapshots.catalog.sidecars import (
    SidecarKind,
    make_damage_sidecar,
    make_verification_sidecar,
    sidecar_key,
    write_sidecar,
)
from tasks.data.snapshots.download.fetch import VerifyingSnapshotReader
from tasks.data.snapshots.format.signing import SigningKey, format_public_key
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.verify.integrity import VerificationResult
from tasks.data.snapshots.verify.rotation import AssignedChanges
from tasks.errors import ManifestError, StoreCorrupt, StoreError, StoreMissing, StoreUnavailable
from tasks.machines.parallel import ContextThreadPool

_MAX_LISTED_GAPS = 3

#: What is wrong with a snapshot's bundle and changes, by the kind of sidecar that records it.
DamagedParts = Mapping[SidecarKind, str]


def compare_snapshot_copy(entry: CatalogEntry, store: SnapshotStore) -> VerificationResult:
    """Compare the stored bytes of a snapshot with its manifest. A damaged copy is a result, not an error.

    Raises:
        StoreError: The store failed.
    """
    started = time.monotonic()
    try:
        with ProgressMeter(f"reading from {store.name}") as meter:
            VerifyingSnapshotReader(entry.manifest, store, meter).verify_against_manifest()
    except StoreCorrupt as error:
        damage, remedy = str(error.message), error.remedy or ""
    else:
        damage, remedy = "", ""
    return VerificationResult(entry.id, entry.store, "stored", damage, remedy, None, time.monotonic() - started)


def find_damaged_parts(entry: CatalogEntry, changes: AssignedChanges, store: SnapshotStore) -> DamagedParts:
    """Read a snapshot's bundle and its stored changes, and return what is wrong with them.

    Raises:
        StoreUnavailable: The store does not respond.
    """
    reasons: DamagedParts = {
        "damaged-bundle": describe_bundle_damage(entry, store),
        "damaged-changes": _describe_damage_of_changes(changes.segments, store) or _describe_gaps(changes.gaps),
    }
    return {kind: reason for kind, reason in reasons.items() if reason}


def _describe_gaps(gaps: Sequence[tuple[int, int]]) -> str:
    ranges = ", ".join(describe_revisions(first, last) for first, last in gaps[:_MAX_LISTED_GAPS])
    return f"files with changes are missing or damaged: {ranges}" if gaps else ""


def _describe_damage_of_changes(segments: Sequence[ChangeSegment], store: SnapshotStore) -> str:
    with ContextThreadPool(PARALLEL_STORE_READS, thread_name_prefix="scrub") as readers:
        reasons = list(readers.map(partial(_describe_segment_damage, store=store), segments))
    damaged = [(segment, reason) for segment, reason in zip(segments, reasons, strict=True) if reason]
    if not damaged:
        return ""
    first, reason = damaged[0]
    return (
        f"{plural(len(damaged), 'file')} with changes can't be used; the first starts after revision {first.after}, "
        f"at {format_time(first.began)}: {reason}"
    )


def _describe_segment_damage(segment: ChangeSegment, store: SnapshotStore) -> str:
    try:
        read_signed_segment_bytes(segment, store)
    except StoreMissing:  # it was packed, or has expired, since the listing
        return ""
    except StoreUnavailable:
        raise
    except (ManifestError, StoreError) as error:
        return str(error.message)
    return ""


def record_intact_snapshot(
    entry: CatalogEntry,
    store: SnapshotStore,
    result: VerificationResult,
    damaged_parts: DamagedParts,
    key: SigningKey,
    now: datetime,
    *,
    has_key: bool,
) -> None:
    """Record that a snapshot has passed, and the state of its other parts; then remove the records that this replaces.

    Args:
        has_key: Whether this machine could decrypt the snapshot.

    Raises:
        StoreError: The store does not accept a record.
    """
    new_records = [make_damage_sidecar(kind, entry.manifest, now, reason) for kind, reason in damaged_parts.items()]
    current_damage = {(record.kind, record.reason) for record in new_records}
    lasting = [record for record in list_unrepaired_records(entry) if (record.kind, record.reason) in current_damage]
    for record in new_records:  # first, so that no interruption leaves only the good news
        if all(earlier.kind != record.kind for earlier in lasting):
            write_sidecar(store, record, key)
    # This includes records that were ended before: the record that has ended them is removed below.
    ended_ids = tuple(record.id for record in list_damage_records(entry) if record not in lasting)
    reader = format_public_key(key)
    passed = make_verification_sidecar(
        entry.manifest, result.level, now, contents=result.contents, seconds=result.seconds
    )
    write_sidecar(store, replace(passed, ends=ended_ids, reader=reader, has_key=has_key), key)
    for record in entry.passed_verifications:
        # The verifications of other machines stay: they may not trust this one.
        if (record.reader, record.level) == (reader, result.level):
            with suppress(StoreError):  # it is locked; the next verification tries again
                store.delete(sidecar_key(entry.id, record.id))
