"""Who has written a Kubernetes object and when, and whether that was only Kubernetes' reaction to something else. Pure.

etcd records neither. The API server does, in ``metadata.managedFields``, but not for deletions.
"""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple

from tasks.data.kubernetes.cleanup import find_endpoints_service, find_replacing_controller
from tasks.data.kubernetes.keys import normalize_registry_prefix, parse_kubernetes_key, parse_kubernetes_metadata
from tasks.data.kubernetes.object_changes import find_field_changes
from tasks.data.kubernetes.objects import KubernetesObject, decode_kubernetes_object, get_field, get_items

#: Kubernetes writes and deletes these all the time, for its own purposes.
_INTERNAL_RESOURCES = frozenset({"events", "leases", "masterleases", "peerserverleases", "ipaddresses", "ranges"})
#: With this key, API servers agree on who compacts; it is not below their prefix.
_COMPACTION_KEY = b"compact_rev_key"
_CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet")
#: The Leases of the control plane. Those of nodes and operators have the times of other clocks.
_CLOCK_LEASES = (b"apiserver-", b"kube-controller-manager", b"kube-scheduler")
#: The controller of a Deployment sets it with the status.
_ROLLOUT_ANNOTATION = "deployment.kubernetes.io/revision"


@dataclass(frozen=True)
class ObjectWrite:
    """What an object shows about the write that has created or changed it."""

    writer: str = ""  # the program; empty if it is not recorded
    time: float | None = None  # Unix time, to the second
    is_reaction: bool = False  # a report of its status, or the work of one of Kubernetes' own controllers
    is_backdated: bool = False  # its recorded time is before that of the previous write


class _ManagerEntry(NamedTuple):
    time: float  # 0 if it is not recorded
    manager: str
    is_status: bool


def is_internal_key(key: bytes, registry: str) -> bool:
    """Whether a key is a Lease, an Event, or other bookkeeping of Kubernetes."""
    object_name = parse_kubernetes_key(key, registry)
    return key == _COMPACTION_KEY or (object_name is not None and object_name.resource in _INTERNAL_RESOURCES)


def is_clock_key(key: bytes, registry: str) -> bool:
    """Whether a key is a Lease that the control plane renews every few seconds."""
    directory = normalize_registry_prefix(registry) + b"leases/kube-system/"
    return key.startswith(directory) and key.removeprefix(directory).startswith(_CLOCK_LEASES)


def parse_object_time(document: Any, *path: str) -> float | None:
    """The Unix time in a field of a decoded object; None if it has none."""
    try:
        return datetime.fromisoformat(get_field(document, *path)).timestamp()
    except ValueError, TypeError, OverflowError:
        return None


def parse_renewal_time(value: bytes) -> float | None:
    """The Unix time at which a Lease was renewed; None for other values."""
    return parse_object_time(decode_kubernetes_object(value), "spec", "renewTime")


def find_creator(document: KubernetesObject | None) -> str:
    """The program that has probably created an object; empty if none is recorded."""
    entries = [entry for entry in _list_entries(document) if not entry.is_status]
    return min(entries, key=lambda entry: entry.time).manager if entries else ""


def describe_write(key: bytes, old_value: bytes | None, new_value: bytes, registry: str) -> ObjectWrite:
    """Describe how a key has got from one value to another, in one write or in several.

    Args:
        key: Any key; nothing is known about one that is not a readable object.
        old_value: None if the key did not exist; empty if its value is unknown.
        new_value: The later value.
        registry: kube-apiserver's --etcd-prefix.

    Returns:
        The newest write that was more than a reaction, if there is one.
    """
    if is_internal_key(key, registry):
        return ObjectWrite(is_reaction=True)
    new = decode_kubernetes_object(new_value) if parse_kubernetes_key(key, registry) else None
    if new is None:
        return ObjectWrite()
    old = decode_kubernetes_object(old_value or b"")
    if old is None and old_value is not None:
        write = _describe_newest_entry(new)
    elif old is None or old["metadata"].get("uid") != new["metadata"].get("uid"):
        write = _describe_creation(new)
    else:
        write = _describe_update(old, new)
    is_controlled = find_replacing_controller(key, parse_kubernetes_metadata(new_value), registry) is not None
    if is_controlled and not write.writer.startswith("kubectl"):
        return ObjectWrite(write.writer, write.time, is_reaction=True)
    return write


def is_managed_by_kubernetes(key: bytes, value: bytes, registry: str) -> bool:
    """Whether Kubernetes has created an object, and keeps it up to date: a ReplicaSet, Endpoints, a Lease."""
    if is_internal_key(key, registry) or find_replacing_controller(key, parse_kubernetes_metadata(value), registry):
        return True
    is_endpoints = bool(find_endpoints_service(key, registry))
    return is_endpoints and find_creator(decode_kubernetes_object(value)) in _CONTROL_PLANE


def hash_desired_state(value: bytes) -> str:
    """A checksum of an object that stays the same when its status is reported; empty for any other value."""
    document = decode_kubernetes_object(value)
    if document is None or not document["metadata"].get("uid"):
        return ""
    desired_state = _drop_status(document)
    desired_state["metadata"].pop("managedFields", None)
    return hashlib.sha256(json.dumps(desired_state, sort_keys=True).encode()).hexdigest()


def _describe_creation(document: KubernetesObject) -> ObjectWrite:
    creator = find_creator(document)
    # It has no fields, so no manager is recorded.
    is_default_account = document["kind"] == "ServiceAccount" and document["metadata"].get("name") == "default"
    is_reaction = creator in _CONTROL_PLANE or (is_default_account and not creator)
    return ObjectWrite(creator, parse_object_time(document, "metadata", "creationTimestamp"), is_reaction)


def _describe_newest_entry(document: KubernetesObject) -> ObjectWrite:
    entries = _list_entries(document)
    if not entries:
        return ObjectWrite()
    newest = max(entries, key=lambda entry: (entry.time, not entry.is_status))
    return ObjectWrite(newest.manager, None, newest.is_status or newest.manager in _CONTROL_PLANE)


def _describe_update(old: KubernetesObject, new: KubernetesObject) -> ObjectWrite:
    old_entries = _list_entries(old)
    new_entries = [entry for entry in _list_entries(new) if entry not in old_entries]
    field_changes = list(find_field_changes(_drop_status(old), _drop_status(new)))
    if all(change.managers and set(change.managers) <= set(_CONTROL_PLANE) for change in field_changes):
        return ObjectWrite(time=_find_newest_time(new_entries), is_reaction=True)
    # An entry stays the same if its manager writes twice in a second, and a removed field has no manager.
    entries = [entry for entry in new_entries if not entry.is_status and entry.manager not in _CONTROL_PLANE]
    managers = [manager for change in field_changes for manager in change.managers if manager not in _CONTROL_PLANE]
    writer = max(entries).manager if entries else next(iter(managers), "")
    time, previous_time = _find_newest_time(entries), _find_newest_time(old_entries)
    return ObjectWrite(writer, time, is_backdated=bool(time and previous_time and time < previous_time))


def _find_newest_time(entries: Sequence[_ManagerEntry]) -> float | None:
    return max((entry.time for entry in entries if entry.time), default=None)


def _list_entries(document: KubernetesObject | None) -> list[_ManagerEntry]:
    return [
        _ManagerEntry(
            parse_object_time(entry, "time") or 0.0,
            str(get_field(entry, "manager") or ""),
            get_field(entry, "subresource") == "status",
        )
        for entry in get_items(document, "metadata", "managedFields")
    ]


def _drop_status(document: KubernetesObject) -> KubernetesObject:
    metadata = dict(document["metadata"])
    annotations = metadata.get("annotations") or {}
    if isinstance(annotations, dict):
        metadata["annotations"] = {name: text for name, text in annotations.items() if name != _ROLLOUT_ANNOTATION}
    fields = {name: content for name, content in document.items() if name != "status"}
    return {**fields, "metadata": metadata}
