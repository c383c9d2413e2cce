"""Up to which revision two copies of a cluster's data have the same history. Pure, apart from reading hashes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from tasks.timelines.inventory import EMPTY_REVISION, DataCopy, DataHash, Inventory
from tasks.timelines.record import Timeline

#: Returns the hash of one copy's data at a revision; None if it has no such revision, or can't be asked.
HashReader = Callable[[int], DataHash | None]


class CommonRevision(NamedTuple):
    """The last revision of a copy whose writes are all in another one; 0 if that is unknown.

    Args:
        is_assumed: Whether it follows only from revisions and times. It is then too high if the history was split
            unnoticed, for example by a reset of machines to images.
    """

    revision: int
    is_assumed: bool = False


def read_comparable_hash(read_hash: HashReader, revision: int, own_hash: DataHash | None) -> DataHash | None:
    """Read another copy's hash at a revision, in the form that ``own_hash`` has if there is a choice.

    For the revision of its last compaction, a member answers with the hash from before that. An idle cluster stays at
    that revision, and 0 asks for a new hash of it (source: hashStorage.HashByRev).
    """
    other_hash = read_hash(revision)
    if own_hash and other_hash and other_hash.compact_revision < own_hash.compact_revision == revision:
        newest_hash = read_hash(0)
        if newest_hash and newest_hash.revision == revision:
            return newest_hash
    return other_hash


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
        if data_hash is None or other_hash is None or data_hash.compact_revision != other_hash.compact_revision:
            return None
        return data_hash.value == other_hash.value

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


def group_by_history(copies: Iterable[DataCopy], readers: Mapping[str, HashReader]) -> list[list[DataCopy]]:
    """Group the running members of which nothing shows that their data differs; in each group, the newest is first.

    Args:
        readers: By the name of the copy.
    """

    def contains(newest: DataCopy, copy: DataCopy) -> bool:
        if newest.cluster_id != copy.cluster_id or newest.is_split or copy.is_split:
            return False
        data_hash = readers[copy.name](copy.revision)
        return data_hash is None or not data_hash.contradicts(readers[newest.name](copy.revision))

    groups = list[list[DataCopy]]()
    for copy in sorted(copies, key=lambda copy: (-copy.revision, copy.name)):
        if group := next((group for group in groups if contains(group[0], copy)), None):
            group.append(copy)
        else:
            groups.append([copy])
    return groups


class _State(NamedTuple):
    """A revision in a history, which is represented by the copy that contains all others."""

    container: DataCopy
    revision: int
    timeline: int
    name: str  # of the copy that has it; without the revision of stored changes


def infer_common_revision(
    inventory: Inventory, timelines: Mapping[int, Timeline], copy: tuple[str, int], source: tuple[str, int]
) -> CommonRevision:
    """Return the last revision of a copy whose writes are all in the source, according to the inventory.

    This is for copies whose hashes can't be compared, such as those of different timelines. The result is an
    assumption, unless the records of restores lead from both to the very same copy.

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
            revision = timelines[later_state.timeline].first_revision or revision
        return CommonRevision(revision, is_assumed=state.name != source_state.name)
    return CommonRevision(0)


def may_have_branched_off(copy: DataCopy, snapshot: DataCopy) -> bool:
    """Whether a copy with a lower revision than a snapshot's may have been written after that snapshot was taken.

    Its member was behind, or was reset and has accepted other writes. So its revision does not show where they part.
    """
    is_unread = not copy.revision
    is_behind = copy.timeline == snapshot.timeline and copy.revision < snapshot.revision
    return is_behind and (is_unread or copy.time > snapshot.time)


def has_snapshot_data(copy: DataCopy, read_hash: HashReader, snapshot: DataCopy, inventory: Inventory) -> bool:
    """Whether a member's data has all writes of a snapshot: by its hash if possible, otherwise by the inventory."""
    if copy.revision < snapshot.revision:
        return False
    own_hash = read_hash(snapshot.hash.revision) if snapshot.hash else None
    if own_hash and snapshot.hash and own_hash.compact_revision == snapshot.hash.compact_revision:
        return own_hash == snapshot.hash
    listed_copy, listed_snapshot = inventory.find(copy.name), inventory.find_state(snapshot.name)
    if listed_copy is None or listed_snapshot is None:
        return False
    return inventory.containers[listed_copy] == inventory.containers[listed_snapshot]


def _trace_origins(
    inventory: Inventory, timelines: Mapping[int, Timeline], name: str, revision: int
) -> Iterator[_State]:
    """Yield a copy, the snapshot that its timeline was restored from, and so on, while the inventory has them."""
    copy = inventory.find_state(name)
    while copy:
        yield _State(inventory.containers[copy], revision, copy.timeline, copy.snapshot_id)
        timeline = timelines.get(copy.timeline)
        # Someone may have put other data next to the record.
        if timeline is None or timeline.etcd_id != copy.cluster_id:
            return
        origin = inventory.find_state(timeline.source.name)
        copy = origin if origin and origin.timeline < copy.timeline else None
        revision = timeline.source.revision
