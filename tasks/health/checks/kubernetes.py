"""Whether the control planes next to kubeadm's members work."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.data.kubernetes.api_server import ApiServerStatus, find_missing_api_servers, probe_api_servers
from tasks.data.kubernetes.certificates import NodeCertificates, read_kubernetes_certificates
from tasks.errors import EtcdFlowsError
from tasks.health.model import Check
from tasks.health.observe import Observation, everything, fact


class ControlPlanes(NamedTuple):
    """The states of the API servers, the certificates of the nodes, and why those could not be read; each by host."""

    statuses: Mapping[str, ApiServerStatus]
    certificates: Mapping[str, NodeCertificates]
    errors: Mapping[str, EtcdFlowsError]


@fact
def read_control_planes(observation: Observation) -> ControlPlanes:
    """Ask the API servers whose members serve, and read the certificates of all nodes."""
    state = observation.state
    if state is None:
        return ControlPlanes({}, {}, {})
    serving_facts = {name: state.facts[name] for name in state.serving_members}
    statuses = probe_api_servers(state.cluster, serving_facts, state.serving_members)
    statuses |= find_missing_api_servers(state.cluster, serving_facts)
    return ControlPlanes(statuses, *read_kubernetes_certificates(state.cluster, state.facts))


def _control_plane_findings(observation: Observation) -> Iterator[Finding]:
    statuses, certificates, errors = read_control_planes(observation)
    yield from (api_server_finding(name, status) for name, status in statuses.items())
    for name, error in errors.items():
        yield Finding.from_error("warning", error, "its certificates were not checked: ", name)
    for name, node in certificates.items():
        if node.outdated_programs:
            yield Finding.error(node.outdated_reason, host=name)


def api_server_finding(host_name: str, status: ApiServerStatus) -> Finding:
    """Report the status of one API server."""
    if status.state == "working":
        return Finding.ok("the API server is ready, and can read Secrets", host=host_name)
    if status.state == "unknown":
        return Finding.warning(Message("the API server was not checked: ", status.reason), host=host_name)
    return Finding.error(Message("the API server does not work: ", status.reason), host=host_name)


CHECKS = (Check("kubernetes", everything, _control_plane_findings),)
