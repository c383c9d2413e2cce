"""The objects of a Helm release, and Helm's records of it. Pure.

Helm keeps one record for each version of a release, in a Secret or a ConfigMap. It writes the newest record before it
changes any object, and again when it is done (pkg/action in helm.sh/helm; seen with 3.19 and 4.2).
"""

import re
from typing import NamedTuple

from tasks.data.kubernetes.keys import parse_kubernetes_key
from tasks.data.kubernetes.objects import KubernetesObject, get_field

HELM_WRITER = "helm"
_RECORD_NAME = re.compile(r"sh\.helm\.release\.v1\.(?P<release>.+)\.v\d+")


class HelmRelease(NamedTuple):
    """The name of a release."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


def parse_record_key(key: bytes, registry: str) -> HelmRelease | None:
    """The release of which a key is a record; None for other keys. This also works with encryption at rest."""
    object_name = parse_kubernetes_key(key, registry)
    if object_name is None or object_name.resource not in ("secrets", "configmaps"):
        return None
    match = _RECORD_NAME.fullmatch(object_name.name)
    return HelmRelease(object_name.namespace, match["release"]) if match else None


def find_object_release(document: KubernetesObject | None) -> HelmRelease | None:
    """The release that an object belongs to; None if it names none."""
    annotations = get_field(document, "metadata", "annotations")
    namespace, name = (get_field(annotations, f"meta.helm.sh/release-{part}") for part in ("namespace", "name"))
    return HelmRelease(str(namespace), str(name)) if namespace and name else None


def may_start_uninstall(record: KubernetesObject | None) -> bool:
    """Whether a changed record says that its release is being uninstalled, or can't be read."""
    return record is None or get_field(record, "metadata", "labels", "status") == "uninstalling"
