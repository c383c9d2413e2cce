"""Which stored changes a restore adds to a snapshot, and what it does if it can't."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from threading import Barrier
from typing import Any
from unittest.mock import Mock, patch

import pyrage
import pytest

from tasks.config.cluster import Cluster
from tasks.errors import ChangesUnreadable, InputError, StoreError, StoreUnavailable
from tasks.restore import fetch_source as restoring
from tasks.restore.model import SnapshotChoice
from tasks.snapshots.backup.continuous import merge_and_verify_segments
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.segments import ChangeSegment, SegmentContents, encode_segment, read_segment
from tasks.snapshots.download import fetch as fetching
from tasks.snapshots.download.fetch import FetchedSnapshot, prefetch_segments
from tasks.snapshots.format.age_keys import EncryptionKeys
from tasks.snapshots.format.manifest import new_snapshot_id
from tasks.snapshots.format.signing import format_public_key
from tasks.snapshots.stores.directory import DirectoryStore
from tests.support.restore.sources import fetch, take
from tests.support.snapshots.segments import LINEAGE, MINUTE, add, changes, damage, snapshot
from tests.support.snapshots.store_builder import KEY, NOW, STRANGER, TRUSTED, catalog_of

HOUR = timedelta(hours=1)
Stores = tuple[DirectoryStore, DirectoryStore]


def test_changes_that_cannot_be_read(spec: Cluster, stores: Stores, tmp_path: Path) -> None:
    """What comes before them is restored by the command that the error shows."""
    base = take(tmp_path, NOW, 10, stores[0])
    add(stores[0], changes(10, 20, NOW), changes(30, 40, NOW + 2 * MINUTE))
    damaged = damage(stores[0], changes(20, 30, NOW + MINUTE))
    with pytest.raises(ChangesUnreadable, match=f"the changes after snapshot {base}@20 can't be used") as caught:
        fetch(spec, SnapshotChoice(option="--from-snapshot"), tmp_path / "one")
    assert f"--from-snapshot {base}@20" in (caught.value.remedy or "")
    assert "use another store" in (caught.value.remedy or "")
    assert fetch(spec, SnapshotChoice(f"{base}@20"), tmp_path / "two").source.revision == 20

    stores[0].delete(damaged)
    damage(stores[0], changes(10, 30, NOW))
    damage(stores[0], changes(30, 40, NOW + 2 * MINUTE))  # each error would name the one before, after a download
    with pytest.raises(ChangesUnreadable) as caught:
        fetch(spec, SnapshotChoice(), tmp_path / "three")
    assert f"--snapshot {base}" in (caught.value.remedy or "")
    assert fetch(spec, SnapshotChoice(base), tmp_path / "four").source.revision == 10


def test_a_point_in_time_without_stored_changes(spec: Cluster, stores: Stores, tmp_path: Path) -> None:
    """The error names the last stored state before it, not just the last snapshot."""
    base = take(tmp_path, NOW, 10, stores[0])
    add(stores[0], changes(10, 20, NOW))
    take(tmp_path, NOW + HOUR, 50, stores[0])
    with pytest.raises(InputError, match="were not stored") as caught:
        fetch(spec, SnapshotChoice(f"at {NOW + 30 * MINUTE:%Y-%m-%d %H:%M}"), tmp_path / "one")
    assert f"(2026-11-24 14:31:00 UTC), specify {base}@20;" in (caught.value.remedy or "")


def test_small_files_of_changes_are_read_in_parallel(spec: Cluster, stores: Stores, tmp_path: Path) -> None:
    """A worker without the secret key never merges them. Several large ones would need too much memory."""
    take(tmp_path, NOW, 10, stores[0])
    add(stores[0], *(changes(10 * n, 10 * n + 10, NOW + n * MINUTE) for n in range(1, 6)))
    both = Barrier(2, timeout=20)

    def read(segment: ChangeSegment, *given: Any) -> SegmentContents:
        if segment.until < 60:  # the last one is read first
            both.wait()
        return read_segment(segment, *given)

    with patch("tasks.snapshots.download.fetch.read_segment", read):
        assert fetch(spec, SnapshotChoice(), tmp_path / "one").source.revision == 60
    large, calls = [replace(one, bytes=8 << 20) for one in catalog_of(stores[0]).segments], Mock()
    _, result = next(prefetch_segments(large, calls))
    assert result() is calls.return_value
    assert calls.call_count == 1


@pytest.mark.parametrize("why", ["old key", "no permission"])
def test_changes_that_are_good_are_not_given_up(spec: Cluster, stores: Stores, tmp_path: Path, why: str) -> None:
    """What keeps them from being read comes first, not the older state."""
    take(tmp_path, NOW, 10, stores[0])
    locks = EncryptionKeys(recipients=(str(pyrage.x25519.Identity.generate().to_public()),))
    stores[0].put(*encode_segment(changes(10, 20, NOW), locks if why == "old key" else None, KEY))
    refused = StoreError("the session token has expired", remedy="get a new session token")
    with ExitStack() as stack:
        if why == "no permission":
            stack.enter_context(patch("tasks.snapshots.download.fetch.read_segment", side_effect=refused))
        with pytest.raises(ChangesUnreadable) as caught:
            fetch(spec, SnapshotChoice(), tmp_path / "one")
    remedy = caught.value.remedy or ""
    assert remedy.startswith("check snapshots.encryption.identity" if why == "old key" else "get a new session token")
    assert "another store" not in remedy


def test_a_store_that_fails_for_a_moment_costs_no_changes(spec: Cluster, stores: Stores, tmp_path: Path) -> None:
    take(tmp_path, NOW, 10, stores[0])
    add(stores[0], changes(10, 20, NOW))
    unavailable = patch("tasks.snapshots.download.fetch.read_segment", side_effect=StoreUnavailable("slow down"))
    with unavailable, pytest.raises(StoreUnavailable):
        fetch(spec, SnapshotChoice(), tmp_path / "one")


def test_changes_that_are_merged_while_the_snapshot_is_fetched(
    spec: Cluster, stores: Stores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Continuous-backup does that at every full hour."""
    take(tmp_path, NOW, 10, stores[0])
    add(stores[0], *(changes(10 * n, 10 * n + 10, NOW + n * MINUTE) for n in range(1, 4)))

    def fetch_late(entry: CatalogEntry, store: DirectoryStore, *given: object) -> FetchedSnapshot:
        assert merge_and_verify_segments(store, catalog_of(store), NOW + 3 * HOUR, (None, KEY), None).merged == 3
        return fetching.download_snapshot(entry, store, *given)  # type: ignore[arg-type]

    monkeypatch.setattr(restoring, "download_snapshot", fetch_late)
    assert fetch(spec, SnapshotChoice(), tmp_path / "one").source.revision == 40


def test_access_is_as_old_as_the_snapshot(spec: Cluster, stores: Stores, tmp_path: Path) -> None:
    """A user who was deleted after the snapshot comes back; the plan must not say that nothing is missing."""
    base = take(tmp_path, NOW, 10, stores[0])
    assert not fetch(spec, SnapshotChoice(), tmp_path / "one").notes
    add(stores[0], changes(10, 20, NOW))
    assert (
        f"the authentication setting are as of snapshot {base};"
        in fetch(spec, SnapshotChoice(), tmp_path / "two").notes[-1]
    )


def test_changes_that_another_machine_signs_with_its_own_key(spec: Cluster, stores: Stores, tmp_path: Path) -> None:
    """Both follow the cluster, and its lineage has the newer name."""
    mine = take(tmp_path, NOW, 10, stores[0])
    add(stores[0], changes(10, 40, NOW, lineage=f"{LINEAGE}.{mine}"))
    snapshot(stores[0], NOW + MINUTE / 2, 20, key=STRANGER)
    stores[0].put(
        *encode_segment(changes(5, 50, NOW, lineage=f"{LINEAGE}.{new_snapshot_id(NOW + MINUTE)}"), None, STRANGER)
    )
    assert fetch(spec, SnapshotChoice(), tmp_path / "one").source.name == f"{mine}@40"
    catalog = catalog_of(stores[0], f"{TRUSTED} {format_public_key(STRANGER)}")
    assert len(catalog.segments) == 2, "the other key is an earlier one of this cluster"
