"""The records and keys of a salvage, in a temporary SQLite database: there may be more of them than fit into memory.

It contains the names of keys, but no values. SQLite creates it in ``TMPDIR`` or /var/tmp, without a name.
"""

import sqlite3
from typing import Literal

#: Why a key may be wrong, the strongest sign first.
#:
#: * ``damaged``: its newest record is damaged, so it has an older value, or is missing.
#: * ``log``: the write-ahead log has a later or another write.
#: * ``zeros``: its value has a sector of zeros.
#: * ``lease``: its lease is lost.
#: * ``unreferenced``: it is from a page that nothing refers to, and may have been changed or deleted before the last
#:   compaction.
#: * ``gap``: it was last changed before a revision that can't be read.
Doubt = Literal["damaged", "log", "zeros", "lease", "unreferenced", "gap"]

_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -65536;  -- KiB

-- The columns of tasks.data.snapshots.salvage.items.Record, and whether a tree refers to the record.
CREATE TABLE records (
    position BLOB PRIMARY KEY, key BLOB, offset INT, size INT, version INT, lease BLOB, digest BLOB, has_zeros INT,
    is_referenced INT
) WITHOUT ROWID;

-- Records of which only the key can be read.
CREATE TABLE damaged_records (position BLOB, key BLOB);

-- The newest state of each key. One that does not exist has the revision 0, and no digest.
CREATE TABLE keys (
    key BLOB PRIMARY KEY, position BLOB DEFAULT x'', revision INT DEFAULT 0, lease BLOB DEFAULT x'', digest BLOB,
    has_zeros INT DEFAULT 0, is_referenced INT DEFAULT 1, is_damaged INT DEFAULT 0,
    -- Whether the last write in the log 'agrees' or 'differs'; or has 'agreed', before an entry that is lost.
    log_state TEXT DEFAULT 'none',
    log_lease BLOB  -- of that write
) WITHOUT ROWID;
CREATE INDEX keys_by_log_lease ON keys (log_lease) WHERE log_lease IS NOT NULL;

-- The keys that no deletion of a range in the log has reached since their last put.
CREATE TABLE undeleted_keys (key BLOB PRIMARY KEY) WITHOUT ROWID;

-- All values in the log.
CREATE TABLE logged_values (digest BLOB PRIMARY KEY) WITHOUT ROWID;
"""


def create_index() -> sqlite3.Connection:
    """Create the empty tables; they are deleted when the connection is closed, or the process ends."""
    index = sqlite3.connect("")
    index.executescript(_SCHEMA)
    return index
