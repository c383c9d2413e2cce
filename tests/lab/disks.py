"""Disks that lose all unsynced data in a power cut: ext4 in a file, on a loop device."""

import fcntl
import functools
import hashlib
import os
import shutil
import stat
import struct
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.lab.system import LabError, missing_mount_requirement, run, unmount_below, wait_until

#: As unforgiving as ext4 can be: no commit of its journal every five seconds, and a rename does not sync the content.
_MOUNT_OPTIONS = "loop,commit=3600,noauto_da_alloc,noinit_itable"
_EXT4_IOC_SHUTDOWN = 0x8004587D
_NOLOGFLUSH = struct.pack("I", 2)
_MAX_COMPARED_BYTES = 1 << 20


@functools.cache
def disks_unavailable_reason() -> str | None:
    """Return why this machine can't have such disks, or None if it can."""
    if reason := missing_mount_requirement("a disk that loses unsynced data"):
        return reason
    if shutil.which("mkfs.ext4") is None:
        return "package e2fsprogs is missing (make lab-tools installs it)"
    try:
        free_device = Path(run("losetup", "--find").strip())
    except LabError:
        return "this machine has no loop devices"
    return None if free_device.is_block_device() else "this machine has no loop devices"


@dataclass(frozen=True)
class Disk:
    """A file system in the file ``image``. Both paths are on this machine."""

    image: Path
    mount_point: Path

    def create(self, mib: int) -> None:
        """Format the disk, and mount it. It takes only the space that is used.

        Raises:
            LabError: This machine can't have such disks.
        """
        if reason := disks_unavailable_reason():
            raise LabError(reason)
        with self.image.open("wb") as file:
            file.truncate(mib << 20)
        run("mkfs.ext4", "-q", "-m", "0", "-E", "lazy_journal_init", self.image)
        self.mount()

    def mount(self) -> None:
        """Mount the disk; after a power cut, that replays its journal."""
        self.mount_point.mkdir(parents=True, exist_ok=True)
        run("mount", "-o", _MOUNT_OPTIONS, self.image, self.mount_point)

    def sync(self) -> None:
        """Write everything to the disk, such as what a test has prepared."""
        run("sync", "--file-system", self.mount_point)

    def power_cycle(self) -> None:
        """Lose everything that was not synced. No process may be using the disk."""
        self.shut_down()
        detach(self.mount_point)
        self.wait_until_released()
        self.mount()

    def shut_down(self) -> None:
        """Keep anything more from reaching the disk, even when it is unmounted.

        Raises:
            LabError: The disk is not mounted. The request would shut down a file system of this machine instead.
        """
        devices = run("losetup", "--noheadings", "--output", "NAME", "--associated", self.image).split()
        if self.mount_point.stat().st_dev not in [Path(device).stat().st_rdev for device in devices]:
            raise LabError(f"{self.image} is not mounted at {self.mount_point}")
        descriptor = os.open(self.mount_point, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _EXT4_IOC_SHUTDOWN, _NOLOGFLUSH)
        finally:
            os.close(descriptor)

    def wait_until_released(self) -> None:
        """Wait until the kernel has forgotten an unmounted disk; until then, a mount would get its old state."""
        wait_until(f"nothing uses {self.image}", lambda: not run("losetup", "--associated", self.image), 30)

    def list_unsynced_paths(self) -> list[Path]:
        """Return the paths that a power cut would change now, relative to the mount point. The disk stays in use."""
        with tempfile.TemporaryDirectory(dir=self.image.parent) as directory:
            copy = Disk(Path(directory, "image"), Path(directory, "files"))
            # Writes may continue: the copy has all that was synced before it began, in its place or in the journal.
            run("cp", "--sparse=always", self.image, copy.image)
            copy.mount()
            try:
                synced_entries = _describe_entries(copy.mount_point)
            finally:
                detach(copy.mount_point)
        differences = synced_entries.items() ^ _describe_entries(self.mount_point).items()
        return sorted({path for path, _ in differences})


def detach(mount_point: Path) -> None:
    """Unmount a directory and all below it, and remove it.

    Each process with a mount namespace of its own has copies of our mounts. They end when their mount point is removed.
    """
    unmount_below(mount_point)
    mount_point.rmdir()


def _describe_entries(top: Path) -> dict[Path, tuple[object, ...]]:
    descriptions = {}
    for directory, subdirectories, files in os.walk(top):
        for name in (*subdirectories, *files):
            path = Path(directory, name)
            try:
                descriptions[path.relative_to(top)] = _describe_entry(path)
            except FileNotFoundError:  # removed meanwhile
                continue
    return descriptions


def _describe_entry(path: Path) -> tuple[object, ...]:
    status = path.lstat()
    content: object = None
    if stat.S_ISLNK(status.st_mode):
        content = path.readlink()
    elif stat.S_ISREG(status.st_mode) and status.st_size <= _MAX_COMPARED_BYTES:
        content = hashlib.sha256(path.read_bytes()).digest()
    elif stat.S_ISREG(status.st_mode):
        content = status.st_size  # ext4 stores the size of a new file after its content
    return status.st_mode, status.st_uid, status.st_gid, content
