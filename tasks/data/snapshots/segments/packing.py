"""Pack the segments of each past hour into one object, so that their number stays bounded.

That needs no secret age key: the parts are not decrypted. Their signatures are verified, and the pack is signed.
"""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import groupby

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Wording
from tasks.base.output.progress import emit
from tasks.base.output.units import plural
from tasks.base.run import task
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.format.signing import SigningKey, ensure_signing_key, format_public_key
from tasks.data.snapshots.repository import open_repository
from tasks.data.snapshots.segments.files import (
    MAX_SEGMENT_BYTES,
    ChangeSegment,
    encode_pack,
    read_signed_segment_bytes,
    short_signer_id,
)
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.errors import EtcdFlowsError, SnapshotDamaged, SnapshotError, StoreError, StoreMissing

#: Maximum stored bytes of a pack: it has to fit into memory several times.
MAX_PACK_BYTES = 8 << 20
#: Maximum revisions of a pack, for the same reason.
MAX_PACK_REVISIONS = 10_000
#: A run stops packing after this many failures to replace segments: each may leave a pack next to its parts.
_MAX_WRITE_ERRORS = 3
#: Seconds for which a run packs the segments of one store, so that it has ended before the next run gets to them.
_PACKING_SECONDS = 900.0


@dataclass(frozen=True)
class PackingResult:
    """How many segments of a store were packed, and why others could not be read or packed."""

    packed: int = 0
    problems: tuple[Wording, ...] = ()
    damaged: bool = False  # whether changes after the newest snapshot can't be restored
    refusals: tuple[Wording, ...] = ()  # the store's refusals to replace segments, as while it has locked them


def pack_and_verify_segments(
    store: SnapshotStore,
    catalog: Catalog,
    now: datetime,
    key: SigningKey,
    deadline: float = math.inf,
    *,
    is_key_listed: bool = True,
) -> PackingResult:
    """Pack the segments of past hours, and verify those of them that are needed to restore the newest state.

    Segments are removed after their pack was read back. The oldest hour comes first, since its lock ends first.

    Args:
        deadline: A time by the monotonic clock; the next run packs the hours that were not started by then.
        is_key_listed: Whether other machines trust the key. If not, it packs only what it has signed itself.

    Raises:
        StoreError: The store does not respond. Nothing is lost: segments may overlap.
    """
    needed, current_hour = _list_segments_after_newest_snapshot(catalog), now.timestamp() // 3600
    own_signer = short_signer_id(format_public_key(key))
    packable = {segment for segment in catalog.segments if is_key_listed or segment.signer == own_signer}
    packed_count, read_errors, write_errors = 0, dict[ChangeSegment, EtcdFlowsError](), list[EtcdFlowsError]()
    for parts in sorted(_group_by_hour(catalog.segments, current_hour), key=lambda parts: parts[0].began):
        if time.monotonic() > deadline:
            break
        to_pack = packable.intersection(parts) if len(write_errors) < _MAX_WRITE_ERRORS else set()
        to_read = needed.intersection(parts) | (to_pack if len(to_pack) > 1 else set())
        contents = dict[ChangeSegment, bytes]()
        for part in (part for part in parts if part in to_read):
            # One that is missing was packed by another run, or has expired.
            with _note_problem(partial(read_errors.setdefault, part)), suppress(StoreMissing):
                contents[part] = read_signed_segment_bytes(part, store)
        for intact_parts in _group_by_hour(to_pack.intersection(contents), current_hour):
            if len(intact_parts) > 1:
                with _note_problem(write_errors.append):
                    _replace_with_pack(store, {part: contents[part] for part in intact_parts}, key)
                    packed_count += len(intact_parts)
    problems = [Message(f"{part.key}: ", error.message) for part, error in read_errors.items()]
    problems += [Message(error.message) for error in write_errors if not isinstance(error, StoreError)]
    refusals = [error.message for error in write_errors if isinstance(error, StoreError)]
    return PackingResult(packed_count, tuple(problems), not needed.isdisjoint(read_errors), tuple(refusals))


@contextmanager
def _note_problem(note: Callable[[EtcdFlowsError], object]) -> Iterator[None]:
    """Pass on an error about one object, instead of raising it."""
    try:
        yield
    except (SnapshotError, StoreError) as error:
        if isinstance(error, StoreError) and error.transient:
            raise
        note(error)


def _list_segments_after_newest_snapshot(catalog: Catalog) -> set[ChangeSegment]:
    newest = catalog.newest_backup
    if newest is None:
        return set()
    later = newest.extend_to_last_change(catalog.segments).segments
    return {segment for segment in later if segment.until > newest.manifest.revision_min}


def _group_by_hour(segments: Iterable[ChangeSegment], current_hour: float) -> Iterator[list[ChangeSegment]]:
    """Group consecutive segments of the same past hour, up to the limits of a pack."""
    ordered = sorted(
        segments, key=lambda segment: (segment.lineage, segment.after, segment.began, -segment.until, -segment.ended)
    )
    for (_, segment_hour), hour_segments in groupby(
        ordered, key=lambda segment: (segment.lineage, segment.began // 3600)
    ):
        group = list[ChangeSegment]()
        for segment in hour_segments if segment_hour < current_hour else ():
            if group and not _fits_into_group(group, segment):
                yield group
                group = []
            group.append(segment)
        if group:
            yield group


def _fits_into_group(group: Sequence[ChangeSegment], segment: ChangeSegment) -> bool:
    if group[-1].behind_since:  # only its name shows that it follows the snapshots from the time of the outage
        return False
    if segment.until <= group[0].until and segment.ended <= group[0].ended:  # a part that was left next to its pack
        return True
    return (
        segment.after <= max(part.until for part in group)
        and sum(part.bytes for part in group) + segment.bytes <= MAX_PACK_BYTES
        and segment.until - group[0].after <= MAX_PACK_REVISIONS
    )


def _replace_with_pack(store: SnapshotStore, contents: Mapping[ChangeSegment, bytes], key: SigningKey) -> None:
    name, data = encode_pack(contents, key)
    if all(part.key != name for part in contents):  # otherwise, an earlier run has stored it, and it was just verified
        _store_pack(store, name, data)
    store.delete_all([part.key for part in contents if part.key != name])


def _store_pack(store: SnapshotStore, name: str, data: bytes) -> None:
    store.put(name, data)
    if read_confirmed(store, name, MAX_SEGMENT_BYTES, data.__eq__) != data:
        raise SnapshotDamaged(
            f"{name} in {store.name} differs from what was written",
            state="the segments that it was made of are kept",
            remedy="check the store",
        )


@task("pack-changes")
def pack_changes(cluster: Cluster) -> str:
    """Pack the segments of past hours in each store; the next run repeats what fails.

    Returns:
        Which stored changes can't be restored; empty if all can.
    """
    signing_key, damage = ensure_signing_key(cluster), ""
    is_listed = format_public_key(signing_key) in cluster.snapshots.signing.trusted_keys
    with open_repository(cluster) as repository:
        for catalog in repository.catalogs:
            store, deadline = repository.stores[catalog.store], time.monotonic() + _PACKING_SECONDS
            try:
                now = datetime.now(UTC)
                result = pack_and_verify_segments(store, catalog, now, signing_key, deadline, is_key_listed=is_listed)
            except EtcdFlowsError as error:
                result = PackingResult(problems=(error.message,))
            if result.packed:
                emit("info", f"{catalog.store}: {plural(result.packed, 'change file')} packed")
            if result.refusals:  # no warning: that is what an immutable store is for
                emit("info", Message(f"{catalog.store}: change files stay unpacked for now: ", result.refusals[0]))
            if result.problems:
                emit(
                    "warning",
                    Message(f"{catalog.store}: some stored changes can't be read or packed: ", result.problems[0]),
                )
            if result.damaged:
                damage = f"changes in {catalog.store} are damaged"
    return damage
