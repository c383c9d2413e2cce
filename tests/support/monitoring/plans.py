"""Monitored clusters, and simulated monitoring hosts on which their plan was applied."""

from tasks.base.config.cluster import Cluster
from tasks.operations.monitoring.files import MonitoringInputs
from tests.support.config.cluster_files import MINIMAL, load_cluster_text
from tests.support.monitoring.simulated_host import SimulatedMonitoringHost


def make_monitored_cluster(extra_settings: str = "", name: str = "prod-a", metrics: str = "http") -> Cluster:
    """Return a cluster with a monitoring host; ``extra_settings`` are further keys of ``monitoring``, in flow style."""
    text = f"monitoring: {{host: {{machine: 10.0.0.21}}, metrics: {{scheme: {metrics}}}, {extra_settings}}}\n"
    return load_cluster_text(MINIMAL.replace("prod-a", name) + text)


def apply_monitoring_plan(
    monitored_cluster: Cluster, inputs: MonitoringInputs | None = None, host: SimulatedMonitoringHost | None = None
) -> SimulatedMonitoringHost:
    """Apply enable-monitoring's plan to a simulated host, assert that nothing is left to do, and return the host."""
    host = host or SimulatedMonitoringHost()
    for step in host.plan(monitored_cluster, inputs).steps:
        host.apply_step(step)
    assert host.plan(monitored_cluster, inputs).empty
    return host
