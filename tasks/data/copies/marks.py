"""Recording what a comparison has proved, as signed marks next to the snapshots.

Proof vanishes: a cluster that was reset soon passes its old revision, and the next compaction removes the hashes. So
whoever sees it writes it down. Only these are proof, and only within one etcd cluster:

* Comparable hashes differ. If a majority of the members stood against one, the mark says *outvoted*.
* The cluster lacks its witness (:mod:`.witnesses`), and no hash shows that it has the data.
* The cluster had a lower revision in a linearizable read, which was made after the stores were listed. Before that, a
  new backup would seem to be ahead; and the status of a member may be behind.

A difference counts until the operator has decided (:mod:`.inventory`), or until the serving cluster is seen to have the
snapshot's hash after all. An equal hash is also recorded if the cluster has another id, after a restore by hand.

A store that has missed a mark gets it from the next run. A plan writes nothing. Other machines ignore the marks of
one whose key the cluster file does not list, so such a machine also sets a pin, which counts by its name, and which
only ``snapshots unpin`` ends.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import new_snapshot_id
from tasks.base.run import current_run
from tasks.data.copies.containment import Purpose, contains
from tasks.data.copies.data_copy import DataCopy, Difference
from tasks.data.copies.inventory import ClusterRevision, Inventory
from tasks.data.copies.stored_copies import StoredCopies, find_time_after, list_stored_copies
from tasks.data.snapshots.catalog import Catalog, CatalogEntry, StoredMark
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.format.marks import DIFFERENCE_PIN_PREFIX, Equal, Mark, Pin, Split
from tasks.data.snapshots.format.signing import is_listed_machine
from tasks.data.snapshots.repository import Repository
from tasks.errors import EtcdFlowsError, StoreError
from tasks.machines.timelines.record import EMPTY_REVISION


def make_difference_mark(manifest: Manifest, difference: Difference, now: datetime) -> Split:
    """Create the mark that records a difference of a snapshot. Pure."""
    assert difference.kind != "served-alone", "only a running member serves"  # noqa: S101
    if difference.kind == "lease":
        return Split.create(manifest, now, difference.explanation, is_lease_missing=True)
    mark = Split.create(manifest, now, difference.explanation, difference=difference.kind)
    if difference.kind == "revision":
        return replace(mark, revision=difference.cluster_revision, since=difference.since)
    return mark


def make_equal_mark(manifest: Manifest, now: datetime, cluster_id: str, revision: int, ends: Iterable[str]) -> Equal:
    """Create the mark that an etcd cluster has a snapshot's data up to a revision, and so refutes these splits."""
    reason = f"the cluster {cluster_id} has its data, up to revision {revision}"
    return Equal.create(manifest, now, reason, cluster_id=cluster_id, revision=revision, ends=tuple(ends))


def make_continuation_mark(manifest: Manifest, now: datetime, later: Manifest) -> Equal:
    """Create the mark that a later backup continues the history of a snapshot."""
    reason = f"the later backup {later.id} continues its history"
    return Equal.create(manifest, now, reason, compared_with=later.id, witness_lease=later.witness_lease or "")


def make_uncompared_pin_mark(manifest: Manifest, now: datetime, member_name: str) -> Pin:
    """Create the pin that keeps the data of a rebuilt member; it is also the warning about it, until it is removed."""
    reason = f"UNKNOWN whether {member_name} had writes that the cluster lacks: its data could not be compared"
    return Pin.create(manifest, now, reason, is_for_uncompared_data=True)


def list_hash_marks(inventory: Inventory, stored: StoredCopies, now: datetime) -> Iterator[Mark]:
    """Yield a mark for each snapshot whose hash differs from that of its cluster, unless it has one. Pure."""
    for copy in inventory.containers:
        if not copy.is_stored or copy.difference is None or stored.list_splits(copy):
            continue
        if copy.difference.kind not in ("hash", "outvoted"):
            continue
        mark = make_difference_mark(stored.entries[copy.name].manifest, copy.difference, now)
        snapshot = inventory.get(copy.name.snapshot_id)
        if not copy.is_replayed:
            yield mark
        elif snapshot.difference is None:  # only the changes after it differ
            yield replace(mark, revision=snapshot.revision)


def list_equality_marks(inventory: Inventory, stored: StoredCopies, current: DataCopy, now: datetime) -> Iterator[Mark]:
    """Yield a mark for each snapshot that ``current`` was shown to contain, if that is news. Pure.

    Args:
        current: The serving cluster, or a new backup. Only the former ends a difference: a backup is the word of one
            member, which may be the one that the others disagree with.
    """
    for copy in inventory.undecided:
        if not copy.is_stored or copy.revision == EMPTY_REVISION:
            continue
        splits = stored.list_splits(copy) if current.is_serving else []
        is_of_other_cluster = current.cluster_id not in {copy.cluster_id, *copy.continued_by}
        if (splits or is_of_other_cluster) and contains(current, copy, Purpose.END_DIFFERENCE):
            ended_ids = [split.id for split in splits if copy.cluster_id == current.cluster_id]
            if ended_ids or is_of_other_cluster:
                manifest = stored.entries[copy.name].manifest
                yield make_equal_mark(manifest, now, current.cluster_id, copy.revision, ended_ids)


def list_revision_marks(catalogs: Sequence[Catalog], cluster_revision: ClusterRevision, now: datetime) -> list[Mark]:
    """Return the marks which record that a cluster has only this revision; none if they are there, or not needed. Pure.

    One mark covers all earlier snapshots with a higher revision. Each store gets it on its own newest data, so that it
    is not lost with another store.

    Args:
        cluster_revision: The revision from a linearizable read that was made after the catalogs were listed, and after
            its time.
    """
    cluster_id, time, revision = cluster_revision

    def is_ahead(copy: DataCopy) -> bool:
        return copy.is_stored and copy.cluster_id == cluster_id and copy.revision > revision and not copy.is_outvoted

    stored = list_stored_copies(catalogs)
    copies_ahead = {copy.name: copy for copy in stored.take_inventory(now).undecided if is_ahead(copy)}
    if not copies_ahead:
        return []
    difference = Difference("revision", find_time_after(copies_ahead.values(), now), revision)
    marks = dict[str, Mark]()
    for catalog in catalogs:
        for head in list_stored_copies([catalog]).take_inventory(now).heads:
            is_recorded = any(split.revision <= revision for split in stored.list_splits(head))
            if head.name in copies_ahead and not is_recorded:
                marks[head.name.snapshot_id] = make_difference_mark(stored.entries[head.name].manifest, difference, now)
    return [replace(mark, at=time) for mark in marks.values()]


def list_missed_marks(catalogs: Sequence[Catalog], inventory: Inventory, stored: StoredCopies) -> list[Mark]:
    """Return the marks of undecided snapshots that a store lacks, for example since it was down. Pure."""
    undecided_ids = {copy.name.snapshot_id for copy in inventory.undecided if copy.is_stored}
    entries = [entry for catalog in catalogs for entry in catalog.entries if entry.id in undecided_ids]
    marks = {
        mark.id: mark
        for entry in entries
        for mark in stored.marks[entry.id]
        if isinstance(mark, Split | Equal) and _lacks_mark(entry, mark)
    }
    return list(marks.values())


def _lacks_mark(entry: CatalogEntry, mark: Mark) -> bool:
    """Whether a mark is about this snapshot, whose store has no file with its name."""
    return mark.snapshot == entry.id and all(stored.key != mark.key for stored in entry.marks)


def add_marks(catalogs: Sequence[Catalog], marks: Sequence[Mark]) -> list[Catalog]:
    """Return the catalogs as they are once the stores have these marks. Pure."""

    def add_to_entry(entry: CatalogEntry) -> CatalogEntry:
        added = [StoredMark(mark.key, mark) for mark in marks if _lacks_mark(entry, mark)]
        return replace(entry, marks=(*entry.marks, *added)) if added else entry

    return [replace(catalog, entries=tuple(map(add_to_entry, catalog.entries))) for catalog in catalogs]


def write_marks(
    cluster: Cluster, catalogs: Sequence[Catalog], marks: Sequence[Mark], repository: Repository | None
) -> None:
    """Write marks to each store that has their snapshot and lacks them, unless the current run is only a plan.

    Args:
        repository: The stores of these catalogs; None if they are no longer open.

    Raises:
        StoreError: A store did not accept a mark, or this machine can't sign. The other stores have got theirs.
    """
    if not marks or current_run().is_plan_only:
        return
    errors = list[EtcdFlowsError]()
    try:
        # Without a list, each machine ignores the snapshots of the others, too, and so removes none of them.
        needs_pins = bool(cluster.snapshots.signing.trusted_keys) and not is_listed_machine(cluster)
        with (
            nullcontext(repository) if repository else Repository.connect(cluster, catalogs=catalogs) as open_repository
        ):
            for catalog in catalogs:
                try:
                    for mark in _list_marks_of_store(catalog, marks, needs_pins=needs_pins):
                        open_repository.mark(catalog.store, mark)
                except StoreError as error:
                    errors.append(error)
    except EtcdFlowsError as error:
        errors.append(error)
    if errors:
        snapshot_ids = ", ".join(sorted({mark.snapshot for mark in marks}))
        raise StoreError(f"the result of the comparison with {snapshot_ids} could not be recorded").caused_by(*errors)


def _list_marks_of_store(catalog: Catalog, marks: Sequence[Mark], *, needs_pins: bool) -> Iterator[Mark]:
    """A mark has the same id in all stores, so that one `equal` ends it everywhere."""
    entries = {entry.id: entry for entry in catalog.entries}
    for mark in marks:
        entry = entries.get(mark.snapshot)
        if entry is None or not _lacks_mark(entry, mark):
            continue
        manifest = entry.manifest
        if needs_pins and isinstance(mark, Split):  # first, since this machine repeats nothing once the mark is there
            now = datetime.now(UTC)
            yield replace(Pin.create(manifest, now, mark.reason), id=DIFFERENCE_PIN_PREFIX + new_snapshot_id(now))
        yield replace(mark, object_sha256=manifest.object_sha256)
