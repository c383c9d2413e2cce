"""Helpers for tests: revisions."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from tests.support.etcd.members import binaries


def revision_in(snapshot: bytes, version: str, path: Path) -> int:
    """What etcd's own tool finds in it."""
    path.write_bytes(snapshot)
    argv = [str(binaries(version) / "etcdutl"), "snapshot", "status", str(path), "-w", "json"]
    return int(json.loads(subprocess.run(argv, capture_output=True, check=True).stdout)["revision"])
