"""The snapshot to restore: a verified database file on the worker, and what is known about it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.database.contents import DatabaseContents
from tasks.snapshots.download.fetch import FetchedSnapshot


@dataclass(frozen=True)
class RestoreSource:
    """A snapshot to restore."""

    name: str  # its id, or ``file:NAME``
    path: Path | None  # the file; None if it was not fetched (a plan alone does not need it)
    bytes: int  # size of the database, trailer included
    sha256: str
    has_checksum: bool  # whether it ends with etcd's own checksum, which was verified
    revision: int  # its newest revision; the lowest possible one if it was not opened
    keys: int | None  # live keys; None if they were not counted
    taken_at: float  # Unix time; for a file, when it was written
    version: str = ""  # of etcd; empty if unknown
    cluster: str = ""  # name of its cluster; empty if unknown
    uuid: str = ""  # UUID of that cluster, which etcd-flows assigned; empty if unknown
    timeline: int = 0  # number of its timeline; 0 if unknown
    contents: DatabaseContents | None = None  # what was read from the file; None without one
    kubernetes_versions: tuple[str, ...] = ()  # see Manifest; empty if unknown

    @property
    def is_file(self) -> bool:
        """Whether it is a file that the operator has named, and not from a store or a member."""
        return self.name.startswith("file:")


def source_from_catalog_entry(
    entry: CatalogEntry, fetched: FetchedSnapshot, contents: DatabaseContents, revision: int, timeline: int
) -> RestoreSource:
    """A snapshot from the catalog, perhaps with stored changes.

    Args:
        fetched: Its file, which was verified against the manifest.
        revision: Its newest revision, according to etcdutl.
        timeline: Number of its timeline.
    """
    manifest = entry.manifest
    rebuilt_time = fetched.rebuilt.time if fetched.rebuilt else 0.0
    return RestoreSource(
        name=fetched.name,
        path=fetched.path,
        bytes=fetched.bytes,
        sha256=fetched.sha256,
        has_checksum=fetched.has_trailer,
        revision=revision,
        keys=contents.keys,
        taken_at=rebuilt_time or entry.as_of,
        version=manifest.etcd_version,
        cluster=manifest.cluster,
        uuid=manifest.cluster_uuid,
        timeline=timeline,
        contents=contents,
        kubernetes_versions=manifest.kubernetes_versions,
    )
