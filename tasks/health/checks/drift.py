"""Drift: differences between the hosts and the cluster file."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.base.run import task
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, MultipleErrors
from tasks.health.advice.model import HEALTHY
from tasks.health.checks.inspection import HealthInspection
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.pki.authority import CertificateAuthority, load_ca_without_key
from tasks.machines.plans.model import Plan
from tasks.operations.shared_steps.first_timeline import ClusterIdentity

#: Computes the plan of bootstrap-cluster, whose list of phases is in that flow's file.
BootstrapPlanner = Callable[[ClusterState, CertificateAuthority | None, ClusterIdentity], Plan]
#: With any other diagnosis, bootstrap-cluster would refuse, or its plan would not be about drift.
_DIAGNOSES_WITH_PLAN = (HEALTHY, "never-served", "state-file-missing", "setup-differs", "member-stopped")


@task("check-drift")
def configuration_findings(inspection: HealthInspection, plan_bootstrap: BootstrapPlanner) -> list[Finding]:
    """Check for drift, unless another tool manages the hosts, or the cluster has a more urgent problem."""
    if inspection.state is None or inspection.cluster.is_externally_managed:
        return []
    if inspection.advice.diagnosis not in _DIAGNOSES_WITH_PLAN:
        return []
    return drift_findings(inspection.state, plan_bootstrap)


def drift_findings(state: ClusterState, plan_bootstrap: BootstrapPlanner) -> list[Finding]:
    """Return a warning for each step that bootstrap-cluster would run, and an error for each reason to refuse."""
    # Another version in the cluster file is reported by the check of the members.
    cluster = with_installed_version(state.cluster, state.facts)
    if len(state.facts) < len(cluster.hosts):
        return [Finding("warning", "drift", "not compared: not all hosts could be observed")]
    state = replace(state, cluster=cluster)
    identity = ClusterIdentity(state.current_timeline_number, "none", "none")
    try:
        plan = plan_bootstrap(state, load_ca_without_key(cluster), identity)
    except EtcdFlowsError as refusal:
        errors = refusal.errors if isinstance(refusal, MultipleErrors) else (refusal,)
        return [Finding("error", "drift", error.message, error.host, error.remedy or "") for error in errors]
    remedy = Message("see ", Command("bootstrap-cluster", "--plan", cluster=cluster).in_backticks)
    findings = []
    for step in plan.steps:
        if step.name != "gate":
            reason = Message(" (", step.why, ")") if step.why else ""
            text = Message(f"bootstrap-cluster would {step.summary}", reason)
            findings.append(Finding("warning", "drift", text, step.host, remedy))
    return findings or [Finding("ok", "drift", "the hosts match the cluster file")]
