"""Store a database file of this machine as a snapshot. One that etcd-flows did not take is opened, and imported.

For a file, the facts that a member reports (cluster, members, raft) are unknown; the contents of the database are known
exactly, since it was opened. The signature confirms that etcd-flows opened it, not where it came from: so it has its
own kind and notes, and neither ``latest`` nor retention treat it as a backup of the cluster itself.

Supported files, after :mod:`tasks.data.snapshots.database.unpacking`:

* from ``etcdctl snapshot save`` (3.4 to 3.7): the database and its SHA-256, which is compared;
* a copy of a member's ``member/snap/db``: no checksum, and without changes that were only in the write-ahead log;
* from ``salvage``, which marks its files: they get the kind ``salvaged``.
"""

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import new_snapshot_id
from tasks.base.local.scratch import check_local_disk_space
from tasks.data.snapshots.capture.member import SnapshotCapture, SnapshotSourceFacts
from tasks.data.snapshots.capture.upload import BackupRequest, StoredSnapshot, UploadTarget, store_snapshot
from tasks.data.snapshots.database.bolt_file import BoltFile
from tasks.data.snapshots.database.contents import SALVAGE_NOTES, read_salvage_mark
from tasks.data.snapshots.database.file import Database, read_file_pieces
from tasks.data.snapshots.database.unpacking import unpack_snapshot_file
from tasks.data.snapshots.format.marks import make_verification_mark, write_mark
from tasks.data.snapshots.verify.temporary_member import SnapshotInspection, inspect_snapshot_file
from tasks.errors import StoreError
from tasks.machines.etcd.startup import MEMBER_DISK_OVERHEAD_BYTES
from tasks.machines.releases.etcd_tools import ensure_local_etcd_binaries, release_for_snapshot

_DIRECTORY_NOTE = "imported: a member's database without its log, or without the end of it"
_RAW_FILE_NOTE = (
    "imported: a copy of member/snap/db, without a checksum and without writes that only the member's write-ahead log "
    "had"
)
_SAVED_FILE_NOTE = "imported: saved by etcdctl; its cluster is unknown"


def store_file(
    request: BackupRequest, target: UploadTarget, path: Path, facts: SnapshotSourceFacts, started_at: datetime
) -> StoredSnapshot:
    """Write a database to the stores.

    Raises:
        InputError: The file could not be read.
        StoreError: No store has it.
    """
    capture = SnapshotCapture(read_file_pieces(path), path.stat().st_size, lambda: facts)
    if facts.via == "raw":
        capture.trailer = "optional"
    return store_snapshot(request, target, capture, new_snapshot_id(started_at), started_at)


def open_foreign_file(
    cluster: Cluster, file: Path, scratch: Path, etcd_version: str
) -> tuple[Database, SnapshotInspection]:
    """Unpack a file into a scratch directory, and open it with that version of etcd; by default the cluster's."""
    plain_file = unpack_snapshot_file(file, scratch, cluster)
    check_local_disk_space(scratch, 2 * plain_file.stat().st_size + MEMBER_DISK_OVERHEAD_BYTES)
    database = Database.from_file(plain_file)
    is_raw = not database.digest.has_trailer
    tools = ensure_local_etcd_binaries(release_for_snapshot(cluster.release, etcd_version))
    return database, inspect_snapshot_file(database.path, tools, scratch, skip_hash_check=is_raw)


def import_database(
    request: BackupRequest, target: UploadTarget, database: Database, inspection: SnapshotInspection
) -> StoredSnapshot:
    """Store a database with only the facts that it contains, and record that it was opened. Raises as the above."""
    is_raw = database.listing is not None or not database.digest.has_trailer
    note = _DIRECTORY_NOTE if database.listing else _RAW_FILE_NOTE if is_raw else _SAVED_FILE_NOTE
    with BoltFile(database.path) as file:
        if not is_raw and (verdict := read_salvage_mark(file)):
            request, note = replace(request, kind="salvaged"), SALVAGE_NOTES[verdict]
    facts = SnapshotSourceFacts(
        source=database.name.in_timeline,
        via="raw" if is_raw else "file",
        etcd_cluster_id="",
        members=(),
        etcd_version=inspection.storage_version,
        raft_term=0,
        raft_index=0,
        revision_min=inspection.revision,
        revision_max=inspection.revision,
        hashkv=inspection.hashkv,
        notes=(note,),
        written=database.taken_at,
    )
    stored = store_file(request, target, database.path, facts, datetime.now(UTC))  # retention counts from the import
    for name, manifest in stored.manifests.items():
        try:
            mark = make_verification_mark(
                manifest, "opened", datetime.now(UTC), contents=inspection.contents, seconds=inspection.seconds
            )
            write_mark(target.stores[name], mark, target.signing_key)
        except StoreError as error:
            stored.failed[name] = error
    return stored
