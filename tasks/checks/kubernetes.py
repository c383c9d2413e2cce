"""Whether the API servers next to kubeadm's members work."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from tasks.checks.inspection import HealthInspection
from tasks.cluster.advice_model import Advice
from tasks.cluster.inspect import advise_if_locked
from tasks.config.cluster import Cluster
from tasks.findings import Finding
from tasks.kubernetes.api_server import API_SERVER_LOG, ApiServerStatus, probe_api_servers, select_failures


class ApiServerCheck(NamedTuple):
    """Findings about the API servers, and the next step for the cluster."""

    findings: list[Finding]
    advice: Advice


def check_api_servers(inspection: HealthInspection) -> ApiServerCheck:
    """Ask the API servers whose members serve. They decide the next step only if etcd needs none."""
    state, advice = inspection.state, inspection.advice
    if state is None:
        return ApiServerCheck([], advice)
    serving_facts = {name: state.facts[name] for name in state.serving_members}
    statuses = probe_api_servers(state.cluster, serving_facts, state.serving_members)
    if advice.action == "none" and (failures := select_failures(statuses)):
        advice = advise_if_locked(state) or advise_on_api_servers(state.cluster, failures)
    return ApiServerCheck([api_server_finding(name, status) for name, status in statuses.items()], advice)


def api_server_finding(host_name: str, status: ApiServerStatus) -> Finding:
    """Report the status of one API server."""
    if status.state == "working":
        return Finding("ok", "kubernetes", "the API server is ready, and can read Secrets", host_name)
    if status.state == "unknown":
        return Finding("warning", "kubernetes", f"the API server was not checked: {status.reason}", host_name)
    return Finding("error", "kubernetes", f"the API server does not work: {status.reason}", host_name)


def advise_on_api_servers(cluster: Cluster, failures: Mapping[str, str]) -> Advice:
    """Advise on a healthy etcd whose API servers do not work; ``failures`` has the reasons, by host."""
    names = tuple(failures)
    prefix = "KUBERNETES IS DOWN: " if len(names) == len(cluster.hosts) else ""
    headline = (
        f"{prefix}etcd is healthy, but the API server does not work on {', '.join(names)}: "
        f"{failures[names[0]].rstrip('.')}. If its log ({API_SERVER_LOG}) shows a cause on the host, correct "
        "that. Then restart it."
    )
    return Advice("fix", headline, cluster.command("bootstrap-cluster"), names)
