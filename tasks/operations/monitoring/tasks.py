"""Tasks on monitoring hosts."""

import shlex
from dataclasses import replace
from datetime import datetime

from tasks.base.config.cluster import Cluster
from tasks.base.config.release import ReleaseSpec
from tasks.base.messages import Command
from tasks.base.run import task
from tasks.errors import CommandFailed
from tasks.machines.pki.certificates import parse_pem_certificates
from tasks.machines.pki.client import get_operator_client_files
from tasks.machines.plans.model import Plan
from tasks.machines.releases.fetch import CachedRelease, fetch_product_release
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.shell import open_shell
from tasks.operations.monitoring.actions import InstallMonitoringProgram
from tasks.operations.monitoring.facts import MonitoringFacts, gather_monitoring_facts
from tasks.operations.monitoring.files import monitoring_fact_query, monitoring_host, prometheus_client_cert_dir
from tasks.operations.monitoring.programs import (
    PROMETHEUS,
    MonitoringProgram,
    get_monitoring_program,
    get_program_cli,
    program_release,
)
from tasks.operations.monitoring.verification import (
    ScrapeTarget,
    parse_scrape_targets,
    probe_health_endpoints,
    query_prometheus,
    scrape_targets_query,
)


def fetch_monitoring_releases(cluster: Cluster, plan: Plan) -> dict[str, CachedRelease]:
    """Download the releases that the plan installs; returns them by the name of their product.

    Raises:
        ReleaseError: A release is unavailable, or its checksum does not match; no host was changed.
    """
    releases = {}
    for step in plan.steps:
        if isinstance(step.action, InstallMonitoringProgram):
            program = get_monitoring_program(step.action.name)
            release = program_release(monitoring_host(cluster), program)
            releases[program.product.name] = _fetch_program(program, release, step.action.arch)
    return releases


@task("fetch-program", "fetch {program.product.name}")
def _fetch_program(program: MonitoringProgram, release: ReleaseSpec, arch: str) -> CachedRelease:
    """Get a verified release from the worker's cache or from its source. The download has its own retries."""
    return fetch_product_release(program.product, release, arch)


@task("inspect-monitoring-host", "inspect {cluster.monitoring_host.host.name}", is_transient_host_error)
def inspect_monitoring_host(cluster: Cluster) -> MonitoringFacts:
    """Read the state of the monitoring host (read-only)."""
    with open_shell(monitoring_host(cluster).host) as shell:
        return gather_monitoring_facts(shell, monitoring_fact_query(cluster), monitoring_host(cluster))


@task("probe-members", retry_if=is_transient_host_error)
def probe_members_from_monitor(cluster: Cluster) -> dict[str, str | None]:
    """Query the members' health from the monitoring host; see :func:`probe_health_endpoints`."""
    return probe_health_endpoints(cluster, monitoring_host(cluster).host, get_operator_client_files(cluster))


@task("read-prometheus-certificate", retry_if=is_transient_host_error)
def read_prometheus_cert_expiry(cluster: Cluster) -> datetime | None:
    """Read when Prometheus's client certificate expires; None if there is none or it can't be read."""
    cert_dir = prometheus_client_cert_dir(cluster)
    if cert_dir is None:
        return None
    with open_shell(monitoring_host(cluster).host) as shell:
        script = f"cat -- {cert_dir}/client.crt 2>/dev/null || true"
        content = shell.run(script, what="reading Prometheus's certificate").stdout
    try:
        return parse_pem_certificates(content)[0].not_valid_after_utc
    except ValueError, IndexError:
        return None


@task("read-targets", retry_if=is_transient_host_error)
def read_scrape_targets(cluster: Cluster) -> tuple[ScrapeTarget, ...]:
    """Query Prometheus for the targets and the members for their health, from the monitoring host (read-only)."""
    monitor = monitoring_host(cluster)
    cert_paths = get_operator_client_files(cluster)
    prometheus = get_program_cli(monitor, PROMETHEUS)
    with open_shell(monitor.host) as shell:
        if shell.run(f"test -x {shlex.quote(prometheus.tool)}", check=False).code:
            message = f"its version {program_release(monitor, PROMETHEUS).version} is not installed"
            raise CommandFailed(message, host=monitor.host.name, remedy=Command("enable-monitoring", cluster=cluster))
        samples = query_prometheus(shell, prometheus, scrape_targets_query(cluster.name))
    targets = parse_scrape_targets([(host.name, host.scrape_url) for host in cluster.hosts], samples)
    health_by_member = probe_health_endpoints(cluster, monitor.host, cert_paths)
    return tuple(replace(target, health=health_by_member[target.member]) for target in targets)
