"""Hashes of data that no member serves, read from a temporary member."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.install.download import fetch_worker_tools
from tasks.snapshots.catalog.inventory import to_data_hash
from tasks.snapshots.verify.temporary_member import local_scratch_directory, serve_snapshot_temporarily
from tasks.timelines.history import HashReader
from tasks.timelines.inventory import DataHash, HashVerdict

if TYPE_CHECKING:
    from tasks.etcd.client import EtcdClient

#: Starts a temporary member, which runs until the block ends.
MemberStarter = Callable[[], AbstractContextManager["EtcdClient"]]


@contextmanager
def open_hash_reader(serve: MemberStarter | None, known_hash: DataHash | None) -> Iterator[HashReader]:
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
        def read_hash(revision: int) -> DataHash | None:
            if known_hash and revision == known_hash.revision:
                return known_hash
            if known_hash and revision < known_hash.compact_revision:
                return None
            client = start_member()
            with suppress(EtcdFlowsError):  # it has no such revision
                return to_data_hash(client.hash_kv(revision)) if client else None
            return None

        yield read_hash


def compare_with_hash(serve: MemberStarter, other_hash: DataHash) -> HashVerdict:
    """Compare data with the hash of another copy that may have been compacted further, as a busy cluster is.

    Args:
        serve: Starts a member on the data, which is compacted to the same revision.

    Raises:
        EtcdFlowsError: The member does not start, or lacks the revision of that hash.
    """
    with serve() as client:
        if other_hash.compact_revision > 0:
            client.compact(other_hash.compact_revision, client.timeout)
        return other_hash.compare(to_data_hash(client.hash_kv(other_hash.revision)))


@contextmanager
def serve_database(cluster: Cluster, database: Path, scratch: Path, bump: int = 0) -> Iterator[EtcdClient]:
    """Run a temporary member on a copy of a database that was verified, until the block ends.

    Args:
        bump: See :func:`~tasks.snapshots.verify.temporary_member.restore_temporary_data_dir`.

    Raises:
        SnapshotError: etcd does not start.
    """
    tools = fetch_worker_tools(cluster)
    with (
        local_scratch_directory(scratch) as directory,
        serve_snapshot_temporarily(database, tools, directory, skip_hash_check=True, bump=bump) as client,
    ):
        yield client
