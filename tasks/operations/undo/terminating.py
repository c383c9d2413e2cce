"""The refusal to restore objects while Kubernetes is still deleting their namespace, definition or owner.

Such a deletion may never end, so the refusal names what blocks it, with the commands that release it.
"""

import json
import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording, join_messages
from tasks.base.output.keys import format_key
from tasks.base.output.units import replace_unprintable
from tasks.data.cluster.keyspace import Keyspace, current_keyspace
from tasks.data.kubernetes.keys import KubernetesObjectName, parse_kubernetes_key, parse_kubernetes_metadata
from tasks.data.kubernetes.objects import decode_kubernetes_object, get_field, get_items
from tasks.errors import Refused
from tasks.machines.etcd.rpc import KeyValue
from tasks.operations.undo.cascade import find_dependents
from tasks.operations.undo.dependencies import is_namespace_key, list_container_keys
from tasks.operations.undo.namespaces import iter_volumes
from tasks.operations.undo.revisions import preserve_refused_state
from tasks.operations.undo.source import ComparedKeyspaces
from tasks.operations.undo.volumes import format_retain_command

#: Kubernetes removes these when other objects are gone, so they are never the reason.
_WAITING_FINALIZERS = frozenset(
    {
        "foregroundDeletion",
        "orphan",
        "kubernetes.io/pvc-protection",
        "kubernetes.io/pv-protection",
        "batch.kubernetes.io/job-tracking",
        "customresourcecleanup.apiextensions.k8s.io",
    }
)
_NAMESPACE_FINALIZER = "kubernetes"  # in a namespace's spec; removed when it is empty
_REMOVE_FINALIZERS = ("--type=merge", "-p", '{"metadata":{"finalizers":null}}')
_MAX_LISTED_BLOCKERS, _MAX_LISTED_NAMES = 5, 20


@dataclass(frozen=True)
class Blocker:
    """What a deletion is waiting for."""

    description: str
    command: str  # the command that ends the wait


def find_blockers(current: Keyspace, key: bytes, registry: str) -> list[Blocker]:
    """Find what the deletion of an object is waiting for; objects of the same kind and reason are listed together."""
    names_by_group = defaultdict[tuple[str, str, str, bool], list[str]](list)
    namespace_blockers = list[Blocker]()
    for item in filter(None, map(current.read_key, [*sorted(find_dependents(current, [key], registry)), key])):
        object_name = parse_kubernetes_key(item.key, registry)
        if object_name is None:
            continue
        for reason, is_forced in _iter_waiting_reasons(item, object_name):
            names_by_group[object_name.resource, object_name.namespace, reason, is_forced].append(object_name.name)
        if is_namespace_key(item.key, registry) and parse_kubernetes_metadata(item.value).terminating:
            namespace_blockers += _iter_namespace_blockers(object_name.name, item.value)
    blockers = []
    for (resource, namespace, reason, is_forced), names in names_by_group.items():
        listed_names = names[:_MAX_LISTED_NAMES]
        more = f" and {len(names) - len(listed_names)} more" if len(names) > len(listed_names) else ""
        objects = [resource, *listed_names, *(["-n", namespace] if namespace else [])]
        words = ["delete", *objects, "--force"] if is_forced else ["patch", *objects, *_REMOVE_FINALIZERS]
        description = f"{resource} {', '.join(listed_names)}{more} ({reason})"
        blockers.append(Blocker(description, shlex.join(["kubectl", *words])))
    return blockers + namespace_blockers


def _iter_waiting_reasons(item: KeyValue, object_name: KubernetesObjectName) -> Iterator[tuple[str, bool]]:
    """Yield why an object is not gone yet, and whether it takes a forced deletion instead of removing finalizers."""
    metadata = parse_kubernetes_metadata(item.value)
    if metadata.encrypted:
        yield "encrypted, so their finalizers are unknown", False
    if not metadata.terminating:
        return
    if finalizers := [finalizer for finalizer in metadata.finalizers if finalizer not in _WAITING_FINALIZERS]:
        yield f"finalizer {', '.join(finalizers)}", False
    pod = decode_kubernetes_object(item.value) if object_name.resource == "pods" else None
    if get_field(pod, "metadata", "deletionGracePeriodSeconds"):
        yield f"the node {get_field(pod, 'spec', 'nodeName')} has not confirmed that they have stopped", True


def _iter_namespace_blockers(name: str, value: bytes) -> Iterator[Blocker]:
    """Yield the failures that the namespace controller reports, and the finalizers in the namespace's own spec."""
    namespace = decode_kubernetes_object(value)
    for condition in get_items(namespace, "status", "conditions"):
        if str(get_field(condition, "type")).endswith("Failure") and get_field(condition, "status") == "True":
            is_discovery = get_field(condition, "type") == "NamespaceDeletionDiscoveryFailure"
            words = ["get", "apiservices"] if is_discovery else ["describe", "namespace", name]
            advice = "repair or delete the APIService that is not available" if is_discovery else "correct that"
            description = f"an error: {get_field(condition, 'message')} ({advice})"
            yield Blocker(description, shlex.join(["kubectl", *words]))
    finalizers = [str(finalizer) for finalizer in get_items(namespace, "spec", "finalizers")]
    if others := [finalizer for finalizer in finalizers if finalizer != _NAMESPACE_FINALIZER]:
        # Only the subresource "finalize" changes this list, and it accepts no patch.
        spec = {"finalizers": [finalizer for finalizer in finalizers if finalizer == _NAMESPACE_FINALIZER]}
        document = json.dumps({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}, "spec": spec})
        replace = ["kubectl", "replace", "--raw", f"/api/v1/namespaces/{name}/finalize", "-f", "-"]
        command = f"echo {shlex.quote(document)} | {shlex.join(replace)}"
        yield Blocker(f"namespaces {name} (finalizer {', '.join(others)} in its spec)", command)


def still_terminating_error(
    cluster: Cluster, keyspaces: ComparedKeyspaces, key: bytes, registry: str, command: Command
) -> Refused:
    """The error for an object that Kubernetes is still deleting. Until it is done, the old state has to be kept.

    Args:
        command: Restores the objects once it is gone.
    """
    old, live = keyspaces
    state = preserve_refused_state(cluster, old)
    current = current_keyspace(live)
    endangered = [
        volume
        for volume, claim in iter_volumes(current, registry)
        if claim.deletes and key in list_container_keys(claim.key, registry)
    ]
    blockers = find_blockers(current, key, registry)
    name = format_key(key.rpartition(b"/")[2])
    what = f"the namespace {name}" if is_namespace_key(key, registry) else format_key(key)
    message = f"Kubernetes is still deleting {what}, and would delete the restored objects again"
    steps: list[Wording] = (
        [f"keep the disks of its volumes, now: `{format_retain_command(endangered)}`"] if endangered else []
    )
    if blockers:
        message += f". It is waiting for {_describe_blockers(blockers)}"
        commands = ", ".join(f"`{blocker.command}`" for blocker in blockers[:_MAX_LISTED_BLOCKERS])
        steps.append(
            "if that does not end, release it, which skips the cleanup that it is waiting for: "
            f"{replace_unprintable(commands)}"
        )
    steps.append(
        Message(
            "wait until it is gone (until then, the next command names what it is waiting for); then run: ", command
        )
    )
    return Refused(replace_unprintable(message), state=state, remedy=join_messages("; ", steps))


def _describe_blockers(blockers: Sequence[Blocker]) -> str:
    descriptions = [blocker.description for blocker in blockers[:_MAX_LISTED_BLOCKERS]]
    return "; ".join(descriptions) + ("; and others" if len(blockers) > len(descriptions) else "")
