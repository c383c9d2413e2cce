"""Plain changes that have waited on this machine reach a bucket only as the cluster file allows now."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.local.state_dir import make_private_dir
from tasks.data.snapshots import Repository
from tasks.data.snapshots.capture.segment_backlog import prepare_segment_backlog_dir, upload_permitted_backlog
from tasks.data.snapshots.format.signing import SigningKey, ensure_signing_key, format_public_key
from tasks.data.snapshots.segments.files import encode_segment, read_segment
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import UploadWithheld
from tests.support.snapshots.encryption import KEYS, RECIPIENT
from tests.support.snapshots.samples import sample_cluster
from tests.support.snapshots.segments import make_changes
from tests.support.snapshots.store_builder import NOW, UNTRUSTED_KEY, read_store_catalog

STORES = ({"name": "offsite", "s3": {"bucket": "etcd-backups"}},)
CHANGES = make_changes(10, 20, NOW)


def add_plain_segment(cluster: Cluster, store_name: str, key: SigningKey) -> None:
    name, data = encode_segment(CHANGES, None, key)
    make_private_dir(folder := prepare_segment_backlog_dir(cluster) / store_name)
    (folder / name.replace("/", "+")).write_bytes(data)


def upload_backlog(cluster: Cluster, store: SnapshotStore) -> None:
    upload_permitted_backlog(cluster, store, 60)


def write_next_segment(cluster: Cluster, store: SnapshotStore) -> None:
    writer = Repository(cluster, {store.name: store}).create_segment_writer()
    writer.write(make_changes(20, 30, NOW))


@pytest.mark.parametrize("upload", [upload_backlog, write_next_segment])
@pytest.mark.parametrize("waited_for", ["offsite", "removed-directory"])
def test_they_are_encrypted_once_encryption_is_on(
    tmp_path: Path, waited_for: str, upload: Callable[[Cluster, SnapshotStore], None]
) -> None:
    cluster = sample_cluster(tmp_path / "state", stores=STORES, encryption={"recipients": (RECIPIENT,)})
    store, key = DirectoryStore("offsite", tmp_path / "store", "prod-a"), ensure_signing_key(cluster)
    add_plain_segment(cluster, waited_for, key)
    add_plain_segment(cluster, waited_for, UNTRUSTED_KEY)
    upload(cluster, store)
    assert {Path(listed.key).suffix for listed in store.list("changes/")} == {".age"}
    first, *_ = read_store_catalog(store, format_public_key(key)).segments
    assert read_segment(first, store, KEYS).records == CHANGES.records


def test_without_a_choice_they_keep_waiting(tmp_path: Path) -> None:
    cluster = sample_cluster(tmp_path / "state", stores=STORES)
    store = DirectoryStore("offsite", tmp_path / "store", "prod-a")
    add_plain_segment(cluster, "offsite", ensure_signing_key(cluster))
    with pytest.raises(UploadWithheld):
        upload_backlog(cluster, store)
    assert len(list(prepare_segment_backlog_dir(cluster).glob("offsite/*.zst"))) == 1
