"""Reserve the node ports and cluster IPs of Services while a plan is applied, as the API server would.

A value is reserved just before its Service is written, and released after the Service has lost it. If a run is killed
in between, the value stays reserved without a Service, and the API server frees it within minutes.
"""

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import methodcaller

from tasks.base.polling import poll_for
from tasks.data.cluster.keyspace import Keyspace, current_keyspace
from tasks.data.kubernetes.allocations import (
    AllocatedValue,
    Holder,
    IpReservation,
    encode_ip_address,
    list_competing_prefixes,
)
from tasks.errors import TransientHostError
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import ConditionalWrite
from tasks.operations.undo.allocations import (
    AllocationConflict,
    AllocationsByKey,
    PlannedAllocations,
    allocation_conflict_error,
    find_duplicate_values,
    read_allocations,
)
from tasks.operations.undo.plan import SavedKeyPlan

#: Seconds for which reservations are tried again while the API server changes the same records.
_RETRY_SECONDS = 30.0

#: The Service for which each value is reserved; None if the value is released.
ServiceByValue = Mapping[AllocatedValue, Holder | None]


@dataclass
class Reservations:
    """Keeps the records of the API server's allocators right during one run."""

    planned: PlannedAllocations
    live: MemberClients
    max_operations: int  # the limit of one transaction
    initial: AllocationsByKey  # the cluster before the first write
    latest: AllocationsByKey
    has_written_ip_address: bool = False

    @classmethod
    def verify_plan(
        cls, plan: SavedKeyPlan, snapshot: Keyspace, live: MemberClients, max_operations: int
    ) -> Reservations:
        """Check the values of a plan again, before its first write.

        Raises:
            Refused: Other objects have got some of them since the plan was created.
        """
        planned, newest = PlannedAllocations(), current_keyspace(live)
        for write in plan.iter_writes():
            if list_competing_prefixes(write.key):
                current_item = newest.read_key(write.key) if write.current_state else None
                pending_write = write.follow_status_report(current_item) or write
                planned.record_write(pending_write, snapshot.read_key(write.key) if write.sha256 else None)
        current = read_allocations(newest, planned.by_key) if planned.by_key else {}
        if conflicts := planned.find_conflicts(current):
            raise allocation_conflict_error(conflicts)
        return cls(planned, live, max_operations, current, current)

    def reserve(self, keys: Iterable[bytes]) -> list[AllocationConflict]:
        """Reserve the values of the Services among these keys, which are written next.

        Returns:
            The values that other objects have got during this run. Their Services must not be written.

        Raises:
            TransientHostError: No member responds, or the records change all the time.
        """
        service_keys = {key for key in keys if _collect_service_values(self.planned.by_key, [key])}
        if not service_keys:
            return []
        for _ in poll_for(_RETRY_SECONDS, interval=0.1):
            current = self._read(service_keys)
            conflicts = [conflict for conflict in self.planned.find_conflicts(current) if conflict.key in service_keys]
            pending = self.planned.find_pending(current)
            writable_keys = service_keys - {conflict.key for conflict in conflicts}
            if self._write(plan_reservation_writes(_collect_service_values(pending, writable_keys), current)):
                return conflicts
        raise _contention_error()

    def finish(self, unwritten: Collection[bytes], pause: float) -> list[AllocationConflict]:
        """After the last write, release the values that Services have lost, and verify those of the restored objects.

        Args:
            pause: Seconds to wait first. If this machine's clock is behind, the API server may delete a new IPAddress
                before it sees its Service (seen), and would re-create it only minutes later.

        Returns:
            The values that restored objects share with others, which have got them during this run.

        Raises:
            TransientHostError: No member responds, or the records change all the time.
        """
        keys = [key for key in self.planned.by_key if key not in unwritten]
        if not keys:
            return []
        if self.has_written_ip_address:
            time.sleep(pause)
        for _ in poll_for(_RETRY_SECONDS, interval=0.1):
            current = self._read(keys)
            # The objects count as they were written: a claim whose volume is taken is soon marked as lost, and then has
            # no volume.
            written = {key: self.planned.by_key[key] for key in keys}
            conflicts = list(find_duplicate_values(keys, {**current, **written}))
            values = {*_collect_service_values(self.initial, keys), *_collect_service_values(current, keys)}
            values -= {conflict.value for conflict in conflicts}
            services = _collect_service_values(current, current)
            if self._write(plan_reservation_writes({value: services.get(value) for value in values}, current)):
                return conflicts
        raise _contention_error()

    def _read(self, keys: Iterable[bytes]) -> AllocationsByKey:
        current = read_allocations(current_keyspace(self.live), keys, self.latest)
        self.latest = {**self.latest, **current}
        return current

    def _write(self, writes: Sequence[ConditionalWrite]) -> bool:
        """Return whether all were written; not if the API server has changed one of the records since it was read."""
        self.has_written_ip_address |= any(b"/ipaddresses/" in write.key for write in writes)
        for first in range(0, len(writes), self.max_operations):
            if not self.live.call_with_failover(methodcaller("write_if", writes[first : first + self.max_operations])):
                return False
        return True


def _collect_service_values(objects: AllocationsByKey, keys: Iterable[bytes]) -> dict[AllocatedValue, Holder]:
    holders = (objects[key].holders for key in keys if key in objects)
    return {value: holder for entry in holders for value, holder in entry.items() if holder.kind == "Service"}


def _contention_error() -> TransientHostError:
    return TransientHostError(
        f"could not reserve node ports and cluster IPs for {_RETRY_SECONDS:.0f} s: the API server keeps allocating "
        "others",
        remedy="pause whatever creates or deletes Services",
    )


def plan_reservation_writes(services: ServiceByValue, current: AllocationsByKey) -> list[ConditionalWrite]:
    """The changes of bitmaps and IPAddress objects that reserve and release these values.

    Only the kinds of records that the cluster has are written: the Service ``kubernetes`` always has its own.
    """
    writes = []
    for key, allocations in current.items():
        if (bitmap := allocations.bitmap) is None:
            continue
        for value, service in services.items():
            if key.startswith(value.registry + b"ranges/"):
                bitmap = bitmap.with_value(value, is_reserved=service is not None)
        if bitmap != allocations.bitmap:
            writes.append(ConditionalWrite(key, allocations.mod_revision, bitmap.encode()))
    return [*writes, *_plan_ip_address_writes(services, current)]


def _plan_ip_address_writes(services: ServiceByValue, current: AllocationsByKey) -> list[ConditionalWrite]:
    reservations = {key: entry.ip_reservation for key, entry in current.items() if entry.ip_reservation}
    api_versions = {key.rpartition(b"ipaddresses/")[0]: entry.api_version for key, entry in reservations.items()}
    writes = []
    for value, service in services.items():
        if value.kind != "cluster IP" or value.registry not in api_versions:
            continue
        key = value.ip_address_key
        reserved_for = reservations[key].service if key in reservations else None
        is_foreign = key in current and key not in reservations
        if is_foreign or reserved_for == service:
            continue
        document = encode_ip_address(value, IpReservation(api_versions[value.registry], service)) if service else None
        writes.append(ConditionalWrite(key, current[key].mod_revision if key in current else 0, document))
    return writes
