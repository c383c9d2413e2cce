"""Read and edit a bbolt file, the format of etcd's database, without etcd. No other process may have the file open.

Format (go.etcd.io/bbolt, internal/common: page.go, meta.go, bucket.go), little-endian: a page begins with id u64,
flags u16, count u16, overflow u32. A leaf's element is flags u32, pos u32, ksize u32, vsize u32; a branch's is pos u32,
ksize u32, page u64. A bucket's value is its root page u64 and sequence u64; with root 0 a leaf page follows inline.

An edit works like bbolt's own transactions: changed pages are appended, then the meta pages are switched to the new
root. So the cost depends on the size of the change, not of the file. The list of free pages is not written, as in etcd.
"""

from __future__ import annotations

import mmap
import struct
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple, TypeVar

from tasks.errors import SnapshotDamaged

_PAGE = struct.Struct("<QHHI")
_LEAF_ITEM = struct.Struct("<IIII")
_BRANCH_ITEM = struct.Struct("<IIQ")
_BUCKET = struct.Struct("<QQ")
#: Magic, version, page size, flags, root, sequence, list of free pages, number of pages, transaction; then a checksum.
_META = struct.Struct("<IIIIQQQQQ")
_MAGIC, _VERSION = 0xED0CDAED, 2
_BRANCH, _LEAF, _META_FLAG, _IS_BUCKET = 0x01, 0x02, 0x04, 0x01
_NO_FREE_LIST = 0xFFFF_FFFF_FFFF_FFFF
_PAGE_SIZES = (4096, 8192, 16384, 32768, 65536)
_DEEPEST = 32  # levels; a valid tree of 2^64 pages has fewer

BoltItem = tuple[bytes, bytes]
_T = TypeVar("_T")


class _Leaf(NamedTuple):
    """An item of a leaf page, and the offset of its value."""

    flags: int
    key: bytes
    value: bytes
    at: int = 0


class _Meta(NamedTuple):
    page_size: int
    root: int
    pages: int
    transaction: int


class BoltFile:
    """A bbolt file, read through a memory map, so that its size does not matter.

    Args:
        path: The file; what follows its last page (a snapshot's checksum) is ignored.

    Raises:
        SnapshotDamaged: The file is truncated, or not a bbolt file.
    """

    def __init__(self, path: Path) -> None:
        self._name = path.name
        with path.open("rb") as file:
            try:
                self.data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            except ValueError:
                raise self.damage_error("is empty") from None
        self.meta = self._newest_meta()
        if len(self.data) < self.meta.pages * self.meta.page_size:
            raise self.damage_error(f"is truncated: {len(self.data)} of {self.meta.pages * self.meta.page_size} bytes")

    def __enter__(self) -> BoltFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.data.close()

    def damage_error(self, what: str) -> SnapshotDamaged:
        """The error for a file that can't be read completely."""
        return SnapshotDamaged(f"{self._name} {what}", state="the file was only read", remedy="use another snapshot")

    def buckets(self) -> dict[bytes, bytes]:
        """The value of each bucket, by name."""
        return {name: item.value for name, item in self._buckets().items()}

    def _buckets(self) -> dict[bytes, _Leaf]:
        items = (item for base in self._leaf_pages(self.meta.root) for item in self._leaf_at(base))
        return {item.key: item for item in items if item.flags & _IS_BUCKET}

    def items(self, bucket: bytes) -> Iterator[BoltItem]:
        """Keys and values of a bucket, in order; none if there is no such bucket."""
        data = self.data
        for key, value, end in self.item_offsets(bucket):
            yield data[key:value], data[value:end]

    def item_offsets(self, bucket: bytes, start: bytes = b"") -> Iterator[tuple[int, int, int]]:
        """Offsets in :attr:`data` of each item of a bucket, without copying it: start of the key, start and end of the
        value.

        Args:
            start: Pages that have only smaller keys are skipped.

        Raises:
            SnapshotDamaged: The tree of pages is broken.
        """
        found = self._buckets().get(bucket)
        if found is None:
            return
        root, _ = _BUCKET.unpack_from(found.value)
        bases = self._leaf_pages(root, start) if root else (found.at + _BUCKET.size,)
        data, head, size = self.data, _PAGE.size, _LEAF_ITEM.size
        try:
            for base in bases:
                at = base + head
                table = data[at : at + _PAGE.unpack_from(data, base)[2] * size]
                for _, pos, ksize, vsize in _LEAF_ITEM.iter_unpack(table):
                    key = at + pos
                    value = key + ksize
                    yield key, value, value + vsize
                    at += size
        except struct.error as error:
            raise self.damage_error(f"has a broken page: {error}") from error

    def last_key(self, bucket: bytes) -> bytes:
        """The last key of a bucket; empty if it has none. Reads one page of each level."""
        found = self._buckets().get(bucket)
        if found is None:
            return b""
        page, _ = _BUCKET.unpack_from(found.value)
        while page and (children := self.child_pages(page)) is not None:
            page = children[-1][1]
        items = self.leaf_items(page) if page else self._leaf_at(found.at + _BUCKET.size)
        return items[-1].key if items else b""

    def child_pages(self, page: int) -> list[tuple[bytes, int]] | None:
        """First key and page of each child; None if the page is a leaf."""
        base = self._page(page)
        _, flags, count, _ = _PAGE.unpack_from(self.data, base)
        if flags & _LEAF:
            return None
        found = []
        for at in range(base + _PAGE.size, base + _PAGE.size + count * _BRANCH_ITEM.size, _BRANCH_ITEM.size):
            pos, ksize, child = _BRANCH_ITEM.unpack_from(self.data, at)
            found.append((self.data[at + pos : at + pos + ksize], child))
        return found

    def leaf_items(self, page: int) -> list[_Leaf]:
        """Items of a leaf page."""
        return self._leaf_at(self._page(page))

    def _leaf_at(self, base: int) -> list[_Leaf]:
        found, at = list[_Leaf](), base + _PAGE.size
        for _ in range(_PAGE.unpack_from(self.data, base)[2]):
            flags, pos, ksize, vsize = _LEAF_ITEM.unpack_from(self.data, at)
            key, value = at + pos, at + pos + ksize
            found.append(_Leaf(flags, self.data[key:value], self.data[value : value + vsize], value))
            at += _LEAF_ITEM.size
        return found

    def _leaf_pages(self, page: int, start: bytes = b"", depth: int = 0) -> Iterator[int]:
        """Offsets of all leaf pages below a page, in order; skips those that have only keys before ``start``."""
        if depth > _DEEPEST:
            raise self.damage_error("has a page that refers to itself")
        children = self.child_pages(page)
        if children is None:
            yield self._page(page)
            return
        following = [key for key, _ in children[1:]]
        for _, child in children[bisect_right(following, start) :]:
            yield from self._leaf_pages(child, start, depth + 1)

    def _page(self, page: int) -> int:
        """Offset of a branch or leaf page."""
        base = page * self.meta.page_size
        if 2 <= page < self.meta.pages:
            number, flags, _, overflow = _PAGE.unpack_from(self.data, base)
            if number == page and flags in (_BRANCH, _LEAF) and page + overflow < self.meta.pages:
                return base
        raise self.damage_error(f"has a broken page ({page})")

    def _newest_meta(self) -> _Meta:
        metas = []
        for base in (0, *_PAGE_SIZES):
            if base + _PAGE.size + _META.size + 8 > len(self.data):
                break
            raw = self.data[base + _PAGE.size : base + _PAGE.size + _META.size]
            magic, version, page_size, _, root, _, _, pages, transaction = _META.unpack(raw)
            (checksum,) = struct.unpack_from("<Q", self.data, base + _PAGE.size + _META.size)
            if (magic, version) == (_MAGIC, _VERSION) and base in (0, page_size) and checksum == _fnv(raw):
                metas.append(_Meta(page_size, root, pages, transaction))
        if not metas:
            raise self.damage_error("is not an etcd database")
        return max(metas, key=lambda meta: meta.transaction)


def create_empty_bolt_file(path: Path) -> None:
    """Write an empty file, as bbolt does, without a list of free pages."""
    size = _PAGE_SIZES[0]
    pages = [_meta_page(size, 2, 3, transaction) for transaction in (0, 1)]
    path.write_bytes(b"".join(page.ljust(size, b"\0") for page in (*pages, _PAGE.pack(2, _LEAF, 0, 0))))
    path.chmod(0o600)


def _meta_page(page_size: int, root: int, pages: int, transaction: int) -> bytes:
    body = _META.pack(_MAGIC, _VERSION, page_size, 0, root, 0, _NO_FREE_LIST, pages, transaction)
    return _PAGE.pack(transaction % 2, _META_FLAG, 0, 0) + body + struct.pack("<Q", _fnv(body))


class BoltEditor:
    """Change buckets of a file in place. Changes take effect with :meth:`commit`.

    Args:
        path: The file. What follows its last page is removed, since a snapshot's checksum would no longer match.
    """

    def __init__(self, path: Path) -> None:
        self._old = BoltFile(path)
        self._page_size = self._old.meta.page_size
        self._next = self._old.meta.pages
        self._buckets = self._old.buckets()
        self._file: BinaryIO = path.open("r+b")
        self._file.seek(self._next * self._page_size)

    def __enter__(self) -> BoltEditor:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._old.data.close()

    def replace(self, bucket: bytes, items: Iterable[BoltItem]) -> None:
        """Replace the contents of a bucket, or create it.

        Args:
            items: In the order of their keys.
        """
        self._set_root(bucket, self._tree([_Leaf(0, *item) for item in items]))

    def append(self, bucket: bytes, items: Iterable[BoltItem]) -> None:
        """Add items at the end of a bucket; only once per edit. Writes only the right edge of the bucket's tree.

        Args:
            items: In the order of their keys, which are greater than all keys in the bucket.
        """
        added = [_Leaf(0, *item) for item in items]
        page, _ = _BUCKET.unpack_from(self._buckets.get(bucket, bytes(_BUCKET.size)))
        if not page:
            self._set_root(bucket, self._tree([*(_Leaf(0, *item) for item in self._old.items(bucket)), *added]))
            return
        edge: list[list[tuple[bytes, int]]] = []
        while (children := self._old.child_pages(page)) is not None:
            edge.append(children)
            page = children[-1][1]
        level = self._leaves([*self._old.leaf_items(page), *added])
        for children in reversed(edge):
            level[0] = (children[-1][0], level[0][1])  # keep the parent's separator: it is not above the first key
            level = self._branches([*children[:-1], *level])
        self._set_root(bucket, self._top(level))

    def truncate(self, bucket: bytes, end: bytes) -> None:
        """Remove all items of a bucket from the key ``end`` on; only once per edit. Pages before it are unchanged."""
        root, _ = _BUCKET.unpack_from(self._buckets.get(bucket, bytes(_BUCKET.size)))
        if not root:
            self.replace(bucket, [item for item in self._old.items(bucket) if item[0] < end])
            return
        level = [(b"", int(root))]
        while self._old.child_pages(level[0][1]) is not None:
            below = [child for _, page in level for child in self._old.child_pages(page) or ()]
            level = [child for child in below if child[0] < end] or below[:1]
        _, last = level.pop()
        rest = [item for item in self._old.leaf_items(last) if item.key < end]
        self._set_root(bucket, self._top(level + self._leaves(rest) if rest or not level else level))

    def commit(self) -> None:
        """Switch the file to the changed buckets."""
        root = self._tree([_Leaf(_IS_BUCKET, name, value) for name, value in sorted(self._buckets.items())])
        self._file.truncate(self._next * self._page_size)
        newest = self._old.meta.transaction
        for transaction in (newest + 1, newest + 2):  # a transaction writes the meta page of its own parity
            self._file.seek(transaction % 2 * self._page_size)
            self._file.write(_meta_page(self._page_size, root, self._next, transaction))
        self._file.flush()

    def _set_root(self, bucket: bytes, root: int) -> None:
        _, sequence = _BUCKET.unpack_from(self._buckets.get(bucket, bytes(_BUCKET.size)))
        self._buckets[bucket] = _BUCKET.pack(root, sequence)

    def _tree(self, items: list[_Leaf]) -> int:
        """Write items as a new tree; returns its root page."""
        return self._top(self._leaves(items))

    def _top(self, level: list[tuple[bytes, int]]) -> int:
        while len(level) > 1:
            level = self._branches(level)
        return level[0][1]

    def _leaves(self, items: list[_Leaf]) -> list[tuple[bytes, int]]:
        groups = _split(items, lambda item: _LEAF_ITEM.size + len(item.key) + len(item.value), self._room, least=1)
        return [(group[0].key if group else b"", self._leaf(group)) for group in groups]

    def _branches(self, children: list[tuple[bytes, int]]) -> list[tuple[bytes, int]]:
        groups = _split(children, lambda child: _BRANCH_ITEM.size + len(child[0]), self._room, least=2)
        return [(group[0][0], self._branch(group)) for group in groups]

    @property
    def _room(self) -> int:
        return self._page_size - _PAGE.size

    def _leaf(self, items: list[_Leaf]) -> int:
        head, body = bytearray(), bytearray()
        for number, (flags, key, value, _) in enumerate(items):
            pos = (len(items) - number) * _LEAF_ITEM.size + len(body)
            head += _LEAF_ITEM.pack(flags, pos, len(key), len(value))
            body += key + value
        return self._write(_LEAF, len(items), head + body)

    def _branch(self, children: list[tuple[bytes, int]]) -> int:
        head, body = bytearray(), bytearray()
        for number, (key, page) in enumerate(children):
            pos = (len(children) - number) * _BRANCH_ITEM.size + len(body)
            head += _BRANCH_ITEM.pack(pos, len(key), page)
            body += key
        return self._write(_BRANCH, len(children), head + body)

    def _write(self, flags: int, count: int, body: bytearray) -> int:
        page, pages = self._next, -(-(_PAGE.size + len(body)) // self._page_size)
        padding = pages * self._page_size - _PAGE.size - len(body)
        self._file.write(_PAGE.pack(page, flags, count, pages - 1) + body + bytes(padding))
        self._next += pages
        return page


def _split(items: list[_T], size: Callable[[_T], int], room: int, *, least: int) -> list[list[_T]]:
    """Split items into pages: as many as fit, but at least ``least`` (a page with large items has overflow pages).

    bbolt panics (``parent must have at least 2 children``) when it deletes from the only child of a branch.
    """
    groups, used = [list[_T]()], 0
    for item in items:
        needed = size(item)
        if len(groups[-1]) >= least and used + needed > room:
            groups.append([])
            used = 0
        groups[-1].append(item)
        used += needed
    if len(groups) > 1 and len(groups[-1]) < least:
        rest = groups.pop() if len(groups[-2]) < 2 * least - len(groups[-1]) else []
        if rest:
            groups[-1] += rest
        else:
            missing = least - len(groups[-1])
            groups[-1] = groups[-2][-missing:] + groups[-1]
            del groups[-2][-missing:]
    return groups


def _fnv(data: bytes) -> int:
    """FNV-1a with 64 bits, the checksum of meta pages."""
    found = 0xCBF2_9CE4_8422_2325
    for byte in data:
        found = ((found ^ byte) * 0x100_0000_01B3) & 0xFFFF_FFFF_FFFF_FFFF
    return found
