"""Apply a plan in batches. A key is written only if it is unchanged since the plan was created.

This also makes it safe to resume after a kill at any point: keys that were written before already have the planned
value; keys that someone else has changed since are left unchanged and reported. A report of an object's
status does not count as a change: controllers make these all the time, also in reaction to the run's earlier writes.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from operator import methodcaller

from tasks.base.config.etcd import EtcdSettings
from tasks.base.messages import Message, Options
from tasks.base.output.units import plural
from tasks.data.cluster.keyspace import Keyspace, single_key_range
from tasks.data.kubernetes.keys import parse_kubernetes_metadata
from tasks.data.kubernetes.writers import hash_desired_state, is_managed_by_kubernetes
from tasks.errors import (
    EtcdFlowsError,
    InputError,
    RequestTooLarge,
    SnapshotError,
)
from tasks.machines.etcd.failover import MemberClients
from tasks.machines.etcd.rpc import ConditionalWrite, KeyValue
from tasks.operations.undo.outcomes import KEY_WRITE_KINDS, KeyWriteKind
from tasks.operations.undo.plan import PlannedWrite, SavedKeyPlan, hash_value
from tasks.operations.undo.reservations import Reservations
from tasks.operations.undo.volumes import is_volume_safe_to_write, parse_volume_claim

#: Seconds between writing objects and writing their dependents: Kubernetes' garbage collector looks up the owners of
#: each new object, and deletes objects without one (seen: 128 of 200 within seconds).
WAVE_PAUSE_SECONDS = 3.0
#: Seconds until the garbage collector watches the objects of a restored CustomResourceDefinition again: it retries
#: after 30 to 60 s (the backoff of the Reflector in k8s.io/client-go).
DEFINITION_PAUSE_SECONDS = 65.0

#: If fewer than one in this many selected keys of the snapshot are written, they are read by name, not in ranges.
_SPARSE_RATIO = 8
_MAX_LISTED_KEYS = 100


@dataclass
class KeyWriteProgress:
    """Progress and result of applying a plan."""

    done: dict[KeyWriteKind, int] = field(default_factory=lambda: dict.fromkeys(KEY_WRITE_KINDS, 0))
    # Keys that already had the planned value: an earlier run wrote them, or this run did and got no response.
    already: int = 0
    # Keys not written: changed since the plan was created, a volume whose claim does not exist, or a Service whose
    # values were allocated to another one during the run.
    left: int = 0
    controlled: int = 0  # keys not written because their controller was faster; that is no failure
    too_large: int = 0
    lost: int = 0  # keys that were written, but no longer existed at the end of the run
    duplicates: int = 0  # keys that were written, but shared an allocated value with another one at the end of the run
    unwritten: set[bytes] = field(default_factory=set, repr=False)  # keys of `left`, `controlled` and `too_large`
    # The first keys of `left`, `controlled`, `too_large`, `lost` and `duplicates`, with reasons.
    unwritten_reasons: list[tuple[bytes, str]] = field(default_factory=list)

    @property
    def processed(self) -> int:
        """Number of keys processed so far."""
        return sum(self.done.values()) + self.already + self.left + self.controlled + self.too_large

    def record_unwritten(self, key: bytes, why: str) -> None:
        """Record why a key does not have the planned value; only the first keys are kept."""
        if len(self.unwritten_reasons) < _MAX_LISTED_KEYS:
            self.unwritten_reasons.append((key, why))


def apply_key_plan(
    plan: SavedKeyPlan,
    snapshot: Keyspace,
    live: MemberClients,
    limits: TransactionLimits,
    *,
    before_each: Callable[[KeyWriteProgress], None] = lambda progress: None,
    pause: float = WAVE_PAUSE_SECONDS,
) -> KeyWriteProgress:
    """Apply a plan, owners before their dependents, then verify that the written keys still exist.

    Args:
        before_each: Called before each batch with the progress; may raise, for example because the lock is lost.
        pause: Seconds to wait after each wave of a plan that has owners and dependents.

    Raises:
        Refused: Since the plan was created, other objects have got node ports or other allocated values that it needs.
        SnapshotError: A value in the snapshot differs from the plan.
        EtcdFlowsError: The cluster failed; ``state`` reports the progress.
    """
    progress, registry = KeyWriteProgress(), plan.header.registry
    planned: dict[bytes, PlannedWrite] = {}
    reservations = Reservations.verify_plan(plan, snapshot, live, limits.operations)
    try:
        for wave in range(max(plan.waves.values(), default=0) + 1):
            if wave and wave == plan.delayed_wave:
                time.sleep(DEFINITION_PAUSE_SECONDS)
            written_before = sum(progress.done.values())
            writes = _iter_wave_writes(plan, snapshot, planned, wave)
            if wave:
                writes = _skip_orphans(writes, _find_missing_uids(progress.unwritten, snapshot, live), progress)
            for batch in batch_writes(_skip_unclaimed_volumes(writes, live, progress), limits):
                before_each(progress)
                _apply_batch(_reserve_values(batch, reservations, progress), planned, live, progress, registry)
                for write in batch:
                    del planned[write.key]
            if plan.waves and sum(progress.done.values()) > written_before:
                time.sleep(pause)
        _finish_reservations(reservations, pause, progress)
        _count_lost_keys(plan, live, limits, progress)
    except EtcdFlowsError as error:
        written = sum(progress.done.values())
        earlier_state = (
            "" if error.state in (None, error.usual_state, InputError.usual_state) else Message(error.state, "; ")
        )
        processed = f"{progress.processed} of {plural(plan.write_count, 'key')} processed"
        error.state = Message(earlier_state, f"{processed}; this run has changed {written}")
        if not isinstance(error, SnapshotError):  # this error needs a new plan
            error.command = Message(
                "restore-keys with ", Options("--apply", plan.short), " instead of a state and keys"
            )
        raise
    return progress


def _reserve_values(
    batch: Sequence[ConditionalWrite], reservations: Reservations, progress: KeyWriteProgress
) -> list[ConditionalWrite]:
    """Reserve the values of a batch's Services, and return its writes without those whose values are taken."""
    conflicts = {conflict.key: conflict for conflict in reservations.reserve(write.key for write in batch)}
    for key, conflict in conflicts.items():
        progress.left += 1
        progress.unwritten.add(key)
        progress.record_unwritten(key, str(conflict))
    return [write for write in batch if write.key not in conflicts]


def _finish_reservations(reservations: Reservations, pause: float, progress: KeyWriteProgress) -> None:
    """Release the values that Services have lost, and find written objects that share a value with another one."""
    conflicts = {conflict.key: conflict for conflict in reservations.finish(progress.unwritten, pause)}
    for key, conflict in conflicts.items():
        progress.duplicates += 1
        progress.record_unwritten(key, f"written, but {conflict} too; re-create one of them")


def _count_lost_keys(
    plan: SavedKeyPlan, live: MemberClients, limits: TransactionLimits, progress: KeyWriteProgress
) -> None:
    """Find keys that were written and have been deleted since."""
    puts = (
        planned_write.key
        for planned_write in plan.iter_writes()
        if planned_write.sha256 and planned_write.key not in progress.unwritten
    )
    while keys := list(islice(puts, limits.operations)):
        for key, item in zip(keys, live.read(keys, keys_only=True), strict=True):
            # Kubernetes may only have marked it so far; that is a change after the one that has created the key.
            may_be_marked = item is not None and key in plan.waves and item.mod_revision != item.create_revision
            if item is None or (may_be_marked and parse_kubernetes_metadata(live.get(key) or b"").terminating):
                progress.lost += 1
                progress.record_unwritten(key, "deleted again after it was written")


def _iter_wave_writes(
    plan: SavedKeyPlan, snapshot: Keyspace, planned: dict[bytes, PlannedWrite], wave: int
) -> Iterator[ConditionalWrite]:
    """The writes of one wave, with their values; plan and snapshot are both read in the order of the keys."""
    if wave:
        put_count = sum(1 for key_wave in plan.waves.values() if key_wave == wave)
    else:
        put_count = plan.counts["add"][0] + plan.counts["overwrite"][0] - len(plan.waves)
    snapshot_key_count = sum(keys for outcome, (keys, _) in plan.counts.items() if outcome not in ("delete", "extra"))
    is_sparse = put_count * _SPARSE_RATIO < snapshot_key_count
    spans = (
        (
            single_key_range(planned_write.key)
            for planned_write in _iter_planned_writes(plan, wave)
            if planned_write.sha256
        )
        if is_sparse
        else iter(plan.header.spans)
    )
    values = snapshot.items(spans)
    for planned_write in _iter_planned_writes(plan, wave):
        planned[planned_write.key] = planned_write
        yield ConditionalWrite(
            planned_write.key,
            planned_write.mod_revision,
            _read_planned_value(planned_write, values) if planned_write.sha256 else None,
        )


def _find_missing_uids(unwritten: Iterable[bytes], snapshot: Keyspace, live: MemberClients) -> set[str]:
    """The UIDs of the objects that were not written, unless the cluster has them nevertheless."""
    uids = ([parse_kubernetes_metadata(get(key) or b"").uid for get in (snapshot.get, live.get)] for key in unwritten)
    return {planned_uid for planned_uid, current_uid in uids if planned_uid != current_uid}


def _skip_orphans(
    writes: Iterator[ConditionalWrite], missing_uids: set[str], progress: KeyWriteProgress
) -> Iterator[ConditionalWrite]:
    """The same writes without objects whose owners could not be written: Kubernetes would delete them."""
    for write in writes:
        owners = parse_kubernetes_metadata(write.value or b"").owners if missing_uids else ()
        if not owners or any(owner.uid not in missing_uids for owner in owners):
            yield write
            continue
        progress.left += 1
        progress.unwritten.add(write.key)
        progress.record_unwritten(write.key, "its owner was not restored: Kubernetes would delete it")


def _skip_unclaimed_volumes(
    writes: Iterator[ConditionalWrite], live: MemberClients, progress: KeyWriteProgress
) -> Iterator[ConditionalWrite]:
    """The same writes without volumes whose claim does not exist now: Kubernetes would delete their disks."""
    for write in writes:
        claim = parse_volume_claim(write.key, write.value) if write.value else None
        if claim is None or is_volume_safe_to_write(claim, live.get, progress.unwritten):
            yield write
            continue
        progress.left += 1
        progress.unwritten.add(write.key)
        progress.record_unwritten(write.key, "its claim does not exist: Kubernetes would delete the volume's disk")


def _iter_planned_writes(plan: SavedKeyPlan, wave: int) -> Iterator[PlannedWrite]:
    return (planned_write for planned_write in plan.iter_writes() if plan.waves.get(planned_write.key, 0) == wave)


def _read_planned_value(planned_write: PlannedWrite, values: Iterator[KeyValue]) -> bytes:
    """The snapshot's value of a planned key; keys before it that are not in the plan are skipped."""
    value = next((item.value for item in values if item.key >= planned_write.key), b"")
    if hash_value(value) == planned_write.sha256:
        return value
    raise SnapshotError(
        "the snapshot differs from the one that the plan was created from",
        remedy="create a new plan: compare with the snapshot again",
    )


def _apply_batch(
    batch: Sequence[ConditionalWrite],
    planned: dict[bytes, PlannedWrite],
    live: MemberClients,
    progress: KeyWriteProgress,
    registry: str,
) -> None:
    """Write a batch in one transaction, without keys that were changed since; split it if it is too large."""
    pending = list(batch)
    while pending:
        try:
            written = live.call_with_failover(methodcaller("write_if", pending))
        except RequestTooLarge:
            if len(pending) > 1:
                middle = len(pending) // 2
                _apply_batch(pending[:middle], planned, live, progress, registry)
                pending = pending[middle:]
                continue
            progress.too_large += 1
            progress.unwritten.add(pending[0].key)
            progress.record_unwritten(pending[0].key, "its value exceeds the cluster's limit (max-request-bytes)")
            return
        if written:
            for write in pending:
                progress.done[planned[write.key].what] += 1
            return
        pending = _drop_changed_keys(pending, planned, live, progress, registry)


def _drop_changed_keys(
    writes: Sequence[ConditionalWrite],
    planned: Mapping[bytes, PlannedWrite],
    live: MemberClients,
    progress: KeyWriteProgress,
    registry: str,
) -> list[ConditionalWrite]:
    """Count keys that were changed since the plan was created, and return the writes that have to be tried again."""
    pending = {write.key: write for write in writes}
    current_items = dict(zip(pending, live.read([*pending], keys_only=True), strict=True))
    changed_keys = [
        key
        for key, current in current_items.items()
        if (current.mod_revision if current else 0) != pending[key].expected_mod_revision
    ]
    # Values of unchanged keys are not read: a transaction may delete 128 large ones, too many for one response.
    keys_to_compare = [
        key
        for key in changed_keys
        if current_items[key] and (pending[key].value is not None or planned[key].current_state)
    ]
    if keys_to_compare:
        current_items |= zip(keys_to_compare, live.read(keys_to_compare), strict=True)
    for key in changed_keys:
        current, write = current_items[key], pending.pop(key)
        if _has_planned_state(current, write.value):
            progress.already += 1
        elif later_write := planned[key].follow_status_report(current):
            pending[key] = ConditionalWrite(key, later_write.mod_revision, write.value)
        elif current and is_managed_by_kubernetes(key, current.value, registry):
            progress.controlled += 1
            progress.unwritten.add(key)
            progress.record_unwritten(key, "left to Kubernetes, which has written it since the plan was created")
        else:
            progress.left += 1
            progress.unwritten.add(key)
            progress.record_unwritten(key, f"{'changed' if current else 'deleted'} since the plan was created")
    return list(pending.values())


def _has_planned_state(current: KeyValue | None, value: bytes | None) -> bool:
    """A controller may have reported a status since an earlier run, or have reacted to an earlier wave."""
    if current is None or value is None:
        return current is None and value is None
    return current.value == value or hash_desired_state(current.value) == hash_desired_state(value) != ""


#: Bytes per key that a transaction needs in addition to keys and values: revisions, tags, lengths.
_WRITE_OVERHEAD_BYTES = 96


@dataclass(frozen=True)
class TransactionLimits:
    """Limits of one transaction."""

    operations: int = 128  # etcd's max-txn-ops
    # Well below etcd's max-request-bytes (1.5 MiB), since a large transaction delays other clients.
    bytes: int = 1 << 20


def transaction_limits(settings: EtcdSettings) -> TransactionLimits:
    """The limits for a cluster: lower than the defaults if its settings are lower, but never higher."""
    extra = settings.extra
    defaults = TransactionLimits()
    operations = int(extra.get("ETCD_MAX_TXN_OPS", defaults.operations))
    size = int(extra.get("ETCD_MAX_REQUEST_BYTES", 3 * defaults.bytes // 2))
    return TransactionLimits(max(1, min(defaults.operations, operations)), min(defaults.bytes, 2 * size // 3))


def write_size_bytes(write: ConditionalWrite) -> int:
    """Bytes that a write needs in a transaction: its key is compared and written."""
    return 2 * len(write.key) + len(write.value or b"") + _WRITE_OVERHEAD_BYTES


def batch_writes(
    writes: Iterable[ConditionalWrite], limits: TransactionLimits
) -> Iterator[tuple[ConditionalWrite, ...]]:
    """Group writes into transactions, in order; a write that exceeds the limits gets its own transaction."""
    batch: list[ConditionalWrite] = []
    size = 0
    for write in writes:
        write_bytes = write_size_bytes(write)
        if batch and (len(batch) >= limits.operations or size + write_bytes > limits.bytes):
            yield tuple(batch)
            batch, size = [], 0
        batch.append(write)
        size += write_bytes
    if batch:
        yield tuple(batch)
