"""Only what was read completely, and again, counts as damage. A directory store's reads are spoiled on their way."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from hashlib import sha256
from pathlib import Path

import pytest

from tasks.data.snapshots import CatalogEntry
from tasks.data.snapshots.bundle.recovery_bundle import read_intact_bundle, recovery_bundle_key
from tasks.data.snapshots.download.fetch import download_snapshot
from tasks.data.snapshots.download.store_copy import copy_signed_objects, copy_snapshot
from tasks.data.snapshots.stores.base import ObjectInfo
from tasks.data.snapshots.stores.confirmation import read_confirmed
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.data.snapshots.verify.scrub import compare_snapshot_copy
from tasks.errors import StoreError, StoreMissing, StoreUnavailable
from tests.support.snapshots.encryption import CODECS, KEYS, make_encoder
from tests.support.snapshots.repositories import make_repository
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import (
    KEY,
    NOW,
    TRUSTED,
    add_stored_snapshot,
    only_snapshot,
    read_store_catalog,
)

Fault = Callable[[bytes], bytes]


def short(data: bytes) -> bytes:
    return data[: len(data) // 2]


def flipped(position: int) -> Fault:
    return lambda data: data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]


def missing(_data: bytes) -> bytes:
    raise StoreMissing("no such object")


def refused(_data: bytes) -> bytes:
    raise StoreError("Input/output error")


class SpoilingStore(DirectoryStore):
    """Applies :attr:`faults` to the first reads of each object."""

    faults: tuple[Fault, ...] = ()

    def spoil(self, *faults: Fault) -> None:
        self.faults, self.read_keys = faults, list[str]()

    def read(self, key: str, start: int = 0) -> Iterator[bytes]:
        data = b"".join(super().read(key, start))
        if self.faults and (earlier_reads := self.read_keys.count(key)) < len(self.faults):
            self.read_keys.append(key)
            data = self.faults[earlier_reads](data)
        yield data


@pytest.fixture
def store(tmp_path: Path) -> SpoilingStore:
    """Has an encrypted, pinned snapshot with a bundle, and stored changes."""
    store, codec = SpoilingStore("local", tmp_path / "store", "prod-a"), CODECS["age"]
    manifest = add_stored_snapshot(
        store,
        pinned=True,
        encode=make_encoder(codec),
        compression=codec.compression,
        encryption="age",
        bundle_sha256=sha256(b"a bundle").hexdigest(),
    )
    store.put(recovery_bundle_key(manifest.id), b"a bundle")
    add_segments(store, make_changes(1010, 1011, NOW + timedelta(minutes=1)))
    return store


def fetch(store: SpoilingStore, entry: CatalogEntry, directory: Path) -> object:
    return download_snapshot(entry, store, KEYS, directory / "db").path.read_bytes()


def copy(store: SpoilingStore, entry: CatalogEntry, directory: Path) -> object:
    target = DirectoryStore("other", directory / "other", "prod-a")
    copy_snapshot(entry, store, target, read_store_catalog(target), KEY, lambda: NOW)
    copied = only_snapshot(target)
    return copied.manifest, copied.status.pins, copied.bundle, copy_signed_objects(store, target, "changes/", TRUSTED)


def list_contents(store: SpoilingStore, _entry: CatalogEntry, _directory: Path) -> object:
    catalog = read_store_catalog(store)
    return catalog.entries, list(catalog.segments)


def scrub(store: SpoilingStore, entry: CatalogEntry, _directory: Path) -> object:
    return compare_snapshot_copy(make_repository(store), entry).damage, read_intact_bundle(entry, store)


@pytest.mark.parametrize("use", [fetch, copy, list_contents, scrub])
@pytest.mark.parametrize(
    "faults",
    [(short,) * 3, (flipped(1), flipped(2)), (missing, refused), (lambda data: data * 2,)],
    ids=["short", "flipped", "errors", "long"],
)
def test_spoiled_reads_change_no_result(
    store: SpoilingStore,
    tmp_path_factory: pytest.TempPathFactory,
    use: Callable[[SpoilingStore, CatalogEntry, Path], object],
    faults: tuple[Fault, ...],
) -> None:
    entry = only_snapshot(store)
    expected = use(store, entry, tmp_path_factory.mktemp("intact"))
    store.spoil(*faults)
    assert use(store, entry, tmp_path_factory.mktemp("spoiled")) == expected


@pytest.mark.parametrize("faults", [(short,) * 4, tuple(map(flipped, range(4)))], ids=["short", "different"])
def test_reads_that_stay_short_or_differ_are_an_outage(store: SpoilingStore, faults: tuple[Fault, ...]) -> None:
    entry = only_snapshot(store)
    store.spoil(*faults)
    for read in (lambda: compare_snapshot_copy(make_repository(store), entry), lambda: read_store_catalog(store)):
        with pytest.raises(StoreUnavailable, match="were incomplete, or differed"):
            read()


def test_the_same_bad_news_twice_is_believed(store: SpoilingStore) -> None:
    entry = only_snapshot(store)
    store.spoil(flipped(1), flipped(1))
    assert "modified" in compare_snapshot_copy(make_repository(store), entry).damage
    store.spoil(missing, missing)
    with pytest.raises(StoreMissing):
        read_confirmed(store, entry.manifest.object)


def test_data_that_one_listing_lacks_is_not_missing(store: SpoilingStore, tmp_path: Path) -> None:
    class IncompleteStore(DirectoryStore):
        def list(self, prefix: str) -> Iterator[ObjectInfo]:
            return iter(()) if prefix == "data/" else super().list(prefix)

    assert only_snapshot(IncompleteStore("local", tmp_path / "store", "prod-a")) == only_snapshot(store)
