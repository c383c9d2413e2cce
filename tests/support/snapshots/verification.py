"""Helpers for tests: verification."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from tasks.etcd.members import HashKV
from tasks.snapshots.format.manifest import Manifest
from tasks.snapshots.verify.temporary_member import SnapshotInspection

INSIDE = SnapshotInspection(1005, HashKV(1005, 900, 77), HashKV(1005, 900, 77), 42, "3.6.0", 1.0)


def opens(contents: SnapshotInspection = INSIDE) -> Callable[[Path, Path, Manifest], SnapshotInspection]:
    """A database that opens; whether real ones do is tested with etcd."""

    def opener(file: Path, scratch: Path, _manifest: Manifest) -> SnapshotInspection:
        assert file.parent == scratch
        assert scratch.stat().st_mode & 0o77 == 0
        return contents

    return opener
