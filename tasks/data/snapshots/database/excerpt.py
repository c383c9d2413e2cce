"""Edit a large database by way of an excerpt: a small one with all its buckets, but only the newest record of all keys.

``etcdutl snapshot restore`` copies a database, syncs it, and reads it several times, only to change its members and to
add one record. It makes the same changes to an excerpt at once. They are then carried over as a patch of a few pages,
which a host can apply to its own copy of the database. On a whole database, etcdutl would take most of the transfer's
time again, and the space for a second copy.
"""

import tempfile
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

from tasks.data.snapshots.database.bolt_file import BoltEditor, BoltFile, BoltItem, create_empty_bolt_file

_RECORDS = b"key"


class DatabasePatch(NamedTuple):
    """The changes to a database file: ``new_pages`` replace all from ``offset`` on, and ``meta_pages`` its start."""

    offset: int
    new_pages: bytes
    meta_pages: bytes

    def apply(self, path: Path) -> None:
        """Change a copy of the database that the patch was made for."""
        with path.open("r+b") as file:
            file.write(self.meta_pages)
            file.truncate(self.offset)
            file.seek(self.offset)
            file.write(self.new_pages)


def write_excerpt(database: Path, scratch: Path) -> Path:
    """Write the excerpt of a database below a private directory, and return its path.

    It has the name of the database, which errors about it then mention.

    Raises:
        SnapshotDamaged: The file is not an etcd database, or is damaged.
        OSError: The excerpt can't be written.
    """
    excerpt = Path(tempfile.mkdtemp(prefix="excerpt-", dir=scratch), database.name)
    create_empty_bolt_file(excerpt)
    with BoltFile(database) as file, BoltEditor(excerpt) as editor:
        for bucket in file.buckets():
            editor.replace(bucket, _read_newest_record(file) if bucket == _RECORDS else file.items(bucket))
        editor.commit()
    return excerpt


def compute_patch(database: Path, excerpt: Path) -> DatabasePatch:
    """Return the patch that makes the same changes to a database as were made to its excerpt; neither is changed.

    Records may only have been added.

    Raises:
        SnapshotDamaged: One of the files is damaged.
    """
    new_pages = BytesIO()
    with BoltFile(database) as original, BoltFile(excerpt) as edited, BoltEditor(database, new_pages) as editor:
        buckets = original.buckets()
        for bucket in sorted({*buckets, *edited.buckets()} - {_RECORDS}):
            items = list(edited.items(bucket))
            if bucket not in buckets or items != list(original.items(bucket)):
                editor.replace(bucket, items)
        last_key = original.last_key(_RECORDS)
        editor.append(_RECORDS, (record for record in edited.items(_RECORDS) if record[0] > last_key))
        meta_pages = editor.finish()
        return DatabasePatch(original.meta.pages * original.meta.page_size, new_pages.getvalue(), meta_pages)


def _read_newest_record(file: BoltFile) -> list[BoltItem]:
    """Return it as a list, which is empty if nothing was ever written."""
    offsets = list(file.item_offsets(_RECORDS, file.last_key(_RECORDS)))
    return [(file.data[key:value], file.data[value:end]) for key, value, end in offsets[-1:]]
