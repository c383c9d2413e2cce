"""Compare a snapshot with the running cluster, key by key, and plan which keys to restore."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from tasks.cluster.keyspace import (
    ChangesByPrefix,
    KeyDiff,
    Keyspace,
    OldAndNewKey,
    pair_by_key,
    prefix_key_range,
    single_key_range,
)
from tasks.config.commands import format_command, format_options
from tasks.errors import Refused, raise_if_errors
from tasks.etcd.rpc import KeyValue
from tasks.keys.allocations import (
    NOTHING_LEFT_OUT,
    LeftOutObjects,
    PlannedAllocations,
    allocation_conflict_error,
    read_allocations,
)
from tasks.keys.outcomes import KEY_OUTCOMES, KEY_WRITE_KINDS, KeyOutcome
from tasks.keys.plan import (
    KeyPlanHeader,
    KeyRestorePolicy,
    SavedKeyPlan,
    decide_key_outcome,
    open_key_plan_writer,
    plan_key_write,
)
from tasks.keys.selection import KeySelection, undelete_words
from tasks.keys.undo import ChangesToUndo
from tasks.keys.volumes import VolumeTracker, volume_deletion_errors
from tasks.kubernetes.keys import (
    DEFAULT_KUBERNETES_PREFIX,
    KubernetesMetadata,
    OwnerReference,
    candidate_object_keys,
    namespace_key,
    parse_kubernetes_key,
    parse_kubernetes_metadata,
    resource_key_prefixes,
)
from tasks.output.keys import format_key
from tasks.output.units import plural, replace_unprintable
from tasks.overrides import Override
from tasks.snapshots.catalog.segment_chains import RecoveryTarget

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

    def with_warnings(self, warnings: Iterable[str]) -> KeyComparison:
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
) -> KeyComparison:
    """Read the snapshot and the cluster in parallel, and write the plan; the cluster is not changed.

    Args:
        get: Returns the value of a key in the cluster; None if the key does not exist.
        undo: The changes to undo. Then the snapshot is the state before them, and only their keys are selected.
        show: How many changed keys to list, and how many that are left unchanged.
        left_out: Objects that are not restored, because an earlier pass has found that their values are taken.

    Raises:
        Refused: If the plan was applied, objects would lack their namespace or share allocated values with others, or
            Kubernetes would delete disks, or might be unable to read its objects.
        TransientHostError: The cluster does not respond, or compacts too often.
        SnapshotError: The snapshot can't be read.
        InputError: The plan can't be written.
    """
    tally, tree, impact = (
        _OutcomeCounter(show),
        ChangesByPrefix(b"", _PREFIX_DEPTH),
        KubernetesImpact(selection.registry),
    )
    # Controllers can't have replaced anything in a missing namespace, even if an interrupted run has restored them.
    namespace_keys = [namespace_key(name, selection.registry) for name in selection.namespaces]
    is_frozen = bool(namespace_keys) and all(get(key) is None for key in namespace_keys)
    allocations = PlannedAllocations()
    with open_key_plan_writer(directory, header) as writer:
        for pair in pair_by_key(snapshot.items(selection.ranges_to_read), current.items(selection.ranges_to_read)):
            change = KeyDiff.from_pair(pair)
            if change.key not in selection:
                continue
            old_item, outcome = (
                pair[0],
                decide_key_outcome(pair, policy, undo.was_changed_again(pair) if undo else None),
            )
            replaces = policy.delete_extra and not undo
            if old_item and outcome == "add" and not (replaces or is_frozen or selection.is_named(old_item.key)):
                outcome = "controlled" if impact.has_live_controller(old_item, snapshot, get) else outcome
            outcome = "taken" if change.key in left_out.keys else outcome
            tally.add(ListedKeyChange(change, outcome))
            impact.record_key(pair, outcome)
            if write := plan_key_write(pair, outcome):
                writer.add(write)
                allocations.record_write(write, old_item)
                tree.add(change.key, outcome)
        conflicts = allocations.find_conflicts(read_allocations(current, allocations.by_key))
        if conflicts and Override.LEAVE_OUT_TAKEN in policy.accept:
            left_out = left_out.with_conflicts(conflicts, snapshot, impact._owned)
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
            )
        reasons = impact.missing_namespace_errors(get) or impact.disk_loss_errors(get, selection, header)
        reasons += [allocation_conflict_error(conflicts)] if conflicts else []
        raise_if_errors(
            reasons
            if Override.OLD_ENCRYPTION_KEY in policy.accept
            else [*reasons, *impact.old_encryption_key_errors(current)]
        )
        revisions = (snapshot.revision, current.revision)
        notes = (*snapshot.notes, *left_out.warnings(), *allocations.warnings(), *impact.warnings(get))
        plan = writer.finish(tally.counts, notes, revisions, directory, impact.assign_waves())
    return KeyComparison(plan, tree, (*tally.written, *tally.skipped))


#: Maximum number of UIDs of unchanged objects to keep in memory; other owners are looked up in the cluster.
_MAX_TRACKED_UIDS = 100_000

#: Objects that are replaced by others when they are missing; others may contain data, such as claims and Secrets.
_REPLACEABLE_RESOURCES = frozenset({"pods", "jobs", "replicasets", "replicationcontrollers"})

#: Maximum depth of ownership; Kubernetes' own objects have at most four levels (CronJob, Job, Pod, its claims).
_MAX_OWNER_DEPTH = 12

#: Kubernetes' garbage collector never forgets the UID of an owner that was deleted (absentOwnerCache); seen on 1.37.2.
RESTART_CONTROLLERS_WARNING = (
    "after the restore, restart kube-controller-manager on every control-plane machine: until then, its garbage "
    "collector treats restored owners as deleted, and a later change can make it delete their dependents"
)


@dataclass
class KubernetesImpact:
    """Collects what matters to Kubernetes in a plan: owners, namespaces, volumes, encryption and leases."""

    registry: str = DEFAULT_KUBERNETES_PREFIX
    loses_lease: int = 0
    disks: VolumeTracker = field(default_factory=VolumeTracker)
    _existing_uids: set[str] = field(default_factory=set)
    _owned: dict[bytes, KubernetesMetadata] = field(default_factory=dict)
    _predecessors: dict[bytes, tuple[str, tuple[str, ...]]] = field(default_factory=dict)
    _encrypted: dict[bytes, str] = field(default_factory=dict)  # encrypted objects, with the names of their keys
    _namespaces: dict[str, bytes] = field(default_factory=dict)  # of the objects to add, each with one of them
    _written_namespaces: set[bytes] = field(default_factory=set)
    _added_namespaces: dict[bytes, str] = field(default_factory=dict)  # their UIDs
    _controllers: dict[str, bool] = field(default_factory=dict)  # whether they exist, by UID
    _terminating: dict[bytes, int] = field(default_factory=dict)  # when; 0 for volumes, which don't record it

    def record_key(self, pair: OldAndNewKey, outcome: KeyOutcome) -> None:
        """Process one key and what was decided about it."""
        old_item, current_item = pair
        self.disks.record_key(pair, outcome)
        if old_item is not None and outcome in ("add", "overwrite"):
            self._record_write(old_item, is_added=outcome == "add")
            self.loses_lease += bool(old_item.lease or (current_item is not None and current_item.lease))
        elif current_item is not None and outcome != "delete" and len(self._existing_uids) < _MAX_TRACKED_UIDS:
            self._existing_uids.add(parse_kubernetes_metadata(current_item.value).uid)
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
        self._existing_uids.add(metadata.uid)
        if metadata.owners:
            self._owned[item.key] = metadata
        claim = self.disks.volumes.get(item.key)
        if predecessor_uids := (
            *(owner.uid for owner in metadata.owners),
            *([claim.uid] if claim and claim.key else ()),
        ):
            self._predecessors[item.key] = (metadata.uid, predecessor_uids)
        object_name = parse_kubernetes_key(item.key, self.registry)
        if object_name and object_name.namespace and is_added and (metadata.uid or metadata.encrypted):
            self._namespaces.setdefault(object_name.namespace, item.key)
        elif object_name and object_name.resource == "namespaces":
            self._written_namespaces.add(item.key)
            self._added_namespaces |= {item.key: metadata.uid} if is_added else {}

    def assign_waves(self) -> dict[bytes, int]:
        """The wave in which each dependent object is written: 1 for dependents of objects without owners, and so on.

        Volumes are written after their claims, see :mod:`tasks.keys.volumes`. Encrypted objects may have owners (a
        token's Secret has its ServiceAccount) or be owners: they are written after objects that certainly have no
        owner, and before objects whose owner may be encrypted. Encrypted volumes come after these.

        A missing namespace comes last, followed only by its own dependents. Until it exists, the API server lets
        nothing be created or changed in it (admission plugin NamespaceLifecycle). Otherwise controllers would replace
        the dependents that are not written yet.
        """
        levels_by_key = self._assign_levels({})
        if self._added_namespaces and self._namespaces:
            last_level = 1 + max(levels_by_key.values(), default=0)
            levels_by_key = self._assign_levels({uid: last_level for uid in self._added_namespaces.values() if uid})
            levels_by_key |= dict.fromkeys(self._added_namespaces, last_level)
        wave_by_level = {level: wave for wave, level in enumerate(sorted({0, *levels_by_key.values()}))}
        return {key: wave_by_level[level] for key, level in levels_by_key.items()}

    def _assign_levels(self, fixed_levels: dict[str, int]) -> dict[bytes, int]:
        """Levels of dependent objects, by key; ``fixed_levels`` has those of some owners, by UID."""
        unreadable_volumes = [key for key, claim in self.disks.volumes.items() if not claim.key]
        unknown_level = 1 if self._encrypted else 0
        levels = dict.fromkeys(self._existing_uids, 0)
        for _ in range(_MAX_OWNER_DEPTH):
            before = dict(levels)
            for uid, predecessor_uids in self._predecessors.values():
                levels[uid] = 1 + max(before.get(predecessor, unknown_level) for predecessor in predecessor_uids)
            levels |= fixed_levels
            if levels == before:
                break
        levels_by_key = {key: levels[uid] for key, (uid, _) in self._predecessors.items()}
        levels_by_key |= dict.fromkeys(self._encrypted, unknown_level)
        return levels_by_key | dict.fromkeys(unreadable_volumes, 1 + max(levels_by_key.values(), default=0))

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
                    remedy=(f"add {format_options('--kubernetes-prefix', prefix)}, and select only keys below it"),
                )
            ]
        orphans = {}
        for owner, key in self._find_orphans(get) if self.disks.volumes else ():
            orphans[key] = next(iter(self._owner_keys(owner, key)), key)
        deleted = [key for key in claims if key in self._terminating]
        source = self._format_time_before_deletion(deleted) if deleted else header.snapshot
        return volume_deletion_errors(
            self.disks, get, selection.spans, orphans, source, () if header.undo else header.words
        )

    def warnings(self, get: Callable[[bytes], bytes | None]) -> tuple[str, ...]:
        """Warnings to show with the plan."""
        texts = [self._terminating_warning(), self._encryption_warning(), self._owners_warning(get)]
        if self._owned:
            texts.append(RESTART_CONTROLLERS_WARNING)
        if self.loses_lease:
            texts.append(
                f"restored without their lease: {plural(self.loses_lease, 'key')}; keys without a lease do not expire"
            )
        return tuple(text for text in texts if text)

    def _terminating_warning(self) -> str:
        if not self._terminating:
            return ""
        example, times = next(iter(self._terminating)), self._terminating.values()
        hint = f"; `{format_command('history', format_key(example))}` lists the changes"
        if min(times) > max(times) - 60 > 0:  # otherwise, the state before all of them may be far too old for most
            hint = f": {format_options('--from', self._format_time_before_deletion(self._terminating))}"
        return (
            f"not restored, because Kubernetes was already deleting them: {plural(len(self._terminating), 'object')}, "
            f"for example {format_key(example)}. To restore them, use the state before that{hint}"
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
                    remedy="make sure that the EncryptionConfiguration of all API servers has this key; then add "
                    f"{format_options('--accept', Override.OLD_ENCRYPTION_KEY)}",
                )

    def _owners_warning(self, get: Callable[[bytes], bytes | None]) -> str:
        if not self._owned:
            return ""
        text = f"{plural(len(self._owned), 'object')} with owners"
        if orphans := self._find_orphans(get):
            owner, key = orphans[0]
            text += (
                f". Kubernetes will delete {len(orphans)} of them again, because their owner does not exist with the "
                f"same UID and is not restored: {replace_unprintable(owner.kind)} "
                f"{replace_unprintable(owner.name)} of {format_key(key)}, for "
                "example. Select the owners too"
            )
        if any(parse_kubernetes_key(key, self.registry) is None for key in self._owned):
            return (
                f"{text}. To check owners that are not below {self.registry}, set "
                f"{format_options('--kubernetes-prefix')} to the API server's --etcd-prefix"
            )
        return text if orphans else f"{text}; all owners exist or are restored"

    def _find_orphans(self, get: Callable[[bytes], bytes | None]) -> list[tuple[OwnerReference, bytes]]:
        """Objects whose owners don't exist, or will be deleted for that reason; each with one owner."""
        exists: dict[str, bool] = {}
        for key, metadata in self._owned.items():
            for owner in metadata.owners:
                if owner.uid not in exists:
                    exists[owner.uid] = owner.uid in self._existing_uids or self._has_owner(owner, key, get)
        orphans: dict[bytes, OwnerReference] = {}
        for _ in range(_MAX_OWNER_DEPTH):
            before = len(orphans)
            for key, metadata in self._owned.items():
                if key not in orphans and not any(exists[owner.uid] for owner in metadata.owners):
                    orphans[key] = metadata.owners[0]
                    exists[metadata.uid] = False
            if len(orphans) == before:
                break
        return [(owner, key) for key, owner in orphans.items()]

    def _has_owner(self, owner: OwnerReference, key: bytes, get: Callable[[bytes], bytes | None]) -> bool:
        """Whether an owner exists in the cluster or is restored; encrypted objects can only be compared by name."""
        candidates = self._owner_keys(owner, key)
        for candidate in candidates:
            if candidate in self._encrypted:
                return True
            value = get(candidate)
            if value is not None and (
                (metadata := parse_kubernetes_metadata(value)).uid == owner.uid or metadata.encrypted
            ):
                return True
        return not candidates

    def _owner_keys(self, owner: OwnerReference, key: bytes) -> tuple[bytes, ...]:
        """Possible keys of an object's owner; none if the object is not below the API server's prefix."""
        object_name = parse_kubernetes_key(key, self.registry)
        return (
            candidate_object_keys(owner.kind, owner.api, object_name.namespace, owner.name, self.registry)
            if object_name
            else ()
        )

    def has_live_controller(self, item: KeyValue, old: Keyspace, get: Callable[[bytes], bytes | None]) -> bool:
        """Whether a Pod, Job or ReplicaSet of the snapshot has a controller now, or its controller has one.

        What belonged to such a Pod, for example its CiliumEndpoint, is left out together with it.
        """
        owners, object_name = (
            parse_kubernetes_metadata(item.value).owners,
            parse_kubernetes_key(item.key, self.registry),
        )
        if object_name and object_name.resource not in _REPLACEABLE_RESOURCES:
            pods = [owner for owner in owners if (owner.kind, owner.api) == ("Pod", "v1")]
            missing_pod_keys = (
                self._owner_keys(pod, item.key) for pod in pods if not self._has_owner(pod, item.key, get)
            )
            return any(
                self.has_live_controller(pod, old, get)
                for keys in missing_pod_keys
                for pod in old.items(map(single_key_range, keys))
            )
        owner = next((owner for owner in owners if owner.controller), None)
        if owner is None or object_name is None:
            return False
        if owner.uid not in self._controllers:
            self._controllers[owner.uid] = False  # while it is looked up: two objects may own each other
            keys = self._owner_keys(owner, item.key)
            self._controllers[owner.uid] = any(
                parse_kubernetes_metadata(get(key) or b"").uid == owner.uid for key in keys
            ) or any(
                parse_kubernetes_metadata(metadata.value).uid == owner.uid
                and self.has_live_controller(metadata, old, get)
                for metadata in old.items(map(single_key_range, keys))
            )
        return self._controllers[owner.uid]

    def missing_namespace_errors(self, get: Callable[[bytes], bytes | None]) -> list[Refused]:
        """Refuse objects whose namespace is missing or terminating: Kubernetes can't change them, or deletes them."""
        missing = {name: key for name, key in self._namespaces.items() if not self._will_have_namespace(name, get)}
        if not missing:
            return []
        name, key = min(missing.items())
        names = ", ".join(sorted(missing)[:5]) + (", ..." if len(missing) > 5 else "")
        command = format_command("restore-keys", *undelete_words(replace_unprintable(name), self.registry))
        return [
            Refused(
                "objects would be restored without their namespace, which is deleted or terminating: "
                f"{replace_unprintable(names)}. For example {format_key(key)}",
                remedy=f"restore the whole namespace: {command}",
            )
        ]

    def _will_have_namespace(self, name: str, get: Callable[[bytes], bytes | None]) -> bool:
        key = namespace_key(name, self.registry)
        if key in self._written_namespaces:
            return True
        value = get(key)
        return value is not None and not parse_kubernetes_metadata(value).terminating
