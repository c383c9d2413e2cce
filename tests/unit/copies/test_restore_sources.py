"""What retention keeps for unfinished restores."""

from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.base.config.snapshots import ContinuousBackupSettings, RetentionSettings
from tasks.data.copies.restore_sources import find_unfinished_sources
from tasks.data.retention.snapshot_removal import review_retention
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.timelines.record import Timeline, TimelineSource
from tests.support.snapshots.segments import add_base_snapshot, add_segments, make_changes
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, read_store_catalog

DAY = timedelta(days=1)
RESTORE = Timeline(
    20261124000000, "prod-a", "uuid", "token", "abc", "one", (("one", "https://one:2380"),), TimelineSource("empty")
)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore("local", tmp_path, "prod-a")


@pytest.mark.parametrize(
    ("later_backup", "is_needed"),
    [
        pytest.param({"timeline": replace(RESTORE, number=RESTORE.number - 1)}, True, id="of the previous data"),
        pytest.param({"taken": NOW + 31 * DAY}, False, id="of the previous data, a month later"),
        pytest.param({"timeline": RESTORE}, False, id="of the restored data"),
        pytest.param({"timeline": RESTORE, "failure": "damaged", "level": "opened"}, True, id="damaged"),
        pytest.param({"etcd_cluster_id": RESTORE.etcd_id}, False, id="without a timeline"),
        pytest.param({"timeline": replace(RESTORE, number=RESTORE.number + 1)}, False, id="after a later restore"),
    ],
)
def test_a_backup_of_its_timeline_ends_a_restore(
    store: DirectoryStore, later_backup: dict[str, Any], is_needed: bool
) -> None:
    source = add_stored_snapshot(store, NOW - DAY)
    add_stored_snapshot(store, **later_backup)
    restore = replace(RESTORE, source=TimelineSource("snapshot", source.id))
    assert (source.id in find_unfinished_sources(read_store_catalog(store), [restore])) == is_needed


def test_a_moment_keeps_its_snapshot_and_its_changes_beyond_max_age(store: DirectoryStore) -> None:
    source = add_base_snapshot(store, NOW - 20 * DAY, 10)
    add_segments(store, *(make_changes(after, after + 10, NOW - 19 * DAY + DAY * after / 99) for after in (10, 20, 30)))
    for age in (2, 1):
        add_base_snapshot(store, NOW - age * DAY, 50, level="opened")
    restore = replace(RESTORE, source=TimelineSource("snapshot", f"{source}@25", revision=25))

    def list_removed(*timelines: Timeline) -> tuple[tuple[str, ...], list[int]]:
        settings, changes = RetentionSettings(max_age=9 * DAY), ContinuousBackupSettings()
        review = review_retention(store, read_store_catalog(store), settings, NOW, changes=changes, timelines=timelines)
        return review.decisions.ids_to_remove, [segment.until for segment in review.expired_segments]

    assert list_removed() == ((source,), [20, 30, 40])
    assert list_removed(restore) == ((), [40])
