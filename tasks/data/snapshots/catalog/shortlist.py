"""Which snapshots decide what ``latest`` is and what its restore loses, so that the others need not be read. Pure.

Each backup is compared with the next one, and gets an ``equal`` mark, unless the next one lacks its data, is of another
cluster, or follows a restore or a confirmation. So the listing shows the runs of backups in which each contains those
before it, and only the ends of such a run decide anything.

Anyone who can add objects can invent the name of a mark. So, as with segments, the manifests at both ends of a run have
to be of one history; otherwise the run is halved until they are.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise

from tasks.data.snapshots.catalog.model import Catalog
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.stores.base import ObjectInfo


def select_deciding_snapshots(
    objects: Sequence[Iterable[ObjectInfo]], read_manifests: Callable[[list[int]], Sequence[Manifest | None]]
) -> list[int]:
    """Return the positions of the snapshots to read, in order.

    Args:
        objects: The objects next to each manifest, in the order of the ids.
        read_manifests: Returns the manifests at these positions; None for one that can't be used.
    """
    ends = {0, len(objects) - 1, *(position for position, listed in enumerate(objects) if not _is_continued(listed))}
    positions = sorted({end + offset for end in ends for offset in (-1, 0, 1) if 0 <= end + offset < len(objects)})
    while True:
        neighbours = pairwise(zip(positions, read_manifests(positions), strict=True))
        middles = [
            (start + end) // 2
            for (start, first), (end, last) in neighbours
            if end - start > 1 and first and last and not _are_of_one_history(first, last)
        ]
        if not middles:
            return positions
        positions = sorted([*positions, *middles])


def _is_continued(objects: Iterable[ObjectInfo]) -> bool:
    """Whether the names of a snapshot's marks say that it was compared with a later one, and nothing else of note."""
    kinds = {info.key.rpartition("/")[2].partition("-")[0] for info in objects if info.key.startswith("marks/")}
    return kinds - {"verification"} == {"equal"}


def _are_of_one_history(first: Manifest, last: Manifest) -> bool:
    first_origin, last_origin = (
        (manifest.cluster_uuid, manifest.etcd_cluster_id, manifest.timeline and manifest.timeline.number)
        for manifest in (first, last)
    )
    return first_origin == last_origin and first.revision_min <= last.revision_max


def is_enough_for_latest(shortlist: Catalog, newest_unread_id: str) -> bool:
    """Whether no snapshot that was left out could take the place of one that was read, or lead to later changes."""
    newest = shortlist.newest_backup
    if newest is None or newest.id < newest_unread_id or shortlist.ignored:
        return False
    later_chains = (chain for chain, _ in shortlist.chains if chain.last.ended > newest.manifest.finished)
    return all(entry.is_selectable for entry in shortlist.entries) and all(
        chain.follows_snapshot(newest.manifest) for chain in later_chains
    )
