"""Which backups ``history`` downloads."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.operations.undo.source import select_backups_since
from tests.support.snapshots.store_builder import add_stored_snapshot, read_store_catalog

MIDNIGHT = datetime(2026, 12, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("since_hour", "selected_hours"), [(30, [12]), (9.5, [12, 11, 10, 9]), (2.5, [12, 10, 8, 6, 4, 2])]
)
def test_they_reach_from_the_newest_to_the_last_one_before_the_time_and_are_at_most_six(
    tmp_path: Path, since_hour: float, selected_hours: list[int]
) -> None:
    store = DirectoryStore("local", tmp_path, "prod-a")
    for hour in range(1, 13):
        add_stored_snapshot(store, MIDNIGHT + timedelta(hours=hour), revision_min=hour, revision_max=hour)
    since = (MIDNIGHT + timedelta(hours=since_hour)).timestamp()
    backups = select_backups_since(read_store_catalog(store).entries, since)
    assert [backup.revision for backup in backups] == selected_hours
