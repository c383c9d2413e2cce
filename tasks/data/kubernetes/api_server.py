"""Whether the API servers next to kubeadm's members work, and the phases that make them work again.

A healthy etcd is not enough. An API server may lack the key of the data. One that has seen an empty etcd keeps its
empty caches, and answers ``Forbidden`` until it is restarted. Each is asked on its own host, with the kubectl and the
``admin.conf`` that are there, so no credentials leave the host.
"""

import posixpath
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Literal

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import emit
from tasks.base.polling import poll_for
from tasks.base.run import task
from tasks.base.untrusted_input import defuse_foreign_text, to_printable_text
from tasks.errors import CommandFailed, EtcdFlowsError
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.static_pods import API_SERVER_POD, CONTROL_PLANE_PODS, StaticPod, find_static_pod
from tasks.machines.parallel import run_on_hosts
from tasks.machines.plans.model import Phase, PlainAction, RunContext, Step
from tasks.machines.plans.phases import ClusterPhase, host_phase
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.scripts import load_script, shell_assignments
from tasks.machines.ssh.shell import Shell, open_shell

_PROBE_SCRIPT = load_script(__file__, "probe_api_server.sh")
_REQUEST_SECONDS = 10
_EXIT_UNKNOWN, _EXIT_FAILING = 70, 71

#: Where the log of an API server is, for messages.
API_SERVER_LOG = "/var/log/pods/kube-system_kube-apiserver-*"


@dataclass(frozen=True)
class ApiServerStatus:
    """The result of asking an API server; ``reason`` says why it does not work, or why that is unknown.

    It is ``missing`` if a control-plane node has no manifest for it, so that no flow can start it.
    """

    state: Literal["working", "failing", "missing", "unknown"]
    reason: Wording = ""


def find_api_servers(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, StaticPod]:
    """Return the API servers that have a manifest, also the stopped ones, by the name of their host."""
    hosts = cluster.with_only_hosts(facts).hosts
    pods = {host.name: find_static_pod(facts[host.name].static_pods, API_SERVER_POD) for host in hosts}
    return {name: pod for name, pod in pods.items() if pod}


def format_api_server_url(host: Host, pod: StaticPod | None) -> str:
    """Return the URL at which kubeadm has the kubelet probe an API server; its certificate is valid for that."""
    flags = pod.flags if pod else {}
    address = flags.get("advertise-address") or host.address
    return f"https://{f'[{address}]' if ':' in address else address}:{flags.get('secure-port', '6443')}"


def probe_api_server(shell: Shell, pod: StaticPod | None) -> ApiServerStatus:
    """Ask the host's API server for one Secret and for ``/readyz``; without a manifest, at the usual port.

    Raises:
        HostError: The host has failed.
    """
    host = shell.host
    kubeconfig = posixpath.normpath(f"{host.existing}/../../admin.conf")
    values = shell_assignments(
        server=format_api_server_url(host, pod), kubeconfig=kubeconfig, seconds=str(_REQUEST_SECONDS)
    )
    output = shell.run(values + _PROBE_SCRIPT, check=False, what="asking the API server")
    reason = defuse_foreign_text(to_printable_text(output.stderr))
    if output.ok:
        return ApiServerStatus("working")
    if output.code in (_EXIT_UNKNOWN, _EXIT_FAILING):
        return ApiServerStatus("unknown" if output.code == _EXIT_UNKNOWN else "failing", reason)
    raise CommandFailed(f"the API server could not be asked: {reason}", host=host.name, remedy="run it again")


@task("probe-apiserver", "probe-apiserver {host.name}", is_transient_host_error)
def _probe(host: Host, pod: StaticPod | None) -> ApiServerStatus:
    with open_shell(host) as shell:
        return probe_api_server(shell, pod)


def probe_api_servers(
    cluster: Cluster, facts: Mapping[str, HostFacts], serving: Collection[str]
) -> dict[str, ApiServerStatus]:
    """Return the status of each API server, by the name of its host.

    Args:
        serving: The members that serve clients. kubeadm's API server uses only that of its host, so the others are
            not waited for.
    """
    pods = find_api_servers(cluster, facts)
    statuses, hosts_to_probe = {}, []
    for name, pod in pods.items():
        if pod.stopped:
            statuses[name] = ApiServerStatus("failing", f"it is stopped, and its manifest is in {pod.path}")
        elif name not in serving:
            statuses[name] = ApiServerStatus("failing", "its member of etcd does not serve clients")
        else:
            hosts_to_probe.append(cluster.host(name))
    results, errors = run_on_hosts(hosts_to_probe, lambda host: _probe.submit(host, pods[host.name]))
    results |= {name: ApiServerStatus("unknown", error.message) for name, error in errors.items()}
    return dict(sorted((statuses | results).items()))


def find_missing_api_servers(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, ApiServerStatus]:
    """Return the control-plane nodes whose API server was stopped by hand. Hosts of an external etcd have no
    ``admin.conf``, so they are not among them.
    """
    hosts = cluster.with_only_hosts(facts.keys() - find_api_servers(cluster, facts).keys()).hosts
    nodes = [host for host in hosts if host.is_kubeadm_node]
    statuses, _ = run_on_hosts(nodes, lambda host: _probe.submit(host, None))
    missing = ApiServerStatus("missing", f"the kubelet's directory has no valid {API_SERVER_POD}.yaml")
    return {name: missing for name, status in statuses.items() if status.state == "failing"}


def select_failures(statuses: Mapping[str, ApiServerStatus]) -> dict[str, Wording]:
    """Return why API servers do not work, by the name of their host."""
    return {name: status.reason for name, status in statuses.items() if status.state == "failing"}


def find_failing_api_servers(
    cluster: Cluster, facts: Mapping[str, HostFacts], serving: Collection[str]
) -> dict[str, Wording]:
    """Like :func:`probe_api_servers`, but return only why API servers do not work."""
    return select_failures(probe_api_servers(cluster, facts, serving))


def wait_for_api_server(shell: Shell, pod: StaticPod, seconds: float) -> ApiServerStatus:
    """Wait until the host's API server works, and return its status; only warn if it can't be asked.

    Raises:
        CommandFailed: It does not work in time. After a HealthCheckFailed, the advice would be to rebuild the member.
    """
    name = shell.host.name
    for _ in poll_for(seconds, interval=1):
        status = probe_api_server(shell, pod)
        if status.state != "failing":
            break
    if status.state == "unknown":
        emit("warning", Message("it is unknown whether the API server works: ", status.reason), host=name)
    elif status.state == "failing":
        raise CommandFailed(
            Message(f"the API server does not work after {seconds:.0f} s: ", status.reason),
            host=name,
            state="etcd is healthy",
            remedy=f"correct what its log reports ({API_SERVER_LOG} on the host)",
        )
    return status


@task("wait-for-apiserver", "wait-for-apiserver {host.name}", is_transient_host_error)
def _wait(host: Host, pod: StaticPod, seconds: float) -> ApiServerStatus:
    with open_shell(host) as shell:
        return wait_for_api_server(shell, pod, seconds)


def plan_api_check(cluster: Cluster, facts: Mapping[str, HostFacts]) -> Phase:
    """Plan to wait until the API servers on the hosts with these facts work; without steps if they have none."""
    pods = find_api_servers(cluster, facts)
    steps = tuple(Step(name, "api", "wait until its API server is ready, and can read a Secret") for name in pods)
    return ClusterPhase("verify-api", "verify that Kubernetes works", steps, partial(_wait_for_api_servers, pods))


def _wait_for_api_servers(pods: Mapping[str, StaticPod], context: RunContext) -> None:
    cluster = context.cluster
    hosts = cluster.with_only_hosts(pods.keys() - {*context.outcome.missing_members}).hosts
    seconds = cluster.etcd.start_timeout
    checks = run_on_hosts(hosts, lambda host: _wait.submit(host, pods[host.name], seconds))
    try:
        statuses = checks.require_all("the check of Kubernetes")
    except EtcdFlowsError as error:
        error.command = Command("bootstrap-cluster", cluster=cluster)
        raise
    context.outcome.unverified_api_servers += tuple(name for name in statuses if statuses[name].state == "unknown")


@dataclass(frozen=True)
class StartControlPlane(PlainAction):
    """Start API server, controller manager and scheduler; with ``restart``, first end those that are running."""

    restart: bool

    def apply(self, shell: Shell, host: Host, context: RunContext) -> None:
        """A restart leaves the manifests in place, so nothing stays stopped if it is interrupted."""
        restart = "restart_control_plane\n" if self.restart else ""
        put_back = "".join(f"pod_back {name}.yaml\n" for name in CONTROL_PLANE_PODS)
        shell.run(restart + put_back, timeout=120, what="starting Kubernetes")


def plan_control_plane_restart(host_name: str, facts: HostFacts) -> Phase:
    """Plan to restart Kubernetes on a host, or to start it if it is stopped; without steps if it has no API server.

    The controllers are restarted, too: they may have cached what the API server has told them.
    """
    pod = find_static_pod(facts.static_pods, API_SERVER_POD)
    restart = pod is not None and not pod.stopped
    verb = "restart" if restart else "start"
    summary = f"{verb} its API server, controller manager and scheduler"
    step = Step(host_name, "kubernetes", summary, StartControlPlane(restart))
    return host_phase("start-kubernetes", f"{verb} Kubernetes on {host_name}", [step] if pod else [])


def plan_api_repair(cluster: Cluster, facts: Mapping[str, HostFacts], names: Iterable[str]) -> list[Phase]:
    """Plan to restart Kubernetes on these hosts and to verify it: one at a time, in case that it still serves some."""
    phases = []
    for name in names:
        phases += [plan_control_plane_restart(name, facts[name]), plan_api_check(cluster, {name: facts[name]})]
    return phases
