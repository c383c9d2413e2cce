"""Read all that is left of a database, or only one of its states."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

from tasks.data.snapshots.salvage.history import History, collect_history, collect_history_of_root
from tasks.data.snapshots.salvage.index import create_index
from tasks.data.snapshots.salvage.pages import DamagedFile
from tasks.data.snapshots.salvage.roots import Root, Roots, SmallBuckets, find_roots, read_small_buckets


@dataclass(frozen=True)
class Reading:
    """What was read of a database. Its records and keys are in ``index``."""

    file: DamagedFile
    roots: Roots
    index: sqlite3.Connection
    history: History
    buckets: SmallBuckets

    @property
    def consistent_index(self) -> int:
        """The index of the last entry of the write-ahead log that it includes; 0 if that is unknown."""
        return self.roots.all[0].consistent_index if self.roots.all else 0

    @property
    def is_intact(self) -> bool:
        """Whether all of one state was read, as far as that can be seen."""
        return self.history.is_whole and not self.buckets.damaged

    def count_keys(self) -> int:
        """Return the number of keys that exist at its newest revision."""
        return int(self.index.execute("SELECT count(digest) FROM keys").fetchone()[0])


@contextmanager
def read_database(file: DamagedFile) -> Iterator[Reading]:
    """Read all records in a file, also those that its newest root does not lead to.

    Yields:
        The result, which can be used until the block ends.
    """
    roots = find_roots(file)
    with closing(create_index()) as index:
        yield Reading(file, roots, index, collect_history(file, roots, index), read_small_buckets(file, roots.all))


@contextmanager
def read_state(file: DamagedFile, root: Root) -> Iterator[Reading]:
    """Read the state after one transaction, as etcd would if a meta page named this root.

    Yields:
        The result, which can be used until the block ends.
    """
    with closing(create_index()) as index:
        history = collect_history_of_root(file, root, index)
        yield Reading(file, Roots([root], has_newest=True), index, history, read_small_buckets(file, [root]))
