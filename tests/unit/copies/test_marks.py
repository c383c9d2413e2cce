"""What a mark in a real store covers, and what ends it."""

from collections.abc import Iterable
from datetime import timedelta
from pathlib import Path

import pytest

from tasks.data.copies import find_snapshot
from tasks.data.copies.data_copy import Difference
from tasks.data.copies.inventory import ClusterRevision
from tasks.data.copies.marks import list_missed_marks, list_revision_marks, make_difference_mark, make_equal_mark
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.snapshots import Manifest
from tasks.data.snapshots.format.marks import Mark, write_mark
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.operations.backup.resume_point import find_resume_point
from tests.support.snapshots.segments import add_segments, make_changes
from tests.support.snapshots.store_builder import KEY, NOW, add_stored_snapshot, read_store_catalog

HOUR = timedelta(hours=1)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path / "local", "prod-a")


@pytest.fixture
def other_store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("offsite", tmp_path / "offsite", "prod-a")


def add_backup(store: DirectoryStore, hours_ago: int, revision: int) -> Manifest:
    return add_stored_snapshot(store, NOW - hours_ago * HOUR, 1, revision_min=revision, revision_max=revision, keys=1)


def write_all(store: DirectoryStore, marks: Iterable[Mark]) -> None:
    for mark in marks:
        write_mark(store, mark, KEY)


def record_reset(store: DirectoryStore, backup: Manifest) -> list[Mark]:
    """An hour ago, a run that could read only this store has seen the revision 50."""
    cluster_revision = ClusterRevision(backup.etcd_cluster_id, (NOW - HOUR).timestamp(), 50)
    marks = list_revision_marks([read_store_catalog(store)], cluster_revision, NOW)
    write_all(store, marks)
    return marks


def list_different_names(*stores: DirectoryStore) -> set[str]:
    inventory = list_stored_copies([read_store_catalog(store) for store in stores]).take_inventory(NOW)
    return {copy.name for copy in inventory.undecided if copy.difference}


def test_an_equal_hash_of_a_snapshot_says_nothing_about_the_changes_after_it(store: DirectoryStore) -> None:
    backup = add_backup(store, 5, 100)
    add_segments(store, make_changes(100, 120, NOW - 4 * HOUR, lineage=f"{backup.etcd_cluster_id}.{backup.id}"))
    split_ids = [mark.id for mark in record_reset(store, backup)]
    assert list_different_names(store) == {backup.id, f"{backup.id}@120"}
    write_all(store, [make_equal_mark(backup, NOW, backup.etcd_cluster_id, 100, split_ids)])
    assert list_different_names(store) == {f"{backup.id}@120"}
    write_all(store, [make_equal_mark(backup, NOW, backup.etcd_cluster_id, 120, split_ids)])
    assert list_different_names(store) == set()


def test_a_mark_covers_the_earlier_backups_in_a_store_that_was_down(
    store: DirectoryStore, other_store: DirectoryStore
) -> None:
    older, newer = add_backup(store, 6, 80), add_backup(other_store, 5, 100)
    record_reset(store, older)
    add_backup(other_store, 0, 200)
    assert list_different_names(store, other_store) == {older.id, newer.id}


def test_a_store_that_was_down_gets_the_marks_that_it_has_missed(
    store: DirectoryStore, other_store: DirectoryStore
) -> None:
    def list_marks_to_copy() -> list[Mark]:
        catalogs = [read_store_catalog(store), read_store_catalog(other_store)]
        stored = list_stored_copies(catalogs)
        return list_missed_marks(catalogs, stored.take_inventory(NOW), stored)

    add_backup(store, 5, 100)
    backup = add_backup(other_store, 5, 100)
    record_reset(store, backup)
    write_all(other_store, list_marks_to_copy())
    assert list_different_names(other_store) == {backup.id}
    assert list_marks_to_copy() == []


def test_a_confirmation_ends_the_mark_of_a_machine_whose_clock_is_ahead(store: DirectoryStore) -> None:
    record_reset(store, add_backup(store, 5, 100))
    add_stored_snapshot(store, NOW - 2 * HOUR, revision_min=55, revision_max=55, keys=1, is_confirmed=True)
    assert list_different_names(store) == set()


def add_outvoted_snapshot(store: DirectoryStore, revision: int) -> Manifest:
    taken_at = NOW - 4.5 * HOUR
    manifest = add_stored_snapshot(store, taken_at, revision_min=revision, revision_max=revision, kind="safety")
    write_all(store, [make_difference_mark(manifest, Difference("outvoted"), NOW)])
    return manifest


@pytest.mark.parametrize("selector", ["latest", "at revision 180", f"at {NOW - 4.25 * HOUR:%Y-%m-%d %H:%M:%S}"])
def test_no_state_is_rebuilt_from_outvoted_data(store: DirectoryStore, selector: str) -> None:
    backup, outvoted = add_backup(store, 5, 100), add_outvoted_snapshot(store, 150)
    lineage, ended = f"{backup.etcd_cluster_id}.{backup.id}", (NOW - 4 * HOUR).timestamp()
    add_segments(store, make_changes(100, 200, NOW - 5 * HOUR, lineage=lineage, ended=ended))
    assert find_snapshot([read_store_catalog(store)], selector, now=NOW).id == backup.id
    assert list_different_names(store) == {outvoted.id}


def test_a_continuous_backup_does_not_start_from_outvoted_data(store: DirectoryStore) -> None:
    backup = add_backup(store, 5, 100)
    add_outvoted_snapshot(store, 150)
    point = find_resume_point([read_store_catalog(store)], backup.etcd_cluster_id, NOW)
    assert point is not None
    assert point.after == 100
