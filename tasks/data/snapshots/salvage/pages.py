"""Read a bbolt file in which any page may be zeroed, garbage, outdated, unreadable or beyond the end.

The format is described in :mod:`tasks.data.snapshots.database.bolt_file`. Only meta pages have a checksum, so other
pages are checked by what bbolt always writes: a page starts with its own number; its items follow each other without a
gap, and zeros follow the last one; its first key is the one that its parent has for it.

The file is not mapped into memory: on a failing disk, that would end the process with SIGBUS.
"""

import errno
import hashlib
import os
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import BinaryIO, NamedTuple

from tasks.base.output.progress import ProgressMeter
from tasks.data.snapshots.database.bolt_file import (
    BRANCH_ELEMENT,
    BRANCH_PAGE,
    BUCKET_HEADER,
    IS_BUCKET,
    LEAF_ELEMENT,
    LEAF_PAGE,
    META_PAGES_BYTES,
    PAGE_HEADER,
    PAGE_SIZES,
    encode_meta_page,
    parse_meta_pages,
)
from tasks.data.snapshots.database.contents import CHECKSUM_TRAILER_BYTES, SECTOR_BYTES
from tasks.errors import SnapshotDamaged

FREE_LIST_PAGE = 0x10
#: Greater than all keys that etcd uses in bbolt.
LAST_KEY = b"\xff" * 32

_MAX_PAGE_BYTES = 256 << 20  # with its overflow pages; etcd recommends values of at most 10 MiB
#: A salvage reads the pages of a file a few times, once for each state. Pages that are made to overlap, or to share
#: their children, would have it read each page once for each other page.
_MAX_PASSES = 64
_PAGE_SIZE_SAMPLES = 4096
_READ_BYTES = 1 << 20
#: bbolt fills the rest of a page with zeros. If this many follow the last item, later garbage has not touched it.
_CLEAN_MARGIN_BYTES = 16

#: Reads a part of a page, given its start in the page and its size; returns fewer bytes if not all can be used.
_ReadPart = Callable[[int, int], bytes]


class KeyBounds(NamedTuple):
    """The keys of a bucket from ``start`` to just before ``end``."""

    start: bytes = b""
    end: bytes = LAST_KEY


class Item(NamedTuple):
    """An item of a leaf page. ``offset`` is that of its value in the file."""

    key: bytes
    value: bytes
    offset: int
    is_intact: bool = True


class Leaf(NamedTuple):
    """What can be read of a leaf page, or of a part of a tree.

    Args:
        keys: The keys that it is responsible for.
        is_whole: Whether ``items`` are all of its items, and are intact.
    """

    page: int
    keys: KeyBounds
    items: list[Item]
    is_whole: bool


class DamagedFile:
    """A file that is only read. Creating this object reads the header of every page.

    Attributes:
        metas: The valid meta pages, by page number.
        page_types: For each page, the flags in its header; 0 if it has no valid header.
        bucket_pages: The leaf pages that list buckets, whether they are still in use or not.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._descriptor = file.fileno()
        self.size = os.fstat(self._descriptor).st_size
        self.has_checksum = self.size % SECTOR_BYTES == CHECKSUM_TRAILER_BYTES
        self.metas = parse_meta_pages(self._read_sectors(META_PAGES_BYTES))
        self.page_size = next((meta.page_size for meta in self.metas.values()), 0) or self._guess_page_size()
        self.page_types = bytearray(-(-self.size // self.page_size))
        self.bucket_pages = list[int]()
        self._readable_bytes = _MAX_PASSES * self.size
        self._scan_headers()

    def read(self, offset: int, size: int) -> bytes:
        """Read ``size`` bytes; fewer at the end of the file, and where the disk reports an error."""
        try:
            return os.pread(self._descriptor, size, offset)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return b""

    def _read_sectors(self, size: int) -> bytes:
        """The start of the file, with zeros for the sectors that can't be read."""
        sectors = (self.read(offset, SECTOR_BYTES) for offset in range(0, size, SECTOR_BYTES))
        return b"".join(sector.ljust(SECTOR_BYTES, b"\0") for sector in sectors)

    def _guess_page_size(self) -> int:
        """The size with which most pages start with their own number."""
        matches = Counter[int]()
        for size in PAGE_SIZES:
            for page in range(2, _PAGE_SIZE_SAMPLES):
                matches[size] += self.read(page * size, 8) == page.to_bytes(8, "little")
        return matches.most_common(1)[0][0]

    def _scan_headers(self) -> None:
        with ProgressMeter("looking for pages") as meter:
            for page in range(2, len(self.page_types)):
                meter.update(page * self.page_size, self.size)
                data = self.read(page * self.page_size, PAGE_HEADER.size + LEAF_ELEMENT.size)
                if len(data) < PAGE_HEADER.size + LEAF_ELEMENT.size:
                    continue
                number, flags, _, _ = PAGE_HEADER.unpack_from(data)
                if number == page and flags in (BRANCH_PAGE, LEAF_PAGE, FREE_LIST_PAGE):
                    self.page_types[page] = flags
                    if flags == LEAF_PAGE and LEAF_ELEMENT.unpack_from(data, PAGE_HEADER.size)[0] == IS_BUCKET:
                        self.bucket_pages.append(page)

    def get_page_type(self, page: int) -> int:
        """Return the flags in a page's header; 0 if it has no valid header, or if there is no such page."""
        return self.page_types[page] if page < len(self.page_types) else 0

    def _open_page(self, page: int) -> _ReadPart:
        """Return a function that reads a part of a page with its overflow pages.

        A part ends early at an overflow page that has a header: that page has the contents of another time.

        Raises:
            SnapshotDamaged: The file was read :data:`_MAX_PASSES` times; so do all methods that read pages.
        """
        offset = page * self.page_size
        overflow = int.from_bytes(self.read(offset + PAGE_HEADER.size - 4, 4), "little")
        page_bytes = min((1 + overflow) * self.page_size, _MAX_PAGE_BYTES, self.size - offset)

        def read_part(start: int, size: int) -> bytes:
            end = min(start + size, page_bytes)
            for overflow_page in range(max(1, start // self.page_size), -(-end // self.page_size)):
                if self.get_page_type(page + overflow_page):
                    end = overflow_page * self.page_size
                    break
            if start >= end:
                return b""
            self._readable_bytes -= end - start
            if self._readable_bytes < 0:
                raise SnapshotDamaged(
                    "the pages of the database overlap, or refer to each other, more often than any damage explains",
                    state="the file was only read",
                    remedy="use another member's data, or a backup",
                )
            return self.read(offset + start, end - start)

        return read_part

    def read_leaf(self, page: int) -> Leaf:
        """Read a leaf page without knowing its parent."""
        return Leaf(page, KeyBounds(), *_parse_leaf(self._open_page(page), page * self.page_size))

    def walk_bucket(self, bucket: Item, visited_pages: bytearray) -> Iterator[Leaf]:
        """Like :meth:`walk_tree`, for a bucket as its parent lists it."""
        root, _ = BUCKET_HEADER.unpack_from(bucket.value)
        if root:
            return self.walk_tree(root, visited_pages)
        inline_page = bucket.value[BUCKET_HEADER.size :]
        offset = bucket.offset + BUCKET_HEADER.size
        items, is_whole = _parse_leaf(lambda start, size: inline_page[start : start + size], offset)
        return iter([Leaf(bucket.offset // self.page_size, KeyBounds(), items, is_whole)])

    def walk_tree(self, root: int, visited_pages: bytearray) -> Iterator[Leaf]:
        """Yield the leaves of a tree in order. A page that can't be used is yielded as a leaf without items.

        Args:
            visited_pages: One byte for each page. A page that was used is marked there, and is not used again.
        """
        pending = [(root, KeyBounds())]
        while pending:
            page, keys = pending.pop()
            page_type = self.get_page_type(page)
            if page_type == BRANCH_PAGE and not visited_pages[page]:
                children = _parse_branch(self._open_page(page))
                first_keys = [key for key, _ in children]
                if children and _fit_into(first_keys, keys):
                    visited_pages[page] = True
                    ranges = [KeyBounds(*bounds) for bounds in pairwise([*first_keys, keys.end])]
                    pending += reversed([(child, part) for (_, child), part in zip(children, ranges, strict=True)])
                    continue
            if page_type == LEAF_PAGE and not visited_pages[page]:
                leaf = self.read_leaf(page)
                intact_keys = [item.key for item in leaf.items if item.is_intact]
                # Keys of a damaged leaf may be garbage; the first one shows whether the page belongs here.
                if _fit_into(intact_keys[:1], keys):
                    visited_pages[page] = True
                    yield leaf._replace(keys=keys)
                    continue
            yield Leaf(page, keys, [], is_whole=False)

    def matches_checksum(self) -> bool:
        """Whether the file is a snapshot that matches its checksum, after a damaged meta page is replaced."""
        if not self.has_checksum or not self.metas:
            return False
        head = self.read(0, 2 * self.page_size)
        if len(self.metas) == 1:
            # Both meta pages of a snapshot are equal, except that the second has the previous transaction (Tx.WriteTo).
            ((number, meta),) = self.metas.items()
            transactions = ((meta.transaction + number - page) % (1 << 64) for page in (0, 1))
            head = b"".join(
                encode_meta_page(page, meta._replace(transaction=transaction))
                for page, transaction in enumerate(transactions)
            )
        hasher, end = hashlib.sha256(head), self.size - CHECKSUM_TRAILER_BYTES
        with ProgressMeter("comparing the checksum") as meter:
            for offset in range(2 * self.page_size, end, _READ_BYTES):
                hasher.update(self.read(offset, min(_READ_BYTES, end - offset)))
                meter.update(offset, end)
        return hasher.digest() == self.read(end, CHECKSUM_TRAILER_BYTES)


def _fit_into(page_keys: list[bytes], keys: KeyBounds) -> bool:
    """Whether a page has the keys that its parent expects; a root has no parent, and may be empty."""
    if keys.start and page_keys[:1] != [keys.start]:
        return False
    return all(key < next_key for key, next_key in pairwise([*page_keys, keys.end]))


def _read_elements(read_part: _ReadPart) -> bytes | None:
    """The elements that follow a page's header; None if they don't fit into the page."""
    header = read_part(0, PAGE_HEADER.size)
    if len(header) < PAGE_HEADER.size:
        return None
    size = PAGE_HEADER.unpack(header)[2] * LEAF_ELEMENT.size
    elements = read_part(PAGE_HEADER.size, size)
    return elements if len(elements) == size else None


def _parse_branch(read_part: _ReadPart) -> list[tuple[bytes, int]]:
    """The first key and the page number of each child; nothing if the page is damaged."""
    elements = _read_elements(read_part) or b""
    children, end = [], PAGE_HEADER.size + len(elements)
    for number, (position, key_size, child) in enumerate(BRANCH_ELEMENT.iter_unpack(elements)):
        start = PAGE_HEADER.size + number * BRANCH_ELEMENT.size + position
        if start != end:
            return []
        key = read_part(start, key_size)
        if not key or len(key) < key_size:
            return []
        end = start + key_size
        children.append((key, child))
    return children


def _parse_leaf(read_part: _ReadPart, offset: int) -> tuple[list[Item], bool]:
    """The items of a leaf page that starts at an offset in the file, and whether they are all, and intact."""
    elements = _read_elements(read_part)
    if elements is None:
        return [], False
    items, end = list[Item](), PAGE_HEADER.size + len(elements)
    for number, (_, position, key_size, value_size) in enumerate(LEAF_ELEMENT.iter_unpack(elements)):
        start = PAGE_HEADER.size + number * LEAF_ELEMENT.size + position
        if start != end:
            break
        end = start + key_size + value_size
        content = read_part(start, end - start)
        is_intact = len(content) == end - start
        items.append(Item(content[:key_size], content[key_size:], offset + start + key_size, is_intact))
    else:
        if not any(read_part(end, _CLEAN_MARGIN_BYTES)):
            return items, all(item.is_intact for item in items)
    # Garbage directly follows the last item, so it may have started in that item.
    return [*items[:-1], *(item._replace(is_intact=False) for item in items[-1:])], False
