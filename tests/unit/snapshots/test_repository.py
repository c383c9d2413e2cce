"""Opening the stores of a cluster, and using only some of them."""

from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.snapshots import StoreSettings
from tasks.data.snapshots import Repository, open_repository
from tasks.data.snapshots.stores import kinds
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import EtcdFlowsError, InputError
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.store_builder import TRUSTED, add_stored_snapshot


def make_cluster(tmp_path: Path, *other_stores: StoreSettings) -> Cluster:
    """A cluster with one snapshot in each of the directories ``local`` and ``nas``."""
    stores = [StoreSettings(name=name, directory=tmp_path / name) for name in ("local", "nas")]
    for store in stores:
        add_stored_snapshot(DirectoryStore(store.name, tmp_path / store.name, "prod-a"))
    return sample_cluster(tmp_path / "state", stores=(*stores, *other_stores), signing={"trusted_keys": (TRUSTED,)})


def test_stores_that_were_not_read_do_not_pass_as_empty(tmp_path: Path) -> None:
    with Repository.connect(make_cluster(tmp_path)) as unread:
        with pytest.raises(EtcdFlowsError, match="store nas was not read"):
            unread.get_catalog("nas")
        repository = unread.read()
    assert ([len(catalog.entries) for catalog in repository.catalogs], repository.failed) == ([1, 1], {})


def test_a_selection_has_only_its_stores_and_refuses_an_unknown_one(tmp_path: Path) -> None:
    with open_repository(make_cluster(tmp_path)) as repository:
        selected = repository.select(["nas"])
        assert [*selected.stores] == [catalog.store for catalog in selected.catalogs] == ["nas"]
        with pytest.raises(InputError, match="no store 'nfs'") as refusal:
            repository.select(["nfs"])
        assert refusal.value.remedy == "use one of local, nas"


def test_a_named_store_needs_no_library_of_another_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(kinds.STORE_CLASSES, "s3", "not_installed:S3Store")
    cluster = make_cluster(tmp_path, StoreSettings.model_validate({"name": "offsite", "s3": {"bucket": "backups"}}))
    with open_repository(cluster, "local") as repository:
        assert len(repository.get_catalog("local").entries) == 1
