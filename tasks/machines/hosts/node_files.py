"""The files of a new control-plane node: those of a lost one, with the new name and address. Pure."""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any
from urllib.parse import urlsplit

import yaml

from tasks.base.config.cluster import Cluster, Host, bracket_ipv6
from tasks.errors import SnapshotError
from tasks.machines.hosts.control_plane_files import (
    ETCD_POD,
    KUBELET_CONFIG_PATH,
    POD_NAMES,
    ControlPlaneFiles,
    manifest_path,
    parse_kubernetes_yaml,
)
from tasks.machines.hosts.kinds.static_pod import StaticPodHost
from tasks.machines.hosts.static_pods import API_SERVER_POD
from tasks.machines.ssh.shell import FileWrite

#: ``HOST:PORT`` of Kubernetes' API.
API_ENDPOINT_PATTERN = r"^[A-Za-z0-9.:\[\]-]{1,300}$"
#: The values of these flags are in all tokens of service accounts, so they stay even if they have a lost address.
_TOKEN_FLAG = r"""--(?:service-account-issuer|api-audiences)=[^\s"']*"""  # noqa: S105 - a pattern


def kubeadm_config_path(host: Host) -> str:
    """Return the path of the configuration with which kubeadm sets up a new node."""
    return f"{host.paths.record_dir}/kubeadm.yaml"


def get_stored_endpoint(stored: ControlPlaneFiles) -> str:
    """Return ``HOST:PORT`` at which nodes and clients reached the lost API."""
    node_address = bracket_ipv6(stored.address)
    return with_api_port(stored.settings.get("controlPlaneEndpoint") or node_address, stored)


def with_api_port(endpoint: str, stored: ControlPlaneFiles) -> str:
    """Return ``HOST:PORT``; as for kubeadm, an endpoint without a port has that of the API servers."""
    return endpoint if urlsplit(f"//{endpoint}").port else f"{endpoint}:{stored.api_port}"


def choose_endpoint(stored: ControlPlaneFiles, lost_nodes: Collection[str], cluster: Cluster) -> str:
    """Return the endpoint of the restored API: the same as before, unless that was a lost node; then the first host.

    Args:
        lost_nodes: Names and addresses of the nodes that the hosts replace.
    """
    endpoint = get_stored_endpoint(stored)
    if urlsplit(f"//{endpoint}").hostname in lost_nodes:
        return f"{bracket_ipv6(cluster.hosts[0].address)}:{stored.api_port}"
    return endpoint


def check_node_files_render(stored: ControlPlaneFiles, cluster: Cluster) -> None:
    """Render the files as a restore will, so that a backup or a drill fails, and not that restore.

    Raises:
        SnapshotError: They can't be rendered.
    """
    try:
        endpoint = get_stored_endpoint(stored)
        if not re.fullmatch(API_ENDPOINT_PATTERN, endpoint):
            raise ValueError("invalid endpoint")
        for host in cluster.hosts[:1]:
            list(render_node_files(stored, cluster, host, endpoint))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, yaml.YAMLError) as error:
        raise SnapshotError(
            "no node can be set up from the ConfigMap kubeadm-config and the manifests of the static pods: "
            "a setting, such as apiVersion or controlPlaneEndpoint, is missing or invalid",
            remedy="correct it, and take a new backup; to see it: kubectl -n kube-system get cm kubeadm-config -o yaml",
        ) from error


def render_node_files(stored: ControlPlaneFiles, cluster: Cluster, host: Host, endpoint: str) -> Iterator[FileWrite]:
    """Yield all files of a new node."""
    yield FileWrite(kubeadm_config_path(host), _render_kubeadm_config(stored, host, endpoint), 0o600)
    rendered_paths = {KUBELET_CONFIG_PATH, *map(manifest_path, POD_NAMES)}
    for path, content in stored.files.items():
        if path not in rendered_paths:
            is_public = path.endswith(".crt") and b"PRIVATE KEY" not in content
            yield FileWrite(path, content, 0o644 if is_public else 0o600)
    yield from render_manifests(stored, cluster, host)


def render_manifests(stored: ControlPlaneFiles, cluster: Cluster, host: Host) -> Iterator[FileWrite]:
    """Yield the manifests of a new node, in the directory of stopped pods: none may start before etcd has its data."""
    for name in POD_NAMES:
        manifest = _parse_for_host(stored, stored.files[manifest_path(name)], host)
        if name == ETCD_POD:
            _configure_etcd(manifest, cluster, host)
        elif name == API_SERVER_POD:
            _set_flags(manifest, {"etcd-servers": f"https://127.0.0.1:{host.client_port}"})
        path = f"{StaticPodHost(host).stopped_manifests_dir}/{name}.yaml"
        yield FileWrite(path, yaml.safe_dump(manifest).encode(), 0o600)


def _render_kubeadm_config(stored: ControlPlaneFiles, host: Host, endpoint: str) -> bytes:
    node = {
        "apiVersion": stored.settings["apiVersion"],
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": host.address, "bindPort": stored.api_port},
        "nodeRegistration": {"name": host.name, "taints": stored.taints},
    }
    kubelet = _parse_for_host(stored, stored.files[KUBELET_CONFIG_PATH], host)
    kubelet.pop("providerID", None)  # it names the lost machine
    settings = stored.settings | {"controlPlaneEndpoint": endpoint, "kubernetesVersion": f"v{stored.version}"}
    return yaml.safe_dump_all([node, settings, kubelet]).encode()


def _parse_for_host(stored: ControlPlaneFiles, content: bytes, host: Host) -> dict[str, Any]:
    """Parse a file of the lost node, with the host's address wherever it had the node's."""
    old_address = re.escape(stored.address)
    pattern = rf"({_TOKEN_FLAG})|(?<![\w.]){old_address}(?![\w.])"
    text = re.sub(pattern, lambda match: match[1] or host.address, content.decode())
    return parse_kubernetes_yaml(text.encode())


def _configure_etcd(manifest: dict[str, Any], cluster: Cluster, host: Host) -> None:
    flags = {
        "name": host.name,
        "data-dir": host.paths.data_dir,
        "advertise-client-urls": host.client_url,
        "listen-client-urls": f"https://127.0.0.1:{host.client_port},{host.client_url}",
        "initial-advertise-peer-urls": host.peer_url,
        "listen-peer-urls": host.peer_url,
        "initial-cluster": cluster.initial_cluster,
        "initial-cluster-state": "existing",  # a member that loses its data must not form a new cluster
        "force-new-cluster": None,
    }
    _set_flags(manifest, flags)
    for mount in manifest["spec"]["containers"][0]["volumeMounts"]:
        if mount["name"] == "etcd-data":
            mount["mountPath"] = host.paths.data_dir
    for volume in manifest["spec"]["volumes"]:
        if volume["name"] == "etcd-data":
            volume["hostPath"]["path"] = host.paths.data_dir


def _set_flags(manifest: dict[str, Any], flags: Mapping[str, str | None]) -> None:
    """Replace flags of the form ``--name=value``, as kubeadm writes them; None removes one."""
    container = manifest["spec"]["containers"][0]
    command = [*container.get("command", ()), *container.pop("args", ())]
    words = [word for word in command if word.lstrip("-").partition("=")[0] not in flags]
    container["command"] = [*words, *(f"--{name}={value}" for name, value in flags.items() if value is not None)]
