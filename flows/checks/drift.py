"""Drift: differences between the hosts and the cluster file."""

from collections.abc import Iterator
from dataclasses import replace

from flows.bootstrap_cluster import plan_bootstrap
from tasks.base.findings import Finding
from tasks.base.messages import Command, Message
from tasks.base.output.promises import SURVIVES
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError, MultipleErrors
from tasks.health.advice.model import HEALTHY
from tasks.health.model import Check
from tasks.health.observe import Observation
from tasks.machines.install.binaries import with_installed_version
from tasks.machines.pki.authority import load_ca_without_key
from tasks.operations.shared_steps.first_timeline import ClusterIdentity

#: With any other diagnosis, bootstrap-cluster would refuse, or its plan would not be about drift.
_DIAGNOSES_WITH_PLAN = (HEALTHY, "never-served", "state-file-missing", "setup-differs", "member-stopped")


def _comparable_state(observation: Observation) -> Iterator[tuple[ClusterState]]:
    """Not if another tool manages the hosts, or the cluster has a more urgent problem."""
    is_own = not observation.cluster.is_externally_managed
    if observation.state and is_own and observation.advice.diagnosis in _DIAGNOSES_WITH_PLAN:
        yield (observation.state,)


def drift_findings(state: ClusterState) -> list[Finding]:
    """Return a warning for each step that bootstrap-cluster would run, and an error for each reason to refuse."""
    # Another version in the cluster file is reported by the check of the members.
    cluster = with_installed_version(state.cluster, state.facts)
    if len(state.facts) < len(cluster.hosts):
        return [Finding.warning("not compared: not all hosts could be observed")]
    state = replace(state, cluster=cluster)
    identity = ClusterIdentity(state.current_timeline_number, "none", "none")
    try:
        plan = plan_bootstrap(state, load_ca_without_key(cluster), identity)
    except EtcdFlowsError as refusal:
        errors = refusal.errors if isinstance(refusal, MultipleErrors) else (refusal,)
        return [Finding.from_error("error", error, host=error.host) for error in errors if not error.diagnosis]
    remedy = Message("see ", Command("bootstrap-cluster", "--plan", cluster=cluster).in_backticks)
    findings = []
    for step in plan.steps:
        if step.name != "gate":
            reason = Message(" (", step.why, ")") if step.why else ""
            text = Message(f"bootstrap-cluster would {step.summary}", reason)
            findings.append(Finding.warning(text, remedy, host=step.host))
    return findings or [Finding.ok("the hosts match the cluster file")]


CHECKS = (
    Check(
        "drift", _comparable_state, drift_findings, error_breaks=(SURVIVES,), predicts_refusal_of=("bootstrap-cluster",)
    ),
)
