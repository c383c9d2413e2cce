"""renew-certificates: renew certificates long before they expire, without restarting a member.

Manual equivalent: issue certificates with openssl, copy them to each host, and check with `openssl s_client` that the
member uses them.

Prefect entrypoint: ``flows.renew_certificates.renew_certificates``
In a checkout, also: ``flows/renew_certificates.py:renew_certificates``
"""

from datetime import UTC, datetime
from functools import partial

from flows.declarations.clusters import RenewCertificates
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.data.cluster.authority import recover_ca
from tasks.data.cluster.facts import raise_host_errors
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.pki.plan import plan_certificates
from tasks.machines.pki.renewal import RENEW_AT_HALF_LIFETIME
from tasks.machines.plans.model import Plan, concatenate_plans, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.certificates.renewal import (
    external_copy_notes,
    has_expired_certificates,
    publish_certificate_metrics,
)
from tasks.operations.shared_steps.rolling import plan_certificate_rollout, select_hosts_with_certificates
lazy from flows.reports.common import PlanModel, PlannedReport
lazy from flows.runtime.apply import apply_plan
lazy from tasks.operations.monitoring.lock import lock_monitoring_host
lazy from tasks.operations.monitoring.renewal import inspect_and_plan_prometheus_renewal, plan_prometheus_renewal

FLOW = RenewCertificates.flow.name
#: With ``--all``, a certificate is renewed even if its whole lifetime is left.
RENEW_ALL = 1.0


@cluster_flow(RenewCertificates)
def renew_certificates(cluster: Cluster, options: RenewCertificates) -> PlannedReport:
    renew_at = RENEW_ALL if options.every else RENEW_AT_HALF_LIFETIME
    state = inspect_cluster(cluster)
    cluster = state.cluster
    recover_ca(cluster, state.facts)  # on a machine that lacks it
    member_plan = plan_renewal(state, renew_at, datetime.now(UTC))
    prometheus_plan, monitoring_errors = inspect_and_plan_prometheus_renewal(cluster, FLOW, renew_at)
    plan = concatenate_plans(member_plan, prometheus_plan)
    publish_plan(plan)
    check_needs(cluster, plan, state.facts, plan_only=options.plan_only)
    if options.plan_only:
        return PlannedReport(plan=PlanModel.from_plan(plan), applied=False)

    # A host that is down or can't be locked keeps its certificates. It fails the run only after the others have theirs.
    host_errors = dict(state.host_errors)
    members = select_hosts_with_certificates(state)
    lock = cluster_lock(members, FLOW, cluster.quorum, host_errors)  # adds the errors of hosts that it leaves out
    outcome = apply_plan(
        members, member_plan, lock, lambda facts: plan_renewal(refresh_state(state, facts), renew_at, datetime.now(UTC))
    )
    if outcome:
        publish_certificate_metrics(cluster, [host.name for host in members.hosts])

    try:
        replan = partial(plan_prometheus_renewal, cluster, FLOW, renew_at)
        apply_plan(cluster, prometheus_plan, lock_monitoring_host(cluster, FLOW), replan)
    except EtcdFlowsError as error:
        error.state = "the reachable members have valid certificates; renewing Prometheus's client certificate failed"
        monitoring_errors["monitoring"] = error

    raise_host_errors(host_errors | monitoring_errors)
    return PlannedReport(plan=PlanModel.from_plan(plan), applied=not plan.empty)


def plan_renewal(state: ClusterState, renew_at: float, now: datetime) -> Plan:
    """On one member after the other: issue the certificates that are due, and verify that etcd serves them.

    Without a quorum, all members get theirs at the same time.

    Args:
        renew_at: Renew a certificate if at most this share (0 to 1) of its lifetime is left.

    Raises:
        Refused: A file on a host is not ours to replace, or the CA's key is not available.
    """
    members = select_hosts_with_certificates(state)
    if not members.hosts:
        return make_plan(FLOW, members.name, [], ["no host has certificates yet"])
    pki = plan_certificates(members, state.facts, load_ca_without_key(members), now=now, renew_at=renew_at)
    rollout = plan_certificate_rollout(
        members,
        state.facts,
        pki.steps,
        has_quorum=state.quorum is not None,
        restores_quorum=has_expired_certificates(state, now),
    )
    notes = [*external_copy_notes(state, pki.steps), *pki.notes]
    return make_plan(FLOW, members.name, rollout, notes, authority=pki.authority)
