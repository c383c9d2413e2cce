"""Reading hashes of copies, so that they can be compared. Data that no member serves gets a temporary one."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache

from tasks.base.config.cluster import Cluster
from tasks.data.copies.data_copy import DataCopy
from tasks.data.snapshots.database.file import Database
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.members import HashKV
lazy from tasks.machines.etcd.client import EtcdClient

#: Returns the hash of one copy's data at a revision; None if it has no such revision, or can't be asked.
HashReader = Callable[[int], HashKV | None]


def add_hashes_for(container: DataCopy, read_hash: HashReader, copy: DataCopy) -> DataCopy:
    """Return a container with its hashes at the revisions for which another copy has one.

    Args:
        read_hash: Reads the hashes of the container.
    """
    revisions = {hashkv.revision for hashkv in copy.hashes if hashkv.revision <= container.revision}
    return container.with_hashes(*map(read_hash, revisions))


def read_comparable_hash(read_hash: HashReader, revision: int, own_hash: HashKV | None) -> HashKV | None:
    """Read another copy's hash at a revision, in the form that ``own_hash`` has if there is a choice.

    For the revision of its last compaction, a member answers with the hash from before that. An idle cluster stays at
    that revision, and 0 asks for a new hash of it (source: hashStorage.HashByRev).
    """
    other_hash = read_hash(revision)
    if own_hash and other_hash and other_hash.compact_revision < own_hash.compact_revision == revision:
        newest_hash = read_hash(0)
        if newest_hash and newest_hash.revision == revision:
            return newest_hash
    return other_hash


@contextmanager
def open_hash_reader(cluster: Cluster, database: Database | None, known_hash: HashKV | None) -> Iterator[HashReader]:
    """Read hashes until the block ends. etcd is started only if the known hash does not answer a request.

    Args:
        database: None if the data is not on this machine. If etcd does not start on it, there are no hashes.
    """
    with ExitStack() as stack:

        @cache
        def start_member() -> EtcdClient | None:
            with suppress(EtcdFlowsError):
                return stack.enter_context(database.serve(cluster)) if database else None
            return None

        @cache
        def read_hash(revision: int) -> HashKV | None:
            if known_hash and revision == known_hash.revision:
                return known_hash
            if known_hash and revision < known_hash.compact_revision:
                return None
            client = start_member()
            with suppress(EtcdFlowsError):  # it has no such revision
                return client.hash_kv(revision) if client else None
            return None

        yield read_hash
