"""Find the roots of a damaged database, and read its small buckets: leases, users, roles and settings.

bbolt never overwrites a page that is in use: each transaction writes a new root, which lists the buckets. The roots of
the last few transactions are usually still in the file, and share most of their pages with the newest one.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tasks.data.snapshots.database.bolt_file import BUCKET_HEADER, NO_FREE_LIST
from tasks.data.snapshots.salvage.items import SMALL_BUCKETS, get_revision, is_valid_item
from tasks.data.snapshots.salvage.pages import FREE_LIST_PAGE, DamagedFile, Item, Leaf

_MAX_UNREFERENCED_ROOTS = 6


class Compaction(NamedTuple):
    """The revisions of the last compaction that was started, and of the last that was finished; 0 for none."""

    started: int = 0
    finished: int = 0


@dataclass(frozen=True)
class Root:
    """The state of the database after one transaction.

    Args:
        buckets: The buckets, by name.
        consistent_index: The index of the last entry of the write-ahead log that it includes.
        transaction: Its number if a meta page refers to this root; otherwise None.
    """

    page: int
    buckets: dict[bytes, Item]
    compaction: Compaction
    consistent_index: int
    transaction: int | None

    @property
    def age_rank(self) -> tuple[Compaction, int, int]:
        """Greater for a later transaction."""
        return self.compaction, self.consistent_index, self.transaction or 0


class Roots(NamedTuple):
    """The roots that can be read, the one to use first; and whether that one is believed to be the newest of all."""

    all: list[Root]
    has_newest: bool


def find_roots(file: DamagedFile) -> Roots:
    """Find the roots that the meta pages refer to, and the newest of the others."""
    metas = sorted(file.metas.values(), key=lambda meta: meta.transaction)
    transactions = {meta.root: meta.transaction for meta in metas}
    referenced = (
        _read_root(file, page, file.walk_tree(page, bytearray(len(file.page_types))), transaction)
        for page, transaction in transactions.items()
    )
    unreferenced = (
        _read_root(file, page, [file.read_leaf(page)], None) for page in file.bucket_pages if page not in transactions
    )
    roots = list(filter(None, referenced))
    roots += heapq.nlargest(_MAX_UNREFERENCED_ROOTS, filter(None, unreferenced), key=lambda root: root.age_rank)
    roots.sort(key=lambda root: root.age_rank, reverse=True)
    named_root = next((root for root in roots if metas and root.page == metas[-1].root), None)
    if named_root is None:
        return Roots(roots, has_newest=False)
    # An unreferenced root may be of a transaction that was not committed, or from before a restore, which resets the
    # index. So it is only used in place of a lost meta page, or of a root that is older than its predecessor.
    is_outdated = any(root.transaction is not None and root.age_rank > named_root.age_rank for root in roots)
    if not is_outdated and (len(metas) == 2 or file.has_checksum):
        roots.sort(key=lambda root: root is not named_root)
    return Roots(roots, has_newest=not is_outdated)


def _read_root(file: DamagedFile, page: int, leaves: Iterable[Leaf], transaction: int | None) -> Root | None:
    items = (item for leaf in leaves for item in leaf.items)
    buckets = {item.key: item for item in items if item.is_intact and len(item.value) >= BUCKET_HEADER.size}
    meta, is_whole = _read_bucket(file, buckets, b"meta")
    if b"key" not in buckets or not is_whole:
        return None
    finished = get_revision(meta.get(b"finishedCompactRev", b""))
    compaction = Compaction(max(finished, get_revision(meta.get(b"scheduledCompactRev", b""))), finished)
    return Root(page, buckets, compaction, int.from_bytes(meta.get(b"consistent_index", b""), "big"), transaction)


def _read_bucket(file: DamagedFile, buckets: dict[bytes, Item], name: bytes) -> tuple[dict[bytes, bytes], bool]:
    """The valid items of a small bucket, and whether they are all."""
    if name not in buckets:
        return {}, False
    contents, is_whole = dict[bytes, bytes](), True
    for leaf in file.walk_bucket(buckets[name], bytearray(len(file.page_types))):
        valid_items = {item.key: item.value for item in leaf.items if is_valid_item(name, item)}
        is_whole = is_whole and leaf.is_whole and len(valid_items) == len(leaf.items)
        contents |= valid_items
    return contents, is_whole


class SmallBuckets(NamedTuple):
    """The contents of all buckets except ``key``, by name; and the names of those that may be incomplete or old."""

    contents: dict[bytes, dict[bytes, bytes]]
    damaged: set[bytes]


def read_small_buckets(file: DamagedFile, roots: Sequence[Root]) -> SmallBuckets:
    """Read each small bucket from the first root that has all of it; else as much as the first root has."""
    buckets = SmallBuckets({name: {} for name in SMALL_BUCKETS}, set(SMALL_BUCKETS))
    for name in SMALL_BUCKETS:
        for root in roots:
            contents, is_whole = _read_bucket(file, root.buckets, name)
            if is_whole or root is roots[0]:
                buckets.contents[name] = contents
            if is_whole and root is roots[0]:
                buckets.damaged.remove(name)
            if is_whole:
                break
    return buckets


def describe_file_damage(file: DamagedFile, roots: Roots) -> Iterator[str]:
    """Yield what is wrong with the size, the meta pages, the list of free pages and the root of a file."""
    for number in {0, 1} - file.metas.keys():
        yield f"meta page {number} is damaged"
    if file.metas:
        meta = max(file.metas.values(), key=lambda meta: meta.transaction)
        if file.size < meta.pages * meta.page_size:
            yield f"the file is truncated: it has {file.size} of {meta.pages * meta.page_size} bytes"
        if meta.free_list != NO_FREE_LIST and file.get_page_type(meta.free_list) != FREE_LIST_PAGE:
            yield "the list of free pages (freelist) is damaged; it contains no data"
    if not roots.all:
        yield "no root page can be read"
    elif file.metas and not roots.has_newest:
        yield "the root page is damaged or outdated; another one was used"
