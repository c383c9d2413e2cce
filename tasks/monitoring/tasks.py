"""Tasks on monitoring hosts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import datetime

from tasks.config.cluster import Cluster
from tasks.config.release import ReleaseSpec
from tasks.monitoring.facts import MonitoringFacts, gather_monitoring_facts
from tasks.monitoring.files import monitoring_fact_query, monitoring_host, prometheus_client_cert_dir
from tasks.monitoring.programs import PROMETHEUS, get_monitoring_program, get_program_cli
from tasks.monitoring.verification import (
    ScrapeTarget,
    parse_scrape_targets,
    probe_health_endpoints,
    query_prometheus,
    scrape_targets_query,
)
from tasks.pki.certificates import parse_pem_certificates
from tasks.pki.client import ClientCertPaths
from tasks.releases.fetch import CachedRelease, fetch_product_release
from tasks.run import task
from tasks.ssh.errors import is_transient_host_error
from tasks.ssh.shell import open_shell


@task("fetch-program", "fetch-{name}-{release.version}-{arch}")
def fetch_monitoring_release(
    name: str, release: ReleaseSpec, arch: str, progress: Callable[[int, int | None], None]
) -> CachedRelease:
    """Get a verified release from the worker's cache or from its source. Retries automatically."""
    return fetch_product_release(get_monitoring_program(name).product, release, arch, progress)


@task("look-at-monitoring-host", "look-{cluster.monitoring_host.host.name}", is_transient_host_error)
def inspect_monitoring_host(cluster: Cluster) -> MonitoringFacts:
    """Read the state of the monitoring host (read-only)."""
    with open_shell(monitoring_host(cluster).host) as shell:
        return gather_monitoring_facts(shell, monitoring_fact_query(cluster), monitoring_host(cluster))


@task("ask-members", "ask-members-{cluster.name}", is_transient_host_error)
def probe_members_from_monitor(cluster: Cluster, files: ClientCertPaths) -> dict[str, str | None]:
    """Query the members' health from the monitoring host (read-only); see :mod:`tasks.monitoring.verification`."""
    return probe_health_endpoints(cluster, monitoring_host(cluster).host, files)


@task("read-prometheus-certificate", "certificate-{cluster.name}", is_transient_host_error)
def read_prometheus_cert_expiry(cluster: Cluster) -> datetime | None:
    """Expiry of Prometheus's client certificate; None if there is none or it can't be read."""
    folder = prometheus_client_cert_dir(cluster)
    if folder is None:
        return None
    with open_shell(monitoring_host(cluster).host) as shell:
        script = f"cat -- {folder}/client.crt 2>/dev/null || true"
        content = shell.run(script, what="reading Prometheus's certificate").stdout
    try:
        return parse_pem_certificates(content)[0].not_valid_after_utc
    except (ValueError, IndexError):
        return None


@task("ask-prometheus", "targets-{cluster.name}", is_transient_host_error)
def read_scrape_targets(cluster: Cluster, files: ClientCertPaths) -> tuple[ScrapeTarget, ...]:
    """Query Prometheus for the targets and the members for their health, from the monitoring host (read-only)."""
    watch = monitoring_host(cluster)
    members = tuple((host.name, host.scrape_url) for host in cluster.hosts)
    with open_shell(watch.host) as shell:
        seen = parse_scrape_targets(
            members, query_prometheus(shell, get_program_cli(watch, PROMETHEUS), scrape_targets_query(cluster.name))
        )
    told = probe_health_endpoints(cluster, watch.host, files)
    return tuple(replace(one, health=told[one.member]) for one in seen)
