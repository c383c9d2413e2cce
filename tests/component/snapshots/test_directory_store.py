"""What a directory store adds to the interface: durability, private files, and errors for a full or broken disk."""

import os
import stat
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.errors import StoreConflict, StoreCorrupt, StoreError, StoreMissing
from tests.support.skips import not_run
from tests.support.snapshots import store_builder

MIB = 1 << 20
needs_root = [] if os.geteuid() == 0 else [not_run("mounting a small disk needs root")]


def file_of(descriptor: int) -> Path:
    return Path(f"/proc/self/fd/{descriptor}").readlink()


def write(store: DirectoryStore, key: str, mebibytes: int) -> None:
    store_builder.upload(store, key, os.urandom(mebibytes * MIB))


def all_paths(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*")}


def test_files_are_private_whatever_the_umask(directory_store: DirectoryStore, tmp_path: Path) -> None:
    old = os.umask(0)
    try:
        directory_store.put("manifests/a.json", b"{}")
        directory_store.put("marks/1/a.json", b"{}", only_new=True)
        store_builder.upload(directory_store, "data/1/x", b"x")
    finally:
        os.umask(old)
    for path in (tmp_path / "backups", *(tmp_path / "backups").rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path


def test_content_is_synced_before_the_rename_and_the_directory_after_it(
    directory_store: DirectoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The content is durable before the rename, and the rename before the call returns, so a power cut is safe."""
    calls: list[str] = []
    real_sync, real_rename = os.fsync, os.replace

    def sync(descriptor: int) -> None:
        calls.append(f"fsync {file_of(descriptor).name.partition('.')[0] or 'part'}")
        real_sync(descriptor)

    def rename(*names: Any, **folders: Any) -> None:
        calls.append("rename")
        real_rename(*names, **folders)

    directory_store.put("data/1/y", b"makes the directories")
    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "replace", rename)
    store_builder.upload(directory_store, "data/1/x", b"x")
    directory_store.put("data/1/z", b"z")
    assert calls == ["fsync part", "rename", "fsync 1"] * 2


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m,nr_inodes=40", "tmpfs", str(disk)], check=True)
    yield disk
    subprocess.run(["umount", str(disk)], check=True)


@pytest.mark.parametrize("_", [pytest.param(0, marks=needs_root)])
def test_a_full_disk_is_reported_and_no_partial_file_stays(_: int, small_disk: Path) -> None:
    store = DirectoryStore("local", small_disk / "backups", "prod-a")
    write(store, "data/1/x", 15)
    before = all_paths(small_disk)
    with pytest.raises(StoreError) as excinfo:
        write(store, "data/2/x", 20)
    text = str(excinfo.value)
    assert "can't write data/2/x after" in text
    assert "No space left on device" in text
    assert "MB free" in text
    assert "prune-snapshots" in text
    assert "complete snapshots are unchanged" in text
    with pytest.raises(StoreError, match="No space left"):
        store.put("manifests/a.json", os.urandom(6 * MIB))
    assert all_paths(small_disk) == before
    store.delete("data/1/x")
    write(store, "data/2/x", 15)


@pytest.mark.parametrize("_", [pytest.param(0, marks=needs_root)])
def test_a_disk_without_inodes_is_reported(_: int, small_disk: Path) -> None:
    store = DirectoryStore("local", small_disk / "backups", "prod-a")
    store.put("manifests/a.json", b"{}")
    with suppress(OSError):
        for number in range(40):
            (small_disk / f"{number}").touch()
    before = all_paths(small_disk)
    with pytest.raises(StoreError, match=r"No space left on device.*no inodes"):
        store.put("marks/1/a.json", b"")
    assert all_paths(small_disk) == before


@pytest.mark.parametrize("_", [pytest.param(0, marks=needs_root)])
def test_a_read_only_disk_refuses_writes_and_stays_readable(_: int, small_disk: Path) -> None:
    store = DirectoryStore("local", small_disk / "backups", "prod-a")
    store.put("manifests/a.json", b"{}")
    subprocess.run(["mount", "-o", "remount,ro", str(small_disk)], check=True)
    for call in (lambda: store.put("b", b""), lambda: store.upload("b"), lambda: store.delete("manifests/a.json")):
        with pytest.raises(StoreError, match=r"Read-only file system(.|\n)*dmesg"):
            call()
    assert store.get("manifests/a.json") == b"{}"


def test_a_missing_parent_directory_is_reported_and_not_created(tmp_path: Path) -> None:
    store = DirectoryStore("local", tmp_path / "not/mounted", "prod-a")
    for call in (lambda: store.put("a", b""), lambda: store.upload("a"), lambda: list(store.list(""))):
        with pytest.raises(StoreMissing, match=r"mount its file system"):
            call()
    assert not (tmp_path / "not").exists()
    (tmp_path / "file").touch()
    with pytest.raises(StoreMissing, match="Not a directory"):
        DirectoryStore("local", tmp_path / "file", "prod-a").put("a", b"")


@pytest.mark.parametrize("_", [pytest.param(0, marks=needs_root)])
def test_an_unmounted_disk_is_not_mistaken_for_an_empty_store(_: int, tmp_path: Path) -> None:
    mount_point, state = tmp_path / "backups", tmp_path / "state"
    mount_point.mkdir()
    state.mkdir(mode=0o700)

    def opened() -> DirectoryStore:
        return DirectoryStore("local", mount_point, "prod-a", state / "stores" / "local")

    mount = ["mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs", str(mount_point)]
    subprocess.run(mount, check=True)
    try:
        assert list(opened().list("")) == [], "before its first backup it is empty"
        with opened().upload("data/1/x"):
            pass  # one that failed
        assert list(opened().list("")) == []
        opened().put("manifests/20261124T143000Z-00000000.json", b"{}")
        opened().record.remember("20261124T143000Z-00000000")
    finally:
        subprocess.run(["umount", str(mount_point)], check=True)
    for call in (lambda: opened().put("a", b""), lambda: opened().upload("a"), lambda: list(opened().list("data/"))):
        with pytest.raises(StoreMissing, match=r"earlier snapshots are missing from .*prod-a") as excinfo:
            call()
        assert f"delete this machine's record of them: rm {state}/stores/local" in str(excinfo.value)
    assert list(mount_point.iterdir()) == [], "nothing went to the disk below"
    (tmp_path / "elsewhere").mkdir()
    moved_store = DirectoryStore("local", tmp_path / "elsewhere", "prod-a", state / "stores" / "local")
    assert list(moved_store.list("")) == [], "another place is another store"


def test_a_file_that_is_read_back_changed_is_removed(
    directory_store: DirectoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.fsync

    def corrupt_on_sync(descriptor: int) -> None:
        real(descriptor)
        name = file_of(descriptor)
        if name.suffix == ".part":
            with name.open("r+b") as file:
                file.seek(500)
                original = file.read(1)
                file.seek(500)
                file.write(b"?" if original == b"!" else b"!")

    monkeypatch.setattr(os, "fsync", corrupt_on_sync)
    with pytest.raises(StoreCorrupt, match="was read back with changed content"):
        write(directory_store, "data/1/x", 1)
    assert list(directory_store.list("")) == []
    assert all_paths(tmp_path / "backups") == set()


def test_a_file_that_shrinks_while_it_is_read_is_a_conflict(directory_store: DirectoryStore, tmp_path: Path) -> None:
    directory_store.put("data/x", bytes(3 * MIB))
    chunks = directory_store.read("data/x")
    next(chunks)
    os.truncate(tmp_path / "backups/prod-a/data/x", 100)
    with pytest.raises(StoreConflict, match="shorter while it was read"):
        list(chunks)


def test_files_with_invalid_names_are_skipped_in_listings(directory_store: DirectoryStore, tmp_path: Path) -> None:
    """One stray file in the store must not prevent a restore."""
    directory_store.put("manifests/a.json", b"x")
    folder = tmp_path / "backups/prod-a/manifests"
    for name in (b"old-\xfcber.json", b"line\nfeed.json", b"colour\x1b[31m.json", b"back\\slash.json", b"y" * 250):
        (folder / os.fsdecode(name)).write_bytes(b"{}")
    (folder / "circle.json").symlink_to("circle.json")
    (folder / "nowhere.json").symlink_to("absent")
    assert [entry.key for entry in directory_store.list("manifests/")] == ["manifests/a.json"]


def test_other_files_in_the_directory_are_left_alone(directory_store: DirectoryStore, tmp_path: Path) -> None:
    directory_store.put("data/1/x", b"x")
    home = tmp_path / "backups/prod-a"
    (home / ".hidden").write_text("mine")
    (home / "data/1/.nfs0001").write_text("the kernel's")
    (home / "data/1/.x.0123456789ab.part").write_text("left by a crash")
    os.utime(home / "data/1/.x.0123456789ab.part", (0, 0))
    (home / "empty").mkdir()
    os.utime(home / "empty", (0, 0))
    assert [entry.key for entry in directory_store.list("")] == ["data/1/x"]
    assert directory_store.sweep(datetime.now(UTC) - timedelta(hours=1)) == ("data/1/.x.0123456789ab.part",)
    assert all_paths(home) == {".hidden", "data", "data/1", "data/1/.nfs0001", "data/1/x"}
