"""Complete backups of real members into real stores: correct manifests, and failures of members and of stores."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pyrage
import pytest

from tasks.base.config.secrets import Secret
from tasks.base.output.progress import ProgressEvent, subscribe_to_progress
from tasks.data.snapshots.bundle.recovery_bundle import open_recovery_bundle, recovery_bundle_key
from tasks.data.snapshots.capture.pipeline import UploadProgress
from tasks.data.snapshots.download.fetch import download_snapshot
from tasks.data.snapshots.format.age_keys import DecryptionKeys, EncryptionKeys
from tasks.data.snapshots.stores.base import ObjectInfo, ObjectUpload, SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import SnapshotError, StoreError
from tasks.machines.etcd.connect import find_reachable_members
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION
from tests.support.etcd.members import Member
from tests.support.snapshots.backup_runner import list_entries, run_backup

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


class HookedStore:
    """A real store that calls a hook before each ``put``."""

    def __init__(self, store: SnapshotStore, *, name: str = "", put: Callable[[str], None] = lambda key: None) -> None:
        self._store, self._put = store, put
        self.name = name or store.name

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def put(self, key: str, content: bytes, *, only_new: bool = False) -> None:
        self._put(key)
        self._store.put(key, content, only_new=only_new)


class InterruptingStore(HookedStore):
    """A store whose uploads call an action once they have received a given number of bytes."""

    def __init__(self, store: SnapshotStore, at: int, action: Callable[[], None], **extra: Any) -> None:
        super().__init__(store, **extra)
        self._at, self._act = at, action

    def upload(self, key: str, *, size_hint: int | None = None) -> ObjectUpload:
        upload = self._store.upload(key, size_hint=size_hint)
        write, written_bytes = upload.write, 0

        def counted(data: bytes) -> None:
            nonlocal written_bytes
            before, written_bytes = written_bytes, written_bytes + len(data)
            if before <= self._at < written_bytes:
                self._act()
            write(data)

        upload.write = counted  # type: ignore[method-assign]
        return upload


def list_objects(store: SnapshotStore) -> list[ObjectInfo]:
    return list(store.list(""))


@contextmanager
def start_three_members(make_members: Make, mib: int = 0) -> Iterator[list[Member]]:
    """Start three members with ``mib`` MiB of data."""
    members = make_members(DEFAULT_ETCD_VERSION, members=3)
    for member in members:
        member.start(ready=False)
    for member in members:
        member.wait()
    with members[0].client(timeout=20) as client:
        for number in range(mib):
            client.put(b"/big/%d" % number, os.urandom(1 << 20))
    for member in members:  # wait until each has all data, since the order of the sources depends on that
        with member.client(timeout=20) as client:
            client.get(b"/big/0")
    yield members


def test_the_downloaded_snapshot_matches_its_manifest(make_members: Make, tmp_path: Path) -> None:
    stores = [DirectoryStore(name, tmp_path / name, "prod-a") for name in ("first", "second")]
    identity = pyrage.x25519.Identity.generate()
    locks = EncryptionKeys(recipients=(str(identity.to_public()),))
    with start_three_members(make_members) as members:
        with members[1].client() as client:
            last = [client.put(b"/key/%d" % number, b"value" * 100) for number in range(200)][-1]
            cluster_id = client.status().cluster_id
            leader = next(m for m in members if m.client().status().is_leader)
        backup = run_backup(members, *stores, recipients=locks)
    manifest = backup.manifest
    assert manifest.source != leader.host.name, "a follower is read"
    assert backup.failed == {}
    assert (manifest.revision_min, manifest.revision_max) == (last, last)
    assert (manifest.etcd_cluster_id, manifest.etcd_version, manifest.cluster_uuid) == (
        cluster_id,
        DEFAULT_ETCD_VERSION,
        "",  # no host could report it
    )
    assert {m.name: m.client_urls for m in manifest.members} == {m.host.name: (m.host.client_url,) for m in members}
    assert manifest.hashkv is not None
    assert manifest.hashkv.revision == last
    assert (manifest.compression, manifest.encryption, manifest.requested_by) == ("zstd", "age", "ops")
    for store in stores:
        (entry,) = list_entries(store)
        assert (entry.manifest, entry.level, entry.invalid_reason) == (backup.manifests[store.name], "stored", "")
        keys = DecryptionKeys(identity=Secret(str(identity)))
        fetched = download_snapshot(entry, store, keys, tmp_path / f"{store.name}.db")
        assert (fetched.digest.bytes, fetched.digest.sha256, fetched.digest.has_trailer) == (
            manifest.db_bytes,
            manifest.db_sha256,
            True,
        )
        assert b"/key/199" in fetched.path.read_bytes()
        assert entry.bundle
        bundle = open_recovery_bundle(store.get(recovery_bundle_key(entry.id)), entry.manifest.bundle_sha256, keys)
        assert (bundle.facts["cluster_uuid"], bundle.facts["snapshot"]) == ("", entry.id)
    stored_bytes = b"".join(path.read_bytes() for path in (tmp_path / "first").rglob("*") if path.is_file())
    assert b"/key/1" not in stored_bytes


def test_the_next_member_is_read_if_one_dies_during_the_capture(make_members: Make, tmp_path: Path) -> None:
    events: list[ProgressEvent] = []
    with start_three_members(make_members, mib=40) as members:
        by_name = {member.host.name: member for member in members}
        first = find_reachable_members(members[0].cluster_with_certificate).choices[0].name
        directory_store = DirectoryStore("local", tmp_path / "backups", "prod-a")
        store = InterruptingStore(directory_store, 4 << 20, by_name[first].stop)
        with subscribe_to_progress(events.append):
            backup = run_backup(members, store)
        assert backup.source.name != first
        assert backup.manifest.source == backup.source.name
        (warning,) = (event.text for event in events if event.kind == "warning")
        assert str(warning).startswith(f"{first}: the stream from the member ended after")
    (entry,) = list_entries(directory_store)
    assert {stored_object.key for stored_object in list_objects(directory_store)} == {
        f"manifests/{entry.id}.json",
        entry.manifest.object,
    }, "nothing spliced"
    assert download_snapshot(entry, directory_store, None, tmp_path / "db").digest.has_trailer


def test_when_no_member_is_left_there_is_no_snapshot(make_members: Make, tmp_path: Path) -> None:
    members = make_members(DEFAULT_ETCD_VERSION)
    members[0].start()
    with members[0].client(timeout=20) as client:
        for number in range(20):
            client.put(b"/big/%d" % number, os.urandom(1 << 20))
    directory_store = DirectoryStore("local", tmp_path / "backups", "prod-a")
    with pytest.raises(SnapshotError, match="none of m1 could be read completely") as excinfo:
        run_backup(members, InterruptingStore(directory_store, 2 << 20, members[0].stop))
    assert excinfo.value.state
    assert list_objects(directory_store) == []


@pytest.mark.parametrize("when", ["at the beginning", "in the middle", "at the manifest"])
def test_the_other_stores_get_the_snapshot_if_one_fails(make_members: Make, tmp_path: Path, when: str) -> None:
    members = make_members(DEFAULT_ETCD_VERSION)
    members[0].start()
    with members[0].client(timeout=20) as client:
        for number in range(8):
            client.put(b"/big/%d" % number, os.urandom(1 << 20))
    working_store = DirectoryStore("good", tmp_path / "good", "prod-a")
    inner_store = DirectoryStore("bad", tmp_path / "bad", "prod-a")

    def fail(_key: str = "") -> None:
        raise StoreError("the disk is on fire")

    failing_store: Any = inner_store
    if when == "at the beginning":
        (tmp_path / "bad").write_text("a file where the directory should be")
    elif when == "in the middle":
        failing_store = InterruptingStore(inner_store, 3 << 20, fail)
    else:
        failing_store = HookedStore(inner_store, put=fail)
    backup = run_backup(members, working_store, failing_store, compression="none")
    assert list(backup.manifests) == ["good"]
    assert list(backup.failed) == ["bad"]
    assert [entry.level for entry in list_entries(working_store)] == ["stored"]
    if when != "at the beginning":
        assert list_entries(inner_store) == [], "without a manifest it is no snapshot"
        assert [
            stored_object.key
            for stored_object in list_objects(inner_store)
            if not stored_object.key.startswith("data/")
        ] == []
    with pytest.raises(StoreError):
        run_backup(members, failing_store)


def test_progress_is_reported_and_two_backups_stay_separate(make_members: Make, tmp_path: Path) -> None:
    members = make_members(DEFAULT_ETCD_VERSION)
    members[0].start()
    with members[0].client(timeout=20) as client:
        for number in range(30):
            client.put(b"/big/%d" % number, os.urandom(1 << 20))
    store = DirectoryStore("local", tmp_path / "backups", "prod-a")
    reports: list[UploadProgress] = []
    threads = [
        threading.Thread(target=run_backup, args=(members, store), kwargs={"progress_events": reports})
        for _ in range(2)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    first, second = list_entries(store)
    assert first.id != second.id
    assert reports[-1].capture_finished
    assert reports[-1].captured == first.manifest.db_bytes
