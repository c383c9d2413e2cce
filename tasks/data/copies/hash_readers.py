"""Reading hashes of copies, so that they can be compared. Data that no member serves gets a temporary one."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path

from tasks.base.config.cluster import Cluster
from tasks.data.copies.data_copy import DataCopy
from tasks.data.snapshots.catalog import CatalogEntry
from tasks.data.snapshots.database.contents import read_database_contents
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.verify.temporary_member import local_scratch_directory, serve_snapshot_temporarily
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.members import HashKV
from tasks.machines.install.download import fetch_worker_tools
lazy from tasks.machines.etcd.client import EtcdClient

#: Returns the hash of one copy's data at a revision; None if it has no such revision, or can't be asked.
HashReader = Callable[[int], HashKV | None]
#: Starts a temporary member, which runs until the block ends.
MemberStarter = Callable[[], AbstractContextManager["EtcdClient"]]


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
def open_hash_reader(serve: MemberStarter | None, known_hash: HashKV | None) -> Iterator[HashReader]:
    """Read hashes until the block ends. etcd is started only if the known hash does not answer a request.

    Args:
        serve: None if no member can be started on the data. If it fails, there are no hashes.
    """
    with ExitStack() as stack:

        @cache
        def start_member() -> EtcdClient | None:
            with suppress(EtcdFlowsError):
                return stack.enter_context(serve()) if serve else None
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


def compute_hash_like(serve: MemberStarter, other_hash: HashKV) -> HashKV:
    """Hash data so that it can be compared with a copy that may have been compacted further, as a busy cluster is.

    Args:
        serve: Starts a member on the data, which is compacted to the same revision.

    Raises:
        EtcdFlowsError: The member does not start, or lacks the revision of that hash.
    """
    with serve() as client:
        if other_hash.compact_revision > 0:
            client.compact(other_hash.compact_revision, client.timeout)
        return client.hash_kv(other_hash.revision)


def compute_snapshot_hash_like(repository: Repository, entry: CatalogEntry, other_hash: HashKV) -> HashKV:
    """Like :func:`compute_hash_like`, for a snapshot that is fetched for that.

    Raises:
        EtcdFlowsError: The snapshot can't be fetched, decrypted or opened.
    """
    with local_scratch_directory() as scratch:
        database = repository.fetch(entry, scratch / "snapshot.db").path
        return compute_hash_like(partial(serve_database, repository.cluster, database, scratch), other_hash)


def compute_bumped_snapshot_hash(repository: Repository, entry: CatalogEntry, first_revision: int) -> HashKV:
    """Return the hash that a snapshot has after a restore with ``--bump-revision`` and ``--mark-compacted``.

    Args:
        first_revision: The first revision of the restored data.

    Raises:
        EtcdFlowsError: The snapshot can't be fetched, decrypted or opened.
    """
    with local_scratch_directory() as scratch:
        database = repository.fetch(entry, scratch / "snapshot.db").path
        bump = first_revision - read_database_contents(database).last_record
        with serve_database(repository.cluster, database, scratch, bump) as client:
            return client.hash_kv(first_revision)


@contextmanager
def serve_database(cluster: Cluster, database: Path, scratch: Path, bump: int = 0) -> Iterator[EtcdClient]:
    """Run a temporary member on a copy of a database that was verified, until the block ends.

    Args:
        bump: See :func:`~tasks.data.snapshots.verify.temporary_member.restore_temporary_data_dir`.

    Raises:
        SnapshotError: etcd does not start.
    """
    tools = fetch_worker_tools(cluster)
    with (
        local_scratch_directory(scratch) as directory,
        serve_snapshot_temporarily(database, tools, directory, skip_hash_check=True, bump=bump) as client,
    ):
        yield client
