"""Deletions of Kubernetes objects in the history of keys, and the deletion that has caused each of them.

Kubernetes often deletes an object in several steps, and then deletes what depends on it. Only the state before the
first step of the first deletion is complete: from any later one, restored objects would be deleted again.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.data.cluster.keyspace import Keyspace, current_keyspace
from tasks.data.kubernetes.cleanup import find_endpoints_service
from tasks.data.kubernetes.keys import KubernetesMetadata, parse_kubernetes_key, parse_kubernetes_metadata
from tasks.errors import TransientHostError
from tasks.machines.etcd.failover import MemberClients
from tasks.operations.undo.dependencies import DependencyGraph, Prerequisite, ResourceCatalog
from tasks.operations.undo.history import KeyVersion, read_key_history
from tasks.operations.undo.selection import KeySelection, build_key_selection
from tasks.operations.undo.volumes import parse_volume_claim


@dataclass(frozen=True)
class Deletion:
    """The known steps of one deletion of an object. If earlier changes are unknown, it may have started before them."""

    start: KeyVersion
    end: KeyVersion  # the last known step
    successor: KeyVersion | None = None  # the version with which the key has existed again, or was no longer marked

    @property
    def key(self) -> bytes:
        """The key of the object."""
        return self.start.key

    @property
    def first(self) -> int:
        """The revision of the first step."""
        return self.start.revision


def find_deletions(versions: Iterable[KeyVersion], registry: str) -> list[Deletion]:
    """Find all deletions of Kubernetes objects since the last restore, newest first. Pure.

    Args:
        versions: The versions of any keys, in any order.
        registry: kube-apiserver's --etcd-prefix.
    """
    deletions_by_key = defaultdict[bytes, list[Deletion]](list)
    for version in sorted(versions, key=lambda version: version.revision):
        if version.before_restore or parse_kubernetes_key(version.key, registry) is None:
            continue
        deletions = deletions_by_key[version.key]
        newest = deletions[-1] if deletions and not deletions[-1].successor else None
        if version.what not in ("terminating", "deleted"):
            if newest:
                deletions[-1] = replace(newest, successor=version)
        elif newest and newest.end.what == "terminating":
            deletions[-1] = replace(newest, end=version)
        else:
            deletions.append(Deletion(version, version))
    all_deletions = (deletion for deletions in deletions_by_key.values() for deletion in deletions)
    return sorted(all_deletions, key=lambda deletion: deletion.first, reverse=True)


class DeletionTracer:
    """Follows deletions back to the one that has caused them. Reads the history of further keys as it needs them.

    Args:
        newest: The newest state. Earlier values are read from its member, unless that has compacted them.
        read_versions: Returns the known versions of some keys.
        registry: kube-apiserver's --etcd-prefix.
    """

    def __init__(
        self, newest: Keyspace, read_versions: Callable[[KeySelection], Iterable[KeyVersion]], registry: str
    ) -> None:
        self._newest = newest
        self._read_versions = read_versions
        self._registry = registry
        self._catalog = ResourceCatalog([newest], registry, self._read_deleted_definitions)
        self._versions = dict[bytes, list[KeyVersion]]()  # oldest first
        self._unread_keys = set[bytes]()
        self._initial_values = dict[bytes, bytes | None]()
        self._compacted_revision = 0

    @classmethod
    def for_cluster(
        cls, cluster: Cluster, members: MemberClients, since: RecoveryTarget, registry: str
    ) -> DeletionTracer:
        """A tracer for the running cluster and its stored changes. It does not report changes that can't be read."""

        def read_versions(selection: KeySelection) -> Sequence[KeyVersion]:
            return read_key_history(cluster, members, selection, since, lambda _: None).versions

        return cls(current_keyspace(members), read_versions, registry)

    def add_versions(self, versions: Iterable[KeyVersion]) -> None:
        """Add all known versions of some keys, so that they are not read again."""
        versions_by_key = defaultdict[bytes, list[KeyVersion]](list)
        for version in sorted(versions, key=lambda version: version.revision):
            if not version.before_restore:
                versions_by_key[version.key].append(version)
        self._versions |= versions_by_key

    def find_origins(self, objects: Sequence[tuple[bytes, int]]) -> list[Deletion | None]:
        """Return, for each key and revision, the first deletion that had removed the object by then, or was about to.

        That may be its own deletion. It is None if there is none, or if its start is unknown.

        Raises:
            EtcdFlowsError: No member responds.
        """
        while True:  # each round reads one more level of owners, with one request for all objects
            origins = [self._find_origin(key, revision) for key, revision in objects]
            if not self._unread_keys:
                return origins
            keys, self._unread_keys = frozenset(self._unread_keys), set()
            self._versions |= {key: [] for key in keys}
            self.add_versions(self._read_versions(KeySelection((), everything=True, among=keys)))

    def exists(self, key: bytes) -> bool:
        """Whether the newest state has a key."""
        return self._newest.read_key(key) is not None

    def read_value(self, key: bytes, revision: int) -> bytes | None:
        """The value of a key at a revision; None if it did not exist, and empty if it is unknown."""
        if key not in self._versions:
            self._unread_keys.add(key)
            return b""
        versions = self._versions[key]
        if earlier := next((version for version in reversed(versions) if version.revision <= revision), None):
            return None if earlier.what == "deleted" else earlier.value
        if key not in self._initial_values:
            self._initial_values[key] = self._read_value_before(versions[0]) if versions else self._newest.get(key)
        return self._initial_values[key]

    def read_metadata(self, key: bytes, revision: int) -> KubernetesMetadata | None:
        """As :meth:`read_value`. If the value is unknown, the one that has marked it for deletion has its owners."""
        value = self.read_value(key, revision)
        if value == b"" and (versions := self._versions.get(key)) and versions[0].revision > revision:
            return replace(parse_kubernetes_metadata(versions[0].value), terminating=0)
        return None if value is None else parse_kubernetes_metadata(value)

    def _read_value_before(self, version: KeyVersion) -> bytes | None:
        if version.what == "created":
            return None
        if version.revision - 1 <= self._compacted_revision:
            return b""
        try:
            return replace(self._newest, revision=version.revision - 1).get(version.key)
        except TransientHostError:
            self._compacted_revision = version.revision - 1
            return b""

    def _read_deleted_definitions(self) -> list[bytes]:
        definitions = build_key_selection(resources=["crd"], registry=self._registry)
        return [version.value for version in self._read_versions(definitions)]

    def _find_origin(self, key: bytes, revision: int) -> Deletion | None:
        origin = None
        while cause := self._find_cause(key, revision):
            deletions = find_deletions(self._versions[cause], self._registry)
            origin = next((deletion for deletion in deletions if deletion.first <= revision), None)
            if origin is None:
                return None
            key, revision = origin.key, origin.first - 1
        return origin

    def _find_cause(self, key: bytes, revision: int) -> bytes:
        """The key itself, or that of a prerequisite, if it was deleted or marked at a revision; otherwise empty."""
        graph = DependencyGraph(self._catalog, partial(self.read_metadata, revision=revision))
        metadata = graph.read_metadata(key)
        if metadata is None or metadata.terminating:
            return key
        value = self.read_value(key, revision) or b""
        if value and not (metadata.uid or metadata.encrypted):
            return b""  # only its key looks like that of an object
        obstacle = graph.find_obstacle(key, metadata)
        claim = parse_volume_claim(key, value)
        if not obstacle and claim and claim.key and claim.deletes:
            obstacle = graph.find_prerequisite_obstacle(Prerequisite(claim.key, claim.uid))
        if not obstacle and (service := find_endpoints_service(key, self._registry)):
            obstacle = graph.find_prerequisite_obstacle(Prerequisite(service))
            return obstacle.key if obstacle and self._versions[service] else b""  # Endpoints need no Service
        return obstacle.key if obstacle else b""
