"""A store that gets no new backups loses none of its old ones."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tasks.data.retention import PruneReview
from tasks.data.snapshots import Repository
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.store_builder import TRUSTED, add_stored_snapshot


@pytest.mark.parametrize(("settings", "is_paused"), [({}, True), ({"encryption": "none"}, False)])
def test_not_even_an_old_safety_snapshot_is_removed(tmp_path: Path, settings: dict[str, str], is_paused: bool) -> None:
    stores = ({"name": "offsite", "s3": {"bucket": "etcd-backups"}},)
    cluster = sample_cluster(tmp_path / "state", stores=stores, signing={"trusted_keys": (TRUSTED,)}, **settings)
    store, now = DirectoryStore("offsite", tmp_path, "prod-a"), datetime.now(UTC)
    safety = add_stored_snapshot(store, now - timedelta(days=40), kind="safety")
    for days in (3, 2, 1):
        add_stored_snapshot(store, now - timedelta(days=days), level="opened")
    (review,) = PruneReview.of_stores(Repository(cluster, {"offsite": store})).store_reviews
    assert review.decisions.ids_to_remove == (() if is_paused else (safety.id,))
