"""renew-certificates: renew certificates long before they expire, without restarting a member.

Manual equivalent: issue certificates with openssl, copy them to each host, and check with `openssl s_client` that the
member uses them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from flows.declarations.clusters import RenewCertificates
from flows.reports.common import PlannedResult
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, run_with_client
from tasks.cluster.facts import gather_facts
from tasks.cluster.locking import cluster_lock
from tasks.cluster.member_status import get_cluster_views
from tasks.cluster.metrics import publish_host_metrics
from tasks.cluster.monitoring_lock import lock_monitoring_host
from tasks.cluster.quorum import find_quorum
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.hosts.facts import HostFacts
from tasks.members.rolling import plan_certificate_rollout
from tasks.monitoring.renewal import inspect_and_plan_prometheus_renewal, plan_prometheus_renewal
from tasks.output.progress import emit
from tasks.pki.authority import load_ca_without_key
from tasks.pki.certificates import EXTERNAL_CLIENT_CERT_NAMES, format_utc_minute
from tasks.pki.plan import WriteCertificates, plan_certificates
from tasks.pki.renewal import RENEW_AT_HALF_LIFETIME, host_cert_expiries, host_cert_path
from tasks.plans.model import Step, concatenate_plans, make_plan
from tasks.plans.render import publish_plan
from tasks.preflight.run import check_no_host_errors

FLOW = RenewCertificates.flow.name


@cluster_flow(RenewCertificates)
def renew_certificates(cluster: Cluster, options: RenewCertificates) -> PlannedResult:
    spec = cluster
    emit("phase", "check the certificates")
    spec, facts, unreachable = gather_facts(spec)
    seen = [host for host in spec.hosts if host.name in facts]
    members = tuple(host for host in seen if facts[host.name].file(host_cert_path(host, "server")).present)
    reachable, renew_at = replace(spec, hosts=members), 1.0 if options.every else RENEW_AT_HALF_LIFETIME
    draft = partial(draft_renewal, reachable, renew_at=renew_at)
    shown = draft(facts)
    client, unseen = inspect_and_plan_prometheus_renewal(spec, FLOW, renew_at)
    plan = concatenate_plans(shown.plan, client)
    publish_plan(plan)
    if options.plan_only:
        return PlannedResult(plan, applied=False)
    lock = cluster_lock(reachable, FLOW, spec.quorum, unreachable)
    if apply_change(Change(reachable, shown, draft, run_with_client, lock)):
        publish_host_metrics(spec, [host.name for host in members])
    try:
        apply_plan(
            spec, client, lock_monitoring_host(spec, FLOW), partial(plan_prometheus_renewal, spec, FLOW, renew_at)
        )
    except EtcdFlowsError as error:
        error.state = "the reachable members have valid certificates; renewing Prometheus's client certificate failed"
        unseen["monitoring"] = error
    check_no_host_errors((), {**unreachable, **unseen})
    return PlannedResult(plan, applied=not plan.empty)


def draft_renewal(cluster: Cluster, facts: Mapping[str, HostFacts], renew_at: float) -> Draft:
    """Plan the renewal of certificates that are due, see :func:`tasks.pki.renewal.decide_host_cert_renewals`."""
    cluster = cluster.with_only_hosts(facts)
    if not cluster.hosts:
        return Draft(make_plan(FLOW, cluster.name, (), ["no host has certificates yet"]))
    now = datetime.now(UTC)
    pki = plan_certificates(cluster, facts, load_ca_without_key(cluster), now=now, renew_at=renew_at)
    ends = [end for host in cluster.hosts for end in host_cert_expiries(host, facts[host.name]).values()]
    expired = any(end and end <= now for end in ends)
    quorum = find_quorum(cluster, get_cluster_views(cluster, facts)) is not None
    phases = plan_certificate_rollout(cluster, facts, pki.steps, quorum=quorum, heals=expired)
    return Draft(make_plan(FLOW, cluster.name, phases, (*_copies(cluster, facts, pki.steps), *pki.notes)), pki)


def _copies(cluster: Cluster, facts: Mapping[str, HostFacts], steps: tuple[Step, ...]) -> Iterator[str]:
    """Notes on when copies of renewed client certificates expire: they are on machines that this run can't reach."""
    ends = dict[str, datetime]()
    for step in steps:
        action, host = step.action, cluster.host(step.host)
        issued = {leaf.name for leaf in action.leaves} if isinstance(action, WriteCertificates) else set()
        for name, end in host_cert_expiries(host, facts[host.name]).items():
            if name in issued & EXTERNAL_CLIENT_CERT_NAMES and end:
                ends[name] = min(end, ends.get(name, end))
    for name, first in ends.items():
        yield (
            f"copies of {name}.crt on other machines expire from {format_utc_minute(first)} on; replace them "
            "before then"
        )
