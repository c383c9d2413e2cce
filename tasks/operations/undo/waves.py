"""The order in which Kubernetes objects are written: in waves, with a pause after each. Pure.

* An object follows its owners and its definition, and a volume follows its claim; see :mod:`.volumes`.
* Encrypted objects may have owners (a token's Secret has its ServiceAccount) or be owners: they are written after
  objects that certainly have no owner, and before objects whose owner may be encrypted. Encrypted volumes come last.
* A missing namespace follows its objects. Until it exists, the API server lets nothing be created or changed in it
  (admission plugin NamespaceLifecycle), so controllers can't replace the dependents that are not written yet.
* In an existing namespace, a controller would use the pause to do that. So what it controls is written in the same
  transaction. That is safe only if it has no owners itself: if the garbage collector sees a dependent first, it checks
  the controller, and may remember the controller's owners as deleted.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from tasks.data.kubernetes.keys import KubernetesMetadata
from tasks.machines.etcd.rpc import ConditionalWrite, KeyValue
from tasks.operations.undo.apply import TransactionLimits, write_size_bytes
from tasks.operations.undo.dependencies import MAX_OWNER_DEPTH, is_namespace_key, list_container_keys
from tasks.operations.undo.volumes import VolumeClaimRef


@dataclass(frozen=True)
class _WrittenObject:
    metadata: KubernetesMetadata
    size: int  # bytes in a transaction
    is_added: bool


@dataclass
class WavePlanner:
    """Collects the objects that a plan writes, and assigns them to waves."""

    registry: str
    _objects: dict[bytes, _WrittenObject] = field(default_factory=dict)

    def record_write(self, item: KeyValue, metadata: KubernetesMetadata, *, is_added: bool) -> None:
        """Process a key that is written; those that are not objects are ignored."""
        if metadata.uid or metadata.encrypted:
            size = write_size_bytes(ConditionalWrite(item.key, 0, item.value))
            self._objects[item.key] = _WrittenObject(metadata, size, is_added)

    def assign_waves(self, volumes: Mapping[bytes, VolumeClaimRef], limits: TransactionLimits) -> dict[bytes, int]:
        """The wave of each object that is not in the first one, which has the number 0.

        Args:
            volumes: The claims of the volumes that are written.
        """
        namespaces = {key for key, item in self._objects.items() if item.is_added and self._is_namespace(key)}
        levels = self._assign_levels(volumes, {})
        if any(self._is_in(key, namespaces) for key in self._objects):
            levels = self._assign_levels(volumes, dict.fromkeys(namespaces, 1 + max(levels.values())))
        positions = {key: (level, 0) for key, level in levels.items()}
        transaction, count, size = 1, 0, 0
        for family in self._iter_families(levels, namespaces):
            family_size = sum(self._objects[key].size for key in family)
            if len(family) > limits.operations or family_size > limits.bytes:
                continue
            if count + len(family) > limits.operations or size + family_size > limits.bytes:
                transaction, count, size = transaction + 1, 0, 0
            count, size = count + len(family), size + family_size
            positions |= dict.fromkeys(family, (levels[family[0]], transaction))
        wave_by_position = {position: wave for wave, position in enumerate(sorted({(0, 0), *positions.values()}))}
        return {key: wave_by_position[position] for key, position in positions.items() if position != (0, 0)}

    def find_delayed_wave(self, waves: Mapping[bytes, int]) -> int:
        """The first wave that has to wait until the garbage collector watches a restored definition; 0 if none has to.

        If it sees a dependent of an owner that it does not watch, it checks that owner. It then deletes the owner if it
        remembers that one's own owners as deleted.
        """
        unwatched_uids = {
            item.metadata.uid
            for key, item in self._objects.items()
            if item.metadata.owners and any(self._objects[other].is_added for other in self._list_definitions(key))
        }
        dependents = (
            key
            for key, item in self._objects.items()
            if any(owner.uid in unwatched_uids for owner in item.metadata.owners)
        )
        return min((waves.get(key, 0) for key in dependents), default=0)

    def _is_namespace(self, key: bytes) -> bool:
        return is_namespace_key(key, self.registry)

    def _is_in(self, key: bytes, namespaces: set[bytes]) -> bool:
        return not namespaces.isdisjoint(list_container_keys(key, self.registry))

    def _list_definitions(self, key: bytes) -> list[bytes]:
        """The key of the object's definition, if the plan writes that."""
        containers = list_container_keys(key, self.registry)
        return [other for other in containers if other in self._objects and not self._is_namespace(other)]

    def _assign_levels(
        self, volumes: Mapping[bytes, VolumeClaimRef], fixed_levels: Mapping[bytes, int]
    ) -> dict[bytes, int]:
        """Return, for each object, the length of the longest chain of objects that it follows."""
        encrypted = [key for key, item in self._objects.items() if item.metadata.encrypted]
        unknown_level = 1 if encrypted else 0  # the level of a predecessor that exists, or is encrypted
        keys_by_uid = {item.metadata.uid: key for key, item in self._objects.items()}
        predecessors = dict[bytes, list[bytes]]()
        for key, item in self._objects.items():
            owners = [keys_by_uid.get(owner.uid, b"") for owner in item.metadata.owners]
            claims = [volumes[key].key] if key in volumes and volumes[key].key else []
            if keys := [*owners, *claims, *self._list_definitions(key)]:
                predecessors[key] = keys
        levels = dict.fromkeys(self._objects, 0) | dict.fromkeys(encrypted, 1)
        for _ in range(MAX_OWNER_DEPTH):
            before = dict(levels)
            for key, keys in predecessors.items():
                levels[key] = 1 + max(before.get(predecessor, unknown_level) for predecessor in keys)
            levels |= fixed_levels
            if levels == before:
                break
        unreadable_volumes = [key for key, claim in volumes.items() if not claim.key]
        return levels | dict.fromkeys(unreadable_volumes, 1 + max(levels.values(), default=0))

    def _iter_families(self, levels: Mapping[bytes, int], namespaces: set[bytes]) -> Iterator[list[bytes]]:
        """Yield the key of each controller without owners, and then those to write in the same transaction."""
        controllers = {item.metadata.uid: key for key, item in self._objects.items() if not item.metadata.owners}
        dependents_by_controller = defaultdict[bytes, list[bytes]](list)
        for key, item in self._objects.items():
            owners = item.metadata.owners
            controller = controllers.get(owners[0].uid) if len(owners) == 1 and owners[0].controller else None
            if not (controller and item.is_added) or key in namespaces or self._is_in(key, namespaces):
                continue
            if all(levels[definition] < levels[controller] for definition in self._list_definitions(key)):
                dependents_by_controller[controller].append(key)
        return ([controller, *dependents] for controller, dependents in dependents_by_controller.items())
