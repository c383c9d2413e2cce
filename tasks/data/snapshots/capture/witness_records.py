"""The witnesses that this machine has left in a cluster, as files in its state directory, if that can be written.

The manifests name most of them. But a run may be killed before it has written one, and retention may remove a backup
whose witness had to stay. Each file is named after its lease, and is locked while the backup is stored.
"""

import os
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.local.file_locks import try_lock, wait_for_lock
from tasks.base.local.no_links import open_regular_file
from tasks.base.local.state_dir import cluster_state_dir, make_private_dir
from tasks.errors import PkiError

#: Maximum number of witnesses that a machine leaves if it can't revoke them, as when it can't list a store.
MAX_WITNESSES = 24


class WitnessRecord(NamedTuple):
    """A witness that this machine has not revoked."""

    path: Path
    store_names: frozenset[str]  # the stores that got its backup's data; empty if its run has not come that far
    is_running: bool  # whether that run is still storing the backup


class WitnessRecorder(ExitStack):
    """Records the witness of one snapshot; use it as a context manager while that is stored."""

    _file: BinaryIO | None = None

    def record_lease(self, cluster: Cluster, lease_id: str) -> None:
        """Record a lease that was just granted."""
        with suppress(OSError, PkiError):
            directory = cluster_state_dir(cluster) / "witnesses"
            if directory.parent.is_dir():
                make_private_dir(directory)
            self._file = self.enter_context(open_regular_file(directory / lease_id, create_mode=0o600))
            wait_for_lock(self._file)

    def record_stores(self, names: Iterable[str]) -> None:
        """Record the stores that have got the snapshot's data."""
        if self._file:
            with suppress(OSError):
                os.write(self._file.fileno(), " ".join(names).encode())


def read_witness_records(cluster: Cluster) -> dict[str, WitnessRecord]:
    """Return the records that can be read, by the id of the lease; the newest first."""
    records = dict[str, WitnessRecord]()
    with suppress(OSError, PkiError):
        paths = cluster_state_dir(cluster).glob("witnesses/*[0-9a-f]")
        for path in sorted(paths, key=os.path.getmtime, reverse=True):
            with open_regular_file(path) as file:
                is_running = not try_lock(file, is_shared=True)
                records[path.name] = WitnessRecord(path, frozenset(os.fsdecode(file.read()).split()), is_running)
    return records
