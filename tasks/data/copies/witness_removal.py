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
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.connect import MemberAddress, connect_member
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS

#: Witnesses that stay for backups which may come back: on a disk that was swapped, or by an undelete or a repair.
_MAX_ABSENT_BACKUPS = 8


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
    leases_by_store = {catalog.store: _list_leases(catalog, signer) for catalog in survey.catalogs}
    store_names = {store.name for store in survey.cluster.snapshots.stores}
    mounted_names = {name for name, store in stores.items() if store.record.newest and store.record.newest.mount}
    needed_ids = {witness.lease_id for witness in list_witnesses(inventory, survey.stored, inventory.get(snapshot_id))}
    needed_ids.update(select_unseen_witnesses(records, leases_by_store, store_names, mounted_names))
    try:
        for lease_id in records.keys() - needed_ids:
            _revoke_witness(source, lease_id)
            with suppress(OSError):
                records[lease_id].path.unlink()
        # Another worker with this key may have left some. Behind the first that is gone, all are.
        for lease_ids in leases_by_store.values() if leases_by_store.keys() >= store_names else ():
            for lease_id in [other for other in lease_ids if other not in needed_ids and other not in records]:
                has_existed = _revoke_witness(source, lease_id)
                if not has_existed:
                    break
    except EtcdFlowsError as error:
        emit("info", Message("the leases of earlier backups were not revoked: ", error.message))


def _revoke_witness(member: MemberAddress, lease_id: str) -> bool:
    """Returns False if there is no witness with this id. A lease that has got keys stays: they would be deleted."""
    with connect_member(member) as connection:
        lease = connection.read_lease(lease_id)
        if lease.ttl == WITNESS_TTL_SECONDS and not lease.has_keys:
            connection.revoke_lease(lease_id)
    return lease.ttl == WITNESS_TTL_SECONDS


def _list_leases(catalog: Catalog, signer: str) -> list[str]:
    """The witnesses of a signer's valid backups, the newest first."""
    entries = (entry for entry in catalog.entries if entry.signer == signer and not entry.invalid_reason)
    return [entry.manifest.witness_lease for entry in entries if entry.manifest.witness_lease]


def select_unseen_witnesses(
    records: Mapping[str, WitnessRecord],
    leases_by_store: Mapping[str, Collection[str]],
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
    absent_ids = []
    for lease_id, record in records.items():
        holder_names = [name for name in store_names if name in record.store_names or not record.store_names]
        lacking_names = [name for name in holder_names if lease_id not in leases_by_store.get(name, ())]
        if record.is_running or any(name not in leases_by_store for name in holder_names):
            yield lease_id
        elif record.store_names and (lacking_names == holder_names or set(lacking_names).intersection(mounted_names)):
            absent_ids.append(lease_id)
    yield from absent_ids[:_MAX_ABSENT_BACKUPS]
