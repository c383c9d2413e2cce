"""Whether the control planes next to kubeadm's members work."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from tasks.base.findings import Finding
from tasks.base.messages import Message
from tasks.data.kubernetes.api_server import ApiServerStatus, find_missing_api_servers, probe_api_servers
from tasks.data.kubernetes.certificates import NodeCertificates, read_kubernetes_certificates
from tasks.health.checks.inspection import HealthInspection


class KubernetesCheck(NamedTuple):
    """Findings about the control planes; the states of their API servers, and their certificates, by host."""

    findings: list[Finding]
    statuses: Mapping[str, ApiServerStatus]
    certificates: Mapping[str, NodeCertificates]


def assess_kubernetes(inspection: HealthInspection) -> KubernetesCheck:
    """Ask the API servers whose members serve, and read the certificates of all nodes."""
    state = inspection.state
    if state is None:
        return KubernetesCheck([], {}, {})
    serving_facts = {name: state.facts[name] for name in state.serving_members}
    statuses = probe_api_servers(state.cluster, serving_facts, state.serving_members)
    statuses |= find_missing_api_servers(state.cluster, serving_facts)
    findings = [api_server_finding(name, status) for name, status in statuses.items()]
    certificates, errors = read_kubernetes_certificates(state.cluster, state.facts)
    for name, error in errors.items():
        text = Message("its certificates were not checked: ", error.message)
        findings.append(Finding("warning", "kubernetes", text, name, error.remedy or ""))
    for name, node in certificates.items():
        if node.outdated_programs:
            findings.append(Finding("error", "kubernetes", node.outdated_reason, name))
    return KubernetesCheck(findings, statuses, certificates)


def api_server_finding(host_name: str, status: ApiServerStatus) -> Finding:
    """Report the status of one API server."""
    if status.state == "working":
        return Finding("ok", "kubernetes", "the API server is ready, and can read Secrets", host_name)
    if status.state == "unknown":
        return Finding("warning", "kubernetes", Message("the API server was not checked: ", status.reason), host_name)
    return Finding("error", "kubernetes", Message("the API server does not work: ", status.reason), host_name)
