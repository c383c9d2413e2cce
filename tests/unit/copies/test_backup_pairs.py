"""Which backups of a real store have to be compared by their keys, and what retention keeps for that."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.snapshots import RetentionSettings
from tasks.data.copies.backup_pairs import list_uncompared_pairs
from tasks.data.copies.data_copy import Difference
from tasks.data.copies.marks import make_compared_mark, make_difference_mark, make_equal_mark
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.format.marks import write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.members import HashKV
from tasks.machines.timelines.record import TimelineSource, new_timeline
from tasks.operations.backup.snapshot_removal import review_retention
from tests.support.config.etcd_specs import make_cluster
from tests.support.snapshots.store_builder import KEY, NOW, add_stored_snapshot, read_store_catalog


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "store", "prod-a")


def add_backups(store: DirectoryStore, *changes: dict[str, Any]) -> list[Manifest]:
    """One each hour, with the revisions 100, 200, and so on."""
    manifests = []
    for number, own_fields in enumerate(changes, 1):
        fields: dict[str, Any] = {
            "revision_min": 100 * number,
            "revision_max": 100 * number,
            "keys": 1,
            "is_comparable": True,
            **own_fields,
        }
        manifests.append(add_stored_snapshot(store, NOW - timedelta(hours=10 - number), **fields))
    return manifests


def list_pairs(store: DirectoryStore) -> list[tuple[int, int]]:
    stored = list_stored_copies([read_store_catalog(store)])
    pairs = list_uncompared_pairs(stored.take_inventory(NOW), stored)
    return [(pair.earlier.revision, pair.later.revision) for pair in pairs]


def list_kept_ids(store: DirectoryStore, max_age: timedelta | None = None) -> set[str]:
    settings = RetentionSettings(last=1, hourly=0, daily=0, weekly=0, monthly=0, max_age=max_age)
    review = review_retention(store, read_store_catalog(store), settings, NOW, allows_mass_removal=True)
    return set(review.decisions.ids_to_keep)


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        pytest.param({}, [(200, 300), (100, 200)], id="a backup"),
        pytest.param({"is_comparable": False}, [(200, 300), (100, 200)], id="taken without the age key"),
        pytest.param({"is_comparable": None}, [(200, 300)], id="taken by an earlier release"),
        pytest.param({"is_confirmed": True}, [(200, 300)], id="confirmed"),
        pytest.param({"kind": "safety"}, [(100, 300)], id="a safety snapshot"),
        pytest.param({"kind": "imported"}, [(100, 300)], id="imported"),
        pytest.param({"kind": "salvaged"}, [(100, 300)], id="salvaged"),
        pytest.param({"failure": "damaged"}, [(100, 300)], id="invalid"),
        pytest.param({"etcd_cluster_id": "c10e"}, [(100, 300)], id="of another etcd cluster"),
        pytest.param({"revision_min": 90, "keys": None}, [(90, 300), (100, 300)], id="behind, without a quorum"),
        pytest.param({"revision_min": 90, "revision_max": 90}, [(90, 300)], id="shows the reset by its revision"),
    ],
)
def test_each_backup_is_paired_with_the_next_of_its_history(
    store: DirectoryStore, second: dict[str, Any], expected: list[tuple[int, int]]
) -> None:
    add_backups(store, {}, second, {})
    assert list_pairs(store) == expected


def test_backups_with_the_same_hash_need_no_comparison(store: DirectoryStore) -> None:
    idle = {"revision_min": 100, "revision_max": 100, "hashkv": HashKV(100, -1, 7)}
    add_backups(store, idle, idle, {})
    assert list_pairs(store) == [(100, 300)]


def test_backups_of_two_timelines_are_no_pair_even_with_one_cluster_id(store: DirectoryStore) -> None:
    numbers = (20200101000000, 20200102000000)
    timelines = [new_timeline(make_cluster(), number, "uuid", "token", TimelineSource("adopted")) for number in numbers]
    add_backups(store, {"timeline": timelines[0]}, {"timeline": timelines[1]}, {"timeline": timelines[1]})
    assert list_pairs(store) == [(200, 300)]


def test_a_difference_makes_no_further_pairs_not_even_once_the_cluster_has_refuted_it(store: DirectoryStore) -> None:
    _, second, _ = add_backups(store, {}, {}, {})
    split = make_difference_mark(second, Difference("hash"), NOW)
    write_mark(store, split, KEY)
    assert list_pairs(store) == []
    write_mark(store, make_equal_mark(second, NOW, second.etcd_cluster_id, 200, [split.id]), KEY)
    assert list_pairs(store) == [(100, 200)]


def test_retention_keeps_both_backups_until_they_were_compared_or_reach_max_age(store: DirectoryStore) -> None:
    first, second, third, newest = add_backups(store, {}, {}, {}, {})
    write_mark(store, make_compared_mark(second, NOW, third.id), KEY)
    write_mark(store, make_compared_mark(third, NOW, newest.id), KEY)
    assert list_kept_ids(store) == {first.id, second.id, newest.id}
    assert list_kept_ids(store, max_age=timedelta(hours=1)) == {newest.id}
    write_mark(store, make_compared_mark(first, NOW, second.id), KEY)
    assert list_kept_ids(store) == {newest.id}


def test_retention_does_not_wait_for_a_worker_without_the_age_key(store: DirectoryStore) -> None:
    *_, newest = add_backups(store, *[{"is_comparable": False}] * 3)
    assert list_kept_ids(store) == {newest.id}
