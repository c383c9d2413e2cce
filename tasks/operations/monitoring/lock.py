"""The lock of a monitoring host. Several clusters may share the host, so all of them use the same lock."""

from collections.abc import Iterator
from contextlib import contextmanager

from tasks.base.config.cluster import Cluster
from tasks.data.cluster.locking import Locked, host_lock
from tasks.errors import EtcdFlowsError
from tasks.operations.monitoring.facts import MonitoringFacts, monitoring_facts_script, parse_monitoring_facts
from tasks.operations.monitoring.files import monitoring_fact_query, monitoring_host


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


@contextmanager
def lock_for_monitoring_removal(cluster: Cluster, flow: str) -> Iterator[Locked[MonitoringFacts]]:
    """Lock the monitoring host. Any error, also that of the lock, says that the cluster may still be monitored.

    The removal must be the last part of its flow, since the error also says that all earlier steps are complete.
    """
    try:
        with lock_monitoring_host(cluster, flow) as locked:
            yield locked
    except EtcdFlowsError as error:
        host_name = monitoring_host(cluster).host.name
        error.state = f"{cluster.name} may still be monitored on {host_name}; all earlier steps are complete"
        raise
