"""Collect the records of the bucket ``key`` from all pages, and find out which ones are missing.

A record never changes, and only a compaction removes it. So wherever a record is found, it is true. But:

* After the last compaction, each revision has a record. Any page can fill a hole, and what remains missing is known.
* Up to the last compaction, nothing shows which revisions should exist. A page that nothing refers to may have a record
  that was compacted, of a key that was deleted. So such pages are only used where no tree can be read.
"""

import sqlite3
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from tasks.base.output.progress import ProgressMeter, report_if_slow
from tasks.data.snapshots.database.bolt_file import LEAF_PAGE
from tasks.data.snapshots.database.contents import REVISION_KEY_STRUCT
from tasks.data.snapshots.salvage.items import Record, get_revision, is_position, parse_damaged_key, parse_records
from tasks.data.snapshots.salvage.pages import LAST_KEY, DamagedFile, KeyBounds, Leaf
from tasks.data.snapshots.salvage.roots import Compaction, Root, Roots

_FIRST_REVISION = 2  # an empty etcd has the revision 1
#: If there are more gaps, the oldest are reported as one.
_MAX_GAPS = 1000


class RevisionGap(NamedTuple):
    """Revisions that could not be read, or only in part. ``last`` is None if it is unknown where they end."""

    first: int
    last: int | None


@dataclass
class History:
    """What is known about the records in the index.

    Args:
        revision: The newest one.
        damaged_pages: Number of pages of the first root's tree that are damaged.
        recovered_records: Number of records that are not in that tree, but were found elsewhere.
        is_inconsistent: Whether pages that look valid contradict each other, so that any key may be wrong.
    """

    compaction: Compaction
    revision: int = 1
    damaged_pages: int = 0
    recovered_records: int = 0
    is_inconsistent: bool = False
    gaps: list[RevisionGap] = field(default_factory=list)

    @property
    def is_whole(self) -> bool:
        """Whether one tree has all records, as far as that can be seen."""
        return not (self.damaged_pages or self.recovered_records or self.is_inconsistent or self.gaps)

    def may_have_changed_after(self, revision: int) -> bool:
        """Whether a key whose newest record has this revision may have been changed in a revision that is lost."""
        if self.is_inconsistent or not self.gaps:
            return self.is_inconsistent
        last = self.gaps[-1].last
        # A finished compaction leaves only one record of each key: if that is lost, the key is missing, but not stale.
        return last is None or last > max(revision, self.compaction.finished)

    def count_unread_revisions(self) -> int:
        """Return the number of revisions in the gaps, up to the newest one that was read."""
        return sum((gap.last or self.revision) - gap.first + 1 for gap in self.gaps)

    def add_gap(self, first: int, last: int | None) -> None:
        """Add revisions after all that were added before."""
        first = max(first, _FIRST_REVISION)
        if last is not None and last < first:
            return
        if self.gaps and first <= (self.gaps[-1].last or 0) + 1:
            first = self.gaps.pop().first
        self.gaps.append(RevisionGap(first, last))
        if len(self.gaps) > _MAX_GAPS:
            self.gaps[:2] = [RevisionGap(self.gaps[0].first, self.gaps[1].last)]


def collect_history(file: DamagedFile, roots: Roots, index: sqlite3.Connection) -> History:
    """Fill the tables of the index with all records that can be read, and with the newest state of each key."""
    history = History(roots.all[0].compaction if roots.all else Compaction())
    with ProgressMeter("reading records") as meter:
        collector = _RecordCollector(file, index, history, meter)
        if roots.all:
            collector.read_trees(roots)
        collector.read_unreferenced_pages()
    _find_newest_records(index, history, collector.holes)
    return history


def collect_history_of_root(file: DamagedFile, root: Root, index: sqlite3.Connection) -> History:
    """Like :func:`collect_history`, but only with the records in the tree of one root."""
    history = History(root.compaction)
    with ProgressMeter("reading the records of one state") as meter:
        collector = _RecordCollector(file, index, history, meter)
        collector.read_trees(Roots([root], has_newest=True))
    _find_newest_records(index, history, collector.holes)
    return history


def _find_newest_records(index: sqlite3.Connection, history: History, holes: list[KeyBounds]) -> None:
    with report_if_slow("looking for the newest record of each key"):
        _find_gaps(index, history, holes)
        _fill_keys(index, history)


class _RecordCollector:
    """Adds records to the index.

    Attributes:
        holes: The positions for which no tree could be read, in order.
    """

    def __init__(self, file: DamagedFile, index: sqlite3.Connection, history: History, meter: ProgressMeter) -> None:
        self.holes = [KeyBounds()]
        self._file, self._index, self._history, self._meter = file, index, history, meter
        self._visited_pages = bytearray(len(file.page_types))
        self._read_bytes = 0

    def read_trees(self, roots: Roots) -> None:
        """Read the tree of the first root; then, for its holes, those that have the same compacted records."""
        first_root, *other_roots = roots.all
        self.holes = self._read_first_tree(first_root)
        if not roots.has_newest:
            self.holes = _merge_ranges([*self.holes, KeyBounds(self._find_last_position() + b"\0")])
        compaction = first_root.compaction
        for root in other_roots:
            if root.compaction == compaction and compaction.started == compaction.finished:
                self._read_other_tree(root)

    def _read_first_tree(self, root: Root) -> list[KeyBounds]:
        holes = list[KeyBounds]()
        for leaf in self._file.walk_bucket(root.buckets[b"key"], self._visited_pages):
            if not leaf.items and self._file.get_page_type(leaf.page):
                # The page is valid, but outside its expected key range. Its parent may have the wrong start key.
                holes.append(KeyBounds(self._find_last_position() + b"\0", leaf.keys.start))
            records = self._parse(leaf)
            for item, record in zip(leaf.items, records, strict=True):
                if record:
                    self._add(record, is_referenced=True)
                elif key := parse_damaged_key(item):
                    self._index.execute("INSERT INTO damaged_records VALUES (?, ?)", (item.key, key))
            leaf_holes = list(_find_holes(leaf, records))
            self._history.damaged_pages += bool(leaf_holes)
            holes += leaf_holes
        return _merge_ranges(holes)

    def _read_other_tree(self, root: Root) -> None:
        holes, first_position, last_position = list[KeyBounds](), b"", b""
        for leaf in self._file.walk_bucket(root.buckets[b"key"], self._visited_pages):
            records = self._parse(leaf)
            holes += _find_holes(leaf, records)
            for record in filter(None, records):
                first_position, last_position = first_position or record.position, record.position
                is_added = self._recover(record, is_referenced=True)
                if is_added and self._is_compacted(record) and not self._is_in_hole(record):
                    self._history.is_inconsistent = True
        if first_position:
            # It may end before the first tree does. And its top page may have been used again, for a part of a later
            # tree: then it starts later.
            holes += [KeyBounds(end=first_position), KeyBounds(last_position + b"\0")]
            self.holes = _intersect_ranges(self.holes, _merge_ranges(holes))

    def read_unreferenced_pages(self) -> None:
        """Read all leaf pages that no tree has referred to."""
        for page, page_type in enumerate(self._file.page_types):
            if page_type == LEAF_PAGE and not self._visited_pages[page]:
                for record in filter(None, self._parse(self._file.read_leaf(page))):
                    if self._is_in_hole(record) or not self._is_compacted(record):
                        self._recover(record, is_referenced=False)

    def _parse(self, leaf: Leaf) -> list[Record | None]:
        self._read_bytes += sum(len(item.value) for item in leaf.items)
        self._meter.update(min(self._read_bytes, self._file.size), self._file.size)
        return parse_records(leaf, self._file.page_size)

    def _recover(self, record: Record, *, is_referenced: bool) -> bool:
        """Add a record that the first tree may lack; returns whether it was added."""
        # etcd keeps writing to free pages while it sends a snapshot: those records are not a part of it.
        if self._file.has_checksum and not self._is_in_hole(record) and record.position > self._find_last_position():
            return False
        is_added = self._add(record, is_referenced=is_referenced)
        self._history.recovered_records += is_added
        return is_added

    def _add(self, record: Record, *, is_referenced: bool) -> bool:
        statement = "INSERT OR IGNORE INTO records VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)"
        return self._index.execute(statement, (*record, is_referenced)).rowcount == 1

    def _find_last_position(self) -> bytes:
        return self._index.execute("SELECT max(position) FROM records").fetchone()[0] or b""

    def _is_compacted(self, record: Record) -> bool:
        return get_revision(record.position) <= self._history.compaction.started

    def _is_in_hole(self, record: Record) -> bool:
        number = bisect_right(self.holes, record.position, key=lambda hole: hole.start)
        return number > 0 and record.position < self.holes[number - 1].end


def _find_holes(leaf: Leaf, records: list[Record | None]) -> Iterator[KeyBounds]:
    """Yield the positions that a leaf is responsible for, and for which it is damaged."""
    start, is_in_hole = leaf.keys.start, False
    for record in records:
        if record and is_in_hole:
            yield KeyBounds(start, record.position)
        if record:
            start = record.position + b"\0"
        is_in_hole = record is None
    if is_in_hole or not leaf.is_whole:
        # If a tree leads to a page of another bucket, its keys say nothing about positions.
        is_bounded = is_position(leaf.keys.start) or not leaf.keys.start
        yield KeyBounds(start, leaf.keys.end) if is_bounded else KeyBounds()


def _merge_ranges(ranges: Iterable[KeyBounds]) -> list[KeyBounds]:
    merged = list[KeyBounds]()
    for keys in sorted(keys for keys in ranges if keys.start < keys.end):
        if merged and keys.start <= merged[-1].end:
            merged[-1] = KeyBounds(merged[-1].start, max(merged[-1].end, keys.end))
        else:
            merged.append(keys)
    return merged


def _intersect_ranges(ranges: list[KeyBounds], other_ranges: list[KeyBounds]) -> list[KeyBounds]:
    """The keys that are in both lists; in each, the ranges don't overlap."""
    overlaps, end = [], b""
    for keys in sorted([*ranges, *other_ranges]):
        if keys.start < end:
            overlaps.append(KeyBounds(keys.start, min(keys.end, end)))
        end = max(end, keys.end)
    return overlaps


def _get_last_revision_before(position: bytes) -> int:
    """The newest revision that can have a record before a position."""
    is_first_of_revision = not any(position[9 : REVISION_KEY_STRUCT.size])
    return get_revision(position) - is_first_of_revision


def _find_gaps(index: sqlite3.Connection, history: History, holes: list[KeyBounds]) -> None:
    """Add the gaps and the newest revision to a history."""
    compacted = history.compaction.started
    for hole in holes:
        history.add_gap(get_revision(hole.start), min(_get_last_revision_before(hole.end), compacted))
    revision, number = max(compacted, _FIRST_REVISION - 1), -1
    start = REVISION_KEY_STRUCT.pack(revision + 1, b"_", 0)
    for (position,) in index.execute("SELECT position FROM records WHERE position >= ? ORDER BY position", (start,)):
        next_revision, _, next_number = REVISION_KEY_STRUCT.unpack_from(position)
        if (next_revision, next_number) not in ((revision, number + 1), (revision + 1, 0)):
            history.add_gap(min(revision + 1, next_revision), _get_last_revision_before(position))
        revision, number = next_revision, next_number
    history.revision = revision
    if holes and holes[-1].end == LAST_KEY:
        history.add_gap(revision + 1, None)


def _fill_keys(index: sqlite3.Connection, history: History) -> None:
    """Fill the table of keys, and check the versions of each key on the way."""
    rows = index.execute(
        "SELECT key, position, version, is_referenced, lease, digest, has_zeros FROM records WHERE key != x'' "
        "ORDER BY key, position"
    )
    for key, key_rows in groupby(rows, lambda row: row[0]):
        previous_version, is_first_referenced = 0, True
        for _, position, version, is_referenced, *columns in key_rows:
            revision = get_revision(position)
            if revision <= history.compaction.finished and is_referenced:
                history.is_inconsistent |= not is_first_referenced
                is_first_referenced = False
            elif revision > history.compaction.started and not history.gaps:
                history.is_inconsistent |= (version != previous_version + 1) if version else not previous_version
            previous_version = version
            newest = (key, position, revision if version else 0, is_referenced, *columns)
        index.execute(
            "INSERT INTO keys (key, position, revision, is_referenced, lease, digest, has_zeros) "
            "VALUES (?, ?, ?, ?, ?, ?, ?)",
            newest,
        )
    for position, key in index.execute("SELECT position, key FROM damaged_records"):
        index.execute("INSERT OR IGNORE INTO keys (key) VALUES (?)", (key,))
        index.execute("UPDATE keys SET is_damaged = 1 WHERE key = ? AND position < ?", (key, position))
