"""Creating and inspecting snapshot files with real etcd programs."""

import json
import subprocess
from pathlib import Path

from tasks.data.snapshots.database.bolt_file import create_empty_bolt_file
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
from tasks.machines.releases.etcd_versions import minor_version_of, parse_version
from tests.lab.system import wait_until
from tests.support.etcd.members import require_binaries


def etcd_tools(version: str) -> LocalEtcdBinaries:
    """Return the cached etcd programs of a version."""
    folder = require_binaries(version)
    return LocalEtcdBinaries(version, folder)


def wait_for_storage_version(client: EtcdClient, version: str) -> None:
    """Wait until a new member has recorded its version in its data; from 3.6 on, etcd does that in the background."""
    if parse_version(version) >= (3, 6, 0):
        recorded = f"{minor_version_of(version)}.0"  # until then, it reports 3.5.0
        wait_until("etcd has recorded its data's version", lambda: client.status().storage_version == recorded, 120)


def save_snapshot(client: EtcdClient, path: Path) -> Path:
    """Save a snapshot of the member to ``path``, and return the path."""
    with client.stream_snapshot() as stream, path.open("wb") as file:
        file.writelines(stream)
    return path


def snapshot_revision(snapshot: bytes, version: str, path: Path) -> int:
    """Write a snapshot to ``path``, and return the revision that etcdutl reports for it."""
    path.write_bytes(snapshot)
    argv = [str(require_binaries(version) / "etcdutl"), "snapshot", "status", str(path), "-w", "json"]
    return int(json.loads(subprocess.run(argv, capture_output=True, check=True).stdout)["revision"])


def create_empty_database(path: Path) -> Path:
    """Create an empty bbolt database, and return its path."""
    create_empty_bolt_file(path)
    return path
