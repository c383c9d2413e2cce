"""What Kubernetes deletes together with an object, so that it is restored together with it."""

from collections import defaultdict
from collections.abc import Collection, Container
from dataclasses import replace

from tasks.base.output.keys import format_key
from tasks.base.output.units import plural
from tasks.data.cluster.keyspace import Keyspace, current_keyspace, prefix_key_range
from tasks.data.kubernetes.cleanup import find_endpoints_service
from tasks.data.kubernetes.keys import normalize_registry_prefix, parse_kubernetes_key, parse_kubernetes_metadata
from tasks.machines.etcd.rpc import KeyValue
from tasks.operations.undo.dependencies import is_namespace_key, list_container_keys
from tasks.operations.undo.namespaces import iter_volumes, sort_namespace_volumes
from tasks.operations.undo.plan import KeyRestorePolicy
from tasks.operations.undo.selection import KeySelection
from tasks.operations.undo.source import ComparedKeyspaces
from tasks.operations.undo.undo import ChangesToUndo


def find_dependents(
    keyspace: Keyspace, roots: Collection[bytes], registry: str, kept: Container[bytes] = ()
) -> set[bytes]:
    """The keys of all objects that Kubernetes deletes with these ones, directly or not, except for volumes.

    Objects with a lease, which are Events, are left out. The owners of encrypted objects are unknown.

    Args:
        kept: Objects that get other owners, so that neither they nor their dependents are deleted.
    """
    root_namespaces = {name.namespace for key in roots if (name := parse_kubernetes_key(key, registry))}
    dependents_by_prerequisite = defaultdict[bytes | str, list[bytes]](list)  # by key, or by an owner's UID
    uids = dict[bytes, str]()
    for item in keyspace.items([prefix_key_range(normalize_registry_prefix(registry))]):
        object_name = parse_kubernetes_key(item.key, registry)
        # What has a namespace can only own objects in the same one.
        if object_name is None or item.lease or root_namespaces.isdisjoint({"", object_name.namespace}):
            continue
        metadata = parse_kubernetes_metadata(item.value)
        uids[item.key] = metadata.uid
        prerequisites = list[bytes | str](list_container_keys(item.key, registry))
        if service := find_endpoints_service(item.key, registry):
            prerequisites.append(service)
        prerequisites += [owner.uid for owner in metadata.owners if owner.uid]
        for prerequisite in prerequisites:
            dependents_by_prerequisite[prerequisite].append(item.key)
    dependents, pending = set[bytes](), list(roots)
    while pending:
        key = pending.pop()
        direct = [*dependents_by_prerequisite.pop(key, ()), *dependents_by_prerequisite.pop(uids.get(key, ""), ())]
        direct = [dependent for dependent in direct if dependent not in kept]
        dependents.update(direct)
        pending += direct
    return dependents.difference(roots)


def add_deleted_dependents(
    keyspaces: ComparedKeyspaces, selection: KeySelection, policy: KeyRestorePolicy, undo: ChangesToUndo | None
) -> tuple[ComparedKeyspaces, KeySelection]:
    """Select what was deleted with the objects whose deletion is undone, or that were named and deleted since.

    Returns:
        The same keyspaces, with notes about the dependents and their volumes, and the new selection.
    """
    old, live = keyspaces
    registry = selection.registry
    if undo:
        roots = set(undo.cascading)
    else:
        current = current_keyspace(live)
        objects = (key for key in selection.named_keys if parse_kubernetes_key(key, registry))
        roots = {key for key in objects if _was_deleted(old.read_key(key), current.read_key(key))}
    if not roots:
        return keyspaces, selection
    dependents = find_dependents(old, roots, registry)
    deleted = roots | dependents
    has_namespace = any(is_namespace_key(key, registry) for key in deleted)
    bound_volumes = (
        (key, claim)
        for key, claim in iter_volumes(old, registry)
        if claim.key in deleted or (has_namespace and not claim.key)
    )
    volumes = sort_namespace_volumes(bound_volumes, old.get, live.get, overwrite=policy.on_conflict == "overwrite")
    unselected = sorted(key for key in dependents if key not in selection)
    notes = [*volumes.warnings(), *old.notes]
    if unselected:
        notes.append(
            f"also selected, because Kubernetes deletes them with a selected object: "
            f"{plural(len(unselected), 'object')}, for example {format_key(unselected[0])}"
        )
    selection = selection.with_keys([*unselected, *volumes.to_restore])
    return ComparedKeyspaces(replace(old, notes=tuple(notes)), live), selection


def _was_deleted(old: KeyValue | None, current: KeyValue | None) -> bool:
    """Whether an object was deleted since the old state. It may have been created again, or restored."""
    if old is None:
        return False
    if current is None or current.create_revision != old.create_revision:
        return True
    return bool(parse_kubernetes_metadata(current.value).terminating)
