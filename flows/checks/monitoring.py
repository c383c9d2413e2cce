"""Whether Prometheus on the monitoring host has metrics of the members; without them, no alert fires."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime

from tasks.base.findings import Finding
from tasks.base.messages import Command, Message, Wording
from tasks.health.checks.certificates import get_expiry_limits
from tasks.health.model import Check
from tasks.health.observe import Observation, everything, fact
from tasks.machines.parallel import run_on_hosts
lazy from tasks.operations.monitoring.files import monitoring_host
lazy from tasks.operations.monitoring.tasks import read_prometheus_cert_expiry, read_scrape_targets
lazy from tasks.operations.monitoring.verification import HEALTH_OK


def monitoring_findings(observation: Observation) -> list[Finding]:
    """Ask Prometheus which members it scrapes. There is no finding without a monitoring host."""
    cluster = observation.cluster
    if observation.state is None or cluster.monitoring is None or cluster.monitoring.host is None:
        return []
    host = monitoring_host(cluster).host
    targets, errors = run_on_hosts([host], lambda _: read_scrape_targets.submit(cluster))
    remedy = Command("enable-monitoring", cluster=cluster)
    if errors:
        text: Wording = Message("alerts may not fire, since Prometheus does not respond: ", errors[host.name].message)
        return [Finding.warning(text, remedy, host=host.name)]
    # A member that is down is reported by the check of the members.
    unscraped_names = [
        target.member
        for target in targets[host.name]
        if target.state == "unknown" or (target.state == "down" and target.health == HEALTH_OK)
    ]
    if unscraped_names:
        text = f"Prometheus has no metrics from {', '.join(unscraped_names)}"
        return [Finding.warning(text, Message("unless etcd has only just started: ", remedy), host=host.name)]
    return [Finding.ok("Prometheus has metrics from all members", host=host.name)]


@fact
def read_prometheus_expiry(observation: Observation) -> dict[str, datetime]:
    """Return when Prometheus's client certificate expires, by its host; nothing if it has none, or does not respond."""
    cluster = observation.cluster
    hosts = [cluster.monitoring_host.host] if cluster.monitoring_host else []
    expiries, _ = run_on_hosts(hosts, lambda _: read_prometheus_cert_expiry.submit(cluster))
    return {name: expiry for name, expiry in expiries.items() if expiry}


def _certificate_findings(observation: Observation) -> Iterator[Finding]:
    limits, renewal = get_expiry_limits(observation.cluster), Command("renew-certificates", cluster=observation.cluster)
    for name, expiry in read_prometheus_expiry(observation).items():
        yield replace(limits.judge("Prometheus's client certificate", expiry, renewal), host=name)


CHECKS = (
    Check("monitoring", everything, monitoring_findings),
    Check("certificates/prometheus", everything, _certificate_findings),
)
