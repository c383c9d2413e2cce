"""Removing a cluster from its monitoring host, for ``enable-monitoring --remove`` and destroy-cluster.

Files of other clusters are not changed. With the last cluster, all programs, their units and their configuration are
removed. Collected data and users are kept.
"""

from __future__ import annotations

from tasks.config.cluster import Cluster
from tasks.monitoring.facts import MonitoringFacts
from tasks.monitoring.plan import plan_stop_monitoring_phases
from tasks.monitoring.tasks import inspect_monitoring_host
from tasks.plans.model import Plan, make_plan
from tasks.ssh.parallel import collect_task_results


def inspect_and_plan_monitoring_removal(cluster: Cluster, flow: str) -> Plan:
    """Read the state of the monitoring host, and plan to remove the cluster from it.

    Returns:
        An empty plan if the cluster has no monitoring host; an empty plan with a note if the host is unreachable.
    """
    if cluster.monitoring_host is None:
        return make_plan(flow, cluster.name, [])
    host_name = cluster.monitoring_host.host.name
    facts, errors = collect_task_results({host_name: inspect_monitoring_host.submit(cluster)})
    if errors:
        note = (
            f"{cluster.name} may still be monitored on {host_name}, which could not be checked "
            f"({errors[host_name].message}): run {flow} again once it responds, and keep the cluster file until then"
        )
        return make_plan(flow, cluster.name, [], [note])
    return plan_monitoring_removal(cluster, flow, facts[host_name])


def plan_monitoring_removal(cluster: Cluster, flow: str, facts: MonitoringFacts) -> Plan:
    """Plan to remove the cluster from the monitoring host with these facts; empty if nothing of it is there.

    Raises:
        Refused: Another cluster's part on the host can't be read.
    """
    return make_plan(flow, cluster.name, plan_stop_monitoring_phases(cluster, facts))
