"""Snapshots and sources for unit tests of restores."""

from dataclasses import fields, replace
from datetime import datetime
from pathlib import Path
from typing import Any

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.data.copies import RestoreSource, SnapshotChoice, fetch_source
from tasks.data.snapshots.database import Database, DatabaseContents
from tasks.data.snapshots.database.bolt_file import BoltEditor
from tasks.data.snapshots.database.contents import DatabaseDigest, append_checksum
from tasks.data.snapshots.stores.directory import DirectoryStore
from tasks.machines.etcd.members import HashKV
from tasks.machines.timelines.record import TimelineSource as Origin
from tasks.machines.timelines.record import new_timeline
from tasks.operations.restore.model import RestoredData
from tests.support.config import etcd_specs as specs
from tests.support.snapshots.etcd_tools import create_empty_database
from tests.support.snapshots.segments import make_changes
from tests.support.snapshots.store_builder import add_stored_snapshot

TIMELINE_NUMBER = 20261124150000
SNAPSHOT = "20261124T143000Z-6f3a9c1e"
CONTENTS = DatabaseContents(100, 100, 0, 20, (), (), False, (), (), "", 1, 1, ())


def make_cluster(count: int = 3) -> Cluster:
    """Return a cluster with ``count`` hosts."""
    hosts = (specs.make_host(f"etcd-0{n}", f"10.0.0.1{n}") for n in range(1, count + 1))
    return specs.make_cluster(*hosts)


def make_database(name: str = SNAPSHOT, size: int = 20512, **changes: Any) -> Database:
    """Return a small snapshot without a file, with 20 keys at revision 100."""
    digest = DatabaseDigest(size, "a" * 64, has_trailer=True, trailer_matches=True)
    database = Database(CopyId(name), Path("snapshot.db"), 1.0, known_digest=digest, known_contents=CONTENTS)
    return replace(database, **changes)


def make_source(name: str = SNAPSHOT, **changes: Any) -> RestoreSource:
    """Return the source with :func:`make_database`; see :func:`change_source`."""
    return change_source(RestoreSource(make_database(name)), **changes)


def change_source(source: RestoreSource, **changes: Any) -> RestoreSource:
    """Replace fields of a source or of its database, its ``contents``, or its ``revision``."""
    contents = changes.pop("contents", source.contents)
    contents = replace(contents, last_record=changes.pop("revision", contents.last_record))
    names = [field.name for field in fields(RestoreSource)]
    own_changes = {name: changes.pop(name) for name in names if name in changes}
    return replace(source, original=replace(source.original, known_contents=contents, **changes), **own_changes)


def make_restored_data(
    restored_cluster: Cluster,
    name: str = SNAPSHOT,
    *,
    clone: bool = False,
    contents: DatabaseContents = CONTENTS,
    **changes: Any,
) -> RestoredData:
    """Return the restored data of a small snapshot."""
    source = make_source(name, contents=contents, timeline=20261101000000)
    origin = Origin("snapshot", name, source.timeline, source.revision)
    timeline = new_timeline(restored_cluster, TIMELINE_NUMBER, "uuid-1", "fresh", origin, clone=clone)
    return replace(RestoredData(timeline, source, source.database, 100, 20, 1_000_000_000), **changes)


def fetch_choice(restored_cluster: Cluster, choice: SnapshotChoice, scratch: Path) -> RestoreSource:
    """Fetch the source that ``choice`` selects."""
    scratch.mkdir()
    return fetch_source(restored_cluster, choice, (), scratch, marks_damage=False)


def add_openable_snapshot(tmp_path: Path, taken: datetime, until: int, *stores: DirectoryStore) -> str:
    """Store a snapshot that etcd's tools can open, and return its id."""
    path = create_empty_database(tmp_path / f"{until}.db")
    with BoltEditor(path) as editor:
        editor.append(b"key", list(make_changes(1, until, taken).records))
        editor.replace(b"meta", [])  # etcdutl reads the storage version there
        editor.commit()
    append_checksum(path)
    data, data_hash = path.read_bytes(), HashKV(until, 0, 1)
    (snapshot_id,) = {
        add_stored_snapshot(store, taken, data=data, revision_min=until, revision_max=until, hashkv=data_hash).id
        for store in stores
    }
    return snapshot_id
