"""The witnesses that this machine has left in a cluster, as files in its state directory.

The manifests name most of them. But a run may be killed before it has written one, and retention may remove a backup
whose witness had to stay. Each file is named after its lease, and is locked while the backup is stored. After that, it
lists the stores that got the data. Without a state directory, a backup works all the same.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.local.file_locks import try_lock, wait_for_lock
from tasks.base.local.no_links import open_regular_file
from tasks.base.local.state_dir import cluster_state_dir, make_private_dir
from tasks.errors import PkiError


class WitnessRecord(NamedTuple):
    """A witness that this machine has not revoked.

    Args:
        store_names: The stores that got the data of its backup; empty if its run has not come that far.
        is_running: Whether that run is still storing the backup.
    """

    path: Path
    store_names: frozenset[str]
    is_running: bool


class WitnessRecorder(ExitStack):
    """Records the witness of one snapshot; use it as a context manager while that is stored."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self._cluster = cluster
        self._file: BinaryIO | None = None

    def record_lease(self, lease_id: str) -> None:
        """Record a lease that was just granted."""
        with suppress(OSError, PkiError):
            directory = _get_directory(self._cluster)
            if directory.parent.is_dir():
                make_private_dir(directory)
            self._file = self.enter_context(open_regular_file(directory / lease_id, create_mode=0o600))
            wait_for_lock(self._file)

    def record_stores(self, names: Iterable[str]) -> None:
        """Record the stores that have got the snapshot's data."""
        if self._file:
            with suppress(OSError):
                os.write(self._file.fileno(), "\n".join(names).encode())


def read_witness_records(cluster: Cluster) -> dict[str, WitnessRecord]:
    """Return the records that can be read, by the id of the lease; the newest first."""
    return {record.path.name: record for record in _iter_records(cluster)}


def _iter_records(cluster: Cluster) -> Iterator[WitnessRecord]:
    with suppress(OSError, PkiError):
        for path in sorted(_get_directory(cluster).iterdir(), key=lambda path: -path.stat().st_mtime):
            with open_regular_file(path) as file:
                is_running = not try_lock(file, is_shared=True)
                yield WitnessRecord(path, frozenset(file.read().decode(errors="replace").split()), is_running)


def _get_directory(cluster: Cluster) -> Path:
    return cluster_state_dir(cluster) / "witnesses"
