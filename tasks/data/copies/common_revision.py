"""Up to which revision two copies of a cluster's data have the same history. Pure, apart from reading hashes.

This only counts the writes that a restore loses, for its plan and its report. Which copy is restored, kept or deleted
does not depend on it.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tasks.data.copies.containment import Containment, are_comparable
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.hash_readers import HashReader
from tasks.data.copies.inventory import Inventory
from tasks.machines.timelines.record import EMPTY_REVISION, Timeline


class CommonRevision(NamedTuple):
    """The last revision of a copy whose writes are all in another one; 0 if that is unknown.

    Args:
        containment: Whether the other copy contains the state at that revision, or only presumably does.
    """

    revision: int
    containment: Containment = Containment.CONTAINS


def search_common_revision(read_hash: HashReader, read_other_hash: HashReader, highest: int) -> int | None:
    """Find the last revision, up to ``highest``, at which two copies have the same hash.

    Args:
        read_other_hash: Is called only for revisions that the first copy has a hash for.

    Returns:
        0 if they differ, but that revision is compacted. None if they can't be compared at all.
    """

    def is_equal_at(revision: int) -> bool | None:
        data_hash = read_hash(revision)
        other_hash = read_other_hash(revision) if data_hash else None
        return data_hash == other_hash if are_comparable(data_hash, other_hash) else None

    is_equal, highest_hash = is_equal_at(highest), read_hash(highest)
    if is_equal is None or highest_hash is None:
        return None
    if is_equal:
        return highest
    common, different = max(highest_hash.compact_revision, EMPTY_REVISION), highest
    if is_equal_at(common) is False:  # each step makes members read all of their data
        return 0
    while different - common > 1:
        middle = (common + different) // 2
        if is_equal_at(middle):
            common = middle
        else:
            different = middle
    return common if is_equal_at(common) else 0


class _State(NamedTuple):
    """A revision in a history, which is represented by the copy that contains all others."""

    container: DataCopy
    revision: int
    timeline: int
    name: str  # the name of the copy that has it; without the revision of stored changes


def infer_common_revision(
    inventory: Inventory, timelines: Mapping[int, Timeline], copy: tuple[str, int], source: tuple[str, int]
) -> CommonRevision:
    """Return the last revision of a copy whose writes are all in the source, according to the inventory.

    This is for copies whose hashes can't be compared, such as those of different timelines. The result is a
    presumption, unless the records of restores lead from both to the very same copy.

    Args:
        timelines: The known records, by number; they say what each timeline was restored from.
        copy: Its name and revision.
        source: Its name and revision.
    """
    source_states = {state.container: state for state in _trace_origins(inventory, timelines, *source)}
    later_state = None
    for state in _trace_origins(inventory, timelines, *copy):
        source_state = source_states.get(state.container)
        if source_state is None:
            later_state = state
            continue
        revision = min(state.revision, source_state.revision)
        if later_state and revision == state.revision:
            timeline = timelines[later_state.timeline]
            if not timeline.source.has_logged_writes:  # otherwise, it has started with writes that the source lacks
                revision = timeline.first_revision or revision
        is_same_snapshot = state.name == source_state.name
        return CommonRevision(revision, Containment.CONTAINS if is_same_snapshot else Containment.PRESUMABLY_CONTAINS)
    return CommonRevision(0)


def may_have_branched_off(copy: DataCopy, snapshot: DataCopy) -> bool:
    """Whether a copy with a lower revision than a snapshot's may have been written after that snapshot was taken.

    Its member was behind, or was reset and has accepted other writes. So its revision does not show where they part.
    """
    is_unread = not copy.revision
    is_behind = copy.timeline == snapshot.timeline and copy.revision < snapshot.revision
    return is_behind and (is_unread or copy.time > snapshot.time)


def _trace_origins(
    inventory: Inventory, timelines: Mapping[int, Timeline], name: str, revision: int
) -> Iterator[_State]:
    """Yield a copy, the snapshot that its timeline was restored from, and so on, while the inventory has them."""
    copy = inventory.find_state(name)
    while copy:
        yield _State(inventory.containers[copy], revision, copy.timeline, copy.name.snapshot_id)
        timeline = timelines.get(copy.timeline)
        # Someone may have put other data next to the record.
        if timeline is None or timeline.etcd_id != copy.cluster_id:
            return
        snapshots = (other for other in inventory.containers if other.is_source_of_restore(timeline.source))
        origin = next(snapshots, None) or inventory.find_state(timeline.source.name)
        copy = origin if origin and origin.timeline < copy.timeline else None
        revision = timeline.source.revision
