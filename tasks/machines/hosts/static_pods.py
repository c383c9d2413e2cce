"""The manifests of static pods: what a host's kubelet runs. Pure.

The kubelet reads every file in its directory whose name does not start with a dot, whatever its extension
(kubernetes.io, "Create static Pods"). Of several with the same pod name it runs one.
"""

import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import yaml

from tasks.base.config.yaml_loaders import TextLoader
from tasks.base.untrusted_input import AbsolutePathOrEmpty, ForeignText, build_validated

#: Manifest of the pod in which kubeadm runs etcd.
KUBEADM_MANIFEST_PATH = "/etc/kubernetes/manifests/etcd.yaml"
#: kube-apiserver's client certificate for etcd with kubeadm (kubernetes.io, "PKI certificates and requirements").
KUBE_APISERVER_CERT_PATH = "/etc/kubernetes/pki/apiserver-etcd-client.crt"
API_SERVER_POD = "kube-apiserver"
#: The pods that ``stop_control_plane`` in kinds/static_pod.sh stops; kubeadm names each manifest after its pod.
CONTROL_PLANE_PODS = (API_SERVER_POD, "kube-controller-manager", "kube-scheduler")
_VERSIONED_IMAGE = re.compile(r"[^@]+:v?(\d{1,4}\.\d{1,4}\.\d{1,4}(?:[-_][\w.-]{1,60})?)(?:@.+)?", re.ASCII)


@dataclass(frozen=True)
class StaticPod:
    """A manifest, and the first container in it.

    Args:
        path: The path of the manifest on the host.
        stopped: Whether etcd-flows has moved it out of the kubelet's directory.
        flags: The container's, by their names without dashes: ``data-dir``.
        mounts: Path on the host, by path in the container; empty for a volume that is not a ``hostPath``.
        version: The version according to the tag of its image, such as ``1.34.3``; empty if the image has no such tag.
    """

    path: AbsolutePathOrEmpty
    stopped: bool
    name: ForeignText
    flags: dict[str, ForeignText]
    mounts: dict[str, AbsolutePathOrEmpty]
    version: str

    def host_path(self, path: str) -> str:
        """Return the host's path for a path in the container; empty if that is not on a ``hostPath`` volume."""
        path = posixpath.normpath(path)
        mount_points = [point for point in self.mounts if f"{path}/".startswith(f"{point.rstrip('/')}/")]
        mount_point = max(mount_points, key=len, default="")
        if not self.mounts.get(mount_point):
            return ""
        return posixpath.normpath(f"{self.mounts[mount_point]}/{path.removeprefix(mount_point)}")


def find_static_pod(pods: Iterable[StaticPod], name: str) -> StaticPod | None:
    """Return the pod in the manifest ``NAME.yaml``, even if it is stopped; None if there is no such manifest."""
    return find_pod_by_manifest(pods, f"{name}.yaml")


def find_pod_by_manifest(pods: Iterable[StaticPod], manifest: str) -> StaticPod | None:
    """Return the pod in the manifest with this file name, even if it is stopped; None if there is no valid one."""
    candidates = (pod for pod in pods if posixpath.basename(pod.path) == posixpath.basename(manifest))
    return min(candidates, key=lambda pod: pod.stopped, default=None)


def sort_kubernetes_versions(versions: Iterable[str]) -> tuple[str, ...]:
    """Return each of these versions once, the oldest first; empty ones are left out."""
    return tuple(sorted({*versions} - {""}, key=parse_kubernetes_version))


def parse_kubernetes_version(version: str) -> tuple[int, ...]:
    """Return the numbers in a version, to compare it: major, minor, patch, and those of a vendor's suffix."""
    return tuple(map(int, re.findall(r"\d+", version)))


def parse_static_pod(path: str, content: bytes, *, stopped: bool = False) -> StaticPod | None:
    """Parse a manifest in YAML or JSON; None if it is not that of a pod, so that the kubelet ignores it, too."""
    try:
        manifest: Any = next(yaml.load_all(content, TextLoader), {})
        container = manifest["spec"]["containers"][0]
        return build_validated(
            StaticPod,
            path=path,
            stopped=stopped,
            name=manifest["metadata"]["name"],
            flags=_parse_flags([*(container.get("command") or ()), *(container.get("args") or ())]),
            mounts=_parse_mounts(container.get("volumeMounts") or (), manifest["spec"].get("volumes") or ()),
            version=_parse_image_version(container.get("image", "")),
        )
    except yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None


def _parse_image_version(image: str) -> str:
    """A tag can't contain ``+``, so kubeadm writes ``_`` for it (KubernetesVersionToImageTag in util/version.go)."""
    match = _VERSIONED_IMAGE.fullmatch(image)
    return match[1].replace("_", "+") if match else ""


def _parse_flags(words: Sequence[str]) -> dict[str, str]:
    flags = {}
    for word, next_word in zip(words, [*words[1:], "-"], strict=False):
        if word.startswith("-"):
            name, equals, value = word.lstrip("-").partition("=")
            flags[name] = value if equals else "true" if next_word.startswith("-") else next_word
    return flags


def _parse_mounts(mounts: Iterable[Mapping[str, Any]], volumes: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    host_paths = {volume["name"]: volume["hostPath"]["path"] for volume in volumes if "hostPath" in volume}
    paths = {}
    for mount in mounts:
        host_path = host_paths.get(mount["name"], "")
        paths[posixpath.normpath(mount["mountPath"])] = host_path and posixpath.join(
            host_path, mount.get("subPath", "")
        )
    return paths
