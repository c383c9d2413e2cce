"""What a backup reads from kubeadm's nodes: the version of Kubernetes, and the files for the recovery bundle."""

from typing import NamedTuple

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Message, Wording, join_messages
from tasks.base.output.progress import emit
from tasks.data.snapshots.format.manifest import SnapshotKind
from tasks.errors import HostError, SnapshotError
from tasks.machines.etcd.connect import ReachableMembers
from tasks.machines.hosts.control_plane_files import ControlPlaneFiles, read_control_plane_files
from tasks.machines.hosts.gather import read_static_pods
from tasks.machines.hosts.node_files import check_node_files_render
from tasks.machines.hosts.static_pods import (
    API_SERVER_POD,
    find_static_pod,
    parse_kubernetes_version,
    sort_kubernetes_versions,
)
from tasks.machines.parallel import in_thread, run_on_hosts
from tasks.machines.ssh.shell import open_shell


class ControlPlaneBackup(NamedTuple):
    """What a backup has of a control plane.

    Args:
        versions: The versions of the nodes' API servers, the oldest first; empty if unknown.
        files: Its files, for the bundle.
        problem: Why there are no files although they are wanted.
    """

    versions: tuple[str, ...] = ()
    files: ControlPlaneFiles | None = None
    problem: Wording = ""


def read_control_plane_backup(cluster: Cluster, kind: SnapshotKind, sources: ReachableMembers) -> ControlPlaneBackup:
    """Read the nodes' versions, and for an encrypted backup the files of the newest node that provides them.

    No host is contacted unless etcd runs in static pods. A safety snapshot has no files: it is taken when the API may
    be down, and a restore is waiting for it.
    """
    nodes = [host for host in cluster.hosts if host.is_kubeadm_node and host.name in sources.addresses]
    version_by_node, _ = run_on_hosts(nodes, in_thread(_read_api_server_version))
    are_all_known = all(version_by_node.get(host.name) for host in cluster.hosts)  # any may be the upgraded one
    versions = sort_kubernetes_versions(version_by_node.values()) if are_all_known else ()
    settings = cluster.snapshots
    has_control_plane = settings.kubernetes_keys or any(version_by_node.values())  # kubeadm's external etcd has none
    if not (settings.may_store_kubernetes_keys and has_control_plane) or kind == "safety":
        return ControlPlaneBackup(versions)
    # During an upgrade, an older node may not understand all that a newer one has written.
    names = [member.name for member in sources.choices]
    names.sort(key=lambda name: parse_kubernetes_version(version_by_node.get(name, "")), reverse=True)
    reasons = []
    for name in names:
        try:
            with open_shell(cluster.host(name)) as shell:
                files = read_control_plane_files(shell)
            check_node_files_render(files, cluster)
            return ControlPlaneBackup(versions, files)
        except (HostError, SnapshotError) as error:
            reasons.append(error.summary)
    problem = Message(
        "the keys of Kubernetes are not in the recovery bundle: ",
        join_messages("; ", dict.fromkeys(reasons)),
        " (if you keep them in another way, set `snapshots.kubernetes_keys: false`)",
    )
    emit("warning", problem)
    return ControlPlaneBackup(versions, problem=problem)


def _read_api_server_version(host: Host) -> str:
    """Read the API server's version from its manifest, which works while the API is down; empty if it is unknown."""
    with open_shell(host) as shell:
        pod = find_static_pod(read_static_pods(shell), API_SERVER_POD)
    return pod.version if pod else ""
