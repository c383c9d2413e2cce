"""Whether a cluster has all the data of a snapshot, if revisions and manifests don't show that (rules 62 and 73).

A cluster that was restored by hand has another id, so the inventory takes it for another history. One that was reset
has the same id, and soon a higher revision. Only hashes show the truth; if a manifest has none that can be compared,
the snapshot is hashed on this machine.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path

from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.snapshots.catalog.inventory import StoredCopies
from tasks.snapshots.catalog.model import CatalogEntry
from tasks.snapshots.catalog.repository import open_cluster_stores
from tasks.snapshots.database.contents import read_database_contents
from tasks.snapshots.download.fetch import download_snapshot
from tasks.snapshots.format.age_keys import load_decryption_keys
from tasks.snapshots.verify.hashes import compare_with_hash, open_hash_reader, serve_database
from tasks.snapshots.verify.temporary_member import local_scratch_directory
from tasks.timelines.history import HashReader, read_comparable_hash
from tasks.timelines.inventory import DataCopy, HashVerdict


def may_continue(current: DataCopy, head: DataCopy) -> bool:
    """Whether the cluster's data may have been restored from a head without etcd-flows. Pure."""
    return head.is_stored and head.cluster_id != current.cluster_id and head.revision <= current.revision


def find_continued_heads(
    cluster: Cluster, stored: StoredCopies, heads: Iterable[DataCopy], current: DataCopy, read_hash: HashReader
) -> list[DataCopy]:
    """Return the heads whose data the cluster was verified to have, although it has another id. Nothing is changed.

    A snapshot that can't be fetched or decrypted is not verified. Nor is one whose revision is compacted.

    Args:
        current: The cluster's data.
        read_hash: Of that data.
    """
    read_hash, continued = cache(read_hash), list[DataCopy]()
    for head in heads:
        if not may_continue(current, head):
            continue
        entry = stored.entries[head.name]
        with suppress(EtcdFlowsError):
            verdict = compare_with_snapshot(cluster, entry, head, read_hash)
            if verdict == "not-compared":
                verdict = _compare_with_bumped_snapshot(cluster, entry, current, read_hash)
            if verdict == "equal":
                continued.append(head)
    return continued


def compare_with_snapshot(
    cluster: Cluster, entry: CatalogEntry, snapshot: DataCopy, read_hash: HashReader
) -> HashVerdict:
    """Compare a cluster's data at the revision of a snapshot with that snapshot, unless the revision is compacted.

    Args:
        snapshot: As the inventory describes the entry.
        read_hash: Of the cluster's data; should be cached.

    Raises:
        EtcdFlowsError: The snapshot is needed, but can't be fetched, decrypted or opened.
    """
    cluster_hash = read_comparable_hash(read_hash, snapshot.revision, snapshot.hash)
    if cluster_hash is None:
        return "not-compared"
    verdict = cluster_hash.compare(snapshot.hash)
    if verdict != "not-compared":
        return verdict
    with _fetch_temporarily(cluster, entry) as database:
        return compare_with_hash(partial(serve_database, cluster, database, database.parent), cluster_hash)


def _compare_with_bumped_snapshot(
    cluster: Cluster, entry: CatalogEntry, current: DataCopy, read_hash: HashReader
) -> HashVerdict:
    """With --bump-revision and --mark-compacted, the history is gone: do the same to the snapshot, and compare that."""
    newest_hash = current.hash or read_hash(current.revision)
    if newest_hash is None or newest_hash.compact_revision <= entry.revision:
        return "not-compared"
    first_hash = read_hash(newest_hash.compact_revision)
    # After a real compaction, the member answers with the hash from before it; then no bump would give the same.
    if first_hash is None or first_hash.compact_revision != first_hash.revision:
        return "not-compared"
    with _fetch_temporarily(cluster, entry) as database:
        bump = first_hash.revision - read_database_contents(database).last_record
        with open_hash_reader(partial(serve_database, cluster, database, database.parent, bump), None) as read_own_hash:
            return first_hash.compare(read_own_hash(first_hash.revision))


@contextmanager
def _fetch_temporarily(cluster: Cluster, entry: CatalogEntry) -> Iterator[Path]:
    with local_scratch_directory() as scratch, open_cluster_stores(cluster, entry.store) as stores:
        keys = load_decryption_keys(cluster.snapshots)
        yield download_snapshot(entry, stores[entry.store], keys, scratch / "snapshot.db").path
