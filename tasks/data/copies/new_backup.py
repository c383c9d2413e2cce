"""Compare a new backup with the earlier ones: it may lack their writes, or a large part of their keys.

A backup is never refused, since the cluster's data may be right. But it must not become the newest one without a word.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache, partial

from tasks.base.findings import Finding
from tasks.base.messages import Command
from tasks.base.output.events import publish_fault
from tasks.data.copies.containment import Purpose, contains
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.hash_readers import HashReader
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.lost_keys import LostKeys, find_newly_lost_keys
from tasks.data.copies.missing_data import MissingData, list_outvoted_reminders
from tasks.data.copies.reset_check import ask_for_witnesses
from tasks.data.copies.stored_copies import list_stored_copies
from tasks.data.copies.survey import CopySurvey
from tasks.data.copies.witness_removal import revoke_earlier_witnesses
from tasks.data.copies.witnesses import WitnessReader
from tasks.data.snapshots.capture.member import read_source_hash
from tasks.data.snapshots.capture.witness_records import read_witness_records
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.format.manifest import Manifest
from tasks.data.snapshots.format.marks import Pin
from tasks.data.snapshots.repository import Repository
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.connect import MemberAddress
from tasks.machines.etcd.tasks import get_cluster_revision, has_witness


@dataclass(frozen=True)
class BackupComparison:
    """What a new backup lacks.

    Args:
        missing_data: Says which snapshots have writes that it lacks, and that nobody has given up; empty if none has.
        given_up: The snapshots with such writes that its confirmation has superseded.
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

    @classmethod
    def compare(cls, repository: Repository, manifest: Manifest, source: MemberAddress) -> BackupComparison:
        """Compare a backup with the others in its stores, record the result there, and publish events about it.

        A store that can't be read is left out: retention, which follows, reports that.
        """
        cluster = repository.cluster
        witness_records = read_witness_records(cluster)
        repository = repository.read()
        survey = CopySurvey(
            cluster, repository.filter_by_cluster_uuid(manifest.cluster_uuid).catalogs, repository=repository
        )
        if manifest.id not in survey.stored.entries:
            return cls()
        read_hash, read_revision = partial(read_source_hash, source), partial(get_cluster_revision, source)
        ask = partial(has_witness, source, manifest.etcd_cluster_id)
        comparison = compare_backup_with_earlier_ones(survey, manifest.id, read_hash, read_revision, ask)
        if manifest.had_quorum and not survey.recording_errors:
            revoke_earlier_witnesses(survey, manifest.id, source, repository.stores, witness_records)
        if missing_data := comparison.missing_data:
            next_step = Command("check-cluster", cluster=cluster)
            publish_fault("changes.replaced", cluster.name, missing_data, next_step)

        if lost_keys := find_newly_lost_keys(survey.catalogs, manifest):
            entries = (entry for catalog in survey.catalogs for entry in catalog.entries)
            pinned = next(entry.manifest for entry in entries if entry.id == lost_keys.snapshot)
            survey.record([Pin.create(pinned, datetime.now(UTC), lost_keys.reason, is_for_lost_keys=True)])
            publish_fault(
                "keys.lost", cluster.name, lost_keys.text, lost_keys.compare_command(cluster), cause=pinned.id
            )
        reminders = list_outvoted_reminders(cluster, survey.take_inventory())
        # A survey lacks the snapshots of other clusters with this name, and does not apply new pins to its entries.
        is_whole = all(
            len(own.entries) == len(read.entries)
            for own, read in zip(survey.catalogs, repository.catalogs, strict=True)
        )
        catalogs = survey.catalogs if is_whole and not lost_keys and not missing_data else ()
        return cls(missing_data, comparison.given_up, lost_keys, reminders, survey.recording_errors, catalogs)


def compare_backup_with_earlier_ones(
    survey: CopySurvey,
    snapshot_id: str,
    read_hash: HashReader,
    read_cluster_revision: Callable[[], int],
    has_witness: WitnessReader,
) -> BackupComparison:
    """Compare a new backup with all heads in the stores.

    Args:
        read_hash: Reads the hashes of the member that was backed up.
        read_cluster_revision: Makes a linearizable read through that member.
        has_witness: Asks through that member.
    """
    read_hash, inventory = cache(read_hash), survey.take_inventory()
    backup = inventory.get(snapshot_id)
    survey.read_hashes_of_newest_manifests(snapshot_id, read_hash)
    survey.look_for_restore_by_hand(snapshot_id, read_hash)
    if backup.cluster_revision is not None and backup.cluster_id:
        survey.record_lower_revision(backup, read_cluster_revision)
        ask_for_witnesses(survey, snapshot_id, has_witness, read_hash)
    survey.record_hashes(backup)

    inventory = survey.take_inventory()
    backup = inventory.get(snapshot_id)
    # The head that contains the backup is no other history: it may be changes that were stored meanwhile.
    heads = [head for head in inventory.heads if head != inventory.containers[backup]]
    missing_data = MissingData(tuple(heads), backup).description if heads else ""
    return BackupComparison(missing_data, _list_given_up_copies(survey, inventory, backup))


def _list_given_up_copies(survey: CopySurvey, inventory: Inventory, backup: DataCopy) -> tuple[DataCopy, ...]:
    """The copies that have counted until this backup, and whose writes it lacks."""
    if not survey.stored.entries[backup.name].manifest.is_confirmed:
        return ()
    earlier_catalogs = [catalog.without_snapshots({backup.name}) for catalog in survey.catalogs]
    earlier = list_stored_copies(earlier_catalogs).take_inventory(datetime.now(UTC))
    names = {copy.name for copy in (*earlier.heads, *earlier.outvoted)}
    superseded = [copy for copy in inventory.superseded if copy.name in names]
    return tuple(copy for copy in superseded if not contains(backup, copy, Purpose.SAY_NOTHING_LOST))
