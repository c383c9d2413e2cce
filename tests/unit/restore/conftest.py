"""A cluster with two stores, for the tests of restores."""

from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.etcd import PkiSettings
from tasks.base.config.release import ReleaseSpec
from tasks.base.config.snapshots import SigningSettings, SnapshotSettings, StoreSettings
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.lab.releases import VERSIONS
from tests.support.config import etcd_specs
from tests.support.snapshots.store_builder import TRUSTED


@pytest.fixture
def stores(tmp_path: Path) -> tuple[DirectoryStore, DirectoryStore]:
    local, offsite = (DirectoryStore(name, tmp_path / name, "prod-a") for name in ("local", "offsite"))
    for store in (local, offsite):
        (tmp_path / store.name).mkdir()
        store.put("bundles/20200101T000000Z-00000000.age", b"")  # else an empty one may be on another machine
    return local, offsite


@pytest.fixture(scope="session")
def release(etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> ReleaseSpec:
    """The release whose etcdutl checks the snapshots; it is unpacked once."""
    return ReleaseSpec(VERSIONS[0], str(etcd_release_dir), None, tmp_path_factory.mktemp("cache"))


@pytest.fixture
def cluster(tmp_path: Path, stores: object, release: ReleaseSpec) -> Cluster:
    """A cluster with these stores."""
    settings = SnapshotSettings(
        stores=tuple(StoreSettings(name=name, directory=tmp_path / name) for name in ("local", "offsite")),
        signing=SigningSettings(trusted_keys=(TRUSTED,)),
    )
    state = PkiSettings(state_dir=tmp_path / "state")
    return replace(etcd_specs.make_cluster(), release=release, pki=state, snapshots=settings)
