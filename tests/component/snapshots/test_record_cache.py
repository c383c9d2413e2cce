"""The cache of manifests and marks, with a real S3 server whose requests are counted."""

from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.snapshots import RetentionSettings, SigningSettings
from tasks.base.run import Run
from tasks.data.copies import SnapshotChoice
from tasks.data.retention import PruneReview
from tasks.data.snapshots import Catalog, Manifest, Repository
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.marks import Pin, write_mark
from tasks.data.snapshots.stores.last_seen import LastSeenRecord
from tasks.data.snapshots.stores.manifests import find_vanished_snapshot
from tasks.data.snapshots.stores.s3 import S3Store
from tasks.errors import InputError, StoreError
from tasks.operations.backup.verification import read_stores
from tasks.operations.restore import checks
from tests.support.s3.proxy import FaultProxy
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.store_builder import (
    KEY,
    NOW,
    TRUSTED,
    add_stored_snapshot,
    read_store_catalog,
    serialize_manifest,
)

pytestmark = pytest.mark.component


@dataclass
class Site:
    """A bucket with four verified snapshots, oldest first, which this machine has read once."""

    store: S3Store
    proxy: FaultProxy
    manifests: list[Manifest]
    state_dir: Path

    @property
    def cache_file(self) -> Path:
        return self.state_dir / "stores" / "offsite.cache"

    def read(self) -> Catalog:
        self.proxy.requests.clear()
        return read_store_catalog(self.store)

    def count_record_reads(self) -> int:
        paths = [request.target.partition("?")[0] for request in self.proxy.find_requests("GET")]
        return sum("/manifests/" in path or "/marks/" in path for path in paths)

    def refuse(self, key: str) -> None:
        """The listing stays the same, as for an archived object."""
        self.proxy.add(method="GET", contains=f"/{key}", status=403, code="AccessDenied", times=1000)

    def make_cluster(self, last: int) -> Cluster:
        retention = RetentionSettings(last=last, hourly=0, daily=0, weekly=0, monthly=0, min_verified=1)
        cluster = sample_cluster(self.state_dir)
        settings = cluster.snapshots.replace(retention=retention, signing=SigningSettings(trusted_keys=(TRUSTED,)))
        return replace(cluster, hosts=(), snapshots=settings)


@pytest.fixture
def site(proxied_store: S3Store, s3_proxy: FaultProxy, tmp_path: Path) -> Iterator[Site]:
    proxied_store.record = LastSeenRecord(tmp_path / "stores" / "offsite", "offsite", proxied_store.where)
    manifests = [add_stored_snapshot(proxied_store, NOW - timedelta(hours=9 - n), level="opened") for n in range(4)]
    site = Site(proxied_store, s3_proxy, manifests, tmp_path)
    site.read()
    assert site.count_record_reads() == 8
    with Run():
        yield site


def test_only_the_newest_manifest_and_new_records_are_read_again(site: Site) -> None:
    cached = site.read()
    assert site.count_record_reads() == 1
    assert site.cache_file.stat().st_mode & 0o777 == 0o600
    site.cache_file.unlink()
    assert site.read() == cached

    write_mark(site.store, Pin.create(site.manifests[0], NOW, "audit"), KEY)
    assert site.read().entries[-1].pinned
    assert site.count_record_reads() == 2


def test_a_record_that_was_replaced_or_deleted_is_noticed(site: Site) -> None:
    replaced, deleted, *others = site.manifests
    same_size = serialize_manifest(replaced, KEY).replace(b"etcd-02", b"etcd-03")
    site.store.put(manifest_key(replaced.id), same_size)
    site.store.delete(manifest_key(deleted.id))
    catalog = site.read()
    assert {entry.id for entry in catalog.entries} == {manifest.id for manifest in others}
    assert [ignored.id for ignored in catalog.ignored] == [replaced.id]
    assert deleted.id.encode() not in zstd.decompress(site.cache_file.read_bytes())


def test_a_cached_record_counts_only_while_its_signer_is_trusted(site: Site) -> None:
    assert read_store_catalog(site.store, None).entries == ()


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda content: content[:-9], id="truncated"),
        pytest.param(lambda _content: b"", id="empty"),
        pytest.param(lambda _content: zstd.compress(b'{"a": 1}'), id="of another format"),
        pytest.param(
            lambda content: zstd.compress(
                zstd.decompress(content).replace(b"opened", b"stream").replace(b"-02", b"-03")
            ),
            id="edited",
        ),
    ],
)
def test_a_damaged_cache_changes_no_result(site: Site, damage: Callable[[bytes], bytes]) -> None:
    expected = site.read()
    site.cache_file.write_bytes(damage(site.cache_file.read_bytes()))
    assert site.read() == expected
    assert site.count_record_reads() == 8


def test_a_store_that_can_only_be_listed_is_an_error_as_without_a_cache(site: Site) -> None:
    site.refuse("manifests/")
    with pytest.raises(StoreError):
        site.read()


def test_the_verification_reads_the_store_itself_and_later_commands_know_its_result(site: Site) -> None:
    site.refuse(manifest_key(site.manifests[1].id))
    (catalog,) = read_stores(Repository(site.make_cluster(last=9), {"offsite": site.store})).catalogs
    assert [ignored.id for ignored in catalog.ignored] == [site.manifests[1].id]
    assert site.read() == catalog


def test_retention_reads_the_store_itself_only_before_it_removes_something(site: Site) -> None:
    stores, catalog = {"offsite": site.store}, site.read()
    site.proxy.requests.clear()
    assert not PruneReview.of_stores(Repository(site.make_cluster(last=9), stores), known_catalogs=[catalog]).plan.steps
    assert site.proxy.requests == []

    site.refuse(manifest_key(site.manifests[2].id))  # so the second one is among the last two
    review = PruneReview.of_stores(Repository(site.make_cluster(last=2), stores), known_catalogs=[catalog])
    assert [step.name for step in review.plan.steps] == [site.manifests[0].id]


def test_a_backup_finds_the_last_seen_snapshot_without_a_listing(site: Site) -> None:
    site.store.record.remember(add_stored_snapshot(site.store, datetime.now(UTC)).id)
    site.proxy.requests.clear()
    assert find_vanished_snapshot(site.store, TRUSTED) is None
    assert len(site.proxy.requests) == site.count_record_reads() == 1


def test_a_snapshot_that_is_recorded_by_its_second_is_found_without_listing_the_others(site: Site) -> None:
    second = add_stored_snapshot(site.store, datetime.now(UTC)).id.partition("-")[0]
    site.store.record.remember(second)
    site.proxy.requests.clear()
    assert find_vanished_snapshot(site.store, TRUSTED) is None
    assert len(site.proxy.find_requests("GET", second)) == len(site.proxy.requests) == 2


def test_the_name_of_a_snapshot_is_checked_without_reading_a_record(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        Repository, "connect", lambda cluster, _: nullcontext(Repository(cluster, {"offsite": site.store}))
    )
    site.proxy.requests.clear()
    checks.check_snapshot_exists(site.make_cluster(last=9), SnapshotChoice(site.manifests[1].id[-8:]))
    assert len(site.proxy.requests) == 1
    with pytest.raises(InputError):
        checks.check_snapshot_exists(site.make_cluster(last=9), SnapshotChoice("0badc0de"))
