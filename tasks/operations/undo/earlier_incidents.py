"""The earlier incidents whose damage stays when a later one is undone. Pure.

An undo returns to the state right before its incident, which may already have been wrong or incomplete.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from tasks.data.kubernetes.helm import HelmRelease, find_object_release
from tasks.data.kubernetes.keys import parse_kubernetes_key
from tasks.operations.undo.changes import Change
from tasks.operations.undo.dependencies import list_container_keys
from tasks.operations.undo.history import KeyVersion
from tasks.operations.undo.incidents import Incident
from tasks.operations.undo.undo_options import can_be_undone

#: What an object is part of: its namespace or CRD, by key, or its release.
_Group = bytes | HelmRelease


def find_earlier_incidents(incidents: Iterable[Incident], registry: str) -> dict[KeyVersion, list[Incident]]:
    """Find the previous incident of each object that an incident has affected.

    The objects of a deleted namespace or CRD, and those of a release, include the ones that were already missing.

    Args:
        incidents: The incidents that are not undone, in any order.
        registry: kube-apiserver's --etcd-prefix.

    Returns:
        For the start of each incident, the earlier ones that can be undone, newest first; without heartbeats.
    """
    newest_by_key, keys_by_group = dict[bytes, Incident](), defaultdict[_Group, set[bytes]](set)
    earlier_incidents = dict[KeyVersion, list[Incident]]()
    for incident in sorted(incidents, key=lambda incident: incident.first):
        keys = incident.keys.union(*(keys_by_group.get(group, ()) for group in _iter_affected_groups(incident)))
        previous = {other.start: other for key in keys if (other := newest_by_key.get(key))}
        earlier_incidents[incident.start] = [
            other
            for other in sorted(previous.values(), key=lambda other: -other.first)
            if other.last < incident.first and can_be_undone(other) and not other.repetitions
        ]
        for change in (*incident.changes, *incident.consequences):
            if change.role == "requested" and parse_kubernetes_key(change.key, registry):
                newest_by_key[change.key] = incident
                for group in _iter_groups(change, registry):
                    keys_by_group[group].add(change.key)
    return earlier_incidents


def _iter_affected_groups(incident: Incident) -> Iterator[_Group]:
    yield from (change.key for change in (*incident.changes, *incident.consequences) if change.is_deletion)
    if incident.release:
        yield incident.release


def _iter_groups(change: Change, registry: str) -> Iterator[_Group]:
    yield from list_container_keys(change.key, registry)
    if release := find_object_release(change.document):
        yield release
