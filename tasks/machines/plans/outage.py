"""For how long a plan explains that its cluster has no quorum. Pure."""

from tasks.base.config.cluster import Cluster
from tasks.machines.plans.model import Plan


def compute_outage_seconds(plan: Plan, cluster: Cluster) -> int:
    """Return 0 if a majority keeps running; otherwise, ``etcd.start_timeout`` for each thing that has to happen.

    These are the stop and the start of each member; or for members that don't run yet, each phase until they do.
    """
    names = {host.name for host in cluster.hosts}
    for number, phase in enumerate(plan.phases, 1):
        stopped_names = names & {step.host for step in phase.steps if step.destructive}
        if len(names - stopped_names) < cluster.quorum and stopped_names:
            return round(cluster.etcd.start_timeout * (1 + len(stopped_names)))
        if phase.role == "start-members" and len(names - {*phase.hosts}) < cluster.quorum:
            return round(cluster.etcd.start_timeout * (1 + number))
    return 0
