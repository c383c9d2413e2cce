"""Preparing the restore of a lost kubeadm control plane: its stored keys, its endpoint, and checks of the new hosts.

Nothing is changed here. The phases are in :mod:`tasks.operations.control_plane.phases`.
"""

import hashlib
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from urllib.parse import urlsplit

from tasks.base.config.cluster import Cluster, Host, is_ip_address
from tasks.base.config.values import validate_address
from tasks.base.config.yaml_reader import format_yaml_value
from tasks.base.messages import Command, Message, Options, Wording
from tasks.base.run import task
from tasks.base.untrusted_input import ForeignText, build_validated, translate_parse_errors
from tasks.data.cluster.fencing import members_outside_cluster_file
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import RestoreSource
from tasks.data.kubernetes.encryption import sample_stored_values
from tasks.data.kubernetes.stored_keys import StoredKeys, find_stored_keys
from tasks.data.kubernetes.webhooks import list_webhook_remedies, read_webhook_configurations
from tasks.data.snapshots import open_repository
from tasks.errors import InputError, Refused, raise_if_errors
from tasks.machines.hosts.control_plane_files import ControlPlaneFiles
from tasks.machines.hosts.fact_lines import FactLines
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.node_files import (
    choose_endpoint,
    get_stored_endpoint,
    render_manifests,
    render_node_files,
    with_api_port,
)
from tasks.machines.hosts.static_pods import parse_static_pod
from tasks.machines.install.host_steps import control_plane_record_path
from tasks.machines.parallel import run_on_hosts
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import FileWrite, Shell, open_shell
from tasks.operations.control_plane.record import ControlPlaneRecord, find_unfinished_nodes
from tasks.operations.restore.model import RestoreRequest


class LostControlPlane:
    """What the new nodes get. Not a dataclass: Prefect inspects those, and this has secrets."""

    def __init__(self, keys: StoredKeys, record: ControlPlaneRecord, webhook_remedies: Sequence[str] = ()) -> None:
        self.keys = keys
        self.record = record
        self._webhook_remedies = webhook_remedies

    def render_files(self, cluster: Cluster, host: Host) -> list[FileWrite]:
        """Return the files of a new node."""
        return list(render_node_files(self.keys.files, cluster, host, self.record.endpoint))

    def add_manifests(self, cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, HostFacts]:
        """Return the facts that the restore of etcd is planned with: by then, each host has its manifests."""
        planned_facts = {}
        for name, host_facts in facts.items():
            manifests = render_manifests(self.keys.files, cluster, cluster.host(name))
            pods = (parse_static_pod(file.path, file.content, stopped=True) for file in manifests)
            service = replace(host_facts.service, known=True)
            planned_facts[name] = replace(host_facts, service=service, static_pods=tuple(filter(None, pods)))
        return planned_facts

    @property
    def notes(self) -> tuple[Wording, ...]:
        """Notes for the plan: on the keys, on the endpoint, and on webhooks."""
        return self.keys.evidence, self._describe_endpoint(), *self._webhook_remedies

    def _describe_endpoint(self) -> Wording:
        endpoint, old_endpoint = self.record.endpoint, self.record.previous_endpoint
        if endpoint == old_endpoint:
            return f"the API keeps its endpoint {endpoint}: make it lead to these hosts"
        change = f"the API moves from {old_endpoint} to {endpoint}: afterwards, set that on the workers and for clients"
        return Message(f"{change}; to choose another endpoint: ", Options("--api-endpoint", "HOST:PORT"))


def is_control_plane_lost(state: ClusterState) -> bool:
    """Whether the cluster is kubeadm's, and no host has data that was in use."""
    return state.cluster.hosts[0].is_kubeadm_node and not state.has_used_data


def check_endpoint_can_be_set(state: ClusterState, endpoint: str) -> None:
    """Refuse an endpoint in a run that sets up no nodes, unless it is that of the restore which the run resumes.

    Raises:
        InputError: It would have no effect.
    """
    current_endpoints = {record.endpoint for record in find_unfinished_nodes(state).values()}
    if endpoint and not any(endpoint in (current, current.rpartition(":")[0]) for current in current_endpoints):
        raise InputError(
            Message(
                Options("--api-endpoint"),
                " applies only when ",
                Options("--from-snapshot"),
                " restores a control plane on hosts without data",
            ),
            remedy="omit it; to start again with another endpoint, first reinstall the new hosts",
        )


def check_control_plane_request(request: RestoreRequest, endpoint: str) -> None:
    """Check the options.

    Raises:
        InputError: They ask for a clone, or the endpoint is invalid.
    """
    if request.clone:
        raise InputError(
            "a control plane can't be cloned: with the same CAs and keys, the copy would be trusted like the original",
            remedy=Message(
                "omit ", Options("--clone"), "; to copy only etcd's data, use a cluster file without etcd.existing"
            ),
        )
    try:
        if endpoint:
            parts = urlsplit(f"//{endpoint}")
            validate_address(parts.hostname or "")
            if parts.netloc != endpoint or parts.username is not None or parts.port == 0:
                raise ValueError
    except ValueError:
        raise InputError(
            f"{endpoint!r} is not an endpoint", remedy=Options("--api-endpoint", "api.example.com:6443")
        ) from None


def fetch_lost_control_plane(
    owner: Cluster, cluster: Cluster, source: RestoreSource, store: str, endpoint: str
) -> LostControlPlane:
    """Fetch the keys that fit the data, and choose the endpoint. Not a task, since its result has secrets.

    Args:
        owner: The cluster in whose stores the backups are.
        store: Use only this store; empty for all.
        endpoint: The endpoint of the API, as the operator has given it; empty to choose one.

    Raises:
        Refused: No backup has keys.
        SnapshotError: They can't decrypt the data.
    """
    with open_repository(owner, store) as repository:
        keys = find_stored_keys(repository, source.original.taken_at, sample_stored_values(source.database.path))
    if keys is None:
        raise Refused(
            "no backup has the CAs and keys of Kubernetes (snapshots.kubernetes_keys), so they can't be restored",
            remedy=Message(
                "stop the kubelets of the workers, which would delete their pods. Copy the CAs and keys from another "
                "backup to /etc/kubernetes on the hosts, and set up the control plane with kubeadm; then run: ",
                Command("disaster-restore", "--snapshot", "latest", "--plan", cluster=cluster),
            ),
        )
    host_names = {host.name for host in cluster.hosts}
    lost_names = tuple(sorted({member.name for member in source.others.members if member.name} - host_names))
    if endpoint:
        endpoint = with_api_port(endpoint, keys.files)
    else:
        endpoint = choose_endpoint(keys.files, {*lost_names, *_list_lost_addresses(cluster, source, keys)}, cluster)
    record = ControlPlaneRecord(endpoint, get_stored_endpoint(keys.files), lost_names)
    return LostControlPlane(keys, record, list_webhook_remedies(read_webhook_configurations(source.database.path)))


def _list_lost_addresses(cluster: Cluster, source: RestoreSource, keys: StoredKeys) -> set[str]:
    members = members_outside_cluster_file(cluster, source.others.members)
    addresses = {urlsplit(url).hostname or "" for member in members for url in member.client_urls}
    addresses.add(keys.files.address)
    return addresses - {host.address for host in cluster.hosts}


@dataclass(frozen=True)
class NodeFacts:
    """What a host has of Kubernetes.

    Args:
        kubeadm, kubelet: Their versions, such as ``v1.34.3``; empty if they are not installed.
        is_node: Whether it has the credentials of a node that no interrupted restore has written.
        ca_sha256: The SHA-256 of the certificate of Kubernetes' CA; empty if there is none.
    """

    kubeadm: ForeignText
    kubelet: ForeignText
    has_kubectl: bool
    is_node: bool
    ca_sha256: ForeignText


_NODE_FACTS_SCRIPT = """
for program in kubeadm kubelet kubectl; do require_root_program "$program"; done
printf 'kubeadm\\t%s\\n' "$(kubeadm version -o short 2>/dev/null)"
printf 'kubelet\\t%s\\n' "$(kubelet --version 2>/dev/null | sed 's/.* //')"
printf 'kubectl\\t%s\\n' "$(command -v kubectl)"
[ -e "$1" ] || [ ! -e /etc/kubernetes/kubelet.conf ] || printf 'node\\tyes\\n'
[ ! -e "$2" ] || printf 'ca\\t%s\\n' "$(read_file "$2" | sha256sum | head -c 64)"
"""


def _read_node_facts(shell: Shell, ca_path: str) -> NodeFacts:
    arguments = shlex.join([control_plane_record_path(shell.host), ca_path])
    output = shell.run(f"set -- {arguments}\n{_NODE_FACTS_SCRIPT}", what="looking for Kubernetes")
    with translate_parse_errors(shell.host.name):
        lines = FactLines(output.stdout)
        return build_validated(
            NodeFacts,
            kubeadm=lines.first("kubeadm"),
            kubelet=lines.first("kubelet"),
            has_kubectl=bool(lines.first("kubectl")),
            is_node=bool(lines.first("node")),
            ca_sha256=lines.first("ca") or "",
        )


@task("inspect-node", "inspect-node {host.name}", is_transient_host_error)
def _inspect_node(host: Host, ca_path: str) -> NodeFacts:
    with open_shell(host) as shell:
        return _read_node_facts(shell, ca_path)


def check_hosts_can_become_nodes(cluster: Cluster, control_plane: LostControlPlane) -> None:
    """Check that all hosts have the programs of the right Kubernetes, and are not nodes yet.

    Raises:
        Refused: One does not; nothing was changed.
    """
    stored = control_plane.keys.files
    ca_path = stored.ca_path
    inspections = run_on_hosts(cluster.hosts, lambda host: _inspect_node.submit(host, ca_path))
    facts = inspections.require_all("checking the hosts")
    raise_if_errors([error for host in cluster.hosts for error in new_node_errors(host, facts[host.name], stored)])


def new_node_errors(host: Host, facts: NodeFacts, stored: ControlPlaneFiles) -> Iterator[Refused]:
    """Yield the reasons why a host can't become a node of this control plane. Pure."""
    version = stored.minor_version
    programs = {"kubeadm": facts.kubeadm, "kubelet": facts.kubelet}
    others = {name: installed for name, installed in programs.items() if not installed.startswith(f"v{version}.")}
    wrong = [f"{name} {installed}" if installed else f"no {name}" for name, installed in others.items()]
    wrong += [] if facts.has_kubectl else ["no kubectl"]
    if wrong:
        message = f"expected the programs of Kubernetes {version}, found {', '.join(wrong)}"
        yield Refused(message, host=host.name, remedy=f"install kubeadm, kubelet and kubectl {version} there")
    stored_ca_sha256 = hashlib.sha256(stored.files[stored.ca_path]).hexdigest()
    if facts.is_node and facts.ca_sha256 == stored_ca_sha256:
        restore = Command("disaster-restore", "--snapshot", "latest", "--plan")
        remedy: Wording = Message(
            "if it is a worker, use a new machine; if it has only lost etcd's data, run: ", restore
        )
        yield Refused("this host is still a node of this Kubernetes cluster", host=host.name, remedy=remedy)
    elif facts.is_node or facts.ca_sha256 not in ("", stored_ca_sha256):
        yield Refused(
            "this host is already a node of a Kubernetes cluster, or has another cluster's CA",
            host=host.name,
            remedy="use a new machine; only if nothing on this one is needed any more, run there: kubeadm reset",
        )
    if not is_ip_address(host.address) or host.peer_address != host.address:
        remedy = "set `address` of this host to its IP address, and remove `peer_address`"
        yield Refused("kubeadm sets up a node with one IP address", host=host.name, remedy=remedy)
    if (data_dir := stored.etcd_data_dir) != host.paths.data_dir:
        message = f"kubeadm keeps etcd's data in {data_dir}, but the cluster file has {host.paths.data_dir}"
        yield Refused(message, host=host.name, remedy=f"set etcd.data_dir: {format_yaml_value(data_dir)}")
