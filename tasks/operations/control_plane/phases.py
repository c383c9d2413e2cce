"""The phases that turn new hosts into the nodes of a lost control plane, before and after etcd gets its data.

Their order is in :func:`flows.bootstrap_control_plane.plan_control_plane_restore`. Each host runs phases of
``kubeadm init``, all of which can be repeated. None joins: etcd's members are restored together.
"""

import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from pydantic_core import from_json

from tasks.base.config.cluster import Cluster, Host
from tasks.base.output.progress import emit
from tasks.base.untrusted_input import defuse_foreign_text, to_printable_text
from tasks.data.kubernetes.api_server import StartControlPlane
from tasks.data.kubernetes.objects import get_items
from tasks.data.kubernetes.webhooks import WEBHOOK_RESOURCES, list_webhook_remedies
from tasks.errors import CommandFailed
from tasks.machines.hosts.node_files import kubeadm_config_path
from tasks.machines.install.host_steps import control_plane_record_path
from tasks.machines.plans.model import Phase, PlainAction, RunContext, Step, fingerprint
from tasks.machines.plans.phases import host_phase
from tasks.machines.ssh.scripts import EXPORT_PROXY_SCRIPT, load_script, remove_files_script, shell_assignments
from tasks.machines.ssh.shell import FileWrite, Shell
from tasks.operations.control_plane.prepare import LostControlPlane
from tasks.operations.control_plane.record import ControlPlaneRecord
from tasks.operations.restore.model import Restore

_REGISTER_NODE_FUNCTIONS = load_script(__file__, "register_node.sh")
_PULL_SECONDS, _KUBEADM_SECONDS = 1200.0, 400.0


def set_up_nodes(cluster: Cluster, control_plane: LostControlPlane) -> Phase:
    """Give each host the keys, its own certificates, and a running kubelet without any pods."""
    source = control_plane.keys.snapshot_id
    steps = []
    for host in cluster.hosts:
        summary = f"write the CAs, keys and configuration of Kubernetes from {source}"
        steps += [
            Step(host.name, "keys", summary, WriteNodeFiles(control_plane)),
            Step(host.name, "images", "run kubeadm's checks, and pull the images", PullImages()),
            Step(host.name, "kubelet", "issue the node's certificates, and start its kubelet", StartKubelet()),
        ]
    return host_phase("set-up-node", "set up the nodes", steps)


def start_kubernetes(restore: Restore) -> Phase:
    """Start API servers, controller managers and schedulers."""
    summary, action = "start its API server, controller manager and scheduler", StartControlPlane(restart=False)
    steps = [Step(host.name, "kubernetes", summary, action) for host in restore.cluster.hosts]
    return host_phase("start-kubernetes", "start Kubernetes", steps)


def replace_lost_nodes(records: Mapping[str, ControlPlaneRecord]) -> list[Phase]:
    """Register the new nodes, make the cluster's data refer to them, and remove their records.

    Args:
        records: The records of the hosts on which this is unfinished, by name.
    """
    if not records:
        return []
    first_name, record = next(iter(records.items()))
    endpoint, lost_nodes = record.endpoint, record.lost_nodes
    summary = f"wait until its kubelet reaches {endpoint}; mark it as a control-plane node"
    registrations = [Step(name, "register", summary, RegisterNode(endpoint)) for name in records]
    updates = []
    if endpoint != record.previous_endpoint:
        summary = f"set the endpoint {endpoint} for kubeadm and kube-proxy"
        updates.append(Step(first_name, "endpoint", summary, PublishEndpoint(endpoint, record.previous_endpoint)))
    if lost_nodes:
        summary = f"delete the lost nodes {', '.join(lost_nodes)}, so that their pods are started elsewhere"
        updates.append(Step(first_name, "nodes", summary, DeleteNodes(endpoint, lost_nodes)))
    removals = [Step(name, "finish", "remove the record of this restore", RemoveRecord()) for name in records]
    return [
        host_phase("register-node", "register the new nodes", registrations),
        host_phase("update-kubernetes", "make Kubernetes refer to the new nodes", updates),
        host_phase("finish-node", "finish", removals),
    ]


@dataclass(frozen=True)
class WriteNodeFiles:
    """Write the record of the restore, then the node's files."""

    control_plane: LostControlPlane

    def fingerprint(self) -> str:
        """See :class:`tasks.machines.plans.model.Action`."""
        return fingerprint("node files", self.control_plane.keys.snapshot_id, self.control_plane.record)

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :class:`tasks.machines.plans.model.HostAction`."""
        record = FileWrite(control_plane_record_path(host), self.control_plane.record.to_bytes(), 0o644)
        shell.write_files([record, *self.control_plane.render_files(context.cluster, host)])


def _kubeadm_script(host: Host, phases: Iterable[str]) -> str:
    config = shlex.quote(kubeadm_config_path(host))
    commands = "".join(f"run_trusted kubeadm init phase {phase} --config {config}\n" for phase in phases)
    # kubeadm copies the proxy into the manifests of Kubernetes' programs, as it did for the lost nodes.
    return f"umask 022\n{EXPORT_PROXY_SCRIPT}{commands}"


@dataclass(frozen=True)
class PullImages(PlainAction):
    """Run kubeadm's preflight phase, which also pulls the images, so that no pod waits for its image later."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """Its findings are only warnings: some are about what an interrupted run has set up."""
        script = _kubeadm_script(host, ["preflight --ignore-preflight-errors=all"])
        output = shell.run(script, timeout=_PULL_SECONDS, what="kubeadm's preflight checks")
        for line in [line for line in output.stderr.splitlines() if "[WARNING " in line][:20]:
            emit("warning", f"kubeadm: {defuse_foreign_text(to_printable_text(line.strip()))}", host=host.name)


# kubeadm keeps certificates and kubeconfigs that exist, and fails if they are for another endpoint, as after a run
# with another --api-endpoint. Nothing has used them yet.
_REMOVE_ENDPOINT_FILES_SCRIPT = """
certificates=$(sed -n 's/^certificatesDir: //p' "$1")
rm -f -- "$certificates"/apiserver.crt "$certificates"/apiserver.key
cd /etc/kubernetes
rm -f admin.conf super-admin.conf kubelet.conf controller-manager.conf scheduler.conf
"""

# kubeadm syncs nothing that it writes.
_SYNC_KUBEADM_FILES_SCRIPT = """
sync_trees /etc/kubernetes/ "$certificates" /var/lib/kubelet/*.yaml /var/lib/kubelet/*.env
sync_dirs /var/lib/kubelet
"""


@dataclass(frozen=True)
class StartKubelet(PlainAction):
    """Issue the node's certificates and kubeconfigs with the stored CAs, and start its kubelet."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :class:`tasks.machines.plans.model.HostAction`."""
        script = f"set -- {shlex.quote(kubeadm_config_path(host))}\n{_REMOVE_ENDPOINT_FILES_SCRIPT}"
        script += "mkdir -p manifests\nsystemctl_durably enable kubelet\n"
        script += _kubeadm_script(host, ["certs all", "kubeconfig all", "kubelet-start"])
        script += _SYNC_KUBEADM_FILES_SCRIPT
        shell.run(script, timeout=_KUBEADM_SECONDS, what="setting up the node with kubeadm")


def _run_on_node(shell: Shell, endpoint: str, command: str, what: str) -> None:
    """Run a command that uses the functions of ``register_node.sh``."""
    host = shell.host
    values = shell_assignments(config=kubeadm_config_path(host), node=host.name, endpoint=endpoint)
    functions = values + _REGISTER_NODE_FUNCTIONS
    try:
        shell.run(f"{functions}{command}\n", timeout=_KUBEADM_SECONDS, what=what)
    except CommandFailed as error:
        error.remedy = "; ".join(_find_webhook_remedies(shell, functions)) or (
            f"make sure that {endpoint} leads to the new hosts; `journalctl -u kubelet` on them shows more"
        )
        raise


def _find_webhook_remedies(shell: Shell, functions: str) -> list[str]:
    """Return the remedies for webhooks; there are none unless the API's endpoint works.

    A resumed run has no snapshot, so the API server is asked.
    """
    script = f"{functions}admin get {','.join(WEBHOOK_RESOURCES)} -o json\n"
    output = shell.run(script, check=False, what="listing the webhooks")
    with suppress(ValueError):
        return list_webhook_remedies(get_items(from_json(output.stdout), "items"))
    return []


@dataclass(frozen=True)
class RegisterNode(PlainAction):
    """Wait for the host's Node object, give it labels and taints, and let its kubelet renew its certificate."""

    endpoint: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :class:`tasks.machines.plans.model.HostAction`."""
        _run_on_node(shell, self.endpoint, "register_node", "registering the node")


@dataclass(frozen=True)
class PublishEndpoint(PlainAction):
    """Replace the API's previous endpoint in the ConfigMaps that have it."""

    endpoint: str
    previous_endpoint: str

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :class:`tasks.machines.plans.model.HostAction`."""
        command = shlex.join(["publish_endpoint", self.previous_endpoint])
        _run_on_node(shell, self.endpoint, command, "setting the endpoint")


@dataclass(frozen=True)
class DeleteNodes(PlainAction):
    """Delete Node objects; kubeadm would keep trying to reach the etcd of these nodes."""

    endpoint: str
    names: tuple[str, ...]

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :class:`tasks.machines.plans.model.HostAction`."""
        command = f"admin delete node --ignore-not-found --wait=false -- {shlex.join(self.names)}"
        _run_on_node(shell, self.endpoint, command, "deleting the lost nodes")


@dataclass(frozen=True)
class RemoveRecord(PlainAction):
    """Remove the record of the restore, and then the configuration that a run with that record needs."""

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """See :class:`tasks.machines.plans.model.HostAction`."""
        shell.run(remove_files_script([control_plane_record_path(host), kubeadm_config_path(host)]))
