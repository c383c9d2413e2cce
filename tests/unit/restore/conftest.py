"""A cluster with two stores, for the tests of restores."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.config.cluster import Cluster
from tasks.config.etcd import PkiSettings
from tasks.config.snapshots import SigningSettings, SnapshotSettings, StoreSettings
from tasks.restore import fetch_source as restoring
from tasks.snapshots.database.contents import read_database_contents
from tasks.snapshots.stores.directory import DirectoryStore
from tasks.snapshots.verify.temporary_member import EtcdutlSnapshotStatus
from tests.support.restore.sources import cluster
from tests.support.snapshots.store_builder import TRUSTED


@pytest.fixture
def stores(tmp_path: Path) -> tuple[DirectoryStore, DirectoryStore]:
    local, offsite = (DirectoryStore(name, tmp_path / name, "prod-a") for name in ("local", "offsite"))
    for store in (local, offsite):
        (tmp_path / store.name).mkdir()
        store.put("bundles/20200101T000000Z-00000000.age", b"")  # else an empty one may be on another machine
    return local, offsite


@pytest.fixture
def spec(tmp_path: Path, stores: object, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster with these stores; etcdutl is not asked."""
    monkeypatch.setattr(restoring, "fetch_worker_tools", lambda _spec: None)
    monkeypatch.setattr(
        restoring,
        "check_database_pages",
        lambda path, _tools: EtcdutlSnapshotStatus(read_database_contents(path).revision, ""),
    )
    settings = SnapshotSettings(
        stores=tuple(StoreSettings(name=name, directory=tmp_path / name) for name in ("local", "offsite")),
        signing=SigningSettings(public_key=TRUSTED),
    )
    state = PkiSettings(state_dir=tmp_path / "state")
    return replace(cluster(), source=None, pki=state, snapshots=settings)
