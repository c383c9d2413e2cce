"""Find the resources that ``--resource`` names. A name that selects nothing must not look like "no change"."""

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.config.recovery_target import RecoveryTarget
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.data.cluster.keyspace import Keyspace, current_keyspace, prefix_key_range
from tasks.data.kubernetes.definitions import parse_resource_definition
from tasks.data.kubernetes.keys import resource_key_prefixes
from tasks.data.kubernetes.resources import match_built_in_resource, match_custom_resources
from tasks.errors import InputError
from tasks.machines.etcd.failover import MemberClients
from tasks.operations.undo.history import read_key_history
from tasks.operations.undo.selection import build_key_selection
from tasks.operations.undo.source import KeySource, find_older_backups, open_keyspaces

#: Returns the resources that have a name, according to one state of the cluster or to its changes.
ResourceFinder = Callable[[str], Sequence[str]]


def resolve_resources(words: Sequence[str], states: Iterable[Keyspace], registry: str) -> tuple[str, ...]:
    """Replace the names of resources with those that their keys have.

    Args:
        words: The resources as kubectl takes them: ``cm``, ``Deployment``, ``cert``, ``widgets.example.com``,
            ``svc,ep``.
        states: The first one that knows a resource that is not built in decides.
        registry: kube-apiserver's --etcd-prefix.

    Returns:
        Such as ``configmaps`` and ``certificates.cert-manager.io``.

    Raises:
        InputError: A name is unknown, or several resources have it.
    """
    return _resolve_names(words, [partial(_find_resources_in_state, state, registry) for state in states])


def resolve_past_resources(
    cluster: Cluster,
    members: MemberClients,
    words: Sequence[str],
    registry: str,
    since: RecoveryTarget,
) -> tuple[str, ...]:
    """As :func:`resolve_resources`, for the resources that the cluster has now, or has had.

    Args:
        cluster: Its stores are searched last.
        members: The running cluster.
        words: The names.
        registry: kube-apiserver's --etcd-prefix.
        since: Stored changes from before this time or revision are not read.

    Returns:
        The resources.

    Raises:
        InputError: A name is unknown, or several resources have it.
        EtcdFlowsError: No member responds, or the backup can't be read.
    """
    finders: list[ResourceFinder] = [
        lambda name: _find_resources_in_state(current_keyspace(members), registry, name),
        partial(_find_deleted_resources, cluster, members, since, registry),
    ]
    return _resolve_names(words, finders)


def _resolve_names(words: Sequence[str], finders: Sequence[ResourceFinder]) -> tuple[str, ...]:
    return tuple(_resolve_resource(name, finders) for word in words for name in word.split(","))


def _resolve_resource(name: str, finders: Iterable[ResourceFinder]) -> str:
    if resource := match_built_in_resource(name):
        return resource
    for find_resources in finders if name and "/" not in name else ():
        resources = find_resources(name)
        if len(resources) > 1:
            raise InputError(f"several resources are called {name!r}", remedy=f"write {' or '.join(resources)}")
        if resources:
            return resources[0]
    raise InputError(
        f"{name[:60]!r} is neither a resource of Kubernetes nor one of a known CustomResourceDefinition",
        remedy=Message("use a name that `kubectl api-resources` lists, or select the keys with ", Options("--prefix")),
    )


def _find_resources_in_state(state: Keyspace, registry: str, name: str) -> list[str]:
    """A :data:`ResourceFinder`. Resources of newer releases and of other API servers are known by their objects."""
    values = (item.value for item in state.items(map(prefix_key_range, resource_key_prefixes("crd", registry))))
    if resources := match_custom_resources(name, filter(None, map(parse_resource_definition, values))):
        return resources
    has_objects = any(state.items(map(prefix_key_range, resource_key_prefixes(name, registry))))
    return [name] if has_objects else []


def _find_deleted_resources(
    cluster: Cluster, members: MemberClients, since: RecoveryTarget, registry: str, name: str
) -> list[str]:
    """A :data:`ResourceFinder` for deleted definitions: in the known changes, or else in older backups."""
    selection, warn = build_key_selection(resources=["crd"], registry=registry), partial(emit, "warning")
    history = read_key_history(cluster, members, selection, since, warn)
    definitions = (parse_resource_definition(version.value) for version in history.versions)
    if resources := match_custom_resources(name, filter(None, definitions)):
        return resources
    for backup in find_older_backups(cluster, members.cluster_id, history, since.time or math.inf, warn):
        with ExitStack() as stack:
            old = open_keyspaces(stack, cluster, KeySource(backup.name, members.cluster_id)).snapshot
            if resources := _find_resources_in_state(old, registry, name):
                return resources
    return []
