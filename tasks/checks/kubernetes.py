"""Whether the API servers next to kubeadm's members work."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from tasks.checks.inspection import HealthInspection
from tasks.findings import Finding
from tasks.kubernetes.api_server import ApiServerStatus, find_missing_api_servers, probe_api_servers
from tasks.messages import Message


class ApiServerCheck(NamedTuple):
    """Findings about the API servers, and their states by host."""

    findings: list[Finding]
    statuses: Mapping[str, ApiServerStatus]


def check_api_servers(inspection: HealthInspection) -> ApiServerCheck:
    """Ask the API servers whose members serve."""
    state = inspection.state
    if state is None:
        return ApiServerCheck([], {})
    serving_facts = {name: state.facts[name] for name in state.serving_members}
    statuses = probe_api_servers(state.cluster, serving_facts, state.serving_members)
    statuses |= find_missing_api_servers(state.cluster, serving_facts)
    return ApiServerCheck([api_server_finding(name, status) for name, status in statuses.items()], statuses)


def api_server_finding(host_name: str, status: ApiServerStatus) -> Finding:
    """Report the status of one API server."""
    if status.state == "working":
        return Finding("ok", "kubernetes", "the API server is ready, and can read Secrets", host_name)
    if status.state == "unknown":
        return Finding("warning", "kubernetes", Message("the API server was not checked: ", status.reason), host_name)
    return Finding("error", "kubernetes", Message("the API server does not work: ", status.reason), host_name)
