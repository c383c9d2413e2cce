"""Read the parts of a stored backup, compare them with what was signed, and record the result. Needs no age key."""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial

from tasks.base.output.progress import ProgressMeter
from tasks.base.output.units import describe_revisions, format_time, plural
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.download.fetch import VerifyingSnapshotReader
from tasks.data.snapshots.format.marks import Damage, DamagedBundle, DamagedChanges, make_verification_mark
from tasks.data.snapshots.format.signing import format_public_key
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.segments.files import ChangeSegment, read_signed_segment_bytes
from tasks.data.snapshots.stores.base import PARALLEL_STORE_READS, SnapshotStore
from tasks.data.snapshots.verify.integrity import VerificationResult
from tasks.data.snapshots.verify.rotation import AssignedChanges
from tasks.errors import ManifestError, StoreCorrupt, StoreError, StoreMissing, StoreUnavailable
from tasks.machines.parallel import ContextThreadPool

_MAX_LISTED_GAPS = 3

#: What is wrong with a snapshot's bundle and changes, by the type of the mark that records it.
DamagedParts = Mapping[type[Damage], str]


def compare_snapshot_copy(repository: Repository, entry: CatalogEntry) -> VerificationResult:
    """Compare the stored bytes of a snapshot with its manifest. A damaged copy is a result, not an error.

    Raises:
        StoreError: The store failed.
    """
    started, store = time.monotonic(), repository.stores[entry.store]
    try:
        with ProgressMeter(f"reading from {store.name}") as meter:
            VerifyingSnapshotReader(entry.manifest, store, meter).verify_against_manifest()
    except StoreCorrupt as error:
        damage, remedy = str(error.message), error.remedy or ""
    else:
        damage, remedy = "", ""
    return VerificationResult(entry.id, entry.store, "stored", damage, remedy, None, time.monotonic() - started)


def find_damaged_parts(repository: Repository, entry: CatalogEntry, changes: AssignedChanges) -> DamagedParts:
    """Read a snapshot's bundle and its stored changes, and return what is wrong with them.

    Raises:
        StoreUnavailable: The store does not respond.
    """
    store = repository.stores[entry.store]
    reasons: DamagedParts = {
        DamagedBundle: repository.describe_bundle_damage(entry),
        DamagedChanges: _describe_damage_of_changes(changes.segments, store) or _describe_gaps(changes.gaps),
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
    repository: Repository,
    entry: CatalogEntry,
    result: VerificationResult,
    damaged_parts: DamagedParts,
    now: datetime,
    *,
    has_key: bool,
) -> None:
    """Record that a snapshot has passed, and the state of its other parts; then remove the marks that this replaces.

    Args:
        has_key: Whether this machine could decrypt the snapshot.

    Raises:
        StoreError: The store does not accept a mark.
    """
    lasting_ids = set[str]()
    for mark_type, reason in damaged_parts.items():  # first, so that no interruption leaves only the good news
        damage = mark_type.create(entry.manifest, now, reason)
        if known_ids := {known.id for known in entry.list_problems(damage.kind) if known.reason == damage.reason}:
            lasting_ids |= known_ids
        else:
            repository.mark(entry.store, damage)
    # This includes marks that were ended before: the verification that has ended them is removed below.
    ended_ids = tuple(damage.id for damage in entry.list_marks(Damage) if damage.id not in lasting_ids)
    reader = format_public_key(repository.signing_key)
    passed = make_verification_mark(entry.manifest, result.level, now, contents=result.contents, seconds=result.seconds)
    repository.mark(entry.store, replace(passed, ends=ended_ids, reader=reader, has_key=has_key))
    for earlier in entry.passed_verifications:
        # The verifications of other machines stay: they may not trust this one.
        if (earlier.reader, earlier.level) == (reader, result.level):
            with suppress(StoreError):  # it is locked; the next verification tries again
                repository.stores[entry.store].delete(earlier.key)
