"""Compare a new backup with the earlier ones: it may lack their writes, or a large part of their keys.

A backup is never refused, since the cluster's data may be right. But it must not become the newest one without a word.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.etcd.members import HashKV
from tasks.messages import Command, Message
from tasks.output.events import publish_event
from tasks.output.progress import emit
from tasks.overrides import Override
from tasks.snapshots.catalog.inventory import (
    describe_copies,
    list_stored_copies,
    select_snapshots_to_compare,
    to_data_hash,
)
from tasks.snapshots.catalog.lost_keys import LostKeys, find_newly_lost_keys
from tasks.snapshots.catalog.model import Catalog
from tasks.snapshots.catalog.repository import read_repository
from tasks.snapshots.catalog.sidecars import (
    Sidecar,
    make_continued_sidecar,
    make_pin_sidecar,
    make_split_sidecar,
    make_uncompared_pin_sidecar,
    write_sidecar,
)
from tasks.snapshots.format.manifest import Manifest
from tasks.snapshots.format.signing import ensure_signing_key, load_trusted_public_keys
from tasks.snapshots.stores.base import SnapshotStore
from tasks.snapshots.verify.continuation import find_continued_heads, may_continue
from tasks.timelines.inventory import DataCopy, DataHash, HashVerdict


@dataclass(frozen=True)
class BackupComparison:
    """What a new backup lacks.

    Args:
        missing_data: Which snapshots have writes that it lacks, and that nobody has given up; empty if none has.
        given_up: The snapshots with such writes that its confirmation has superseded.
        lost_keys: None unless it lacks a large part of the keys of the backup before it.
    """

    missing_data: str = ""
    given_up: tuple[DataCopy, ...] = ()
    lost_keys: LostKeys | None = None


def build_confirmation_command(cluster: Cluster) -> Command:
    """Return the command with which the operator confirms that the cluster's data is right."""
    return Command("snapshot-backup", "--accept", Override.CURRENT_DATA, cluster=cluster)


def describe_missing_heads(heads: Sequence[DataCopy], current: DataCopy | None = None) -> str:
    """Say that the cluster lacks the writes of these copies.

    Args:
        current: The cluster's data. If it may have been restored from a copy by hand, it only may lack those writes.
    """
    unverified_heads = [head for head in heads if current and may_continue(current, head)]
    missing_heads = [head for head in heads if head not in unverified_heads]
    if not missing_heads:
        return (
            f"the cluster may lack writes that are in {describe_copies(heads)}: it was emptied or restored without "
            "etcd-flows, and could not be verified to have them"
        )
    statement = f"the cluster lacks writes that are in {describe_copies(missing_heads)}"
    if unverified_heads:
        statement += f", and may lack writes that are in {describe_copies(unverified_heads)}"
    causes = "it was emptied, reset or restored without etcd-flows, or some members have served on their own"
    return f"{statement}: {causes}"


def compare_new_backup(
    cluster: Cluster, stores: Mapping[str, SnapshotStore], manifest: Manifest, read_hash: Callable[[int], HashKV | None]
) -> BackupComparison:
    """Compare a backup with the others in the stores, record the result there, and publish events about it.

    A store that can't be read is left out: retention, which follows, reports that.

    Args:
        stores: Those that have the new backup, by name.
        read_hash: Returns the hash at a revision, from the member that was backed up; None if it has none.

    Raises:
        StoreError: A store did not accept a pin or a mark.
    """
    now = datetime.now(UTC)
    repository = read_repository(cluster, stores, load_trusted_public_keys(cluster))
    catalogs = repository.filter_by_cluster_uuid(manifest.cluster_uuid).catalogs
    inventory = list_stored_copies(catalogs).take_inventory(now)
    backup = inventory.find(manifest.id)
    if backup is None:
        return BackupComparison()

    verdicts = {
        snapshot.name: _compare_hashes(manifest, snapshot.hash, read_hash)
        for snapshot in select_snapshots_to_compare(inventory, manifest.id)
    }
    split_ids = [snapshot_id for snapshot_id, verdict in verdicts.items() if verdict == "different"]
    if verdicts and "equal" not in verdicts.values() and not split_ids:
        emit("info", f"compared with {next(iter(verdicts))} only by revision: they have no hashes that can be compared")
    mark_split_snapshots(cluster, stores, catalogs, split_ids)
    stored = list_stored_copies(catalogs, split_ids)
    inventory = stored.take_inventory(now)
    # The head that contains the backup is no other history: it may be changes that were stored meanwhile.
    missing_heads = tuple(head for head in inventory.heads if head != inventory.containers[backup])
    continued = find_continued_heads(
        cluster, stored, missing_heads, backup, lambda revision: to_data_hash(read_hash(revision))
    )
    for head in continued:  # the next compaction hides it
        make_mark = partial(make_continued_sidecar, now=now, cluster_id=backup.cluster_id, revision=head.revision)
        _write_sidecars(cluster, stores, catalogs, [stored.entries[head.name].id], make_mark)
    missing_heads = tuple(head for head in missing_heads if head not in continued)
    missing_data = describe_missing_heads(missing_heads, backup) if missing_heads else ""
    if missing_heads:
        payload = {
            "why": missing_data,
            "next": Command("check-cluster", cluster=cluster),
        }
        publish_event("changes.replaced", cluster.name, payload)

    if lost_keys := find_newly_lost_keys(catalogs, manifest):
        make_pin = partial(make_pin_sidecar, now=now, reason=lost_keys.reason, is_for_lost_keys=True)
        _write_sidecars(cluster, stores, catalogs, [lost_keys.snapshot], make_pin)
        publish_event("keys.lost", cluster.name, {"why": lost_keys.text, "next": lost_keys.compare_command(cluster)})

    given_up: tuple[DataCopy, ...] = ()
    if manifest.is_confirmed:
        earlier = list_stored_copies([catalog.without_snapshots({manifest.id}) for catalog in catalogs], split_ids)
        earlier_heads = {head.name for head in earlier.take_inventory(now).heads}
        given_up = tuple(copy for copy in inventory.superseded if copy.name in earlier_heads)
    return BackupComparison(missing_data, given_up, lost_keys)


def _compare_hashes(
    manifest: Manifest, expected: DataHash | None, read_hash: Callable[[int], HashKV | None]
) -> HashVerdict:
    """Compare the data of the member that was backed up with the hash of an earlier snapshot."""
    own_hash = manifest.hashkv
    if expected is None or own_hash is None or own_hash.compact_revision != expected.compact_revision:
        return "not-compared"
    if own_hash.revision == expected.revision:  # the member need not read all its data again
        return expected.compare(to_data_hash(own_hash))
    return expected.compare(to_data_hash(read_hash(expected.revision)))


def warn_if_backup_lacks_data(
    cluster: Cluster, stores: Mapping[str, SnapshotStore], manifest: Manifest, read_hash: Callable[[int], HashKV | None]
) -> None:
    """Like :func:`compare_new_backup`, for a flow that continues whatever the result is."""
    try:
        comparison = compare_new_backup(cluster, stores, manifest, read_hash)
    except EtcdFlowsError as error:
        emit("warning", Message(f"{manifest.id} could not be compared with earlier snapshots: ", error.message))
        return
    if comparison.missing_data:
        emit("warning", comparison.missing_data)
    if comparison.lost_keys:
        emit("warning", comparison.lost_keys.text)


def mark_split_snapshots(
    cluster: Cluster, stores: Mapping[str, SnapshotStore], catalogs: Sequence[Catalog], snapshot_ids: Collection[str]
) -> None:
    """Record that the cluster lacks the data of these snapshots: soon, its revisions and hashes no longer show that.

    Raises:
        StoreError: A store did not accept the mark.
    """
    now = datetime.now(UTC)
    _write_sidecars(cluster, stores, catalogs, snapshot_ids, lambda manifest: make_split_sidecar(manifest, now))


def pin_uncompared_snapshot(
    cluster: Cluster,
    stores: Mapping[str, SnapshotStore],
    catalogs: Sequence[Catalog],
    snapshot_id: str,
    member_name: str,
) -> None:
    """Keep the snapshot of a rebuilt member, of which it is unknown whether the cluster has all its writes.

    Raises:
        StoreError: A store did not accept the pin.
    """
    make_pin = partial(make_uncompared_pin_sidecar, now=datetime.now(UTC), member_name=member_name)
    _write_sidecars(cluster, stores, catalogs, [snapshot_id], make_pin)


def _write_sidecars(
    cluster: Cluster,
    stores: Mapping[str, SnapshotStore],
    catalogs: Sequence[Catalog],
    snapshot_ids: Collection[str],
    make_sidecar: Callable[[Manifest], Sidecar],
) -> None:
    for catalog in catalogs:
        for entry in catalog.entries:
            if entry.id in snapshot_ids:
                signing_key = ensure_signing_key(cluster)
                write_sidecar(stores[catalog.store], make_sidecar(entry.manifest), signing_key)
