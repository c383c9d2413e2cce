"""Keys and values of Kubernetes in etcd. Pure.

Below ``/registry`` (kube-apiserver's --etcd-prefix), a key is ``RESOURCE/NAMESPACE/NAME``, or ``RESOURCE/NAME`` for
objects without a namespace. Custom resources, CRDs and API services are stored with their group:
``GROUP/RESOURCE/...``. A few resources are stored under other names (SpecialDefaultResourcePrefixes in
kubernetes/pkg/kubeapiserver).
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from pydantic_core import from_json

from tasks.base.protobuf import parse_message
from tasks.data.kubernetes.envelope import KubernetesEnvelope
from tasks.data.snapshots.database import K8S_ENCRYPTED_PREFIX_REGEX

DEFAULT_KUBERNETES_PREFIX = "/registry"

_STORED_AS = {
    "nodes": "minions",
    "replicationcontrollers": "controllers",
    "services": "services/specs",
    "endpoints": "services/endpoints",
    "ingresses": "ingress",
    "podsecuritypolicies": "podsecuritypolicy",
}
_RESOURCE_BY_STORED_NAME = {stored: called for called, stored in _STORED_AS.items()}

#: The short names of built-in resources (`kubectl api-resources`), and names that lack the group of their keys.
RESOURCE_ALIASES = {
    "po": "pods",
    "svc": "services",
    "ep": "endpoints",
    "cm": "configmaps",
    "ns": "namespaces",
    "no": "nodes",
    "sa": "serviceaccounts",
    "pv": "persistentvolumes",
    "pvc": "persistentvolumeclaims",
    "deploy": "deployments",
    "rs": "replicasets",
    "sts": "statefulsets",
    "ds": "daemonsets",
    "cj": "cronjobs",
    "ing": "ingresses",
    "ev": "events",
    "limits": "limitranges",
    "quota": "resourcequotas",
    "rc": "replicationcontrollers",
    "hpa": "horizontalpodautoscalers",
    "csr": "certificatesigningrequests",
    "ip": "ipaddresses",
    "netpol": "networkpolicies",
    "pdb": "poddisruptionbudgets",
    "psp": "podsecuritypolicies",
    "pc": "priorityclasses",
    "sc": "storageclasses",
    "vac": "volumeattributesclasses",
    "crd": "customresourcedefinitions.apiextensions.k8s.io",
    "crds": "customresourcedefinitions.apiextensions.k8s.io",
    "customresourcedefinitions": "customresourcedefinitions.apiextensions.k8s.io",
    "apiservices": "apiservices.apiregistration.k8s.io",
}


@dataclass(frozen=True)
class KubernetesObjectName:
    """The Kubernetes object of a key."""

    resource: str  # as in ``kubectl``; with its group if that is part of the key
    namespace: str  # empty if it has none
    name: str


def parse_kubernetes_key(key: bytes, registry: str = DEFAULT_KUBERNETES_PREFIX) -> KubernetesObjectName | None:
    """The object of a key; None if the key is not a Kubernetes object."""
    head = normalize_registry_prefix(registry)
    if not key.startswith(head):
        return None
    parts = key[len(head) :].decode(errors="backslashreplace").split("/")
    resource, rest = _split_resource(parts)
    if not resource or not all(rest) or len(rest) not in (1, 2):
        return None
    return KubernetesObjectName(resource, rest[0] if len(rest) == 2 else "", rest[-1])


def _split_resource(parts: list[str]) -> tuple[str, list[str]]:
    if "/".join(parts[:2]) in _RESOURCE_BY_STORED_NAME:
        return _RESOURCE_BY_STORED_NAME["/".join(parts[:2])], parts[2:]
    if "." in parts[0] and len(parts) > 1:
        return f"{parts[1]}.{parts[0]}", parts[2:]
    return _RESOURCE_BY_STORED_NAME.get(parts[0], parts[0]), parts[1:]


def resource_key_prefixes(resource: str, registry: str = DEFAULT_KUBERNETES_PREFIX) -> tuple[bytes, ...]:
    """The prefixes below which a resource may be stored; more than one if its name is ambiguous.

    Args:
        resource: ``pods``, ``po``, ``deployments.apps``, ``widgets.example.com``.
    """
    head = normalize_registry_prefix(registry)
    plural, _, group = RESOURCE_ALIASES.get(resource, resource).partition(".")
    directories = []
    # Built-in resources are stored without their group. Other groups have a dot, and may end in .k8s.io, too.
    if "." not in group or group.endswith(".k8s.io"):
        directories.append(_STORED_AS.get(plural, plural))
    if "." in group:
        directories.append(f"{group}/{plural}")
    return tuple(head + directory.encode() + b"/" for directory in directories)


def namespace_key(name: str, registry: str = DEFAULT_KUBERNETES_PREFIX) -> bytes:
    """The key of a Namespace object."""
    return normalize_registry_prefix(registry) + b"namespaces/" + name.encode(errors="surrogateescape")


def guess_resource(kind: str, group: str) -> str:
    """The resource of a kind, as Kubernetes guesses it (UnsafeGuessKindToResource in k8s.io/apimachinery).

    That is right for all built-in kinds; a CustomResourceDefinition may choose another plural.
    """
    word = kind.lower()
    if word.endswith("endpoints"):
        plural = word
    elif word.endswith("s"):
        plural = f"{word}es"
    else:
        plural = f"{word[:-1]}ies" if word.endswith("y") else f"{word}s"
    return f"{plural}.{group}" if group else plural


def normalize_registry_prefix(registry: str) -> bytes:
    """The prefix with exactly one slash at its end."""
    return registry.rstrip("/").encode() + b"/"


KUBERNETES_PROTOBUF_MAGIC = b"k8s\0"
_ENCRYPTED = re.compile(K8S_ENCRYPTED_PREFIX_REGEX)

_ACCOUNT = "kubernetes.io/service-account."  # prefix of the annotations of a token's Secret


# The metadata of Kubernetes objects that a restore needs. Pure; no part of a value is ever shown.
#
# Values are JSON (custom resources), or ``k8s\0`` and a ``runtime.Unknown`` whose field 2 contains the object; an
# object's field 1 is its ObjectMeta (k8s.io/apimachinery: runtime/generated.proto, meta/v1/generated.proto). Encrypted
# ones start with ``k8s:enc:PROVIDER:vN:KEYNAME:``.


@dataclass(frozen=True)
class OwnerReference:
    """An owner of an object; when no object has its UID any more, Kubernetes deletes its dependents.

    Owners are listed in ownerReferences; a token's Secret also belongs to its ServiceAccount (syncSecret in
    tokens_controller.go).
    """

    kind: str
    name: str
    uid: str
    api: str = ""
    controller: bool = field(default=False, kw_only=True)  # whether it creates such objects when they are missing


@dataclass(frozen=True)
class KubernetesMetadata:
    """The metadata of a value."""

    uid: str = ""  # empty if it has none, or if the value is not an object
    owners: tuple[OwnerReference, ...] = ()
    encrypted: str = ""  # provider and key's name, if it is encrypted at rest; then nothing else is known
    # When its deletion was requested, Unix time; 0 if it was not. Kubernetes first marks an object, then deletes its
    # dependents, and its key last. The mark can't be removed.
    terminating: int = 0
    finalizers: tuple[str, ...] = ()  # a terminating object stays until its controllers have removed all of them


def parse_kubernetes_metadata(value: bytes) -> KubernetesMetadata:
    """The metadata in a value; an empty :class:`KubernetesMetadata` if it is not a Kubernetes object."""
    if encryption := _ENCRYPTED.match(value):
        return KubernetesMetadata(encrypted=" ".join(part.decode() for part in encryption.groups() if part))
    try:
        if value.startswith(KUBERNETES_PROTOBUF_MAGIC):
            metadata = _parse_protobuf_metadata(value[len(KUBERNETES_PROTOBUF_MAGIC) :])
        else:
            metadata = _parse_json_metadata(value) if value[:1] == b"{" else KubernetesMetadata()
        datetime.fromtimestamp(metadata.terminating, UTC)  # refuses what is not a time
        return metadata
    except ValueError, TypeError, AttributeError, LookupError, OverflowError, OSError:
        return KubernetesMetadata()  # it only looked like an object


def _parse_json_metadata(value: bytes) -> KubernetesMetadata:
    metadata = from_json(value).get("metadata") or {}
    references, fields = metadata.get("ownerReferences") or (), ("kind", "name", "uid", "apiVersion")
    owners = [
        OwnerReference(
            *(str(reference.get(field, "")) for field in fields), controller=reference.get("controller") is True
        )
        for reference in references
    ]
    owners += _iter_service_account_owner(metadata.get("annotations") or {})
    return KubernetesMetadata(
        str(metadata.get("uid", "")),
        tuple(owners),
        terminating=_deletion_request_time(metadata),
        finalizers=tuple(map(str, metadata.get("finalizers") or ())),
    )


def _iter_service_account_owner(annotations: Mapping[str, str]) -> Iterator[OwnerReference]:
    if uid := annotations.get(f"{_ACCOUNT}uid"):
        yield OwnerReference("ServiceAccount", str(annotations.get(f"{_ACCOUNT}name", "")), str(uid), "v1")


def _deletion_request_time(metadata: Mapping[str, Any]) -> int:
    """When the deletion was requested; the timestamp is when the grace period ends.

    Source: BeforeDelete in k8s.io/apiserver: registry/rest/delete.go.
    """
    if not (end := metadata.get("deletionTimestamp")):
        return 0
    return int(datetime.fromisoformat(end).timestamp()) - int(metadata.get("deletionGracePeriodSeconds") or 0)


def _parse_protobuf_metadata(envelope: bytes) -> KubernetesMetadata:
    metadata = parse_message(KubernetesEnvelope, envelope).raw.metadata
    owners = [
        OwnerReference(
            *(text.decode() for text in (owner.kind, owner.name, owner.uid, owner.api_version)),
            controller=owner.controller,
        )
        for owner in metadata.owner_references
    ]
    annotations = (item for item in metadata.annotations if item.key.startswith(_ACCOUNT.encode()))
    owners += _iter_service_account_owner({item.key.decode(): item.value.decode() for item in annotations})
    deletion_time = metadata.deletion_timestamp.seconds
    return KubernetesMetadata(
        metadata.uid.decode(),
        tuple(owners),
        terminating=deletion_time and deletion_time - metadata.deletion_grace_period_seconds,
        finalizers=tuple(finalizer.decode() for finalizer in metadata.finalizers),
    )
