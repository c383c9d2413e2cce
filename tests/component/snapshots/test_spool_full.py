"""A disk that is too small to buffer a snapshot."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tasks.data.snapshots.capture.pipeline import stream_snapshot_to_stores
from tasks.data.snapshots.format.codec import MIB, SnapshotCodec
from tasks.errors import SnapshotError
from tests.support.skips import not_run
from tests.support.snapshots.streams import InMemoryUpload

pytestmark = [pytest.mark.component, *([] if os.geteuid() == 0 else [not_run("mounting a small disk needs root")])]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    mount = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=20m", "none", str(tmp_path)], check=False)
    if mount.returncode:
        pytest.skip("NOT RUN: this machine lets nobody mount a file system")
    yield tmp_path
    subprocess.run(["umount", "-l", str(tmp_path)], check=True)


def test_no_snapshot_is_stored_in_part(small_disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(small_disk))
    upload = InMemoryUpload()
    with pytest.raises(SnapshotError, match="No space left on device"):
        stream_snapshot_to_stores((bytes(MIB) for _ in range(40)), SnapshotCodec(), {"a": upload}, trailer="optional")
    assert upload.ended == "aborted"
    assert os.statvfs(small_disk).f_bfree == os.statvfs(small_disk).f_blocks
