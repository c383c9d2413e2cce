"""Objects that Kubernetes' controllers replace or remove for other reasons than a missing prerequisite. Pure."""

import base64
from collections.abc import Callable
from datetime import datetime

from tasks.data.kubernetes.keys import (
    KubernetesMetadata,
    OwnerReference,
    parse_kubernetes_key,
    resource_key_prefixes,
)
from tasks.data.kubernetes.objects import decode_kubernetes_object, get_field, get_items

#: A controller creates these when they are missing, and deletes those that it has too many of. Other objects that have
#: a controller may contain data, such as claims and Secrets.
_REPLACEABLE_RESOURCES = frozenset(
    {"pods", "jobs", "replicasets", "replicationcontrollers", "controllerrevisions", "endpointslices"}
)
_AUTOMANAGED_LABEL = "kube-aggregator.kubernetes.io/automanaged"
_BOOTSTRAP_TOKEN_PREFIX = "bootstrap-token-"  # noqa: S105 - the start of a name
#: An object that expires within this many seconds counts as expired.
_EXPIRY_MARGIN_SECONDS = 120


def find_replacing_controller(key: bytes, metadata: KubernetesMetadata, registry: str) -> OwnerReference | None:
    """The owner that creates another object when this one is missing; None if there is none."""
    object_name = parse_kubernetes_key(key, registry)
    if object_name is None or object_name.resource not in _REPLACEABLE_RESOURCES:
        return None
    return next((owner for owner in metadata.owners if owner.controller), None)


def find_cleanup_reason(key: bytes, value: bytes, registry: str, exists: Callable[[bytes], bool], now: float) -> str:
    """Why a controller would remove this object, as a clause; empty if none would.

    Sources in Kubernetes' pkg/controller: podgc (gcOrphaned), ttlafterfinished, and bootstrap (TokenCleaner).

    Args:
        exists: Whether there is an object with a key.
        now: Unix time.
    """
    object_name = parse_kubernetes_key(key, registry)
    if object_name is None:
        return ""
    if object_name.resource == "apiservices.apiregistration.k8s.io":
        label = get_field(decode_kubernetes_object(value), "metadata", "labels", _AUTOMANAGED_LABEL)
        return "the API server creates its own for each group that it serves" if label else ""
    if object_name.resource == "pods":
        node = get_field(decode_kubernetes_object(value), "spec", "nodeName")
        (nodes,) = resource_key_prefixes("nodes", registry)
        return "its node no longer exists" if node and not exists(nodes + str(node).encode()) else ""
    try:
        if object_name.resource == "jobs" and _find_job_expiry(value) < now + _EXPIRY_MARGIN_SECONDS:
            return "it has finished, and its ttlSecondsAfterFinished have passed"
        is_token = object_name.namespace == "kube-system" and object_name.name.startswith(_BOOTSTRAP_TOKEN_PREFIX)
        if object_name.resource == "secrets" and is_token and _find_token_expiry(value) < now + _EXPIRY_MARGIN_SECONDS:
            return "the token has expired"
    except ValueError, TypeError, OverflowError:
        pass  # it has no valid time, which the API server would have refused
    return ""


def _find_job_expiry(value: bytes) -> float:
    job = decode_kubernetes_object(value)
    seconds = get_field(job, "spec", "ttlSecondsAfterFinished")
    for condition in get_items(job, "status", "conditions") if seconds is not None else ():
        if get_field(condition, "type") in ("Complete", "Failed") and get_field(condition, "status") == "True":
            return datetime.fromisoformat(get_field(condition, "lastTransitionTime")).timestamp() + int(seconds)
    return float("inf")


def _find_token_expiry(value: bytes) -> float:
    expiration = get_field(decode_kubernetes_object(value), "data", "expiration")
    return datetime.fromisoformat(base64.b64decode(expiration).decode()).timestamp() if expiration else float("inf")


def find_endpoints_service(key: bytes, registry: str) -> bytes:
    """The key of the Service with which Endpoints are deleted, although it does not own them; empty for other keys."""
    (endpoints,), (services,) = (resource_key_prefixes(resource, registry) for resource in ("endpoints", "services"))
    return services + key.removeprefix(endpoints) if key.startswith(endpoints) else b""
