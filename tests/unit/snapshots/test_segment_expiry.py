"""Which stored changes are too old. Snapshots and changes of days are only listed, not stored."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.base.config.snapshots import ContinuousBackupSettings, RetentionSettings
from tasks.data.copies.change_retention import find_segments_before_base
from tasks.data.retention.snapshot_removal import find_expired_segments, review_retention
from tasks.data.snapshots import Catalog, CatalogEntry, ChangeSegment
from tasks.data.snapshots.catalog.status import derive_status
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.snapshots.store_builder import make_manifest

HOUR, DAY = 3600, 86400
KEEP = timedelta(days=7)
CONTINUOUS = ContinuousBackupSettings(interval=timedelta(seconds=10), keep=KEEP)


def with_hourly_segments(catalog: Catalog, begin: int, end: int, changes_per_hour: int = 1) -> Catalog:
    """With a segment for each hour between two Unix times, of this many changes."""
    boundaries = [(timestamp, timestamp // HOUR * changes_per_hour + 1) for timestamp in range(begin, end, HOUR)]
    segments = [
        ChangeSegment(
            "local", f"{timestamp}", "cdf818194e3a8c32", last, last + changes_per_hour, timestamp, timestamp + HOUR
        )
        for timestamp, last in boundaries
    ]
    return replace(catalog, segments=(*catalog.segments, *segments))


def with_snapshot(catalog: Catalog, timestamp: int, changes_per_hour: int = 1, clock: int = 0) -> Catalog:
    """With a snapshot, by a clock that is ahead by this many seconds."""
    revision = timestamp // HOUR * changes_per_hour + 1
    manifest = make_manifest(
        datetime.fromtimestamp(timestamp + clock, UTC), b"", revision_min=revision, revision_max=revision
    )
    entry = CatalogEntry("local", manifest, (), derive_status(manifest, (), manifest.object_bytes))
    return replace(catalog, entries=(entry, *catalog.entries))


def test_the_time_that_can_be_restored_does_not_shrink(tmp_path: Path) -> None:
    """Over 40 days, in which retention keeps the snapshots of the last three only."""
    store, catalog = DirectoryStore("local", tmp_path, "prod-a"), Catalog("local", "", "prod-a", None, ())
    settings, lengths = RetentionSettings(last=12, hourly=0, daily=0, weekly=0, monthly=0), list[float]()
    for timestamp in range(1000 * DAY, 1040 * DAY, 6 * HOUR):
        catalog = with_hourly_segments(with_snapshot(catalog, timestamp), timestamp, timestamp + 6 * HOUR)
        now = datetime.fromtimestamp(timestamp + 6 * HOUR, UTC)
        expired = find_segments_before_base(catalog, KEEP.total_seconds(), now.timestamp())
        assert find_expired_segments(catalog, CONTINUOUS, now) == expired
        catalog = replace(catalog, segments=tuple(segment for segment in catalog.segments if segment not in expired))
        catalog = catalog.without_snapshots(review_retention(store, catalog, settings, now).decisions.ids_to_remove)
        ((begin, end),) = catalog.recovery_windows
        lengths.append((end - begin) / DAY)
    assert min(lengths[28:]) > 6.99
    assert max(lengths) < 8.3, "old changes are removed"
    assert len(catalog.entries) <= 12 + 7, "one of each day, where no rule keeps more"


@pytest.mark.parametrize(
    ("changes_per_hour", "max_age"), [(0, None), (1, timedelta(days=1))], ids=["quiet", "short-lived"]
)
def test_old_segments_and_base_snapshots_do_not_pile_up(
    tmp_path: Path, changes_per_hour: int, max_age: timedelta | None
) -> None:
    """Where nothing changes for weeks, or where snapshots have to go earlier than changes would."""
    store, catalog = DirectoryStore("local", tmp_path, "prod-a"), Catalog("local", "", "prod-a", None, ())
    settings = RetentionSettings(last=12, hourly=0, daily=0, weekly=0, monthly=0, max_age=max_age)
    for timestamp in range(1000 * DAY, 1030 * DAY, 6 * HOUR):
        catalog = with_hourly_segments(
            with_snapshot(catalog, timestamp, changes_per_hour), timestamp, timestamp + 6 * HOUR, changes_per_hour
        )
        now = datetime.fromtimestamp(timestamp + 6 * HOUR, UTC)
        expired = find_segments_before_base(catalog, KEEP.total_seconds(), now.timestamp())
        catalog = replace(catalog, segments=tuple(segment for segment in catalog.segments if segment not in expired))
        catalog = catalog.without_snapshots(review_retention(store, catalog, settings, now).decisions.ids_to_remove)
        assert catalog.recovery_windows[-1][1] == timestamp + 6 * HOUR
    assert len(catalog.segments) <= 8.5 * 24
    assert len(catalog.entries) <= 12 + 8


def test_the_first_snapshot_is_kept_although_later_ones_have_earlier_times() -> None:
    begin = 1000 * DAY
    catalog = with_hourly_segments(with_snapshot(Catalog("local", "", "prod-a", None, ()), begin), begin, begin + DAY)
    first = catalog.entries[0].id
    for hours in (5, 6):
        catalog = with_snapshot(catalog, begin + hours * HOUR, clock=-DAY)
    assert first in catalog.base_snapshot_ids


def test_neither_a_wrong_clock_nor_an_outage_makes_changes_old() -> None:
    catalog, begin, keep = Catalog("local", "", "prod-a", None, ()), 1000 * DAY, KEEP.total_seconds()
    for timestamp in range(begin, begin + 4 * DAY, 6 * HOUR):
        catalog = with_hourly_segments(with_snapshot(catalog, timestamp), timestamp, timestamp + 6 * HOUR)
    later = begin + 34 * DAY
    after = catalog.segments[-1].until
    last = ChangeSegment("local", "last", "cdf818194e3a8c32", after, after + 9, begin + 4 * DAY, later)
    assert not find_segments_before_base(replace(catalog, segments=(*catalog.segments, last)), keep, later)


def test_changes_expire_by_age_once_continuous_backup_is_off_and_a_backup_has_them() -> None:
    begin = 1000 * DAY
    catalog = with_hourly_segments(
        with_snapshot(Catalog("local", "", "prod-a", None, ()), begin), begin, begin + 2 * DAY
    )
    now = datetime.fromtimestamp(begin + 8 * DAY, UTC)
    assert find_expired_segments(catalog, CONTINUOUS, now) == []
    assert find_expired_segments(catalog, ContinuousBackupSettings(), now) == []
    catalog = with_snapshot(catalog, begin + 2 * DAY)
    assert len(find_expired_segments(catalog, ContinuousBackupSettings(), now)) == 23
