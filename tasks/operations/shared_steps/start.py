"""The phases that start stopped members in parallel and wait for them, for bootstraps and rollbacks. Pure."""

from collections.abc import Collection, Iterable

from tasks.base.config.cluster import Cluster
from tasks.data.cluster.state import ClusterState
from tasks.machines.install import host_steps
from tasks.machines.plans.model import Phase, Step
from tasks.machines.plans.phases import host_phase
from tasks.machines.timelines import rules
from tasks.operations.shared_steps.first_timeline import ClusterIdentity, plan_data_dir_assignment


def start_members(steps: Iterable[Step | None]) -> Phase:
    """Start stopped members, all in parallel: none of a new cluster is ready until a majority runs."""
    return host_phase("start-member", "start the members", steps, role="start-members")


def wait_for_members(cluster: Cluster, names: Collection[str], milestone: str = "") -> Phase:
    """Wait until each of these members has a leader, and accepts a write."""
    steps = (host_steps.plan_readiness_check(cluster, host) for host in cluster.hosts if host.name in names)
    return host_phase(
        "wait-for-member", "wait until the members are ready", steps, milestone=milestone, role="await-members"
    )


def start_members_with_current_data(state: ClusterState, milestone: str = "") -> list[Phase]:
    """Start the stopped members that have current data, with their current settings.

    Args:
        milestone: The milestone of the phase that waits until they are ready; there is none if they have no quorum
            afterwards.
    """
    cluster = state.cluster
    assignment, after_start = plan_data_dir_assignment(state, ClusterIdentity(0, "", ""))
    names = [
        after.name
        for before, after in zip(state.observed.hosts, after_start.hosts, strict=True)
        if before.etcd != after.etcd
    ]
    hosts = cluster.with_only_hosts(names).hosts
    starts = (host_steps.plan_start_member(cluster, host, state.facts[host.name], unchanged=True) for host in hosts)
    has_quorum = rules.has_timeline_quorum(after_start, state.current_timeline_number)
    return [*assignment, start_members(starts), wait_for_members(cluster, names if has_quorum else (), milestone)]
