"""remove-member: remove one member from the cluster while the others keep serving.

Manual equivalent: check that the others have a quorum without it, `etcdctl move-leader`, `etcdctl member remove`, stop
etcd on its host, take a snapshot, uninstall etcd, and correct the cluster file.

Prefect entrypoint: ``flows.remove_member.remove_member``
In a checkout, also: ``flows/remove_member.py:remove_member``
"""

from collections.abc import Mapping

from flows.declarations.clusters import RemoveMember
from flows.reports.common import PlanModel
from flows.reports.members import RemovalReport
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.config.commands import find_host
from tasks.data.cluster.inspect import refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.outdated_file import check_file_once
from tasks.health.advice.live import check_has_newest_data
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.plans.model import Phase, Plan, Stage, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.membership import removal as phases
from tasks.operations.membership.removal import (
    MemberRemoval,
    format_removal_next_step,
    inspect_for_removal,
    list_removal_notes,
    prepare_removal,
)

FLOW = RemoveMember.flow.name


@cluster_flow(RemoveMember)
def remove_member(cluster: Cluster, options: RemoveMember) -> RemovalReport:
    host = find_host(cluster, options.member)
    removal = inspect_for_removal(cluster, host)
    check_file_once(removal.state)
    if removal.entry:  # otherwise, an interrupted run has already changed the member list
        check_has_newest_data(removal.state, options.accept)
    plan = plan_removal(removal)
    publish_plan(plan)
    check_needs(cluster, plan, removal.state.facts, plan_only=options.plan_only)

    def replan(facts: Mapping[str, HostFacts]) -> Plan:
        return plan_removal(prepare_removal(refresh_state(removal.state, facts), host, removal.foreign_reason))

    outcome = None
    if not options.plan_only:
        reachable = removal.state.cluster.with_only_hosts(removal.state.facts)
        outcome = apply_plan(reachable, plan, cluster_lock(reachable, FLOW), replan)
    next_step = format_removal_next_step(cluster, host)
    return RemovalReport(plan=PlanModel.from_plan(plan), applied=outcome is not None, member=host.name, next=next_step)


def plan_removal(removal: MemberRemoval) -> Plan:
    """Return the phases that are left until the member is removed and uninstalled."""
    parts: list[Phase | Stage] = [
        phases.compare_members(removal),
        phases.move_leadership_away(removal),
        phases.remove_from_member_list(removal),
        phases.stop_removed_member(removal),
        phases.store_current_data(removal),
        phases.uninstall_removed_member(removal),
    ]
    return make_plan(FLOW, removal.state.cluster.name, parts, list_removal_notes(removal))
