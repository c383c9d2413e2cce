"""What a Kubernetes object can't exist without: its namespace, its CustomResourceDefinition, and one of its owners.

The API server checks the first two when an object is created, and controllers delete the object when any of the three
is deleted (NamespacedResourcesDeleter, CRDFinalizer and attemptToDeleteItem in Kubernetes' garbage collector).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Literal

from tasks.data.cluster.keyspace import Keyspace, prefix_key_range
from tasks.data.kubernetes.definitions import ResourceDefinition, definition_key, parse_resource_definition
from tasks.data.kubernetes.keys import (
    KubernetesMetadata,
    OwnerReference,
    guess_resource,
    namespace_key,
    parse_kubernetes_key,
    parse_kubernetes_metadata,
    resource_key_prefixes,
)
from tasks.data.kubernetes.objects import is_built_in_kind

#: Maximum depth of ownership; Kubernetes' own objects have at most four levels (CronJob, Job, Pod, its claims).
MAX_OWNER_DEPTH = 12

#: Returns the metadata of the object with a key; None if there is none. It has no UID if the object can't be read.
MetadataReader = Callable[[bytes], KubernetesMetadata | None]


@dataclass(frozen=True)
class Prerequisite:
    """An object that another one needs."""

    key: bytes
    uid: str = ""  # the UID of an owner; empty for a namespace or definition, which count by their names


@dataclass(frozen=True)
class Obstacle:
    """A prerequisite, direct or not, because of which Kubernetes deletes an object or can't serve it."""

    key: bytes
    problem: Literal["missing", "terminating", "replaced"]  # replaced: the owner's name has another UID


@dataclass(frozen=True)
class _Storage:
    prefix: bytes
    is_namespaced: bool | None  # None if there is no object that shows it


class ResourceCatalog:
    """Finds the keys of prerequisites. An owner is named by its kind, which does not show where it is stored.

    Args:
        keyspaces: The states whose definitions and objects are consulted.
        registry: kube-apiserver's --etcd-prefix.
        read_more_definitions: Returns values of definitions that these states lack; called only if one is needed.
    """

    def __init__(
        self, keyspaces: Sequence[Keyspace], registry: str, read_more_definitions: Callable[[], Iterable[bytes]] = tuple
    ) -> None:
        self.registry = registry
        self._keyspaces = keyspaces
        self._read_more_definitions = read_more_definitions
        self._definitions = dict[tuple[str, str], ResourceDefinition]()  # by group and kind
        self._unread_definitions = self._iter_definitions()
        self._storages = dict[tuple[str, str], _Storage | None]()
        self._is_defined = dict[bytes, bool]()

    def list_prerequisites(self, key: bytes, metadata: KubernetesMetadata) -> list[list[Prerequisite]]:
        """The prerequisites of an object, in groups; it needs one of each group.

        Owners are left out if one of them can't be located: Kubernetes keeps such an object, or it is unknown.
        """
        groups = [[Prerequisite(container)] for container in list_container_keys(key, self.registry)]
        owners = [Prerequisite(self.locate_owner(owner, key), owner.uid) for owner in metadata.owners]
        accounts = self.list_token_accounts(key, metadata)  # another controller deletes a token, whatever its owners
        groups += [[owner] for owner in owners if owner.key in accounts]
        owners = [owner for owner in owners if owner.key not in accounts]
        if owners and all(owner.key for owner in owners):
            groups.append(owners)
        return groups

    def list_token_accounts(self, key: bytes, metadata: KubernetesMetadata) -> list[bytes]:
        """The key of the ServiceAccount that a Secret belongs to, if there is one."""
        if not key.startswith(resource_key_prefixes("secrets", self.registry)):
            return []
        return [self.locate_owner(owner, key) for owner in metadata.owners if owner.kind == "ServiceAccount"]

    def locate_owner(self, owner: OwnerReference, dependent: bytes) -> bytes:
        """The key of an owner; empty if its kind is unknown, or if it needs a namespace that the dependent lacks."""
        object_name = parse_kubernetes_key(dependent, self.registry)
        kind = (owner.api.rpartition("/")[0], owner.kind)
        if object_name and kind not in self._storages:
            self._storages[kind] = self._find_storage(*kind)
        storage = self._storages.get(kind)
        if object_name is None or storage is None or (storage.is_namespaced and not object_name.namespace):
            return b""
        has_namespace = object_name.namespace and storage.is_namespaced is not False
        path = f"{object_name.namespace}/{owner.name}" if has_namespace else owner.name
        return storage.prefix + path.encode(errors="replace")

    def is_defined(self, definition: bytes) -> bool:
        """Whether one of the states has this definition. If not, its objects may belong to another API server."""
        if definition not in self._is_defined:
            self._is_defined[definition] = any(keyspace.read_key(definition) for keyspace in self._keyspaces)
        return self._is_defined[definition]

    def _find_storage(self, group: str, kind: str) -> _Storage | None:
        prefixes = resource_key_prefixes(guess_resource(kind, group), self.registry)
        is_built_in = is_built_in_kind(group, kind)
        if "." in group and not is_built_in and (definition := self._find_definition(group, kind)):
            return _Storage(resource_key_prefixes(definition.resource, self.registry)[-1], definition.is_namespaced)
        for prefix in prefixes:
            items = chain.from_iterable(keyspace.items([prefix_key_range(prefix)]) for keyspace in self._keyspaces)
            if example := next(items, None):
                return _Storage(prefix, b"/" in example.key.removeprefix(prefix))
        return _Storage(prefixes[0], None) if is_built_in else None

    def _find_definition(self, group: str, kind: str) -> ResourceDefinition | None:
        while (group, kind) not in self._definitions and (definition := next(self._unread_definitions, None)):
            self._definitions.setdefault((definition.group, definition.kind), definition)
        return self._definitions.get((group, kind))

    def _iter_definitions(self) -> Iterator[ResourceDefinition]:
        spans = [prefix_key_range(resource_key_prefixes("crd", self.registry)[-1])]
        for keyspace in self._keyspaces:
            yield from filter(None, (parse_resource_definition(item.value) for item in keyspace.items(spans)))
        yield from filter(None, map(parse_resource_definition, self._read_more_definitions()))


@dataclass(frozen=True)
class DependencyGraph:
    """The dependencies between the objects of one state."""

    catalog: ResourceCatalog
    read_metadata: MetadataReader

    @classmethod
    def of_values(cls, catalog: ResourceCatalog, get: Callable[[bytes], bytes | None]) -> DependencyGraph:
        """The graph of the state whose values ``get`` returns; each key is read once."""
        metadata_by_key = dict[bytes, KubernetesMetadata | None]()

        def read_metadata(key: bytes) -> KubernetesMetadata | None:
            if key not in metadata_by_key:
                value = get(key)
                metadata_by_key[key] = None if value is None else parse_kubernetes_metadata(value)
            return metadata_by_key[key]

        return cls(catalog, read_metadata)

    def find_obstacle(self, key: bytes, metadata: KubernetesMetadata, path: tuple[bytes, ...] = ()) -> Obstacle | None:
        """Why this object can't stay in the state; None if it can.

        Args:
            path: The dependents through which it was reached. Objects that own each other are kept.
        """
        if key in path or len(path) > MAX_OWNER_DEPTH:
            return None
        for group in self.catalog.list_prerequisites(key, metadata):
            obstacles = [self.find_prerequisite_obstacle(prerequisite, (*path, key)) for prerequisite in group]
            if all(obstacles):
                return obstacles[0]
        return None

    def find_prerequisite_obstacle(self, prerequisite: Prerequisite, path: tuple[bytes, ...] = ()) -> Obstacle | None:
        """Why an object can't rely on this prerequisite; None if it can."""
        key, metadata = prerequisite.key, self.read_metadata(prerequisite.key)
        if metadata is None:
            is_definition = not prerequisite.uid and is_definition_key(key, self.catalog.registry)
            return None if is_definition and not self.catalog.is_defined(key) else Obstacle(key, "missing")
        if prerequisite.uid and metadata.uid and metadata.uid != prerequisite.uid:
            return Obstacle(key, "replaced")
        if metadata.terminating:
            return Obstacle(key, "terminating")
        return self.find_obstacle(key, metadata, path)


def is_namespace_key(key: bytes, registry: str) -> bool:
    """Whether a key is that of a Namespace."""
    return key.startswith(namespace_key("", registry))


def is_definition_key(key: bytes, registry: str) -> bool:
    """Whether a key is that of a CustomResourceDefinition."""
    return key.startswith(resource_key_prefixes("crd", registry)[-1])


def is_container_key(key: bytes, registry: str) -> bool:
    """Whether a key is that of a Namespace or CustomResourceDefinition, which Kubernetes empties first."""
    return is_namespace_key(key, registry) or is_definition_key(key, registry)


def list_container_keys(key: bytes, registry: str) -> list[bytes]:
    """The keys of the Namespace and the CustomResourceDefinition of an object, if it has them."""
    object_name = parse_kubernetes_key(key, registry)
    if object_name is None:
        return []
    namespace = namespace_key(object_name.namespace, registry) if object_name.namespace else b""
    return [container for container in (namespace, definition_key(object_name.resource, registry)) if container]
