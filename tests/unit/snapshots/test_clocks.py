"""Which state is the latest while a clock was wrong."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from tasks.base.config.snapshots import RetentionSettings
from tasks.data.copies import find_snapshot
from tasks.data.copies.latest import find_skipped_newer_snapshots
from tasks.data.retention import pruning
from tasks.data.retention.pruning import choose_retention_time
from tasks.data.retention.snapshot_removal import review_retention
from tasks.data.snapshots.catalog import find_recoverable_snapshots
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import Refused
from tasks.machines.ssh.shell import Shell
from tests.support.hosts.local_cluster import make_local_cluster
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, read_store_catalog

HOUR = timedelta(hours=1)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "store", "prod-a")


def test_latest_goes_by_revision_while_one_is_from_the_future(store: DirectoryStore) -> None:
    """A clock was five hours ahead; after its correction, newer snapshots look older."""
    future_snapshot = add_stored_snapshot(store, NOW + 5 * HOUR, revision_min=1000, revision_max=1000)
    newest = add_stored_snapshot(store, NOW, revision_min=1001, revision_max=1001)
    catalogs = [read_store_catalog(store)]
    selection = find_snapshot(catalogs, "latest", now=NOW)
    assert selection.manifest == newest
    assert [entry.id for entry, _ in find_skipped_newer_snapshots(catalogs, selection)] == [future_snapshot.id]


def test_latest_is_refused_if_revisions_are_of_different_clusters(store: DirectoryStore) -> None:
    future_snapshot = add_stored_snapshot(store, NOW + 5 * HOUR, revision_min=1000, revision_max=1000)
    restored = add_stored_snapshot(store, NOW, etcd_cluster_id="0123456789abcdef", revision_min=2000, revision_max=2000)
    with pytest.raises(Refused, match="it is unclear which snapshot is the latest") as excinfo:
        find_snapshot([read_store_catalog(store)], "latest", now=NOW)
    assert all(snapshot.id in str(excinfo.value.remedy) for snapshot in (future_snapshot, restored))
    assert find_snapshot([read_store_catalog(store)], restored.id, now=NOW).manifest == restored


def test_a_removed_future_dated_snapshot_is_not_reported_as_deleted(store: DirectoryStore) -> None:
    """It does not count as deleted by an attacker, unless nothing newer is there."""
    now = datetime.now(UTC)
    future_snapshot, newest = add_stored_snapshot(store, now + 60 * 24 * HOUR), add_stored_snapshot(store, now + HOUR)
    before = read_store_catalog(store)
    store.delete(manifest_key(future_snapshot.id))
    assert find_recoverable_snapshots(read_store_catalog(store), before) == ()
    store.delete(manifest_key(newest.id))
    assert [entry.id for entry in find_recoverable_snapshots(read_store_catalog(store), before)] == [
        future_snapshot.id,
        newest.id,
    ]


def test_no_snapshot_is_old_by_a_clock_that_is_ahead_of_all_hosts(store: DirectoryStore) -> None:
    """The new snapshot has the same wrong time, so it does not show."""
    now, settings = datetime.now(UTC), RetentionSettings(last=1, max_age=30 * 24 * HOUR)
    for age in (60 * 24 * HOUR, 59 * 24 * HOUR, 0 * HOUR):
        add_stored_snapshot(store, now - age, kind="safety" if age else "scheduled")
    for clock_offset, kept_count in ((60 * 24 * HOUR, 3), (HOUR / 4, 1)):
        retention_time = choose_retention_time(now, [now - clock_offset, datetime.fromtimestamp(0, UTC)])
        assert (
            len(review_retention(store, read_store_catalog(store), settings, retention_time).decisions.ids_to_keep)
            == kept_count
        )


@pytest.mark.parametrize(("lead", "asked_count"), [(HOUR, 1), (48 * HOUR, 3)])
def test_other_hosts_are_asked_for_the_time_only_if_those_that_respond_doubt_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lead: timedelta, asked_count: int
) -> None:
    """A backup has waited for a host that is off when it took the lock."""
    monkeypatch.setattr(pruning, "datetime", Mock(wraps=datetime, now=lambda zone: datetime.now(zone) + lead))
    hosts = make_local_cluster(tmp_path).hosts
    Shell(hosts[0]).run("true")
    assert len(pruning._read_host_clocks(hosts).results) == asked_count
