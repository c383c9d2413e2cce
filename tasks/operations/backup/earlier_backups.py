"""Compare a new backup with the earlier ones: it may lack their writes, or a large part of their keys.

A backup is never refused, since the cluster's data may be right. But it must not become the newest one without a word.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.base.output.events import publish_fault
from tasks.base.output.progress import emit
from tasks.data.copies import CopySurvey, DataCopy, LostKeys
from tasks.data.copies.lost_keys import find_newly_lost_keys
from tasks.data.copies.missing_data import compare_backup_with_earlier_ones, list_outvoted_reminders
from tasks.data.snapshots.capture.member import read_source_hash
from tasks.data.snapshots.capture.upload import CompletedBackup
from tasks.data.snapshots.capture.witness_records import read_witness_records
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.format.marks import Pin
from tasks.data.snapshots.repository import Repository
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.cluster_stores import open_cluster_stores
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.connect import MemberAddress
from tasks.machines.etcd.tasks import get_cluster_revision, has_witness
from tasks.operations.backup.witness_removal import revoke_earlier_witnesses


@dataclass(frozen=True)
class BackupComparison:
    """What a new backup lacks.

    Args:
        missing_data, given_up: See :class:`~tasks.data.copies.missing_data.NewBackupComparison`.
        lost_keys: None unless it lacks a large part of the keys of the backup before it.
        reminders: The reminders of outvoted data, about which the operator has not decided.
        recording_errors: Why the stores lack a mark or a pin about all that; no snapshot may be removed then.
        catalogs: The whole catalogs of the stores, with the new marks; empty if they have to be read again.
    """

    missing_data: str = ""
    given_up: tuple[DataCopy, ...] = ()
    lost_keys: LostKeys | None = None
    reminders: Sequence[Finding] = ()
    recording_errors: Sequence[EtcdFlowsError] = ()
    catalogs: Sequence[Catalog] = field(default=(), repr=False)


def compare_new_backup(
    cluster: Cluster, stores: Mapping[str, SnapshotStore], manifest: Manifest, source: MemberAddress
) -> BackupComparison:
    """Compare a backup with the others in its stores, record the result there, and publish events about it.

    A store that can't be read is left out: retention, which follows, reports that.
    """
    witness_records = read_witness_records(cluster)
    repository = Repository(cluster, stores).read()
    survey = CopySurvey(
        cluster, repository.filter_by_cluster_uuid(manifest.cluster_uuid).catalogs, repository=repository
    )
    if manifest.id not in survey.stored.entries:
        return BackupComparison()
    read_hash, read_revision = partial(read_source_hash, source), partial(get_cluster_revision, source)
    ask = partial(has_witness, source, manifest.etcd_cluster_id)
    missing_data, given_up = compare_backup_with_earlier_ones(survey, manifest.id, read_hash, read_revision, ask)
    if manifest.had_quorum and not survey.recording_errors:
        revoke_earlier_witnesses(survey, manifest.id, source, stores, witness_records)
    if missing_data:
        next_step = Command("check-cluster", cluster=cluster)
        publish_fault("changes.replaced", cluster.name, missing_data, next_step)

    if lost_keys := find_newly_lost_keys(survey.catalogs, manifest):
        entries = (entry for catalog in survey.catalogs for entry in catalog.entries)
        pinned = next(entry.manifest for entry in entries if entry.id == lost_keys.snapshot)
        survey.record([Pin.create(pinned, datetime.now(UTC), lost_keys.reason, is_for_lost_keys=True)])
        publish_fault("keys.lost", cluster.name, lost_keys.text, lost_keys.compare_command(cluster), cause=pinned.id)
    reminders = list_outvoted_reminders(cluster, survey.take_inventory())
    # A survey lacks the snapshots of other clusters with this name, and does not apply new pins to its entries.
    is_whole = all(
        len(own.entries) == len(read.entries) for own, read in zip(survey.catalogs, repository.catalogs, strict=True)
    )
    catalogs = survey.catalogs if is_whole and not lost_keys and not missing_data else ()
    return BackupComparison(missing_data, given_up, lost_keys, reminders, survey.recording_errors, catalogs)


def warn_if_backup_lacks_data(cluster: Cluster, backup: CompletedBackup) -> None:
    """Like :func:`compare_new_backup`, for a flow that continues whatever the result is."""
    try:
        with open_cluster_stores(cluster) as all_stores:
            stores = {name: all_stores[name] for name in backup.manifests}
            comparison = compare_new_backup(cluster, stores, backup.manifest, backup.address)
    except EtcdFlowsError as error:
        emit("warning", Message(f"{backup.manifest.id} was not compared with earlier snapshots: ", error.message))
        return
    if comparison.missing_data:
        emit("warning", comparison.missing_data)
    if comparison.lost_keys:
        emit("warning", comparison.lost_keys.text)
    for reminder in comparison.reminders:
        emit("warning", Message(reminder.text, "; ", reminder.remedy))
    for recording_error in comparison.recording_errors:
        emit("warning", recording_error.message)
