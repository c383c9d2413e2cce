"""All keys at one revision, of a snapshot or of the running cluster, read page by page.

For each request, etcd counts all keys of the range, even if it returns only a few: a page out of a million keys takes
it 100 ms, and a thousand such pages slow down all clients (source: treeIndex.Revisions; seen: 115 ns per key). So the
keys are read first, without values and many at a time; then the values, in ranges no larger than one page.
"""

from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Literal, Protocol

from tasks.base.config.recovery_target import parse_recovery_target
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Command, Message, Wording
from tasks.data.snapshots import CatalogEntry, Repository
from tasks.errors import InputError, RequestTooLarge, TransientHostError
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.errors import DatabaseFull, HistoryCompacted
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.key_ranges import prefix_range_end
from tasks.machines.etcd.leases import GrantedLease
from tasks.machines.etcd.rpc import KeyPage, KeyValue
from tasks.machines.etcd.startup import MEMBER_DISK_OVERHEAD_BYTES
from tasks.machines.releases.etcd_tools import ensure_local_etcd_binaries, release_for_snapshot

#: Keys to request in the first page, and at most in any page: even with etcd's largest values (1.5 MiB), a response
#: needs at most 384 MiB of memory, here and in the member.
FIRST_PAGE_KEYS, MAX_PAGE_KEYS = 16, 256

#: The same limits for pages of keys without values.
FIRST_KEYS_ONLY_PAGE, MAX_KEYS_ONLY_PAGE = 1024, 16384

#: Target size of a page in bytes: large enough that round trips hardly matter, small enough not to slow down the
#: cluster.
TARGET_PAGE_BYTES = 2 << 20

#: Single keys in one request: etcd's default for max-txn-ops.
MAX_KEYS_PER_REQUEST = 128


class KeyReader(Protocol):
    """The requests of :class:`~tasks.machines.etcd.client.EtcdClient` that read keys."""

    def page(self, start: bytes, end: bytes | None, limit: int, revision: int, keys_only: bool) -> KeyPage:
        """The first keys of a range."""

    def read(self, keys: Sequence[bytes], *, revision: int) -> tuple[KeyValue | None, ...]:
        """Single keys; None for each that does not exist."""


@dataclass(frozen=True)
class Keyspace:
    """Keys and values at one revision."""

    name: str  # a snapshot's id, or ``now``
    revision: int  # never 0
    reader: KeyReader = field(repr=False)
    notes: tuple[Wording, ...] = ()  # shown before it is restored
    member: EtcdClient | None = field(default=None, repr=False)  # the temporary member that serves a snapshot
    # The leases of a snapshot, if they were asked for.
    leases: tuple[GrantedLease, ...] = field(default=(), repr=False)

    @property
    def endpoint(self) -> str:
        """URL of the temporary member; empty for the running cluster."""
        return self.member.endpoint if self.member else ""

    def read_key(self, key: bytes) -> KeyValue | None:
        """Read one key; None if it does not exist. Raises the same as :meth:`items`."""
        return next(self.read_keys([key]), None)

    def get(self, key: bytes) -> bytes | None:
        """The value of :meth:`read_key`."""
        item = self.read_key(key)
        return item.value if item else None

    def read_keys(self, keys: Iterable[bytes]) -> Iterator[KeyValue]:
        """Read those of any number of keys that exist, in order, many per request. Raises the same as :meth:`items`."""
        wanted, first, limit, most = sorted(set(keys) - {b""}), 0, FIRST_PAGE_KEYS, MAX_KEYS_PER_REQUEST
        while batch := wanted[first : first + min(limit, most)]:
            try:
                page = self._read_batch(batch)
            except RequestTooLarge, DatabaseFull:  # max-txn-ops is lower; if it is full, etcd 3.5.0 refuses any
                if len(batch) == 1:
                    raise
                most = len(batch) // 2
                continue
            yield from page.items
            first, limit = first + len(batch), next_page_limit(page) if page.items else most

    def _read_batch(self, keys: Sequence[bytes]) -> KeyPage:
        if len(keys) == 1:
            return self._read_page(keys[0], keys[0] + b"\0", 1)
        with _translate_compaction(self.name):
            return KeyPage(tuple(filter(None, self.reader.read(keys, revision=self.revision))), False, self.revision)

    def items(self, spans: Iterable[KeyRange]) -> Iterator[KeyValue]:
        """Read the keys of some ranges, in order within each; only one page is in memory at a time.

        Raises:
            TransientHostError: The cluster has compacted the revision, or no member responds.
            SnapshotError: The snapshot can't be read without a password.
            HostError: A member refused the request.
        """
        for is_single, group in groupby(spans, lambda span: span == single_key_range(span.start)):
            if is_single:
                yield from self.read_keys(span.start for span in group)
            else:
                yield from self._read_ranges(group)

    def _read_ranges(self, spans: Iterable[KeyRange]) -> Iterator[KeyValue]:
        limit = FIRST_PAGE_KEYS
        for span in spans:
            page = self._read_page(span.start, span.end, limit)
            yield from page.items
            if page.more and page.items:
                limit = yield from self._read_long_range(_key_after(page), span.end, next_page_limit(page))

    def _read_long_range(self, start: bytes, end: bytes | None, limit: int) -> Generator[KeyValue, None, int]:
        """Read a range with more keys than one page; returns the number of keys to request in the next page."""
        has_more, outline_limit = True, FIRST_KEYS_ONLY_PAGE
        while has_more:
            outline = self._read_page(start, end, outline_limit, keys_only=True)
            keys = [item.key for item in outline.items]
            has_more = outline.more and bool(keys)
            if has_more:
                start = _key_after(outline)
                outline_limit = next_page_limit(outline, FIRST_KEYS_ONLY_PAGE, MAX_KEYS_ONLY_PAGE)
            first = 0
            while first < len(keys):
                last = min(first + limit, len(keys)) - 1
                page = self._read_page(keys[first], keys[last] + b"\0", limit)
                yield from page.items
                first, limit = last + 1, next_page_limit(page)
        return limit

    def _read_page(self, start: bytes, end: bytes | None, limit: int, *, keys_only: bool = False) -> KeyPage:
        with _translate_compaction(self.name):
            return self.reader.page(start, end, limit, self.revision, keys_only)


def current_keyspace(members: MemberClients) -> Keyspace:
    """All keys at the cluster's current revision; readable until the cluster compacts it."""
    return Keyspace("now", members.page(b"", None, 1, 0).revision, members)


def keyspace_at(members: MemberClients, target: str) -> Keyspace | None:
    """All keys at an earlier revision; None if the cluster has compacted it, or if ``target`` is a time.

    Raises:
        InputError: The cluster has not reached that revision yet.
    """
    revision = parse_recovery_target(target).revision
    if not revision:
        return None
    newest = members.call_with_failover(lambda client: client.newest_revision())
    if revision > newest:
        raise InputError(
            f"the cluster is at revision {newest}, not yet at {revision}",
            remedy=Message(Command("history", "--prefix", "").in_backticks, " lists the revisions of all keys"),
        )
    try:
        members.page(b"\0", b"\1", 1, revision, keys_only=True)
    except HistoryCompacted:
        return None
    return Keyspace(f"revision {revision}", revision, members)


def _key_after(page: KeyPage) -> bytes:
    """The first possible key after a page."""
    return page.items[-1].key + b"\0"


def next_page_limit(page: KeyPage, least: int = FIRST_PAGE_KEYS, most: int = MAX_PAGE_KEYS) -> int:
    """Number of keys to request in the next page. Pure."""
    page_bytes = sum(len(item.key) + len(item.value) + 64 for item in page.items)
    return max(least, min(most, TARGET_PAGE_BYTES * len(page.items) // max(page_bytes, 1)))


@contextmanager
def _translate_compaction(name: str) -> Iterator[None]:
    try:
        yield
    except HistoryCompacted as error:
        raise TransientHostError(
            f"the cluster compacted revisions while {name} was read",
            state="nothing was changed",
            remedy="run it again; if that does not help, select fewer keys",
        ) from error


KeyChangeKind = Literal["added", "changed", "removed", "unchanged"]

OldAndNewKey = tuple[KeyValue | None, KeyValue | None]


def pair_by_key(old: Iterable[KeyValue], new: Iterable[KeyValue]) -> Iterator[OldAndNewKey]:
    """Pair the keys of two sorted sequences; None where one lacks the key. Keeps one key of each in memory."""
    old_items, new_items = iter(old), iter(new)
    old_item, new_item = next(old_items, None), next(new_items, None)
    while old_item is not None or new_item is not None:
        if new_item is None or (old_item is not None and old_item.key < new_item.key):
            yield old_item, None
            old_item = next(old_items, None)
        elif old_item is None or new_item.key < old_item.key:
            yield None, new_item
            new_item = next(new_items, None)
        else:
            yield old_item, new_item
            old_item, new_item = next(old_items, None), next(new_items, None)


def classify_key_change(pair: OldAndNewKey) -> KeyChangeKind:
    """The change from old to new; a key that was written again with the same value is unchanged."""
    old, new = pair
    if old is None:
        return "added"
    if new is None:
        return "removed"
    return "unchanged" if old.value == new.value else "changed"


@dataclass(frozen=True)
class KeyDiff:
    """The change of one key, without its values."""

    key: bytes
    what: KeyChangeKind
    old_bytes: int | None  # size of the old value; None if the key did not exist
    new_bytes: int | None  # size of the new value; None if the key does not exist
    recreated: bool  # whether it was deleted and created again in between

    @classmethod
    def from_pair(cls, pair: OldAndNewKey) -> KeyDiff:
        """The change between the two states of a key."""
        old, new = pair
        key = old.key if old else new.key if new else b""
        recreated = old is not None and new is not None and old.create_revision != new.create_revision
        sizes = (None if old is None else len(old.value), None if new is None else len(new.value))
        return cls(key, classify_key_change(pair), *sizes, recreated)


@contextmanager
def open_snapshot_keyspace(
    repository: Repository, entry: CatalogEntry, scratch_parent: Path | None = None, *, with_leases: bool = False
) -> Iterator[Keyspace]:
    """Open the keys of a snapshot while the block runs; afterwards, all its files are removed from this machine.

    Args:
        scratch_parent: Directory with space for twice the database; by default the system's directory for temporary
            files.
        with_leases: Whether to read its leases, too, before they can expire in the temporary member.

    Raises:
        StoreError, SnapshotError: The snapshot can't be fetched or is damaged, or this machine lacks disk space or
            memory.
        InputError: The key to decrypt it is not on this machine.
        ReleaseError: etcd's programs are not available.
    """
    manifest = entry.manifest
    tools = ensure_local_etcd_binaries(release_for_snapshot(repository.cluster.release, manifest.etcd_version))
    with local_scratch_directory(
        scratch_parent, needed=2 * manifest.db_bytes + MEMBER_DISK_OVERHEAD_BYTES
    ) as scratch_dir:
        fetched = repository.fetch(entry, scratch_dir / "snapshot.db")
        leases = fetched.contents.leases if with_leases else ()
        with fetched.serve_and_remove(tools) as (client, revision):
            yield Keyspace(fetched.name, revision, client, fetched.notes, client, leases)


@dataclass(frozen=True)
class KeyRange:
    """The keys from ``start`` up to, but not including, ``end``; up to the last key if ``end`` is None."""

    start: bytes
    end: bytes | None

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)


ALL_KEYS_RANGE = KeyRange(b"", None)


def single_key_range(key: bytes) -> KeyRange:
    """The range of a single key."""
    return KeyRange(key, key + b"\0")


def prefix_key_range(prefix: bytes) -> KeyRange:
    """All keys that start with these bytes."""
    end = prefix_range_end(prefix)
    return KeyRange(prefix, None if end == b"\0" else end)


def merge_key_ranges(spans: Iterable[KeyRange]) -> tuple[KeyRange, ...]:
    """The same keys as sorted ranges that do not overlap, so that each key is read once."""
    merged: list[KeyRange] = []
    for span in sorted(spans, key=lambda span: span.start):
        if not merged or (merged[-1].end is not None and merged[-1].end < span.start):
            merged.append(span)
            continue
        end = merged[-1].end
        if end is not None and (span.end is None or span.end > end):
            merged[-1] = KeyRange(merged[-1].start, span.end)
    return tuple(merged)


_SEPARATOR = b"/"
LARGEST_KEYS_SHOWN = 10


def iter_key_prefixes(key: bytes, base: bytes, depth: int) -> Iterator[bytes]:
    """The prefixes of a key: the base itself, then with one more path element each, up to ``depth`` elements.

    ``/registry/pods/x/y`` is below ``/registry/`` (one element) and ``/registry/pods/`` (two).
    """
    yield base
    offset = len(base)
    if key[offset : offset + 1] == _SEPARATOR:
        offset += 1  # a slash at the start, or after a base without one, is not an element
    for _ in range(depth):
        separator_offset = key.find(_SEPARATOR, offset)
        if separator_offset < 0:
            return
        offset = separator_offset + 1
        yield key[:offset]


@dataclass
class KeyTotals:
    """Number of keys, and bytes of their keys and values."""

    keys: int = 0
    bytes: int = 0

    def add(self, size: int) -> None:
        """Count one key of this size in bytes."""
        self.keys += 1
        self.bytes += size


@dataclass
class PrefixStatistics:
    """Statistics of the keys below a prefix."""

    base: bytes
    depth: int  # number of further path elements to distinguish
    tree: dict[bytes, KeyTotals] = field(default_factory=dict)
    # Size of the value, key, and revision of the last change; the largest first.
    largest: list[tuple[int, bytes, int]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.tree[self.base] = KeyTotals()

    def add(self, item: KeyValue) -> None:
        """Count one key."""
        for prefix in iter_key_prefixes(item.key, self.base, self.depth):
            self.tree.setdefault(prefix, KeyTotals()).add(len(item.key) + len(item.value))
        entry = (len(item.value), item.key, item.mod_revision)
        if len(self.largest) < LARGEST_KEYS_SHOWN or entry > self.largest[-1]:
            self.largest = sorted([*self.largest, entry], reverse=True)[:LARGEST_KEYS_SHOWN]

    @property
    def total(self) -> KeyTotals:
        """Totals of all keys."""
        return self.tree[self.base]


@dataclass
class ChangesByPrefix:
    """Counts of changes below each prefix."""

    base: bytes
    depth: int
    tree: dict[bytes, Counter[str]] = field(default_factory=dict)

    def add(self, key: bytes, kind: str) -> None:
        """Count a change."""
        for prefix in iter_key_prefixes(key, self.base, self.depth):
            self.tree.setdefault(prefix, Counter())[kind] += 1
