"""Brings what is to be salvaged to this machine: from a host, or out of a compressed or encrypted file."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.base.local.scratch import local_scratch_directory
from tasks.data.snapshots.capture.data_dir_reader import DataDirReader
from tasks.data.snapshots.database.unpacking import is_packed_file, unpack_snapshot_file


@contextmanager
def open_salvage_source(source: str, cluster: Cluster | None) -> Iterator[Path]:
    """The source on this machine, unpacked. A copy is removed when the block ends."""
    if is_packed_file(Path(source)):
        with local_scratch_directory() as scratch:
            yield unpack_snapshot_file(Path(source), scratch, cluster, keep_damaged=True)
        return
    name = CopyId(source)
    host = next((host for host in cluster.hosts if name.path and host.name == name.host), None) if cluster else None
    if cluster is None or host is None:
        yield Path(source)
        return
    with local_scratch_directory() as scratch:
        listing, copy = DataDirReader(cluster, {}, scratch).copy(host, name.path)
        for file in listing.files:
            os.utime(copy / "member" / file.path, (float(file.stamp),) * 2)
        yield copy
