"""CustomResourceDefinitions: their keys, and which stored objects an API server can read with them. Pure."""

from dataclasses import dataclass

from tasks.data.kubernetes.keys import resource_key_prefixes
from tasks.data.kubernetes.objects import decode_kubernetes_object, get_field, get_items

#: Built-in resources that are stored with their group, like custom ones.
_BUILT_IN_GROUPS = ("apiextensions.k8s.io", "apiregistration.k8s.io")


@dataclass(frozen=True)
class ResourceDefinition:
    """A CustomResourceDefinition."""

    group: str
    kind: str
    resource: str  # with its group, which is also the definition's name: ``widgets.example.com``
    is_namespaced: bool
    # An API server can't list any object of the resource if one is stored in another version (seen on 1.34.3).
    versions: frozenset[str]
    stored_versions: frozenset[str]  # the versions in which objects may have been stored
    names: frozenset[str]  # the names by which kubectl knows it, in lower case


def definition_key(resource: str, registry: str) -> bytes:
    """The key of the definition of a resource, as :func:`parse_kubernetes_key` names it; empty if it is built in."""
    group = resource.partition(".")[2]
    if not group or group in _BUILT_IN_GROUPS:
        return b""
    return resource_key_prefixes("crd", registry)[-1] + resource.encode()


def parse_resource_definition(value: bytes) -> ResourceDefinition | None:
    """Parse a stored definition; None if it can't be read."""
    document = decode_kubernetes_object(value)
    group, plural = get_field(document, "spec", "group"), get_field(document, "spec", "names", "plural")
    if not (group and plural):
        return None
    names = [get_field(document, "spec", "names", field) for field in ("plural", "singular", "kind")]
    names += get_items(document, "spec", "names", "shortNames")
    return ResourceDefinition(
        group=str(group),
        kind=str(get_field(document, "spec", "names", "kind")),
        resource=f"{plural}.{group}",
        is_namespaced=get_field(document, "spec", "scope") != "Cluster",
        versions=frozenset(str(get_field(version, "name")) for version in get_items(document, "spec", "versions")),
        stored_versions=frozenset(map(str, get_items(document, "status", "storedVersions"))),
        names=frozenset(str(name).lower() for name in names if name),
    )


def parse_stored_version(value: bytes) -> str:
    """The version in which a custom resource is stored, such as ``v1``; empty if it can't be read."""
    return str(get_field(decode_kubernetes_object(value), "apiVersion") or "").rpartition("/")[2]
