"""Restored objects must not have values that Kubernetes has given to other objects since, such as node ports.

:mod:`tasks.data.kubernetes.allocations` says which values these are; :mod:`tasks.operations.undo.reservations` reserves
them.
"""

import ipaddress
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tasks.base.messages import Message, Options, Wording, join_messages
from tasks.base.output.keys import format_key_argument
from tasks.base.output.units import plural
from tasks.base.overrides import Override
from tasks.data.cluster.keyspace import Keyspace, prefix_key_range
from tasks.data.kubernetes.allocations import (
    AllocatedValue,
    Allocations,
    Holder,
    list_competing_prefixes,
    parse_allocations,
)
from tasks.data.kubernetes.keys import parse_kubernetes_metadata
from tasks.errors import Refused
from tasks.machines.etcd.rpc import KeyValue
from tasks.operations.undo.cascade import find_dependents
from tasks.operations.undo.plan import PlannedWrite

_MAX_LISTED_CONFLICTS = 10
_NO_ALLOCATIONS = Allocations()

AllocationsByKey = Mapping[bytes, Allocations]


class AllocationConflict(NamedTuple):
    """A value that a restored object can't have."""

    key: bytes
    value: AllocatedValue
    holder: Holder  # its holder according to the restored object
    other_holder: Holder | None  # None if the value is outside Kubernetes' ranges, or is a volume that is missing

    @property
    def is_missing_volume(self) -> bool:
        """Whether a claim would be bound to a volume that does not exist."""
        return self.other_holder is None and self.value.kind == "volume"

    def __str__(self) -> str:
        subject = f"{self.value} of {self.holder}"
        if self.is_missing_volume:
            return f"{subject} would not exist"
        if self.other_holder is None:
            return f"{subject} is outside the cluster's ranges"
        if str(self.other_holder) == str(self.holder):
            return f"{subject} is allocated to another {self.holder.kind} of that name"
        return f"{subject} is allocated to {self.other_holder}"


@dataclass
class PlannedAllocations:
    """The allocated values that a plan writes."""

    # Each with the revision that its key must still have to be written; without values if the key is deleted.
    by_key: dict[bytes, Allocations] = field(default_factory=dict)
    deleted_keys: set[bytes] = field(default_factory=set)

    def record_write(self, write: PlannedWrite, old_item: KeyValue | None) -> None:
        """Process one write of the plan; ``old_item`` is its key in the snapshot."""
        if list_competing_prefixes(write.key):
            allocations = parse_allocations(old_item) if old_item else _NO_ALLOCATIONS
            self.by_key[write.key] = replace(allocations, mod_revision=write.mod_revision)
            if old_item is None:
                self.deleted_keys.add(write.key)

    def find_pending(self, current: AllocationsByKey) -> dict[bytes, Allocations]:
        """The writes that can still happen: their keys have not changed since the plan was created."""
        return {
            key: allocations
            for key, allocations in self.by_key.items()
            if allocations.mod_revision == current.get(key, _NO_ALLOCATIONS).mod_revision
        }

    def find_conflicts(self, current: AllocationsByKey) -> list[AllocationConflict]:
        """The conflicts that there would be after the pending writes. Pure."""
        pending = self.find_pending(current)
        future = {**current, **pending}
        for key in self.deleted_keys.intersection(pending):
            del future[key]
        return [
            *find_duplicate_values(pending, future),
            *_find_values_out_of_range(pending, current, future),
            *_find_missing_volumes(pending, future),
        ]

    def warnings(self) -> list[str]:
        """Warnings to show with the plan."""
        count = sum(allocations.is_encrypted for allocations in self.by_key.values())
        if not count:
            return []
        return [
            f"not checked, because of encryption at rest: whether other objects have the node ports, cluster IPs, pod "
            f"CIDRs, volumes or names of {plural(count, 'restored object')}. The API server needs up to 3 minutes to "
            "reserve the values of such Services; create no others until then"
        ]


@dataclass(frozen=True)
class LeftOutObjects:
    """The objects that ``--accept leave-out-taken`` leaves out of a plan."""

    conflicts: tuple[AllocationConflict, ...] = ()
    # The keys of the objects with these conflicts, and of those that depend on them.
    keys: frozenset[bytes] = frozenset()

    def with_conflicts(
        self, conflicts: Sequence[AllocationConflict], old: Keyspace, current: Keyspace, registry: str
    ) -> LeftOutObjects:
        """Also leave out the objects with these conflicts, and what can't exist without those that are gone."""
        keys = {conflict.key for conflict in conflicts}
        deleted_keys = [key for key in keys if _read_uid(old, key) != _read_uid(current, key)]
        dependents = find_dependents(old, deleted_keys, registry)
        return LeftOutObjects((*self.conflicts, *conflicts), self.keys | keys | dependents)

    def warnings(self) -> list[str]:
        """Warnings to show with the plan."""
        return [f"NOT restored: {describe_conflicts(self.conflicts)}"] if self.conflicts else []


NOTHING_LEFT_OUT = LeftOutObjects()


def _read_uid(keyspace: Keyspace, key: bytes) -> str:
    return parse_kubernetes_metadata(keyspace.get(key) or b"").uid


def read_allocations(
    keyspace: Keyspace, keys: Iterable[bytes], known: AllocationsByKey | None = None
) -> dict[bytes, Allocations]:
    """Read all objects that may have the same values as those with these keys, and the records of their allocators.

    Args:
        known: An earlier result; objects that have not changed since are not decoded again.

    Raises:
        TransientHostError: The cluster does not respond, or compacts too often.
    """
    prefixes = sorted({prefix for key in keys for prefix in list_competing_prefixes(key)})
    allocations_by_key = {}
    for item in keyspace.items(map(prefix_key_range, prefixes)):
        allocations = (known or {}).get(item.key, _NO_ALLOCATIONS)
        is_known = allocations.mod_revision == item.mod_revision
        allocations_by_key[item.key] = allocations if is_known else parse_allocations(item)
    return allocations_by_key


def find_duplicate_values(keys: Iterable[bytes], objects: AllocationsByKey) -> Iterator[AllocationConflict]:
    """Yield the values of the objects with these keys that any of ``objects`` gives to another holder. Pure."""
    holders_by_value = defaultdict[AllocatedValue, list[Holder]](list)
    for allocations in objects.values():
        for value, holder in allocations.holders.items():
            holders_by_value[value].append(holder)
    for key in keys:
        for value, holder in objects.get(key, _NO_ALLOCATIONS).holders.items():
            other_holders = [other for other in holders_by_value[value] if other != holder]
            if other_holders:
                yield AllocationConflict(key, value, holder, other_holders[0])


def _find_missing_volumes(pending: AllocationsByKey, future: AllocationsByKey) -> Iterator[AllocationConflict]:
    """Bound claims that are written without their volume, and volumes that are deleted without their claim."""
    for key, allocations in future.items():
        for value, holder in allocations.holders.items():
            if value.kind != "volume" or value.volume_key in future:
                continue
            if value.volume_key in pending:
                yield AllocationConflict(value.volume_key, value, holder, None)
            elif key in pending:
                yield AllocationConflict(key, value, holder, None)


def _find_values_out_of_range(
    pending: AllocationsByKey, current: AllocationsByKey, future: AllocationsByKey
) -> Iterator[AllocationConflict]:
    """Like the API server, this lets a Service keep the values that it has already."""
    ranges = {key: entry for key, entry in future.items() if entry.bitmap or entry.service_cidrs}
    for key, allocations in pending.items():
        for value, holder in allocations.holders.items():
            is_new = value not in current.get(key, _NO_ALLOCATIONS).holders
            if is_new and holder.kind == "Service" and not _is_in_range(value, ranges):
                yield AllocationConflict(key, value, holder, None)


def _is_in_range(value: AllocatedValue, ranges: AllocationsByKey) -> bool:
    """Whether the value is in a range of the cluster, or no range is known.

    ServiceCIDRs take precedence: an upgrade leaves the bitmaps behind.
    """
    own_ranges = [entry for key, entry in ranges.items() if key.startswith(value.registry)]
    networks = [network for entry in own_ranges for network in entry.service_cidrs]
    if networks and value.kind == "cluster IP":
        return any(ipaddress.ip_address(value.text) in network for network in networks)
    bitmaps = [entry.bitmap for entry in own_ranges if entry.bitmap and entry.bitmap.kind == value.kind]
    return not bitmaps or any(bitmap.find_offset(value) is not None for bitmap in bitmaps)


def describe_conflicts(conflicts: Collection[AllocationConflict]) -> str:
    """List the first conflicts, each with the names of both objects."""
    texts = list(dict.fromkeys(map(str, conflicts)))  # a volume and its claim may have the same conflict
    more = [f"and {len(texts) - _MAX_LISTED_CONFLICTS} more"] if len(texts) > _MAX_LISTED_CONFLICTS else []
    return "; ".join([*texts[:_MAX_LISTED_CONFLICTS], *more])


def allocation_conflict_error(conflicts: Sequence[AllocationConflict]) -> Refused:
    """Why a plan must not be created or applied."""
    object_count = len({conflict.key for conflict in conflicts})
    steps: list[Wording] = []
    if any(conflict.other_holder for conflict in conflicts):
        steps.append("free these values, by changing or re-creating the objects that have them now")
    volume_keys = [conflict.value.volume_key for conflict in conflicts if conflict.is_missing_volume]
    if volume_keys:
        options = join_messages(
            " ", (Options("--key", format_key_argument(key)) for key in volume_keys[:_MAX_LISTED_CONFLICTS])
        )
        steps.append(Message("use a state that has the claims and their volumes, and select both (", options, ")"))
    if not all(conflict.other_holder or conflict.is_missing_volume for conflict in conflicts):
        steps.append("extend the ranges (a ServiceCIDR, or the API server's --service-node-port-range)")
    return Refused(
        f"{plural(object_count, 'object')} can't be restored: {describe_conflicts(conflicts)}",
        remedy=Message(
            "to restore everything else, create a plan with ",
            Options("--accept", Override.LEAVE_OUT_TAKEN),
            ". Or ",
            join_messages(" and ", steps),
            "; then run the same command again",
        ),
    )
