"""Ten times as much data takes about ten times as long, not a hundred times."""

import time
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from statistics import median
from threading import Thread

import pytest

from tasks.data.copies import find_snapshot
from tasks.data.copies.change_retention import find_segments_before_base
from tasks.data.copies.latest import find_latest_stored_state
from tasks.data.snapshots import Catalog, CatalogEntry, ChangeSegment
from tasks.data.snapshots.catalog.status import BackupStatus
from tasks.data.snapshots.database import DatabaseContents
from tasks.data.snapshots.repository import newest_stored_time
from tasks.data.snapshots.segments.chains import SegmentIndex
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.leases import GrantedLease
from tasks.operations.backup.resume_point import find_outdated_base_snapshot, find_resume_point
from tasks.operations.backup.snapshot_tables import summarize_catalog
from tasks.operations.restore.contents import REVOKED_TTL_BY_LEASE_OPTION, snapshot_contents_notes
from tests.support.restore.sources import make_cluster, make_restored_data
from tests.support.snapshots.store_builder import NOW, add_stored_snapshot, make_manifest, read_store_catalog

pytestmark = pytest.mark.slow

CLUSTER_ID = "cdf818194e3a8c32"
TIMES = 8


def leases(count: int) -> Callable[[], object]:
    database_leases = tuple(GrantedLease(f"{n:x}", 30 if n % 2 else 90_000, (b"/a/%d" % n,)) for n in range(count))
    contents = DatabaseContents(200, 200, 0, count, database_leases, (), False, (), (), "3.6", 5, 2, ("a",))
    return partial(
        snapshot_contents_notes,
        make_cluster(),
        make_restored_data(make_cluster(), revoked_ttl=REVOKED_TTL_BY_LEASE_OPTION[""], contents=contents),
    )


def build_catalog(snapshots: int) -> Catalog:
    """Hourly snapshots, and changes in files that were never merged."""
    entries = []
    for number in range(snapshots):
        taken, revision = NOW - timedelta(hours=number), 1_000_000 - 60 * number
        manifest = make_manifest(taken, b"", number, revision_min=revision, revision_max=revision, notes=())
        entries.append(CatalogEntry("local", manifest, (), BackupStatus("stored")))
    lineage, files = f"{CLUSTER_ID}.{entries[-1].id}", []
    for number in range(6 * snapshots):
        until, ended = 1_000_000 - 10 * number, NOW.timestamp() - 600 * number
        files.append(ChangeSegment("local", f"{until}", lineage, until - 10, until, ended - 600, ended, 100))
    return Catalog("local", "/srv", "prod-a", None, tuple(entries), segments=SegmentIndex(reversed(files)))


def prepare_catalog_query(query: Callable[[Catalog], object]) -> Callable[[int], Callable[[], object]]:
    def prepare(count: int) -> Callable[[], object]:
        catalog = build_catalog(count)
        return lambda: query(replace(catalog, segments=SegmentIndex(catalog.segments)))

    return prepare


def test_a_directory_is_not_read_with_a_thread_for_each_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, 10,000 snapshots took two minutes to list."""
    store, count, started, start = DirectoryStore("local", tmp_path, "prod-a"), 120, list[Thread](), Thread.start
    for number in range(count):
        add_stored_snapshot(store, NOW, number)

    def count_and_start(thread: Thread) -> None:
        started.append(thread)
        start(thread)

    monkeypatch.setattr(Thread, "start", count_and_start)
    assert len(read_store_catalog(store).entries) == count
    assert len(started) < count / 2


@pytest.mark.parametrize(
    ("prepare", "count"),
    [
        pytest.param(leases, 500, id="leases in a snapshot"),
        *(
            pytest.param(prepare_catalog_query(query), 100, id=name)
            for name, query in {
                "list": summarize_catalog,
                "latest": lambda catalog: find_latest_stored_state([catalog], NOW),
                "at a time": lambda catalog: find_snapshot([catalog], "at 2026-11-24 12:00"),
                "at a revision": lambda catalog: find_snapshot([catalog], "at revision 999500"),
                "newest state": newest_stored_time,
                "retention": lambda catalog: catalog.base_snapshot_ids,
                "old changes": lambda catalog: find_segments_before_base(catalog, 3600, NOW.timestamp()),
                "resume": lambda catalog: find_resume_point([catalog], CLUSTER_ID, NOW),
                "new snapshot": lambda catalog: find_outdated_base_snapshot([catalog], catalog.segments[0].lineage),
            }.items()
        ),
    ],
)
def test_work_grows_about_linearly_with_the_data(prepare: Callable[[int], Callable[[], object]], count: int) -> None:
    def cpu(work: Callable[[], object]) -> float:
        started = time.thread_time()
        work()
        return time.thread_time() - started

    small, large = prepare(count), prepare(TIMES * count)
    # In pairs, since the speed of a shared machine changes from one moment to the next.
    assert median(cpu(large) / cpu(small) for _ in range(5)) < 3 * TIMES
