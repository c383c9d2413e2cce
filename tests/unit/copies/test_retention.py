"""What the heads of a real store mean for ``latest`` and retention, and when a loss of keys is reported."""

from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.snapshots import RetentionSettings
from tasks.data.copies import find_snapshot
from tasks.data.copies.data_copy import Difference
from tasks.data.copies.lost_keys import find_newly_lost_keys
from tasks.data.copies.marks import make_difference_mark
from tasks.data.retention.snapshot_removal import review_retention
from tasks.data.snapshots import Manifest
from tasks.data.snapshots.format.marks import write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import Refused
from tests.support.snapshots.store_builder import KEY, NOW, add_stored_snapshot, read_store_catalog

DAY = timedelta(days=1)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "store", "prod-a")


def add_backup(store: DirectoryStore, days_ago: int, revision: int, keys: int = 10, **changes: Any) -> Manifest:
    taken_at = NOW - days_ago * DAY
    return add_stored_snapshot(store, taken_at, revision_min=revision, revision_max=revision, keys=keys, **changes)


def kept_ids(
    store: DirectoryStore, *other_stores: DirectoryStore, now: datetime = NOW, max_age: timedelta | None = DAY
) -> set[str]:
    """With rules that keep as few snapshots as possible."""
    settings = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0, max_age=max_age)
    catalog, *other_catalogs = map(read_store_catalog, (store, *other_stores))
    review = review_retention(store, catalog, settings, now, (), other_catalogs, allows_mass_removal=True)
    return set(review.decisions.ids_to_keep)


def test_a_head_and_the_backup_that_shows_the_rollback_outlast_max_age_until_a_confirmation(
    store: DirectoryStore,
) -> None:
    _, head, _, evidence, newest = (
        add_backup(store, days_ago, revision)
        for days_ago, revision in ((90, 50), (80, 100), (70, 60), (60, 70), (50, 200))
    )
    assert kept_ids(store) == {head.id, evidence.id, newest.id}
    with pytest.raises(Refused, match=f"unclear which snapshot is the latest(?s:.*){newest.id}.*{head.id}"):
        find_snapshot([read_store_catalog(store)], "latest", now=NOW)

    confirmed = add_backup(store, 0, 210, is_confirmed=True)
    assert kept_ids(store) == {confirmed.id}
    assert find_snapshot([read_store_catalog(store)], "latest", now=NOW).id == confirmed.id


@pytest.mark.parametrize("cluster_id", ["a", "b"], ids=["same-cluster-id", "other-cluster-id"])
def test_the_last_backup_with_data_stays_for_a_month_after_the_first_attempt_to_recover(
    store: DirectoryStore, cluster_id: str
) -> None:
    """All data was lost; the cluster was started empty and confirmed, and is restored weeks later."""
    last_with_data = add_backup(store, 41, 900, etcd_cluster_id="a")
    for days_ago in (40, 39, 38):
        add_backup(store, days_ago, 50 - days_ago, etcd_cluster_id=cluster_id, is_confirmed=True)
    assert last_with_data.id in kept_ids(store, max_age=None)
    add_backup(store, 0, 1000, etcd_cluster_id="c", is_confirmed=True)
    assert last_with_data.id in kept_ids(store, now=NOW + 29 * DAY, max_age=None)
    assert last_with_data.id not in kept_ids(store, now=NOW + 31 * DAY, max_age=None)


def test_a_reset_that_only_two_stores_together_show_keeps_its_snapshots_in_both(
    store: DirectoryStore, tmp_path: Path
) -> None:
    """One store has missed the last backup before the reset, and the other one the first after it."""
    other_store = DirectoryStore("offsite", tmp_path / "offsite", "prod-a")
    with_lost_writes, evidence = add_backup(store, 9, 100), add_backup(other_store, 8, 60)
    add_backup(store, 0, 200)
    add_backup(other_store, 0, 200)
    assert with_lost_writes.id not in kept_ids(store)
    assert with_lost_writes.id in kept_ids(store, other_store)
    assert evidence.id in kept_ids(other_store, store)


def test_the_backup_that_shows_an_emptied_cluster_stays_behind_those_without_a_quorum(store: DirectoryStore) -> None:
    with_data, evidence = add_backup(store, 9, 100), add_backup(store, 8, 1)
    newest = add_stored_snapshot(store, NOW, revision_min=1, revision_max=1, keys=None)
    assert kept_ids(store) == {with_data.id, evidence.id, newest.id}


@pytest.mark.parametrize("difference", [Difference("hash"), Difference("outvoted"), Difference("revision", 1.0, 60)])
def test_a_snapshot_with_a_recorded_difference_outlasts_max_age_until_a_confirmation(
    store: DirectoryStore, difference: Difference
) -> None:
    marked, newest = add_backup(store, 80, 100), add_backup(store, 50, 200)
    assert kept_ids(store) == {newest.id}
    write_mark(store, make_difference_mark(marked, difference, NOW), KEY)
    assert kept_ids(store) == {marked.id, newest.id}
    confirmed = add_backup(store, 0, 210, is_confirmed=True)
    assert kept_ids(store) == {confirmed.id}


def test_the_result_of_the_last_drill_is_kept_until_the_next_drill(store: DirectoryStore) -> None:
    add_backup(store, 20, 10, level="restored")
    drilled = add_backup(store, 10, 20, level="restored")
    verified_ids = {add_backup(store, days_ago, 30 - days_ago, level="opened").id for days_ago in (1, 0)}
    assert kept_ids(store, max_age=None) == {drilled.id, *verified_ids}


def test_the_highest_revision_is_kept_if_the_local_clock_is_behind(store: DirectoryStore) -> None:
    _, middle, highest = (add_backup(store, days_ago, revision) for days_ago, revision in ((0, 2), (-1, 3), (-2, 4)))
    catalog = read_store_catalog(store)
    assert review_retention(store, catalog, RetentionSettings(), NOW, [middle.id]).decisions.ids_to_remove == (
        middle.id,
    )
    with pytest.raises(Refused, match="can't be removed"):
        review_retention(store, catalog, RetentionSettings(), NOW, [highest.id])


@pytest.mark.parametrize(
    ("keys", "index_to_pin"),
    [((302, 1), 0), ((302, 151), None), ((19, 0), None), ((100, 100, 49), 1), ((302, 200, 120), 0), ((302, 1, 1), 0)],
)
def test_the_last_backup_with_twice_as_many_keys_is_the_one_to_pin(
    store: DirectoryStore, keys: tuple[int, ...], index_to_pin: int | None
) -> None:
    backups = [add_backup(store, len(keys) - index, 10 + index, count) for index, count in enumerate(keys)]
    lost_keys = find_newly_lost_keys([read_store_catalog(store)], backups[-1])
    assert (lost_keys and lost_keys.snapshot) == (None if index_to_pin is None else backups[index_to_pin].id)
