"""Monitored clusters, and simulated monitoring hosts on which their plan was applied."""

from __future__ import annotations

from tasks.config.cluster import Cluster
from tasks.monitoring.files import MonitoringInputs
from tests.support.config.cluster_files import MINIMAL, cluster
from tests.support.monitoring.simulated_host import SimulatedMonitoringHost


def watched(more: str = "", name: str = "prod-a", metrics: str = "http") -> Cluster:
    """Return a cluster with a monitoring host; ``more`` are further keys of ``monitoring``, in flow style."""
    text = f"monitoring: {{host: {{machine: 10.0.0.21}}, metrics: {{scheme: {metrics}}}, {more}}}\n"
    return cluster(MINIMAL.replace("prod-a", name) + text)


def settled(
    monitored_cluster: Cluster, inputs: MonitoringInputs | None = None, host: SimulatedMonitoringHost | None = None
) -> SimulatedMonitoringHost:
    """Apply enable-monitoring's plan to a simulated host, assert that nothing is left to do, and return the host."""
    host = host or SimulatedMonitoringHost()
    for step in host.plan(monitored_cluster, inputs).steps:
        host.apply_step(step)
    assert host.plan(monitored_cluster, inputs).empty
    return host
