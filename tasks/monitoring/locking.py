"""The lock of a monitoring host. Several clusters may share the host, so all of them use the same lock."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from tasks.cluster.locking import Locked, host_lock
from tasks.config.cluster import Cluster
from tasks.monitoring.facts import MonitoringFacts, monitoring_facts_script, parse_monitoring_facts
from tasks.monitoring.files import monitoring_fact_query, monitoring_host


@contextmanager
def lock_monitoring_host(cluster: Cluster, flow: str) -> Iterator[Locked[MonitoringFacts]]:
    """Lock the cluster's monitoring host, and read its facts in the same round trip.

    Raises:
        InputError: The cluster has no monitoring host.
        LockHeld: Another run is working on the host.
    """
    monitor = monitoring_host(cluster)
    query = monitoring_fact_query(cluster)
    scripts = {monitor.host.name: monitoring_facts_script(query, monitor)}
    with host_lock([monitor.host], cluster.name, flow, scripts) as (lock, outputs):
        yield Locked(lock, parse_monitoring_facts(query, outputs[monitor.host.name].stdout))
