"""A store that is full, or has refused a backup, breaks the promise of backups."""

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from flows.runtime.inspection import judge_stores
from tasks.base.config.cluster import Cluster
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import EtcdFlowsError, HostUnreachable, SnapshotError, StoreError
from tasks.health.advice.evidence import NewestBackup
from tasks.health.checks.next_backup import note_refused_backup
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.store_builder import add_stored_snapshot, read_store_catalog


def make_backed_up_cluster(directory: Path) -> tuple[Cluster, DirectoryStore]:
    (directory / "state").mkdir(mode=0o700)
    store = DirectoryStore("local", directory / "backups", "prod-a")
    add_stored_snapshot(store, datetime.now(UTC) - timedelta(minutes=1))
    return sample_cluster(
        directory / "state", stores=({"name": "local", "directory": str(directory / "backups")},)
    ), store


def judge_backups(cluster: Cluster, store: DirectoryStore) -> str:
    newest = NewestBackup("newest", datetime.now(UTC).timestamp())
    promise, _ = judge_stores(cluster, newest, [read_store_catalog(store)]).store_promises
    return f"{promise.state}: {promise.evidence}"


@pytest.mark.parametrize(
    ("total_bytes", "free_bytes", "start"),
    [(1 << 30, 1 << 20, "kept"), (1 << 30, 100, "broken: local is full"), (0, 0, "kept")],
)
def test_a_directory_needs_space_for_one_more_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, total_bytes: int, free_bytes: int, start: str
) -> None:
    cluster, store = make_backed_up_cluster(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=total_bytes, free=free_bytes))
    assert judge_backups(cluster, store).startswith(start)


@pytest.mark.parametrize(
    ("error", "start"),
    [
        (SnapshotError("nothing was stored").caused_by(StoreError("quota exceeded")), "broken: the last backup failed"),
        (HostUnreachable("no member responds"), "kept"),
    ],
)
def test_a_backup_that_the_stores_refuse_counts_until_the_next_one(
    tmp_path: Path, error: EtcdFlowsError, start: str
) -> None:
    cluster, store = make_backed_up_cluster(tmp_path)
    with pytest.raises(type(error)), note_refused_backup(cluster):
        raise error
    assert judge_backups(cluster, store).startswith(start)
    add_stored_snapshot(store, datetime.now(UTC) + timedelta(seconds=2))
    assert judge_backups(cluster, store).startswith("kept")
