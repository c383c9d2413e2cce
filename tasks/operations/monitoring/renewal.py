"""Renewing the client certificate with which Prometheus reads the members' metrics, for renew-certificates."""

from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.machines.parallel import ErrorsByHost, run_on_hosts
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.plans.model import Plan, make_plan
from tasks.machines.plans.phases import host_phase
from tasks.operations.monitoring.facts import MonitoringFacts
from tasks.operations.monitoring.files import plan_prometheus_client_cert, prometheus_client_cert_dir
from tasks.operations.monitoring.tasks import inspect_monitoring_host


class PrometheusRenewal(NamedTuple):
    """The plan, which is empty if nothing is due, and the error of a monitoring host that could not be checked."""

    plan: Plan
    host_errors: ErrorsByHost


def inspect_and_plan_prometheus_renewal(cluster: Cluster, flow: str, renew_at: float) -> PrometheusRenewal:
    """Read the state of the monitoring host, if there is one, and call :func:`plan_prometheus_renewal`."""
    empty_plan = make_plan(flow, cluster.name, [])
    if cluster.monitoring_host is None or prometheus_client_cert_dir(cluster) is None:
        return PrometheusRenewal(empty_plan, {})
    host = cluster.monitoring_host.host
    facts, errors = run_on_hosts([host], lambda _: inspect_monitoring_host.submit(cluster))
    if errors:
        return PrometheusRenewal(empty_plan, errors)
    return PrometheusRenewal(plan_prometheus_renewal(cluster, flow, renew_at, facts[host.name]), {})


def plan_prometheus_renewal(cluster: Cluster, flow: str, renew_at: float, facts: MonitoringFacts) -> Plan:
    """Plan to renew Prometheus's client certificate; empty if it is not due, or enable-monitoring has not issued it.

    Args:
        renew_at: Renew the certificate if at most this share (0 to 1) of its lifetime is left.
    """
    cert_dir = prometheus_client_cert_dir(cluster)
    if cert_dir is None or not facts.host.file(f"{cert_dir}/client.key").present:
        return make_plan(flow, cluster.name, [])
    step = plan_prometheus_client_cert(cluster, facts.host, load_ca_without_key(cluster), renew_at)
    return make_plan(flow, cluster.name, [host_phase("renew-certificate", "renew on the monitoring host", [step])])
