"""A store on a network file system whose server does not respond, next to a store that works."""

import hashlib
import os
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tasks.base.copy_id import new_snapshot_id
from tasks.data.copies import find_snapshot
from tasks.data.snapshots import BackupRequest, Repository
from tasks.data.snapshots.capture import fanout, pipeline
from tasks.data.snapshots.capture.member import SnapshotCapture
from tasks.data.snapshots.capture.upload import UploadTarget, store_snapshot
from tasks.data.snapshots.stores import directory
from tasks.data.snapshots.stores.directory import DirectoryBackend, DirectoryStore, DirectoryUpload
from tasks.errors import StoreError, StoreUnavailable
from tests.lab.system import wait_until
from tests.support.config import etcd_specs as specs
from tests.support.snapshots.samples import FACTS
from tests.support.snapshots.store_builder import (
    KEY,
    NOW,
    TRUSTED,
    add_stored_snapshot,
    fake_database,
    read_store_catalog,
)

pytestmark = pytest.mark.slow

#: Also applies to the store that works, whose fsync can take a second on a busy machine.
TIMEOUT_SECONDS = 2.0


class Stores:
    """Both stores, and the file server of one."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.responds = threading.Event()
        self.responds.set()
        self.offsite, self.nfs = (DirectoryStore(name, directory / name, "prod-a") for name in ("offsite", "nfs"))
        self.all = {"nfs": self.nfs, "offsite": self.offsite}
        backend = self.nfs._backend
        assert isinstance(backend, DirectoryBackend)
        for owner, method in ((backend, "_open_partial_file"), (backend, "_object_path"), (backend._tree, "walk")):
            monkeypatch.setattr(owner, method, self._waiting(getattr(owner, method)))

    def _waiting(self, real: Any) -> Any:
        def call(*args: Any) -> Any:
            self.responds.wait(60)
            return real(*args)

        return call


@pytest.fixture
def stores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Stores]:
    monkeypatch.setattr(directory, "FILESYSTEM_TIMEOUT_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(fanout, "UPLOAD_STALL_SECONDS", TIMEOUT_SECONDS)
    both_stores = Stores(tmp_path, monkeypatch)
    yield both_stores
    both_stores.responds.set()


def test_a_slow_store_does_not_hide_the_newest_snapshot(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster is unlocked once another store has it, so that a restore takes no older one."""
    monkeypatch.setattr(fanout, "UPLOAD_STALL_SECONDS", 60.0)
    monkeypatch.setattr(pipeline, "_PROGRESS_INTERVAL_SECONDS", 0.01)
    real, unlocked, latest = DirectoryUpload.commit, threading.Event(), list[str]()
    add_stored_snapshot(stores.offsite, NOW, etcd_cluster_id=FACTS.etcd_cluster_id, revision_min=1, revision_max=1)

    def commit(upload: DirectoryUpload, sha256: str) -> str:
        assert upload._store.name == "offsite" or unlocked.wait(60)
        return real(upload, sha256)

    def unlock(*_results: object) -> None:
        latest.append(find_snapshot([read_store_catalog(store) for store in stores.all.values()], "latest").id)
        unlocked.set()

    monkeypatch.setattr(DirectoryUpload, "commit", commit)
    data, now = fake_database("x", 4000), datetime.now(UTC)
    target = UploadTarget(stores.all, None, KEY, lambda _: None)
    target.on_stored = unlock
    request = BackupRequest(specs.make_cluster(), None, "scheduled", "run")
    result = store_snapshot(
        request, target, SnapshotCapture(iter([data]), len(data), lambda: FACTS), new_snapshot_id(now), now
    )
    assert latest == [result.manifest.id] * 2
    assert result.manifests.keys() == {"offsite", "nfs"}


def test_the_catalogs_of_the_other_stores_are_read(stores: Stores) -> None:
    for store in stores.all.values():
        add_stored_snapshot(store, NOW)
    stores.responds.clear()
    repository = Repository(specs.make_cluster(), stores.all).read(TRUSTED)
    assert [catalog.store for catalog in repository.catalogs] == ["offsite"]
    assert "does not respond" in repository.failed["nfs"].message
    assert repository.unavailable_store_error
    assert "--store offsite" in (repository.unavailable_store_error.remedy or "")
    assert "check the file server or mount of" in (repository.unavailable_store_error.remedy or "")
    started = time.monotonic()
    for _ in range(3):
        with pytest.raises(StoreUnavailable):
            stores.nfs.put("a", b"")
    assert time.monotonic() - started < TIMEOUT_SECONDS, "later calls do not wait again"
    stores.responds.set()
    wait_until(
        "both respond", lambda: len(Repository(specs.make_cluster(), stores.all).read(TRUSTED).catalogs) == 2, 60
    )


@pytest.mark.parametrize("when", ["before", "during", "cached"])
def test_a_backup_reaches_the_other_stores(
    stores: Stores, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, when: str
) -> None:
    real = DirectoryUpload.write, DirectoryUpload.abort

    def write(upload: DirectoryUpload, data: bytes) -> None:
        if upload._store.name == "nfs" and when != "cached":
            stores.responds.clear()
            stores.responds.wait(60)
        real[0](upload, data)

    def flush(descriptor: int) -> None:
        """The kernel takes all data, as far as its memory goes."""
        if str(tmp_path / "nfs") in str(Path(f"/proc/self/fd/{descriptor}").readlink()):
            stores.responds.clear()
            stores.responds.wait(60)

    def abort(upload: DirectoryUpload) -> None:
        if upload._store.name == "nfs":
            stores.responds.wait(60)
        real[1](upload)

    monkeypatch.setattr(DirectoryUpload, "write", write)
    monkeypatch.setattr(DirectoryUpload, "abort", abort)
    monkeypatch.setattr(directory, "_SYNC_INTERVAL_BYTES", 1 << 20)
    monkeypatch.setattr(os, "fdatasync", flush)
    if when == "before":
        stores.responds.clear()
    data, now = fake_database("x", 4000), datetime.now(UTC)
    target = UploadTarget(stores.all, None, KEY, lambda _: None)
    request = BackupRequest(specs.make_cluster(), None, "scheduled", "run")
    result: list[Any] = []

    def back_up() -> None:
        result.append(
            store_snapshot(
                request, target, SnapshotCapture(iter([data]), len(data), lambda: FACTS), new_snapshot_id(now), now
            )
        )

    thread = threading.Thread(target=back_up, daemon=True)
    thread.start()
    thread.join(10)
    assert result, "the backup hangs"
    assert result[0].manifests.keys() == {"offsite"}
    assert result[0].failed.keys() == {"nfs"}
    assert [entry.id for entry in read_store_catalog(stores.offsite).entries] == [result[0].manifest.id]


def test_a_safety_snapshot_does_not_wait_until_a_store_times_out(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory, "FILESYSTEM_TIMEOUT_SECONDS", 600.0)
    monkeypatch.setattr(fanout, "UPLOAD_STALL_SECONDS", 600.0)
    monkeypatch.setattr(fanout, "URGENT_STALL_SECONDS", 0.1)
    stores.responds.clear()
    data, now = fake_database("x", 4), datetime.now(UTC)
    request, capture = (
        BackupRequest(specs.make_cluster(), None, "safety", "run"),
        SnapshotCapture(iter([data]), len(data), lambda: FACTS),
    )
    result = store_snapshot(
        request, UploadTarget(stores.all, None, KEY, lambda _: None), capture, new_snapshot_id(now), now
    )
    assert (list(result.manifests), list(result.failed)) == (["offsite"], ["nfs"])


def test_a_store_that_reads_back_slowly_is_not_dropped(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    """What counts is whether it responds."""
    progress, data = DirectoryUpload.progress, bytes(8000)

    def read_slowly(upload: DirectoryUpload) -> None:
        time.sleep(TIMEOUT_SECONDS / 5)
        progress(upload)

    monkeypatch.setattr(directory, "FILE_CHUNK_BYTES", 1000)
    monkeypatch.setattr(DirectoryUpload, "progress", read_slowly)
    fan = fanout.ParallelUploads({"nfs": stores.nfs.upload("data")})
    fan.write(data)
    fan.finish(hashlib.sha256(data).hexdigest())
    while not fan.wait(0.05):
        pass
    assert fan.results() == ({"nfs": "read back"}, {})


def test_every_store_that_refused_is_named(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    """One store refuses before the upload starts, the other during it."""
    monkeypatch.setattr(stores.nfs, "upload", Mock(side_effect=StoreError("nfs is not mounted")))
    monkeypatch.setattr(DirectoryUpload, "write", Mock(side_effect=StoreError("offsite is full")))
    data, now = fake_database("x", 4000), datetime.now(UTC)
    target = UploadTarget(stores.all, None, KEY, lambda _: None)
    request = BackupRequest(specs.make_cluster(), None, "scheduled", "run")
    with pytest.raises(StoreError, match="nfs is not mounted; offsite is full"):
        store_snapshot(
            request, target, SnapshotCapture(iter([data]), len(data), lambda: FACTS), new_snapshot_id(now), now
        )
