"""Whether the API servers next to kubeadm's members work."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from tasks.advice.faults import describe_reasons
from tasks.advice.live import advise_if_locked
from tasks.advice.model import Advice
from tasks.advice.prerequisites import with_last_failure
from tasks.checks.inspection import HealthInspection
from tasks.config.cluster import Cluster
from tasks.findings import Finding
from tasks.kubernetes.api_server import API_SERVER_LOG, ApiServerStatus, find_missing_api_servers, probe_api_servers
from tasks.messages import Command, Message
from tasks.next_steps import NextStep, run_step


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
    statuses |= find_missing_api_servers(state.cluster, serving_facts)
    if advice.action == "none" and (api_advice := advise_on_api_servers(state.cluster, statuses)):
        advice = advise_if_locked(state) or with_last_failure(state, api_advice)
    return ApiServerCheck([api_server_finding(name, status) for name, status in statuses.items()], advice)


def api_server_finding(host_name: str, status: ApiServerStatus) -> Finding:
    """Report the status of one API server."""
    if status.state == "working":
        return Finding("ok", "kubernetes", "the API server is ready, and can read Secrets", host_name)
    if status.state == "unknown":
        return Finding("warning", "kubernetes", Message("the API server was not checked: ", status.reason), host_name)
    return Finding("error", "kubernetes", Message("the API server does not work: ", status.reason), host_name)


def advise_on_api_servers(cluster: Cluster, statuses: Mapping[str, ApiServerStatus]) -> Advice | None:
    """Advise on the API servers of a healthy etcd; None unless one is known not to work."""
    missing = tuple(name for name, status in statuses.items() if status.state == "missing")
    failing = tuple(name for name, status in statuses.items() if status.state == "failing")
    if not (names := failing or missing):
        return None
    prefix = "KUBERNETES IS DOWN: " if len(failing) + len(missing) == len(cluster.hosts) else ""
    headline = f"{prefix}etcd is healthy, but the API server does not work on {', '.join(names)}."
    steps: tuple[NextStep, ...] = (NextStep("fix", "Put that file back", members=names),)
    if failing:
        steps = (
            NextStep("review", f"If its log ({API_SERVER_LOG}) shows a cause on the host, correct that", members=names),
            run_step("Restart it", Command("bootstrap-cluster", cluster=cluster)),
        )
    details = describe_reasons({name: statuses[name].reason for name in names})
    return Advice("fix", headline, steps, names, details=details)
