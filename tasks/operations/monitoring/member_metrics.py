"""Switch on the members' metrics: the part of the cluster file that enable-monitoring applies to them."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Command, Message
from tasks.data.cluster.facts import raise_host_errors
from tasks.data.cluster.state import ClusterState
from tasks.errors import Refused, raise_if_errors
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.machines.hosts.env_file import parse_env_file
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.install import host_steps
from tasks.machines.install.binaries import with_member_version
from tasks.machines.install.config import render_etcd_env
from tasks.machines.pki.authority import CertificateAuthority
from tasks.machines.pki.plan import EMPTY_PKI_PLAN, plan_certificates
from tasks.machines.plans.model import Plan, Step, make_plan
from tasks.operations.shared_steps.rolling import (
    plan_pending_restart_hooks,
    plan_rolling_restart,
    restart_downtime_notes,
)

_METRICS_SETTINGS = frozenset({"ETCD_LISTEN_METRICS_URLS", "ETCD_METRICS"})


def plan_member_metrics(state: ClusterState, flow: str, authority: CertificateAuthority | None) -> Plan:
    """Plan to restart the members whose metrics differ from the cluster file: one at a time, the leader last.

    A member that does not become ready gets its previous settings back.

    Args:
        authority: The cluster's CA, without its key; None if there is none on this machine.

    Raises:
        Refused: A member has to be restarted, but one is not healthy, or that would change more than its metrics.
        HostError: A member has to be restarted, but a host could not be read.
    """
    cluster, facts = state.cluster, state.facts
    hosts = [
        host for host in cluster.with_only_hosts(facts).hosts if _has_other_metrics(cluster, host, facts[host.name])
    ]
    if not hosts:
        return make_plan(flow, cluster.name, [plan_pending_restart_hooks(cluster, facts)])
    raise_host_errors(state.host_errors)
    if state.quorum is None:
        raise diagnose(Evidence(state)).to_error()
    raise_if_errors([error for host in hosts for error in _other_change_errors(cluster, host, facts[host.name])])

    certificates = EMPTY_PKI_PLAN
    if any(host.metrics_scheme == "https" for host in hosts):  # server certificates must have the metrics address
        certificates = plan_certificates(cluster, facts, authority, now=datetime.now(UTC))
    steps, undo = dict[str, list[Step]](), dict[str, list[Step]]()
    for host in hosts:
        steps[host.name] = [step for step in certificates.steps if step.host == host.name]
        steps[host.name] += _plan_restart(cluster, host, facts[host.name])
        undo[host.name] = host_steps.plan_restart_with_previous_settings(cluster, host, facts[host.name])
    leader = next((name for name, status in state.statuses.items() if status.is_leader), "")
    phases = plan_rolling_restart(cluster, facts, state.quorum, leader, steps, undo)
    return make_plan(flow, cluster.name, phases, restart_downtime_notes(state.quorum), certificates.authority)


@contextmanager
def reporting_changed_members(plan: Plan) -> Iterator[None]:
    """Wrap a block after this plan was applied, whose refusals must not claim that nothing was changed."""
    try:
        yield
    except Refused as error:
        if not plan.empty and error.state == error.usual_state:
            error.state = "the members serve their metrics; the monitoring host was not changed"
        raise


def _plan_restart(cluster: Cluster, host: Host, facts: HostFacts) -> Iterator[Step]:
    if write_config := host_steps.plan_write_config(cluster, host, facts):
        yield write_config
    yield host_steps.plan_restart_member(cluster, host, facts, host_steps.restart_reasons(cluster, host, facts))


def _with_desired_metrics(cluster: Cluster, host: Host, facts: HostFacts) -> dict[str, str]:
    """The settings of the running member, but with the metrics of the cluster file."""
    desired = parse_env_file(render_etcd_env(with_member_version(cluster, host, facts), host))
    running = facts.service.environ or {}
    settings = {name: value for name, value in running.items() if name not in _METRICS_SETTINGS}
    return settings | {name: value for name, value in desired.items() if name in _METRICS_SETTINGS}


def _has_other_metrics(cluster: Cluster, host: Host, facts: HostFacts) -> bool:
    """Whether the member runs with other metrics than the cluster file's. Its process counts, not its files."""
    if not facts.service.running or facts.service.environ is None:
        return False
    return facts.service.environ != _with_desired_metrics(cluster, host, facts)


def _other_change_errors(cluster: Cluster, host: Host, facts: HostFacts) -> Iterator[Refused]:
    """Refuse if a restart would change more than the metrics: nobody expects that from setting up monitoring."""
    service = replace(facts.service, environ=_with_desired_metrics(cluster, host, facts))
    if reasons := host_steps.restart_reasons(cluster, host, replace(facts, service=service)):
        yield Refused(
            f"the restart that switches on its metrics would also apply other changes: {'; '.join(reasons)}",
            host=host.name,
            remedy=Message(
                "apply all of them with one restart, then run this again: ",
                Command("bootstrap-cluster", cluster=cluster),
            ),
        )
