"""``latest`` never silently skips newer data that this machine can't read."""

import errno
import os
import shutil
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from tasks.base.config.cluster import Cluster
from tasks.base.config.encryption import NoEncryption
from tasks.base.config.secrets import SecretRef
from tasks.base.config.snapshots import S3Settings, SigningSettings, StoreSettings
from tasks.base.copy_id import new_snapshot_id
from tasks.base.local.state_dir import cluster_state_dir, hold_local_command_lock
from tasks.data.copies import SnapshotChoice, fetch_source, find_snapshot
from tasks.data.snapshots import BackupRequest, Repository, open_repository
from tasks.data.snapshots.capture.member import SnapshotCapture
from tasks.data.snapshots.capture.upload import UploadTarget, describe_emptied_store, store_snapshot
from tasks.data.snapshots.format.manifest import manifest_key
from tasks.data.snapshots.format.signing import SIGNING_KEY_FILE, ensure_signing_key
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores
from tasks.data.snapshots.stores.directory import DirectoryBackend, DirectoryStore
from tasks.data.snapshots.stores.last_seen import LastSeenRecord, LastSeenSnapshot
from tasks.errors import PkiError, Refused, StoreCorrupt, StoreError, StoreMissing
from tasks.machines.pki.certificates import private_key_to_pem
from tests.support.restore.sources import add_openable_snapshot, fetch_choice
from tests.support.snapshots.disk_faults import flip_byte, unreadable_objects
from tests.support.snapshots.samples import FACTS
from tests.support.snapshots.store_builder import KEY, TRUSTED, add_stored_snapshot, fake_database, read_store_catalog

HOUR = timedelta(hours=1)
Stores = tuple[DirectoryStore, DirectoryStore]


@pytest.mark.parametrize("with_key", [False, True])
@pytest.mark.parametrize("exists", [False, True])
def test_latest_is_refused_if_a_store_is_a_directory_of_another_machine(
    cluster: Cluster, stores: Stores, tmp_path: Path, with_key: bool, exists: bool
) -> None:
    """Restores run on a machine of their own, and the store that both reach has missed the backups since yesterday."""
    old = add_openable_snapshot(tmp_path, datetime.now(UTC) - 30 * HOUR, 10, stores[1])
    shutil.rmtree(tmp_path / "local")
    if exists:
        (tmp_path / "local").mkdir()
    if with_key:
        cluster.pki.state_dir.mkdir(mode=0o700)
        (cluster.pki.state_dir / SIGNING_KEY_FILE).touch(mode=0o600)
        (cluster.pki.state_dir / SIGNING_KEY_FILE).write_bytes(private_key_to_pem(KEY.private, None))
    with pytest.raises(Refused, match="store local is unavailable") as excinfo:
        fetch_choice(cluster, SnapshotChoice(), tmp_path / "one")
    assert "local has no backups on this machine" in excinfo.value.message
    assert f"mount {tmp_path}/local here; if local" in str(excinfo.value)
    assert fetch_choice(cluster, SnapshotChoice(store="offsite"), tmp_path / "two").name == old
    with open_cluster_stores(cluster, "local") as local_only:
        assert len(Repository(cluster, local_only).read(TRUSTED).catalogs) == (with_key and exists), (
            "where backups are taken, it may be new"
        )


def test_a_store_without_its_secret_blocks_latest_but_not_the_backup_to_another_store(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    """It is in /run/secrets, which is empty after a reboot, or in a block, and Prefect's API is down."""
    old, secret = (
        add_openable_snapshot(tmp_path, datetime.now(UTC) - HOUR, 10, stores[0]),
        SecretRef("env", "OFFSITE_KEY"),
    )
    offsite = StoreSettings(name="offsite", s3=S3Settings(bucket="backups", access_key=secret, secret_key=secret))
    cluster = replace(
        cluster,
        snapshots=cluster.snapshots.replace(stores=(cluster.snapshots.stores[0], offsite), encryption=NoEncryption()),
    )
    with pytest.raises(Refused, match="store offsite is unavailable") as excinfo:
        fetch_choice(cluster, SnapshotChoice(), tmp_path / "one")
    assert "set OFFSITE_KEY for" in (excinfo.value.remedy or "")
    assert fetch_choice(cluster, SnapshotChoice(store="local"), tmp_path / "two").name == old
    data, now = fake_database("x", 4000), datetime.now(UTC)
    request, capture = (
        BackupRequest(cluster, None, "scheduled", "run"),
        SnapshotCapture(iter([data]), len(data), lambda: FACTS),
    )
    with open_cluster_stores(cluster) as repository:
        target = UploadTarget(repository, None, KEY, lambda _: None)
        backup = store_snapshot(request, target, capture, new_snapshot_id(now), now)
    assert backup.manifests.keys() == {"local"}
    assert backup.failed["offsite"].remedy == "set OFFSITE_KEY for the process that runs the flow"


def test_an_old_copy_below_an_unmounted_disk_is_neither_read_nor_written(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    cluster.pki.state_dir.mkdir(mode=0o700)
    local, disk, mount_point = (tmp_path / name for name in ("local", "disk", "below"))
    add_openable_snapshot(tmp_path, datetime.now(UTC) - 2000 * HOUR, 10, stores[0])
    shutil.copytree(local, mount_point)
    newest = add_openable_snapshot(tmp_path, datetime.now(UTC) - HOUR, 100, stores[0])
    assert fetch_choice(cluster, SnapshotChoice(store="local"), tmp_path / "one").name == newest
    local.rename(disk)
    mount_point.rename(local)
    with pytest.raises(StoreMissing, match=f"earlier snapshots are missing.*{newest}"):
        fetch_choice(cluster, SnapshotChoice(store="local"), tmp_path / "two")
    with open_cluster_stores(cluster) as repository, pytest.raises(StoreMissing) as excinfo:
        repository["local"].put("a", b"")
    assert f"rm {cluster_state_dir(cluster)}/stores/local" in str(excinfo.value)


def test_an_emptied_bucket_is_reported_by_the_next_backup(
    cluster: Cluster, stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.pki.state_dir.mkdir(mode=0o700)
    monkeypatch.setattr(Path, "is_mount", lambda _: False)  # like a bucket, it is not a disk that may be swapped
    with open_cluster_stores(cluster) as repository:
        store = repository["local"]
        _, second = (add_stored_snapshot(stores[0], datetime.now(UTC) - hours * HOUR, hours) for hours in (2, 1))
        assert (read_store_catalog(store).missing, describe_emptied_store(store, TRUSTED)) == (None, "")
        stores[0].delete(manifest_key(second.id))
        stores[0].put("manifests/20990101T000000Z-00000000.json", b"forged")
        assert f"newest missing one: {second.id}" in describe_emptied_store(store, TRUSTED)
        stores[0].delete("manifests/20990101T000000Z-00000000.json")
        add_stored_snapshot(stores[0], datetime.now(UTC))
        assert (read_store_catalog(store).missing, describe_emptied_store(store, TRUSTED)) == (None, "")


def test_the_record_of_a_store_keeps_its_newest_snapshot_also_after_a_move(tmp_path: Path) -> None:
    record = LastSeenRecord(tmp_path / "stores" / "local", "local", "/srv/prod-a")
    record.remember("20261124T143000Z-00000000")
    record.remember("20261123T143000Z-00000000")
    assert record.newest == LastSeenSnapshot("/srv/prod-a", "20261124T143000Z-00000000")
    moved_record = LastSeenRecord(tmp_path / "stores" / "local", "local", "/mnt/prod-a")
    assert moved_record.find_missing_snapshot(["20261123T143000Z-00000000", "notes"]) == record.newest
    moved_record.remember("20261124T143000Z-00000000")
    assert moved_record.newest == LastSeenSnapshot("/mnt/prod-a", "20261124T143000Z-00000000"), "all was copied"
    moved_record.forget("20261124T143000Z-00000000")
    assert moved_record.newest is None


def test_clusters_that_share_a_state_directory_have_separate_records(cluster: Cluster) -> None:
    cluster.pki.state_dir.mkdir(mode=0o700)
    assert cluster_state_dir(cluster).is_dir()
    assert cluster_state_dir(replace(cluster, name="prod-b")) != cluster_state_dir(cluster)


def test_a_state_directory_of_another_user_need_not_be_writable(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a pinned public key, its CA and records are not needed to read the stores."""
    cluster.pki.state_dir.mkdir(mode=0o700)
    monkeypatch.setattr(Path, "mkdir", Mock(side_effect=PermissionError(errno.EACCES, "Permission denied")))
    with pytest.raises(PkiError, match="chown -R"):
        cluster_state_dir(cluster)
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert cluster_state_dir(cluster) == cluster.pki.state_dir / "clusters" / "prod-a"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_first_run_as_root_does_not_block_the_user_that_runs_the_flows(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    state = cluster.pki.state_dir
    state.mkdir(mode=0o700)
    backups = tmp_path / "local"
    for path in (backups, *backups.rglob("*"), state, *state.rglob("*")):
        os.chown(path, 1234, 1234)
    add_stored_snapshot(stores[0])
    assert {path.stat().st_uid for path in backups.rglob("*")} == {1234}
    with (
        open_cluster_stores(cluster) as repository,
        hold_local_command_lock(cluster_state_dir(cluster), "verify-snapshots"),
    ):
        read_store_catalog(repository["local"])
    ensure_signing_key(replace(cluster, snapshots=cluster.snapshots.replace(signing=SigningSettings())))
    owners = {str(path.relative_to(state)): path.stat().st_uid for path in state.rglob("*")}
    assert {"clusters/prod-a/stores/local", SIGNING_KEY_FILE} <= owners.keys()
    assert set(owners.values()) == {1234}


def test_data_from_before_a_cluster_was_created_again_is_restored_only_by_its_id(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    old = add_openable_snapshot(tmp_path, datetime.now(UTC) - 2 * HOUR, 10, stores[0])
    new = add_stored_snapshot(stores[0], datetime.now(UTC) - HOUR, cluster_uuid="re-created")
    with open_repository(cluster) as repository:
        assert find_snapshot(repository.filter_by_cluster_uuid("re-created").catalogs, "latest").id == new.id
    assert fetch_source(cluster, SnapshotChoice(old), (), tmp_path, uuid="re-created").name == old


def test_a_damaged_snapshot_is_read_from_another_store_or_the_one_before_it_is_named(
    cluster: Cluster, stores: Stores, tmp_path: Path
) -> None:
    old, new = (
        add_openable_snapshot(tmp_path, datetime.now(UTC) - hours * HOUR, revision, *stores)
        for hours, revision in ((2, 10), (1, 20))
    )
    local_file, offsite_file = (next((tmp_path / store.name).rglob(f"data/{new}/snapshot.db*")) for store in stores)
    flip_byte(local_file)
    assert fetch_choice(cluster, SnapshotChoice("latest"), tmp_path / "first").name == new
    flip_byte(offsite_file)
    with pytest.raises(StoreCorrupt) as damage:
        fetch_choice(cluster, SnapshotChoice("latest"), tmp_path / "second")
    assert damage.value.remedy == f"restore the backup before it: --snapshot {old}"

    with pytest.raises(StoreCorrupt):
        fetch_source(cluster, SnapshotChoice("latest"), (), tmp_path, marks_damage=True)
    assert fetch_choice(cluster, SnapshotChoice("latest"), tmp_path / "third").name == old


def test_an_unreadable_manifest_is_ignored_unless_all_are_unreadable(stores: Stores) -> None:
    old, newest = (add_stored_snapshot(stores[0], datetime.now(UTC) - hours * HOUR, hours) for hours in (9, 1))
    with unreadable_objects(manifest_key(old.id)):
        catalog = read_store_catalog(stores[0])
    assert [entry.id for entry in catalog.entries] == [newest.id]
    assert [(entry.id, "Input/output error" in entry.reason) for entry in catalog.ignored] == [(old.id, True)]
    with (
        unreadable_objects(manifest_key(old.id), manifest_key(newest.id)),
        pytest.raises(StoreError, match="Input/output error"),
    ):
        read_store_catalog(stores[0])


def test_files_of_another_user_are_skipped_or_reported_with_a_remedy(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A colleague has run a backup as root: its data can't be listed, and its manifest can't be read."""
    store, denied = stores[0], (errno.EACCES, "Permission denied")
    backend = store._backend
    assert isinstance(backend, DirectoryBackend)
    message = str(backend.to_store_error("read it", PermissionError(*denied, f"{store.where}/manifests/closed/x.json")))
    assert f"{store.where} belongs to user {os.geteuid()}" in message
    manifest, real_open = add_stored_snapshot(store, pinned=True), os.open

    def refuse(name: str, *flags: int, **extra: int) -> int:
        if name == manifest.id and (Path(f"/proc/self/fd/{extra['dir_fd']}").readlink().name) == unreadable_dir:
            raise PermissionError(*denied)
        return real_open(name, *flags, **extra)

    monkeypatch.setattr(os, "open", refuse)
    unreadable_dir = "data"
    assert [info.key for info in store.list("") if manifest.id in info.key and "marks" not in info.key] == [
        manifest_key(manifest.id)
    ]
    unreadable_dir = "marks"
    with pytest.raises(StoreError, match="Permission denied"):  # there may be a pin
        list(store.list(""))
    for user, remedy in ((1000, "chown -R 1000 /"), (0, "root_squash"), (0, "CAP_DAC_OVERRIDE")):
        monkeypatch.setattr(os, "geteuid", lambda user=user: user)
        assert remedy in (backend.to_store_error("read it", PermissionError(*denied)).remedy or "")
