"""Compare a snapshot with the running cluster, key by key, and plan which keys to restore."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.output.keys import format_key, format_key_argument
from tasks.base.output.units import plural
from tasks.base.overrides import Override
from tasks.data.cluster.keyspace import ChangesByPrefix, KeyDiff, Keyspace, OldAndNewKey, pair_by_key, prefix_key_range
from tasks.data.kubernetes.keys import (
    DEFAULT_KUBERNETES_PREFIX,
    KubernetesMetadata,
    parse_kubernetes_key,
    parse_kubernetes_metadata,
    resource_key_prefixes,
)
from tasks.errors import InputError, Refused, raise_if_errors
from tasks.machines.etcd.rpc import KeyValue
from tasks.operations.undo.allocations import (
    NOTHING_LEFT_OUT,
    LeftOutObjects,
    PlannedAllocations,
    allocation_conflict_error,
    read_allocations,
)
from tasks.operations.undo.apply import TransactionLimits
from tasks.operations.undo.cascade import find_dependents
from tasks.operations.undo.outcomes import KEY_OUTCOMES, KEY_WRITE_KINDS, KeyOutcome
from tasks.operations.undo.plan import (
    KeyPlanHeader,
    KeyRestorePolicy,
    SavedKeyPlan,
    decide_key_outcome,
    open_key_plan_writer,
    plan_key_write,
)
from tasks.operations.undo.prerequisites import PrerequisiteResolver, Prerequisites, left_out_error
from tasks.operations.undo.selection import KeySelection
from tasks.operations.undo.undo import ChangesToUndo
from tasks.operations.undo.volumes import VolumeTracker, volume_deletion_errors
from tasks.operations.undo.waves import WavePlanner

_DEFAULT_LIMITS = TransactionLimits()
_DELAY_NOTE = "applying this plan includes a pause of a minute, until Kubernetes watches the restored CRDs again"
_PREFIX_DEPTH = 3  # levels in the table of prefixes: for Kubernetes, one row per resource and namespace


@dataclass(frozen=True)
class ListedKeyChange:
    """A key that differs, to be shown to the operator."""

    change: KeyDiff  # from the snapshot to the running cluster
    what: KeyOutcome


@dataclass(frozen=True)
class KeyComparison:
    """A plan, and the changes that are shown."""

    plan: SavedKeyPlan
    tree: ChangesByPrefix
    # The first keys that will be changed, then the first that differ but are left unchanged.
    listed_changes: tuple[ListedKeyChange, ...]

    def with_warnings(self, warnings: Iterable[Wording]) -> KeyComparison:
        """The same comparison, shown with these warnings; the saved file keeps its own."""
        return replace(self, plan=replace(self.plan, warnings=tuple(warnings)))


@dataclass
class _OutcomeCounter:
    max_listed: int
    counts: dict[KeyOutcome, tuple[int, int]] = field(default_factory=lambda: dict.fromkeys(KEY_OUTCOMES, (0, 0)))
    written: list[ListedKeyChange] = field(default_factory=list)
    skipped: list[ListedKeyChange] = field(default_factory=list)

    def add(self, listed_change: ListedKeyChange) -> None:
        keys, size = self.counts[listed_change.what]
        old_item, current_bytes = listed_change.change.old_bytes, listed_change.change.new_bytes
        value_bytes = current_bytes if listed_change.what in ("delete", "extra") or old_item is None else old_item
        self.counts[listed_change.what] = (keys + 1, size + (value_bytes or 0))
        listed_changes = self.written if listed_change.what in KEY_WRITE_KINDS else self.skipped
        if listed_change.what != "unchanged" and len(listed_changes) < self.max_listed:
            listed_changes.append(listed_change)


def compare_keyspaces(
    snapshot: Keyspace,
    current: Keyspace,
    selection: KeySelection,
    policy: KeyRestorePolicy,
    header: KeyPlanHeader,
    directory: Path,
    *,
    get: Callable[[bytes], bytes | None],
    undo: ChangesToUndo | None = None,
    show: int = 20,
    left_out: LeftOutObjects = NOTHING_LEFT_OUT,
    limits: TransactionLimits = _DEFAULT_LIMITS,
) -> KeyComparison:
    """Read the snapshot and the cluster in parallel, and write the plan; the cluster is not changed.

    Args:
        get: Returns the value of a key in the cluster; None if the key does not exist.
        undo: The changes to undo. Then the snapshot is the state before them, and only their keys are selected.
        show: How many changed keys to list, and how many that are left unchanged.
        left_out: Objects that are not restored, because an earlier pass has found that their values are taken.
        limits: The limits of the transactions with which the plan will be applied.

    Raises:
        Refused: If the plan was applied, Kubernetes would delete objects again, or they would share allocated
            values, or Kubernetes would delete disks, or might be unable to read its objects.
        TransientHostError: The cluster does not respond, or compacts too often.
        SnapshotError: The snapshot can't be read.
        InputError: The plan can't be written, or a named key is in neither state.
    """

    def decide(pair: OldAndNewKey) -> KeyOutcome:
        outcome = decide_key_outcome(pair, policy, undo.was_changed_again(pair) if undo else None)
        is_named = any(item and item.key in selection.named_keys for item in pair)
        if (
            undo
            and outcome in ("overwrite", "delete", "conflict")
            and not is_named
            and undo.is_left_to_controllers(pair)
        ):
            return "controlled"
        is_left_out = any(item and item.key in left_out.keys for item in pair)
        return "taken" if is_left_out and outcome in KEY_WRITE_KINDS else outcome

    prerequisites = PrerequisiteResolver(snapshot, current, selection, policy, header, get=get, decide=decide).resolve()
    if errors := prerequisites.errors:
        raise errors.get("terminating") or errors.get("namespace") or next(iter(errors.values()))
    selection = selection.with_keys(prerequisites.added)
    header = replace(header, spans=selection.ranges_to_read)
    tally, tree = _OutcomeCounter(show), ChangesByPrefix(b"", _PREFIX_DEPTH)
    impact = KubernetesImpact(WavePlanner(selection.registry), selection.registry)
    unmatched_options = list(selection.options)
    allocations = PlannedAllocations()
    with open_key_plan_writer(directory, header) as writer:
        for pair in pair_by_key(snapshot.items(selection.ranges_to_read), current.items(selection.ranges_to_read)):
            change = KeyDiff.from_pair(pair)
            if change.key not in selection:
                continue
            unmatched_options = [
                option for option in unmatched_options if not selection.is_matched_by(option, change.key)
            ]
            old_item, left_out_object = pair[0], prerequisites.left_out.get(change.key)
            outcome = left_out_object.outcome if left_out_object else decide(pair)
            tally.add(ListedKeyChange(change, outcome))
            impact.record_key(pair, outcome)
            if write := plan_key_write(pair, outcome):
                writer.add(write)
                allocations.record_write(write, old_item)
                tree.add(change.key, outcome)
        conflicts = allocations.find_conflicts(read_allocations(current, allocations.by_key))
        if conflicts and Override.LEAVE_OUT_TAKEN in policy.accept:
            left_out = left_out.with_conflicts(conflicts, snapshot, current, selection.registry)
            return compare_keyspaces(
                snapshot,
                current,
                selection,
                policy,
                header,
                directory,
                get=get,
                undo=undo,
                show=show,
                left_out=left_out,
                limits=limits,
            )
        _check_anything_restored(tally, prerequisites, selection.registry)
        option_notes = _describe_unmatched_options(unmatched_options, header, policy)
        if prerequisites.removed:
            impact.collected = find_dependents(
                current, prerequisites.removed, selection.registry, prerequisites.changed
            )
            impact.disks.record_collected(impact.collected, get)
        reasons = impact.disk_loss_errors(get, selection, header)
        reasons += [allocation_conflict_error(conflicts)] if conflicts else []
        raise_if_errors(
            reasons
            if Override.OLD_ENCRYPTION_KEY in policy.accept
            else [*reasons, *impact.old_encryption_key_errors(current)]
        )
        revisions = (snapshot.revision, current.revision)
        notes = (*snapshot.notes, *left_out.warnings(), *allocations.warnings(), *impact.warnings())
        notes += (*prerequisites.warnings(), *option_notes)
        waves = impact.waves.assign_waves(impact.disks.volumes, limits)
        delayed_wave = impact.waves.find_delayed_wave(waves)
        notes += (_DELAY_NOTE,) if delayed_wave else ()
        plan = writer.finish(tally.counts, notes, revisions, directory, waves, prerequisites.existing, delayed_wave)
    return KeyComparison(plan, tree, (*tally.written, *tally.skipped))


def _check_anything_restored(tally: _OutcomeCounter, prerequisites: Prerequisites, registry: str) -> None:
    """Refuse a state from the middle of a deletion if none of the selected keys can be restored from it."""
    if tally.counts["unchanged"][0] or any(tally.counts[kind][0] for kind in KEY_WRITE_KINDS):
        return
    for key, left_out in prerequisites.left_out.items():
        if left_out.cause:
            raise left_out_error(key, left_out, registry)


def _describe_unmatched_options(
    options: Iterable[tuple[str, str]], header: KeyPlanHeader, policy: KeyRestorePolicy
) -> list[Wording]:
    """Notes for the options that select no key; raises InputError for a key that can't be restored for that reason."""
    where = f"that was changed in revision {header.undo}" if header.undo else f"in {header.snapshot} or in the cluster"
    notes: list[Wording] = []
    for flag, value in options:
        text = Message(Options(flag, value), f" selects no key {where}")
        if flag == "--key" and not (header.undo or policy.delete_extra):
            history = Command("history", value)
            raise InputError(
                text, remedy=Message("correct it or leave it out; to find a state that has it, run: ", history)
            )
        notes.append(text)
    return notes


#: Kubernetes' garbage collector never forgets the UID of an owner that was deleted (absentOwnerCache); seen on 1.37.2.
RESTART_CONTROLLERS_WARNING = (
    "after the restore, restart kube-controller-manager on every control-plane machine: until then, its garbage "
    "collector treats restored owners as deleted, and a later change can make it delete their dependents"
)


@dataclass
class KubernetesImpact:
    """Collects what matters to Kubernetes in a plan: owners, namespaces, volumes, encryption and leases."""

    waves: WavePlanner
    registry: str = DEFAULT_KUBERNETES_PREFIX
    loses_lease: int = 0
    collected: set[bytes] = field(default_factory=set)  # current objects that lose their owners
    disks: VolumeTracker = field(default_factory=VolumeTracker)
    _owned: dict[bytes, KubernetesMetadata] = field(default_factory=dict)
    _encrypted: dict[bytes, str] = field(default_factory=dict)  # encrypted objects, with the names of their keys
    _terminating: dict[bytes, int] = field(default_factory=dict)  # when; 0 for volumes, which don't record it

    def record_key(self, pair: OldAndNewKey, outcome: KeyOutcome) -> None:
        """Process one key and what was decided about it."""
        old_item, current_item = pair
        self.disks.record_key(pair, outcome)
        if old_item is not None and outcome in ("add", "overwrite"):
            self._record_write(old_item, is_added=outcome == "add")
            self.loses_lease += bool(old_item.lease or (current_item is not None and current_item.lease))
        if old_item and (
            outcome == "terminating" or (outcome == "unchanged" and b"/persistentvolumeclaims/" in old_item.key)
        ):
            old_metadata, metadata = (
                parse_kubernetes_metadata(old_item.value),
                parse_kubernetes_metadata(current_item.value if current_item else b""),
            )
            if current_item is None or metadata.uid != old_metadata.uid or metadata.terminating:
                self._terminating[old_item.key] = old_metadata.terminating

    def _record_write(self, item: KeyValue, *, is_added: bool) -> None:
        metadata = parse_kubernetes_metadata(item.value)
        if metadata.encrypted:
            self._encrypted[item.key] = metadata.encrypted
        if metadata.owners:
            self._owned[item.key] = metadata
        self.waves.record_write(item, metadata, is_added=is_added)

    def disk_loss_errors(
        self, get: Callable[[bytes], bytes | None], selection: KeySelection, header: KeyPlanHeader
    ) -> list[Refused]:
        """Why the plan must not be applied: Kubernetes would delete disks."""
        claims = [claim.key for claim in self.disks.volumes.values() if claim.deletes]
        if unchecked := [
            key for key in claims if key in self._owned and parse_kubernetes_key(key, self.registry) is None
        ]:
            prefix = format_key(unchecked[0].rpartition(b"/persistentvolumeclaims/")[0])
            return [
                Refused(
                    f"Kubernetes might delete the disks of {plural(len(unchecked), 'restored volume')}: the owners of "
                    f"their claims can't be checked. For example {format_key(unchecked[0])}",
                    remedy=Message("add ", Options("--kubernetes-prefix", prefix), ", and select only keys below it"),
                )
            ]
        deleted = [key for key in claims if key in self._terminating]
        source = self._format_time_before_deletion(deleted) if deleted else header.snapshot
        return volume_deletion_errors(self.disks, get, selection.spans, source, () if header.undo else header.words)

    def warnings(self) -> tuple[Wording, ...]:
        """Warnings to show with the plan."""
        texts = [self._terminating_warning(), self._encryption_warning(), self._owners_warning()]
        if self.collected:
            texts.append(
                "Kubernetes will also delete what belongs to objects that the plan deletes or replaces: "
                f"{plural(len(self.collected), 'object')}, for example {format_key(min(self.collected))}"
            )
        if self._owned:
            texts.append(RESTART_CONTROLLERS_WARNING)
        if self.loses_lease:
            texts.append(
                f"restored without their lease: {plural(self.loses_lease, 'key')}; keys without a lease do not expire"
            )
        return tuple(text for text in texts if text)

    def _terminating_warning(self) -> Wording:
        if not self._terminating:
            return ""
        example, times = next(iter(self._terminating)), self._terminating.values()
        hint = Message("; ", Command("history", format_key_argument(example)).in_backticks, " lists the changes")
        if min(times) > max(times) - 60 > 0:  # otherwise, the state before all of them may be far too old for most
            hint = Message(": ", Options("--from", self._format_time_before_deletion(self._terminating)))
        return Message(
            f"not restored, because Kubernetes was already deleting them: {plural(len(self._terminating), 'object')}, "
            f"for example {format_key(example)}. To restore them, use the state before that",
            hint,
        )

    def _format_time_before_deletion(self, keys: Iterable[bytes]) -> str:
        """The state before any of these objects was marked for deletion, as a value for ``--from``."""
        return f"at {RecoveryTarget(time=min(self._terminating[key] for key in keys) - 1)}"

    def _encryption_warning(self) -> str:
        if not self._encrypted:
            return ""
        keys = ", ".join(sorted(set(self._encrypted.values())))
        return (
            f"encrypted at rest: {plural(len(self._encrypted), 'value')} ({keys}). Without the key in its "
            "EncryptionConfiguration, the API server could not list any object of the same resource. For these "
            "objects, it is unknown whether their owners exist, and whether Kubernetes was already deleting them"
        )

    def old_encryption_key_errors(self, keyspace: Keyspace) -> Iterator[Refused]:
        """Refuse values whose encryption key no current object uses: the API servers may no longer have it.

        A single value that an API server can't decrypt makes it fail to list all objects of that resource (GetList in
        k8s.io/apiserver: pkg/storage/etcd3/store.go).
        """
        objects = (
            (parse_kubernetes_key(key, self.registry), encryption_key)
            for key, encryption_key in self._encrypted.items()
        )
        for resource, encryption_key in sorted(
            {(object_name.resource, encryption_key) for object_name, encryption_key in objects if object_name}
        ):
            current = keyspace.items(map(prefix_key_range, resource_key_prefixes(resource, self.registry)))
            used_keys = (parse_kubernetes_metadata(item.value).encrypted for item in current)
            first = next(used_keys, encryption_key)
            if first != encryption_key and encryption_key not in used_keys:
                yield Refused(
                    f"{resource} to be restored are encrypted with {encryption_key}, which none of the "
                    f"current {resource} "
                    f"uses. If the API servers no longer have this key, they will be unable to list any {resource}",
                    remedy=Message(
                        "make sure that the EncryptionConfiguration of all API servers has this key; then add ",
                        Options("--accept", Override.OLD_ENCRYPTION_KEY),
                    ),
                )

    def _owners_warning(self) -> Wording:
        if all(parse_kubernetes_key(key, self.registry) for key in self._owned):
            return ""
        return Message(
            f"to check owners that are not below {self.registry}, set ",
            Options("--kubernetes-prefix"),
            " to the API server's --etcd-prefix",
        )
