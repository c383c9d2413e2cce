"""What a kubeadm control plane needs in addition to etcd's data, read from one of its nodes.

Without its CAs, no node and no client is trusted; without ``sa.key``, all tokens are rejected; without the
EncryptionConfiguration, no Secret can be read. The manifests are included since many are edited by hand, so that
kubeadm's configuration does not describe them.
"""

import json
import posixpath
import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import ip_address
from typing import Any, Self

import yaml
from pydantic_core import from_json

from tasks.base.config.cluster import bracket_ipv6
from tasks.base.config.yaml_loaders import SafeLoader
from tasks.base.untrusted_input import translate_parse_errors
from tasks.errors import CommandFailed
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.static_pods import API_SERVER_POD, CONTROL_PLANE_PODS, StaticPod, parse_static_pod
from tasks.machines.ssh.shell import Shell

ETCD_POD = "etcd"
POD_NAMES = (ETCD_POD, *CONTROL_PLANE_PODS)
KUBELET_CONFIG_PATH = "/var/lib/kubelet/config.yaml"
_KUBECONFIG_PATH = "/etc/kubernetes/admin.conf"  # a kubeconfig can name programs to run
_KUBECTL = (
    f"require_root_path {_KUBECONFIG_PATH}; run_trusted kubectl --kubeconfig {_KUBECONFIG_PATH} --request-timeout=10s"
)

#: The files in kubeadm's ``certificatesDir`` that all nodes share (kubernetes.io, "Manual certificate distribution").
_SHARED_FILES = (
    *("ca.crt", "ca.key", "front-proxy-ca.crt", "front-proxy-ca.key"),
    *("etcd/ca.crt", "etcd/ca.key", "sa.key", "sa.pub"),
)
#: There, too: the certificates and keys that kubeadm issues for each node.
_NODE_CERTIFICATES = (
    *("apiserver", "apiserver-etcd-client", "apiserver-kubelet-client"),
    *("front-proxy-client", "etcd/server", "etcd/peer"),
)
_NODE_KUBECONFIGS = ("/etc/kubernetes/controller-manager.conf", "/etc/kubernetes/scheduler.conf")
#: Flags that name a file which the program writes.
_OUTPUT_FLAGS = ("audit-log-path", "log-file", "log-outputs")
_MAX_FILES, _MAX_FILE_BYTES, _MAX_TOTAL_BYTES = 100, 1 << 20, 4 << 20
_PATH = re.compile(r"(/(?!\.\.?(/|$))[^/\x00-\x1f\x7f]+)+")
_KUBERNETES_VERSION = re.compile(r"v?((\d+\.\d+)\.\d+[\w.+-]*)")

# Names in a recovery bundle.
_CONFIGURATION_NAME, _TAINTS_NAME, _FILES_PREFIX = (
    "kubernetes/kubeadm.yaml",
    "kubernetes/taints.json",
    "kubernetes/node",
)


class ControlPlaneFiles:
    """The files of one node. Not a dataclass: Prefect inspects those, and this has secrets.

    Args:
        files: Contents by path on the node.
        configuration: kubeadm's ClusterConfiguration, as YAML.
        taints: The taints that were given to the node, as in its ``spec``; None if they are unknown.

    Attributes:
        settings: The parsed ClusterConfiguration.
        pods: The static pods, by the names in :data:`POD_NAMES`.
        version, minor_version: The version of Kubernetes that the node runs: ``1.34.3``, ``1.34``. The
            ClusterConfiguration counts only if the API server's image has no version: it is in etcd, so a restore
            makes it older.
        address, api_port: The address and port at which the node's API server listens.
        ca_path: Of the certificate of Kubernetes' CA.
        etcd_data_dir: Where kubeadm expects etcd's data, also at its next upgrade.

    Raises:
        ValueError, LookupError, TypeError: They are incomplete or invalid.
    """

    def __init__(self, files: Mapping[str, bytes], configuration: bytes, taints: list[dict[str, str]] | None) -> None:
        self.files, self.configuration, self.taints = files, configuration, taints
        self.settings = parse_kubernetes_yaml(configuration)
        self.pods = _parse_pods(files)
        version = _KUBERNETES_VERSION.fullmatch(self.pods[API_SERVER_POD].version or self.settings["kubernetesVersion"])
        if not version or not all(map(_PATH.fullmatch, files)):
            raise ValueError("invalid version or path")
        self.version, self.minor_version = version[1], version[2]
        self.address, self.api_port = _get_api_address(self.pods[API_SERVER_POD])
        self.ca_path = posixpath.normpath(f"{self.settings['certificatesDir']}/ca.crt")
        self.etcd_data_dir: str = posixpath.normpath(self.settings["etcd"]["local"]["dataDir"])

    @classmethod
    def from_bundle(cls, bundle_files: Mapping[str, bytes]) -> Self:
        """The reverse of :meth:`to_bundle`; other files of the bundle are ignored."""
        names = (name for name in bundle_files if name.startswith(f"{_FILES_PREFIX}/"))
        files = {name.removeprefix(_FILES_PREFIX): bundle_files[name] for name in names}
        return cls(files, bundle_files[_CONFIGURATION_NAME], from_json(bundle_files[_TAINTS_NAME]))

    def to_bundle(self) -> dict[str, bytes]:
        """Return the contents by their names in a recovery bundle."""
        files = {f"{_FILES_PREFIX}{path}": content for path, content in self.files.items()}
        return {**files, _CONFIGURATION_NAME: self.configuration, _TAINTS_NAME: json.dumps(self.taints).encode()}

    @property
    def encryption_config_path(self) -> str:
        """Path of the API server's EncryptionConfiguration; empty if it has none."""
        pod = self.pods[API_SERVER_POD]
        path_in_pod = pod.flags.get("encryption-provider-config")
        return pod.host_path(path_in_pod) if path_in_pod else ""


def manifest_path(pod_name: str) -> str:
    """Return the path at which kubeadm puts the manifest of a static pod."""
    return f"/etc/kubernetes/manifests/{pod_name}.yaml"


def parse_kubernetes_yaml(content: bytes) -> dict[str, Any]:
    """Parse a manifest or a configuration. Aliases are refused, since each can repeat all that is before it.

    Raises:
        ValueError: It is invalid; the message has no part of it.
    """
    try:
        if any(isinstance(token, yaml.AliasToken) for token in yaml.scan(content, SafeLoader)):
            raise ValueError("YAML with aliases")
        return dict(yaml.load(content, SafeLoader))  # noqa: S506 - a SafeLoader
    except yaml.YAMLError:
        raise ValueError("invalid YAML") from None


def read_control_plane_files(shell: Shell) -> ControlPlaneFiles:
    """Read the files of a node whose API server works.

    Raises:
        HostError: A file is missing or can't be read, or the API server does not respond.
    """
    subject = "the configuration of Kubernetes (the manifests, or the ConfigMap kubeadm-config in kube-system)"
    with translate_parse_errors(shell.host.name, subject):
        files = _read_files(shell, required=[*map(manifest_path, POD_NAMES), KUBELET_CONFIG_PATH])
        pods = _parse_pods(files)
        for content in files.values():
            parse_kubernetes_yaml(content)
        configuration, taints = _read_from_api(shell, pods[API_SERVER_POD])
        directory = parse_kubernetes_yaml(configuration)["certificatesDir"]
        shared_paths = [f"{directory}/{name}" for name in _SHARED_FILES]
        files |= _read_files(shell, required=shared_paths, optional={*list_input_files(pods.values(), directory)})
        return ControlPlaneFiles(files, configuration, taints)


def list_input_files(pods: Iterable[StaticPod], certificates_dir: str) -> Iterator[str]:
    """Yield the paths on the host that the pods' flags name, such as an audit policy, unless kubeadm creates them."""
    certificates = (f"{certificates_dir}/{name}.{kind}" for name in _NODE_CERTIFICATES for kind in ("crt", "key"))
    generated_paths = {*certificates, *_NODE_KUBECONFIGS}
    for pod in pods:
        values = (value for flag, value in pod.flags.items() if flag not in _OUTPUT_FLAGS)
        words = (word for value in values for word in re.split("[,:]", value) if word.startswith("/"))
        yield from (path for path in map(pod.host_path, words) if path and path not in generated_paths)


def _parse_pods(files: Mapping[str, bytes]) -> dict[str, StaticPod]:
    pods = {}
    for name in POD_NAMES:
        path = manifest_path(name)
        if (pod := parse_static_pod(path, files[path])) is None:
            raise ValueError(f"{path} is not the manifest of a pod")
        pods[name] = pod
    return pods


def _get_api_address(api_server: StaticPod) -> tuple[str, int]:
    return str(ip_address(api_server.flags["advertise-address"])), int(api_server.flags.get("secure-port", 6443))


_READ_FILES_SCRIPT = f"""
for path; do
  [ -f "$path" ] || continue
  content=$(read_file "$path" count={_MAX_FILE_BYTES + 1} | base64 -w0)
  [ -n "$content" ] || [ ! -s "$path" ] || exit 1
  printf 'file\\t%s\\t%s\\n' "$(printf %s "$path" | base64 -w0)" "$content"
done
"""


def _read_files(shell: Shell, *, required: Collection[str], optional: Collection[str] = ()) -> dict[str, bytes]:
    """Contents by path; optional paths are left out unless they are regular files."""
    paths = sorted({*map(posixpath.normpath, (*required, *optional))})
    if len(paths) > _MAX_FILES:
        raise ValueError("too many files")
    output = shell.run(f"set -- {shlex.join(paths)}\n{_READ_FILES_SCRIPT}", what="reading the files of Kubernetes")
    lines = FactLines(output.stdout)
    contents = {lines.decode_text(path): lines.decode_bytes(content) for path, content in lines.rows("file", 2)}
    files = {path: contents[path] for path in paths if path in contents}
    if missing := [path for path in required if posixpath.normpath(path) not in files]:
        remedy = "copy that file from another node of the control plane"
        raise CommandFailed(f"there is no {missing[0]}", host=shell.host.name, remedy=remedy)
    largest = max(files, key=lambda path: len(files[path]))
    if len(files[largest]) > _MAX_FILE_BYTES or sum(map(len, files.values())) > _MAX_TOTAL_BYTES:
        remedy = "make it smaller, or set `snapshots.kubernetes_keys: false`"
        raise CommandFailed(f"{largest} is too large for a recovery bundle", host=shell.host.name, remedy=remedy)
    return files


def _read_from_api(shell: Shell, api_server: StaticPod) -> tuple[bytes, list[dict[str, str]] | None]:
    """Kubeadm's ClusterConfiguration, and the node's taints without those that report its condition."""
    address, port = _get_api_address(api_server)
    server = f"https://{bracket_ipv6(address)}:{port}"

    def get_object(path: str) -> Any:
        command = f"{_KUBECTL} {shlex.join(['--server', server, 'get', '--raw', f'/api/v1/{path}'])}\n"
        return from_json(shell.run(command, timeout=30, what=f"reading {path} with kubectl").stdout)

    configuration = get_object("namespaces/kube-system/configmaps/kubeadm-config")["data"]["ClusterConfiguration"]
    if len(configuration) > _MAX_FILE_BYTES:
        raise ValueError("too large")
    try:
        taints = get_object(f"nodes/{shell.host.name}")["spec"].get("taints", [])
    except CommandFailed:  # the node has another name than its member
        return configuration.encode(), None
    is_condition = re.compile(r"node\.(cloudprovider\.)?kubernetes\.io/").match
    return configuration.encode(), [taint for taint in taints if not is_condition(taint["key"])]
