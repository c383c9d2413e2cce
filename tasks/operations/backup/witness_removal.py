"""Revoking the witnesses of this signer's earlier backups, so that a cluster has only a few.

Whoever finds a backup that is not marked as continued, and not its witness, reports a reset. So a witness stays until
each store that may have its backup has that mark. Those of other signers stay, too: their stores may be other ones.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress

from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.copies.survey import CopySurvey
from tasks.data.copies.witnesses import list_witnesses
from tasks.data.snapshots.capture.witness_records import WitnessRecord
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.connect import MemberAddress
from tasks.machines.etcd.witness import revoke_witness

#: Disks that may be swapped at a store's mount point. The last backup on each gets its mark only when the disk is back.
_MAX_SWAPPED_DISKS = 8


def revoke_earlier_witnesses(
    survey: CopySurvey,
    snapshot_id: str,
    source: MemberAddress,
    stores: Mapping[str, SnapshotStore],
    records: Mapping[str, WitnessRecord],
) -> None:
    """Revoke what a new backup has made needless. What fails is left to the next backup.

    Args:
        survey: Has compared that backup, and has written all its marks.
        records: Read before the stores were; a run that has ended since would seem to have stored nothing.
    """
    inventory, signer = survey.take_inventory(), survey.stored.entries[snapshot_id].signer
    entries = [entry for catalog in survey.catalogs for entry in catalog.entries if entry.signer == signer]
    leases_by_store = {
        catalog.store: {entry.manifest.witness_lease for entry in catalog.entries} for catalog in survey.catalogs
    }
    store_names = [store.name for store in survey.cluster.snapshots.stores]
    mounted_names = {name for name, store in stores.items() if store.record.newest and store.record.newest.mount}
    needed_ids = {witness.lease_id for witness in list_witnesses(inventory, survey.stored, inventory.get(snapshot_id))}
    needed_ids.add(survey.stored.leases[snapshot_id] or "")
    needed_ids.update(select_unseen_witnesses(records, leases_by_store, store_names, mounted_names))
    try:
        for lease_id in records.keys() - needed_ids:
            revoke_witness(source, lease_id)
            with suppress(OSError):
                records[lease_id].path.unlink()
        if leases_by_store.keys() >= set(store_names):  # another worker with this key may have left some
            newest_first = sorted(entries, key=lambda entry: entry.taken_at, reverse=True)
            for stored_id in dict.fromkeys(filter(None, (entry.manifest.witness_lease for entry in newest_first))):
                if stored_id not in needed_ids and stored_id not in records and not revoke_witness(source, stored_id):
                    break
    except EtcdFlowsError as error:
        emit("info", Message("the leases of earlier backups were not revoked: ", error.message))


def select_unseen_witnesses(
    records: Mapping[str, WitnessRecord],
    leases_by_store: Mapping[str, Collection[str | None]],
    store_names: Collection[str],
    mounted_names: Collection[str],
) -> Iterator[str]:
    """Yield the witnesses whose backup may be, or may yet arrive, where this run can't mark it. Pure.

    Args:
        records: The newest first.
        leases_by_store: The witnesses of the snapshots in each store that was read.
        store_names: All stores of the cluster file.
        mounted_names: The directory stores that are on a disk of their own.
    """
    on_other_disks = []
    for lease_id, record in records.items():
        holder_names = [name for name in store_names if name in record.store_names or not record.store_names]
        if record.is_running or any(name not in leases_by_store for name in holder_names):
            yield lease_id
        elif any(name in mounted_names and lease_id not in leases_by_store[name] for name in record.store_names):
            on_other_disks.append(lease_id)
    yield from on_other_disks[:_MAX_SWAPPED_DISKS]
