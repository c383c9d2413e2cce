"""The newest snapshot that this machine has seen in a store, by which it notices that the store was emptied."""

import shlex
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tasks.base.copy_id import is_snapshot_id
from tasks.base.local.durable import remove_durably
from tasks.base.local.state_dir import make_private_dir, write_file_atomically
from tasks.errors import DirectoryMissing, PkiError, StoreMissing


@dataclass(frozen=True)
class LastSeenSnapshot:
    """The newest snapshot that this machine has seen in a store."""

    where: str  # the store's location at that time
    id: str  # the snapshot's id; only the time of the upload if the id has a later time than that
    mount: str = ""  # a directory's mount point; empty if that is / or unknown


def _is_unused_mount_point(path: str) -> bool:
    """Whether it is an empty directory. A record that was copied from another machine may name any other one."""
    with suppress(OSError):
        return bool(path) and not Path(path).is_mount() and not any(Path(path).iterdir())
    return False


class LastSeenRecord:
    """The newest snapshot that this machine has listed in a store, recorded in a file.

    Retention never removes that snapshot. So if the store has neither it nor a newer one, the store was emptied, or it
    is a different one: a disk that is not mounted looks like an empty directory, or has an old copy of the store in the
    directory below the mount. Disks that are swapped in rotation contain different snapshots, but have the same mount
    point.

    Args:
        file: Path of the record, in the state directory; None to keep no record.
        where: The cluster's directory in the store, or its location in a bucket.
    """

    def __init__(self, file: Path | None, store: str, where: str) -> None:
        self.file, self._store, self._where, self._mount = file, store, where, ""

    @property
    def newest(self) -> LastSeenSnapshot | None:
        """The recorded snapshot, or None. It is from an earlier location if the cluster file has changed since."""
        with suppress(OSError, UnicodeDecodeError):
            lines = self.file.read_text().split("\n") if self.file else [""]
            return LastSeenSnapshot(*lines[:3]) if len(lines) > 2 else None
        return None

    def find_missing_snapshot(self, listed_ids: Iterable[str]) -> LastSeenSnapshot | None:
        """Return the recorded snapshot if neither it nor a newer one is among the listed ids, else None."""
        recorded, newest = self.newest, max(filter(is_snapshot_id, listed_ids), default="")
        if recorded and (recorded.id > newest or (not newest and recorded.where == self._where)):
            return recorded
        return None

    def remember(self, snapshot_id: str) -> None:
        """Record a snapshot unless a newer one is recorded. Never raises: other code reports a read-only directory."""
        recorded, updated = self.newest, LastSeenSnapshot(self._where, snapshot_id, self._mount)
        if self.file is None or not snapshot_id or recorded == updated or (recorded and recorded.id > snapshot_id):
            return
        with suppress(OSError, PkiError):
            if self.file.parent.parent.is_dir():  # a machine without a state directory keeps no record
                make_private_dir(self.file.parent)
            write_file_atomically(self.file, f"{self._where}\n{snapshot_id}\n{self._mount}\n".encode(), 0o600)

    def forget(self, snapshot_id: str) -> None:
        """Remove the record of a snapshot that is deleted on purpose."""
        if self.file and (recorded := self.newest) and snapshot_id.startswith(recorded.id):
            with suppress(OSError):
                remove_durably(self.file)

    def check_directory_mounted(self) -> None:
        """Check that the directory has the recorded snapshot or a newer one, or is on another disk with snapshots.

        Raises:
            StoreMissing: Neither is the case, or the store's path in the cluster file does not exist.
        """
        directory, recorded, listed_ids = Path(self._where).resolve(), self.newest, list[str]()
        if self.file and not (base := directory.parent).is_dir():
            error_class = StoreMissing if recorded and _is_unused_mount_point(recorded.mount) else DirectoryMissing
            raise error_class(
                f"store {self._store}: {base} does not exist",
                state="nothing was read or written",
                remedy=f"mount its file system, correct the cluster file, or create it: mkdir {shlex.quote(str(base))}",
            )
        self._mount = next((str(path) for path in (directory, *directory.parents[:-1]) if path.is_mount()), "")
        if recorded is None or recorded.where != self._where:
            return
        with suppress(FileNotFoundError, NotADirectoryError):
            listed_ids = [path.stem for path in (directory / "manifests").iterdir()]
        is_swapped_disk = listed_ids and self._mount and self._mount == recorded.mount
        if self.find_missing_snapshot(listed_ids) and not is_swapped_disk:
            raise StoreMissing(
                f"store {self._store}: earlier snapshots are missing from {self._where}; the newest was {recorded.id}",
                state="nothing was read or written",
                remedy="mount its file system; if the disk is new, or the snapshots are permanently lost, delete this "
                f"machine's record of them: rm {shlex.quote(str(self.file))}",
            )
