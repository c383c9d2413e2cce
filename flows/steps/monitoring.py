"""Changes on monitoring hosts by other flows: removing a cluster, and renewing Prometheus's client certificate."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from flows.steps.runner import Change, Draft, apply_change, run_draft
from tasks.cluster.locking import Locked, host_lock
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.monitoring.facts import MonitoringFacts, monitoring_facts_script, parse_monitoring_facts
from tasks.monitoring.files import (
    monitoring_fact_query,
    monitoring_host,
    plan_prometheus_client_cert,
    prometheus_client_cert_dir,
)
from tasks.monitoring.plan import plan_stop_monitoring_phases
from tasks.monitoring.tasks import inspect_monitoring_host
from tasks.pki.authority import load_ca_without_key
from tasks.plans.model import Plan, make_plan
from tasks.plans.phases import HostPhase
from tasks.ssh.parallel import collect_task_results


def plan_monitoring_removal(spec: Cluster, flow: str) -> Draft:
    """Plan to remove a cluster from its monitoring host. If that is unreachable, a note says so."""
    if spec.monitoring_host is None:
        return Draft(make_plan(flow, spec.name, []))
    seen, errors = collect_task_results({spec.monitoring_host.host.name: inspect_monitoring_host.submit(spec)})
    notes = [
        f"{spec.name} may still be monitored on {name}, which could not be checked ({error.message}): run {flow} again "
        "once it responds, and keep the cluster file until then"
        for name, error in errors.items()
    ]
    return _leaving_draft(spec, seen, flow, notes)


@contextmanager
def lock_monitoring_host(spec: Cluster, flow: str) -> Iterator[Locked[dict[str, MonitoringFacts]]]:
    """Lock the monitoring host, and observe it in the same round trip."""
    watch, query = monitoring_host(spec), monitoring_fact_query(spec)
    name = watch.host.name
    with host_lock([watch.host], spec.name, flow, {name: monitoring_facts_script(query, watch)}) as (lock, outputs):
        yield Locked(lock, {name: parse_monitoring_facts(query, outputs[name].stdout)})


def apply_monitoring_removal(spec: Cluster, shown: Draft, flow: str) -> Draft:
    """Remove the cluster from its monitoring host. Call this last.

    Returns:
        The plan that was applied.
    """
    if shown.plan.empty:
        return shown
    draft, host = partial(_leaving_draft, spec, flow=flow, notes=shown.plan.notes), monitoring_host(spec).host.name
    try:
        return apply_change(Change(spec, shown, draft, run_draft, lock_monitoring_host(spec, flow))) or shown
    except EtcdFlowsError as error:
        error.state = f"{spec.name} may still be monitored on {host}; all earlier steps are complete"
        raise


def _leaving_draft(spec: Cluster, facts: Mapping[str, MonitoringFacts], flow: str, notes: Iterable[str]) -> Draft:
    phases = [phase for seen in facts.values() for phase in plan_stop_monitoring_phases(spec, seen)]
    return Draft(make_plan(flow, spec.name, phases, notes))


def concatenate_plans(first: Plan, second: Plan) -> Plan:
    """Combine two plans that are applied one after the other, to show them as one."""
    return make_plan(first.flow, first.cluster, (*first.phases, *second.phases), (*first.notes, *second.notes))


def plan_prometheus_cert_renewal(spec: Cluster, flow: str, renew_at: float) -> tuple[Draft, dict[str, EtcdFlowsError]]:
    """Check Prometheus's client certificate, and plan its renewal.

    Args:
        renew_at: Renew the certificate if at most this share of its lifetime is left.

    Returns:
        The plan, which is empty if nothing has to be renewed, and the error if the host could not be checked.
    """
    if spec.monitoring_host is None or prometheus_client_cert_dir(spec) is None:
        return _client_draft(spec, {}, flow, renew_at), {}
    seen, errors = collect_task_results({spec.monitoring_host.host.name: inspect_monitoring_host.submit(spec)})
    return _client_draft(spec, seen, flow, renew_at), errors


def _client_draft(spec: Cluster, facts: Mapping[str, MonitoringFacts], flow: str, renew_at: float) -> Draft:
    folder = prometheus_client_cert_dir(spec)
    # Where there is no key yet, enable-monitoring has not been run.
    there = [seen.host for seen in facts.values() if folder and seen.host.file(f"{folder}/client.key").present]
    steps = (plan_prometheus_client_cert(spec, host, load_ca_without_key(spec), renew_at) for host in there)
    return Draft(
        make_plan(
            flow,
            spec.name,
            [HostPhase("renew-certificate", "renew on the monitoring host", tuple(filter(None, steps)))],
        )
    )


def renew_prometheus_certificate(spec: Cluster, shown: Draft, flow: str, renew_at: float) -> None:
    """Renew Prometheus's client certificate as planned."""
    if not shown.plan.empty:
        draft = partial(_client_draft, spec, flow=flow, renew_at=renew_at)
        apply_change(Change(spec, shown, draft, run_draft, lock_monitoring_host(spec, flow)))
