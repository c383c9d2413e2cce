"""Read and edit a bbolt file, the format of etcd's database, without etcd.

No other process may have the file open, unless a reader checks :meth:`BoltFile.is_newest_transaction` afterwards.

Format (go.etcd.io/bbolt, internal/common: page.go, meta.go, bucket.go), little-endian: a page begins with id u64,
flags u16, count u16, overflow u32. A leaf's element is flags u32, pos u32, ksize u32, vsize u32; a branch's is pos u32,
ksize u32, page u64. A bucket's value is its root page u64 and sequence u64; with root 0 a leaf page follows inline.

An edit works like bbolt's own transactions: changed pages are appended, then the meta pages are switched to the new
root. So the cost depends on the size of the change, not of the file. The list of free pages is not written, as in etcd.
"""

import mmap
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from tasks.errors import SnapshotDamaged

PAGE_HEADER = struct.Struct("<QHHI")
LEAF_ELEMENT = struct.Struct("<IIII")
BRANCH_ELEMENT = struct.Struct("<IIQ")
BUCKET_HEADER = struct.Struct("<QQ")
#: Magic, version, page size, flags, root, sequence, list of free pages, number of pages, transaction; then a checksum.
_META = struct.Struct("<IIIIQQQQQ")
_MAGIC, _VERSION = 0xED0CDAED, 2
BRANCH_PAGE, LEAF_PAGE, META_PAGE, IS_BUCKET = 0x01, 0x02, 0x04, 0x01
NO_FREE_LIST = 0xFFFF_FFFF_FFFF_FFFF
PAGE_SIZES = (4096, 8192, 16384, 32768, 65536)
META_PAGES_BYTES = 2 * PAGE_SIZES[-1]
_MAX_TREE_DEPTH = 32  # levels; a valid tree of 2^64 pages has fewer
#: Bytes of a walk after which the mapped pages are released; otherwise the whole file counts as this process's memory.
_RELEASE_AFTER_BYTES = 16 << 20

BoltItem = tuple[bytes, bytes]


class _LeafItem(NamedTuple):
    """An item of a leaf page, and the offset of its value."""

    flags: int
    key: bytes
    value: bytes
    offset: int = 0


class BoltPage(NamedTuple):
    """Where a page starts and ends in the file."""

    offset: int
    end: int
    is_leaf: bool


def _inline_page(bucket: _LeafItem) -> BoltPage:
    """The only page of a small bucket, which is part of the bucket's value."""
    return BoltPage(bucket.offset + BUCKET_HEADER.size, bucket.offset + len(bucket.value), is_leaf=True)


class BoltMeta(NamedTuple):
    """The contents of a meta page. ``root`` and ``free_list`` are page numbers."""

    page_size: int
    root: int
    pages: int
    transaction: int
    free_list: int = NO_FREE_LIST


class BoltFile:
    """A bbolt file, read through a memory map, so that its size does not matter.

    Args:
        path: The file; what follows its last page (a snapshot's checksum) is ignored.

    Raises:
        SnapshotDamaged: The file is truncated, or not a bbolt file; also at the end of a ``with`` block, if that has
            failed to parse one of the file's items.
    """

    def __init__(self, path: Path) -> None:
        self._name = path.name
        with path.open("rb") as file:
            try:
                self.data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            except ValueError:
                raise self.damage_error("is empty") from None
        self.meta = self._read_newest_meta()
        if len(self.data) < self.meta.pages * self.meta.page_size:
            raise self.damage_error(f"is truncated: {len(self.data)} of {self.meta.pages * self.meta.page_size} bytes")

    def __enter__(self) -> BoltFile:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self.data.close()
        if isinstance(error, (struct.error, IndexError, ValueError)):
            raise self.damage_error(f"is damaged: {error}") from error

    def damage_error(self, problem: str) -> SnapshotDamaged:
        """Build the error for a damaged file; ``problem`` follows the file's name in the message ("is empty")."""
        return SnapshotDamaged(f"{self._name} {problem}", state="the file was only read", remedy="use another snapshot")

    def is_newest_transaction(self) -> bool:
        """Whether nothing was committed since the file was opened.

        If so, all that was read is valid, even while etcd has the file: bbolt reuses the pages of a transaction only
        after it has committed the next one.
        """
        return self._read_newest_meta() == self.meta

    def buckets(self) -> dict[bytes, bytes]:
        """Return the raw value of each bucket (root page and sequence), by name."""
        return {name: item.value for name, item in self._bucket_items().items()}

    def _bucket_items(self) -> dict[bytes, _LeafItem]:
        items = (item for page in self._leaf_pages(self.meta.root) for item in self._parse_leaf_page(page))
        buckets = {item.key: item for item in items if item.flags & IS_BUCKET}
        for bucket in buckets.values():
            if len(bucket.value) < BUCKET_HEADER.size:
                raise self.damage_error("has a broken bucket")
        return buckets

    def items(self, bucket: bytes) -> Iterator[BoltItem]:
        """Yield the keys and values of a bucket, sorted by key; nothing if there is no such bucket."""
        data = self.data
        for key, value, end in self.item_offsets(bucket):
            yield data[key:value], data[value:end]

    def item_offsets(self, bucket: bytes, start: bytes = b"") -> Iterator[tuple[int, int, int]]:
        """Yield the offsets in :attr:`data` of each item of a bucket: key start, value start, value end.

        Unlike :meth:`items`, this copies nothing.

        Args:
            start: Pages that have only smaller keys are skipped.

        Raises:
            SnapshotDamaged: The tree of pages is broken.
        """
        bucket_item = self._bucket_items().get(bucket)
        if bucket_item is None:
            return
        root, _ = BUCKET_HEADER.unpack_from(bucket_item.value)
        for page in self._leaf_pages(root, start) if root else (_inline_page(bucket_item),):
            yield from self._leaf_item_offsets(page)

    def last_key(self, bucket: bytes) -> bytes:
        """Return the last key of a bucket; empty if it has none. Reads one page of each level."""
        bucket_item = self._bucket_items().get(bucket)
        if bucket_item is None:
            return b""
        root, _ = BUCKET_HEADER.unpack_from(bucket_item.value)
        page = self._locate_page(self.right_edge(root)[1]) if root else _inline_page(bucket_item)
        offsets = list(self._leaf_item_offsets(page))
        return self._read_key(*offsets[-1][:2]) if offsets else b""

    def _read_key(self, start: int, end: int) -> bytes:
        return self.data[start:end]

    def right_edge(self, page: int) -> tuple[list[list[tuple[bytes, int]]], int]:
        """Return the children of each branch page on the way from a page to its last leaf, and that leaf's number."""
        edge = list[list[tuple[bytes, int]]]()
        while (children := self.child_pages(page)) is not None:
            if len(edge) > _MAX_TREE_DEPTH:
                raise self.damage_error("has a page that refers to itself")
            edge.append(children)
            page = children[-1][1]
        return edge, page

    def child_pages(self, page: int) -> list[tuple[bytes, int]] | None:
        """Return the first key and the page number of each child of a branch page; None for a leaf page."""
        extent = self._locate_page(page)
        return None if extent.is_leaf else self._parse_branch_page(extent)

    def leaf_items(self, page: int) -> list[_LeafItem]:
        """Return the items of the leaf page with this page number."""
        return self._parse_leaf_page(self._locate_page(page))

    def _leaf_pages(self, root: int, start: bytes = b"") -> Iterator[BoltPage]:
        """Yield all leaf pages below a page, in order; skips those that have only keys before ``start``.

        No page is in a tree twice, so a walk that covers more bytes than the file has is in a circle.
        """
        pending, unread_bytes = [root], len(self.data)
        unread_at_release = unread_bytes
        while pending:
            if unread_at_release - unread_bytes > _RELEASE_AFTER_BYTES:
                self.data.madvise(mmap.MADV_DONTNEED)
                unread_at_release = unread_bytes
            page = self._locate_page(pending.pop())
            unread_bytes -= page.end - page.offset
            if unread_bytes < 0:
                raise self.damage_error("has a page that refers to itself")
            if page.is_leaf:
                yield page
                continue
            children = self._parse_branch_page(page)
            separators = [key for key, _ in children[1:]]
            pending += [child for _, child in reversed(children[bisect_right(separators, start) :])]

    # The elements of a page must be in it, and must not overlap: then all that is read is no larger than the file.

    def _read_element_table(self, page: BoltPage) -> bytes:
        """The elements that follow a page's header; those of branches and leaves have the same size."""
        start = page.offset + PAGE_HEADER.size
        if start <= page.end:
            end = start + PAGE_HEADER.unpack_from(self.data, page.offset)[2] * LEAF_ELEMENT.size
            if end <= page.end:
                return self.data[start:end]
        raise self._broken_page_error(page)

    def _parse_branch_page(self, page: BoltPage) -> list[tuple[bytes, int]]:
        children = list[tuple[bytes, int]]()
        offset = end = page.offset + PAGE_HEADER.size
        for position, key_size, child in BRANCH_ELEMENT.iter_unpack(self._read_element_table(page)):
            key = offset + position
            if key < end or key + key_size > page.end:
                raise self._broken_page_error(page)
            end = key + key_size
            children.append((self.data[key:end], child))
            offset += BRANCH_ELEMENT.size
        if not children:
            raise self._broken_page_error(page)
        return children

    def _leaf_item_offsets(self, page: BoltPage) -> Iterator[tuple[int, int, int]]:
        page_end, item_size = page.end, LEAF_ELEMENT.size
        offset = end = page.offset + PAGE_HEADER.size
        for _, position, key_size, value_size in LEAF_ELEMENT.iter_unpack(self._read_element_table(page)):
            key = offset + position
            value = key + key_size
            if key < end or value + value_size > page_end:
                raise self._broken_page_error(page)
            end = value + value_size
            yield key, value, end
            offset += item_size

    def _parse_leaf_page(self, page: BoltPage) -> list[_LeafItem]:
        elements = LEAF_ELEMENT.iter_unpack(self._read_element_table(page))
        return [
            _LeafItem(flags, self.data[key:value], self.data[value:end], value)
            for (flags, *_), (key, value, end) in zip(elements, self._leaf_item_offsets(page), strict=True)
        ]

    def _locate_page(self, page: int) -> BoltPage:
        """Find the branch or leaf page with this number."""
        offset = page * self.meta.page_size
        if 2 <= page < self.meta.pages:
            number, flags, _, overflow = PAGE_HEADER.unpack_from(self.data, offset)
            if number == page and flags in (BRANCH_PAGE, LEAF_PAGE) and page + overflow < self.meta.pages:
                return BoltPage(offset, offset + (1 + overflow) * self.meta.page_size, flags == LEAF_PAGE)
        raise self.damage_error(f"has a broken page ({page})")

    def _broken_page_error(self, page: BoltPage) -> SnapshotDamaged:
        return self.damage_error(f"has a broken page ({page.offset // self.meta.page_size})")

    def _read_newest_meta(self) -> BoltMeta:
        metas = parse_meta_pages(self.data[:META_PAGES_BYTES])
        if not metas:
            raise self.damage_error("is not an etcd database")
        return max(metas.values(), key=lambda meta: meta.transaction)


def parse_meta_pages(data: bytes) -> dict[int, BoltMeta]:
    """Return the valid meta pages in the first :data:`META_PAGES_BYTES` of a file, by page number (0 and 1)."""
    metas = {}
    for page_offset in (0, *PAGE_SIZES):
        start = page_offset + PAGE_HEADER.size
        if start + _META.size + 8 > len(data):
            break
        raw = data[start : start + _META.size]
        magic, version, page_size, _, root, _, free_list, pages, transaction = _META.unpack(raw)
        (checksum,) = struct.unpack_from("<Q", data, start + _META.size)
        if (
            (magic, version) == (_MAGIC, _VERSION)
            and page_size in PAGE_SIZES
            and page_offset in (0, page_size)
            and checksum == _fnv1a_hash(raw)
        ):
            metas[page_offset // page_size] = BoltMeta(page_size, root, pages, transaction, free_list)
    return metas


def create_empty_bolt_file(path: Path) -> None:
    """Write an empty file, as bbolt does, without a list of free pages."""
    size = PAGE_SIZES[0]
    pages = [encode_meta_page(number, BoltMeta(size, 2, 3, number)) for number in (0, 1)]
    path.write_bytes(b"".join(page.ljust(size, b"\0") for page in (*pages, PAGE_HEADER.pack(2, LEAF_PAGE, 0, 0))))
    path.chmod(0o600)


def encode_meta_page(number: int, meta: BoltMeta) -> bytes:
    """Encode the meta page with a page number (0 or 1), as a whole page."""
    body = _META.pack(_MAGIC, _VERSION, meta.page_size, 0, meta.root, 0, meta.free_list, meta.pages, meta.transaction)
    page = PAGE_HEADER.pack(number, META_PAGE, 0, 0) + body + struct.pack("<Q", _fnv1a_hash(body))
    return page.ljust(meta.page_size, b"\0")


class BoltEditor:
    """Change buckets of a file in place. Changes take effect with :meth:`commit`.

    Args:
        path: The file. What follows its last page is removed, since a snapshot's checksum would no longer match.
        new_pages: Gets the pages that would be appended, so that the file stays as it is; end with :meth:`finish`.
    """

    def __init__(self, path: Path, new_pages: BinaryIO | None = None) -> None:
        self._original = BoltFile(path)
        self._page_size = self._original.meta.page_size
        self._next_page = self._original.meta.pages
        self._bucket_values = self._original.buckets()
        self._file = new_pages or path.open("r+b")
        if new_pages is None:
            self._file.seek(self._next_page * self._page_size)

    def __enter__(self) -> BoltEditor:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._original.data.close()

    def replace(self, bucket: bytes, items: Iterable[BoltItem]) -> None:
        """Replace the contents of a bucket, or create it.

        Args:
            items: The items, in the order of their keys.
        """
        self._set_root(bucket, self._write_tree([_LeafItem(0, *item) for item in items]))

    def append(self, bucket: bytes, items: Iterable[BoltItem]) -> None:
        """Add items at the end of a bucket; only once per edit. Writes only the right edge of the bucket's tree.

        Args:
            items: The items, in the order of their keys, which are greater than all keys in the bucket.
        """
        added = [_LeafItem(0, *item) for item in items]
        page, _ = BUCKET_HEADER.unpack_from(self._bucket_values.get(bucket, bytes(BUCKET_HEADER.size)))
        if not page:
            self._set_root(
                bucket, self._write_tree([*(_LeafItem(0, *item) for item in self._original.items(bucket)), *added])
            )
            return
        edge, page = self._original.right_edge(page)
        level = self._write_leaves([*self._original.leaf_items(page), *added])
        for children in reversed(edge):
            level[0] = (children[-1][0], level[0][1])  # keep the parent's separator: it is not above the first key
            level = self._write_branches([*children[:-1], *level])
        self._set_root(bucket, self._write_up_to_root(level))

    def truncate(self, bucket: bytes, end: bytes) -> None:
        """Remove all items of a bucket from the key ``end`` on; only once per edit. Pages before it are unchanged."""
        root, _ = BUCKET_HEADER.unpack_from(self._bucket_values.get(bucket, bytes(BUCKET_HEADER.size)))
        if not root:
            self.replace(bucket, [item for item in self._original.items(bucket) if item[0] < end])
            return
        level, visited = [(b"", int(root))], set[int]()
        while self._original.child_pages(level[0][1]) is not None:
            below = list[tuple[bytes, int]]()
            for _, page in level:
                if page in visited:
                    raise self._original.damage_error("has a page that refers to itself")
                visited.add(page)
                below += self._original.child_pages(page) or ()
            level = [child for child in below if child[0] < end] or below[:1]
        _, last = level.pop()
        rest = [item for item in self._original.leaf_items(last) if item.key < end]
        self._set_root(bucket, self._write_up_to_root(level + self._write_leaves(rest) if rest or not level else level))

    def finish(self) -> bytes:
        """Write a new root, and return the two meta pages that make the changes take effect."""
        root = self._write_tree(
            [_LeafItem(IS_BUCKET, name, value) for name, value in sorted(self._bucket_values.items())]
        )
        newest = self._original.meta.transaction
        if (newest + 2) >> 64:
            raise self._original.damage_error(f"has an impossible transaction ({newest})")
        metas = (BoltMeta(self._page_size, root, self._next_page, newest + step) for step in (1, 2))
        by_page = {meta.transaction % 2: meta for meta in metas}  # a transaction writes the page of its own parity
        return b"".join(encode_meta_page(page, by_page[page]) for page in (0, 1))

    def commit(self) -> None:
        """Make the changes take effect."""
        meta_pages = self.finish()
        self._file.truncate(self._next_page * self._page_size)
        self._file.seek(0)
        self._file.write(meta_pages)
        self._file.flush()

    def _set_root(self, bucket: bytes, root: int) -> None:
        _, sequence = BUCKET_HEADER.unpack_from(self._bucket_values.get(bucket, bytes(BUCKET_HEADER.size)))
        self._bucket_values[bucket] = BUCKET_HEADER.pack(root, sequence)

    def _write_tree(self, items: list[_LeafItem]) -> int:
        """Write items as a new tree; returns its root page."""
        return self._write_up_to_root(self._write_leaves(items))

    def _write_up_to_root(self, level: list[tuple[bytes, int]]) -> int:
        while len(level) > 1:
            level = self._write_branches(level)
        return level[0][1]

    def _write_leaves(self, items: list[_LeafItem]) -> list[tuple[bytes, int]]:
        groups = _split_into_pages(
            items, lambda item: LEAF_ELEMENT.size + len(item.key) + len(item.value), self._page_capacity, min_items=1
        )
        return [(group[0].key if group else b"", self._write_leaf_page(group)) for group in groups]

    def _write_branches(self, children: list[tuple[bytes, int]]) -> list[tuple[bytes, int]]:
        groups = _split_into_pages(
            children, lambda child: BRANCH_ELEMENT.size + len(child[0]), self._page_capacity, min_items=2
        )
        return [(group[0][0], self._write_branch_page(group)) for group in groups]

    @property
    def _page_capacity(self) -> int:
        return self._page_size - PAGE_HEADER.size

    def _write_leaf_page(self, items: list[_LeafItem]) -> int:
        head, body = bytearray(), bytearray()
        for number, (flags, key, value, _) in enumerate(items):
            position = (len(items) - number) * LEAF_ELEMENT.size + len(body)
            head += LEAF_ELEMENT.pack(flags, position, len(key), len(value))
            body += key + value
        return self._write_page(LEAF_PAGE, len(items), head + body)

    def _write_branch_page(self, children: list[tuple[bytes, int]]) -> int:
        head, body = bytearray(), bytearray()
        for number, (key, page) in enumerate(children):
            position = (len(children) - number) * BRANCH_ELEMENT.size + len(body)
            head += BRANCH_ELEMENT.pack(position, len(key), page)
            body += key
        return self._write_page(BRANCH_PAGE, len(children), head + body)

    def _write_page(self, flags: int, count: int, body: bytearray) -> int:
        page, pages = self._next_page, -(-(PAGE_HEADER.size + len(body)) // self._page_size)
        padding = pages * self._page_size - PAGE_HEADER.size - len(body)
        self._file.write(PAGE_HEADER.pack(page, flags, count, pages - 1) + body + bytes(padding))
        self._next_page += pages
        return page


def _split_into_pages[T](
    items: list[T], size_of: Callable[[T], int], capacity: int, *, min_items: int
) -> list[list[T]]:
    """Split items into pages: as many as fit, but at least ``min_items``; large items need overflow pages.

    bbolt panics (``parent must have at least 2 children``) when it deletes from the only child of a branch.
    """
    groups, used_bytes = [list[T]()], 0
    for item in items:
        needed = size_of(item)
        if len(groups[-1]) >= min_items and used_bytes + needed > capacity:
            groups.append([])
            used_bytes = 0
        groups[-1].append(item)
        used_bytes += needed
    if len(groups) > 1 and len(groups[-1]) < min_items:
        rest = groups.pop() if len(groups[-2]) < 2 * min_items - len(groups[-1]) else []
        if rest:
            groups[-1] += rest
        else:
            missing = min_items - len(groups[-1])
            groups[-1] = groups[-2][-missing:] + groups[-1]
            del groups[-2][-missing:]
    return groups


def _fnv1a_hash(data: bytes) -> int:
    """FNV-1a with 64 bits, the checksum of meta pages."""
    checksum = 0xCBF2_9CE4_8422_2325
    for byte in data:
        checksum = ((checksum ^ byte) * 0x100_0000_01B3) & 0xFFFF_FFFF_FFFF_FFFF
    return checksum
