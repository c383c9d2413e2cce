"""Write what was read of a database into a new file."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tasks.base.config.recovery_target import FALLBACK_LEASE_TTL_SECONDS
from tasks.base.local.durable import rename_durably
from tasks.base.output.progress import ProgressMeter, report_if_slow
from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltItem, create_empty_bolt_file
from tasks.data.snapshots.database.contents import (
    COMPACTION_META_KEYS,
    REVISION_KEY_STRUCT,
    append_checksum,
    encode_salvage_mark,
)
from tasks.data.snapshots.replay.selection import Buckets
from tasks.data.snapshots.salvage.items import get_revision
from tasks.data.snapshots.salvage.reading import Reading
from tasks.data.snapshots.salvage.verdict import Salvage
from tasks.data.snapshots.segments.rebuild import append_records, encode_lease
from tasks.errors import SnapshotError

UNCHANGED_STATE = "the input was only read, and no snapshot was written"


def write_database(reading: Reading, path: Path) -> None:
    """Write an intact state as it is, so that etcd can open it.

    Raises:
        OSError: The file can't be written.
        SnapshotError: The disk with the damaged database fails.
    """
    _write_file(path, reading.buckets.contents, _read_records(reading, selection=""))


def write_snapshot(reading: Reading, salvage: Salvage, target: Path) -> None:
    """Write a snapshot that a cluster can work with: under another name, and rename it when it is complete.

    Raises:
        OSError: The file can't be written.
        SnapshotError: The disk with the damaged database fails.
    """
    history, buckets = reading.history, dict(reading.buckets.contents)
    # Without their leases, etcd would keep these keys forever, and they may be locks.
    leases = (lease for (lease,) in reading.index.execute("SELECT DISTINCT lease FROM keys WHERE lease != x''"))
    short_leases = {lease: encode_lease(int.from_bytes(lease, "big"), FALLBACK_LEASE_TTL_SECONDS) for lease in leases}
    buckets[b"lease"] = short_leases | buckets[b"lease"]
    buckets[b"alarm"] = {}  # `etcdutl snapshot restore` would keep them
    if salvage.auth_turned_off:
        buckets[b"auth"] = buckets[b"auth"] | {b"authEnabled": b"\x00"}
    selection = ""
    if not history.is_whole:  # otherwise watches would skip the lost revisions without an error
        selection = "WHERE position IN (SELECT position FROM keys WHERE digest IS NOT NULL)"
        compacted = REVISION_KEY_STRUCT.pack(history.revision, b"_", 0)
        buckets[b"meta"] = buckets[b"meta"] | dict.fromkeys(COMPACTION_META_KEYS, compacted)
    descriptor, partial_name = tempfile.mkstemp(".part", f"{target.name}.", target.parent)
    os.close(descriptor)
    partial = Path(partial_name)
    try:
        _write_file(partial, buckets, _read_records(reading, selection))
        with partial.open("ab") as output, report_if_slow("computing the checksum"):
            output.write(encode_salvage_mark(salvage.verdict))
            output.flush()
            append_checksum(partial)
        rename_durably(partial, target, replace=False)
    finally:
        partial.unlink(missing_ok=True)


def _write_file(path: Path, small_buckets: Buckets, records: Iterator[BoltItem]) -> None:
    create_empty_bolt_file(path)
    with BoltEditor(path) as editor:
        for name, contents in {**small_buckets, b"key": {}}.items():
            editor.replace(name, sorted(contents.items()))
        editor.commit()
    append_records(path, records)


def _read_records(reading: Reading, selection: str) -> Iterator[BoltItem]:
    """Read the selected records from the file once more, in order."""
    index = reading.index
    (total_bytes,) = index.execute(f"SELECT sum(size) FROM records {selection}").fetchone()  # noqa: S608 - a constant
    rows = index.execute(f"SELECT position, offset, size FROM records {selection} ORDER BY position")  # noqa: S608
    written_bytes = 0
    with ProgressMeter("writing the records") as meter:
        for position, offset, size in rows:
            value = reading.file.read(offset, size)
            if len(value) < size:
                raise SnapshotError(
                    f"the disk fails: the record of revision {get_revision(position)} could be read only once",
                    state=UNCHANGED_STATE,
                    remedy="copy the database to another disk with ddrescue, and salvage the copy",
                )
            written_bytes += size
            meter.update(written_bytes, total_bytes)
            yield position, value
