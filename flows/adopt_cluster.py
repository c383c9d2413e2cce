"""adopt-cluster: take full control of a running etcd that another tool has set up.

Manual equivalent: take a snapshot, copy the unit and the settings, install programs and certificates, and move one
member after the other to the new unit, the leader last. Wait until each is healthy; otherwise, put the copies back.

Prefect entrypoint: ``flows.adopt_cluster.adopt_cluster``
In a checkout, also: ``flows/adopt_cluster.py:adopt_cluster``
"""

from collections.abc import Collection
from dataclasses import replace

from flows.declarations.clusters import AdoptCluster
from flows.reports.common import PlanModel, PlannedReport
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.outdated_file import check_file_once
from tasks.data.cluster.safety_snapshot import plan_safety_snapshot
from tasks.machines.pki.authority import load_ca_without_key
from tasks.machines.plans.model import Plan, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.adoption import phases
from tasks.operations.adoption.progress import (
    Adoption,
    AdoptionState,
    inspect_for_adoption,
    inspect_previous_units,
    list_adoption_notes,
    prepare_adoption,
)
from tasks.operations.monitoring.targets import publish_members_after_adoption
from tasks.operations.shared_steps.first_timeline import ClusterIdentity
from tasks.operations.shared_steps.rolling import plan_pending_restart_hooks

FLOW = AdoptCluster.flow.name


@cluster_flow(AdoptCluster)
def adopt_cluster(cluster: Cluster, options: AdoptCluster) -> PlannedReport:
    state = inspect_for_adoption(cluster)
    check_file_once(replace(state.running, cluster=state.cluster, facts=state.managed_facts))
    identity = ClusterIdentity.generate()

    def plan_from(state: AdoptionState) -> Plan:
        adoption = prepare_adoption(state, load_ca_without_key(state.cluster), identity)
        return plan_adoption(adoption, options.accept) if adoption else make_plan(FLOW, cluster.name, [])

    plan = plan_from(state)
    publish_plan(plan)
    check_needs(state.cluster, plan, state.running.facts, plan_only=options.plan_only)
    if options.plan_only or plan.empty:
        return PlannedReport(plan=PlanModel.from_plan(plan), applied=False)

    lock = cluster_lock(state.cluster, FLOW)
    apply_plan(state.cluster, plan, lock, lambda facts: plan_from(inspect_previous_units(state.cluster, facts)))
    publish_members_after_adoption(state.cluster)
    return PlannedReport(plan=PlanModel.from_plan(plan), applied=True)


def plan_adoption(adoption: Adoption, accept: Collection[str] = ()) -> Plan:
    """Return the phases that are left until all members have the setup of the cluster file."""
    running = adoption.state.running
    safety_snapshot = plan_safety_snapshot(running, accept, "before the cluster was adopted")
    parts = [
        *([safety_snapshot] if running.quorum else []),  # an interrupted run may have stopped too many members
        phases.save_previous_setup(adoption),
        *phases.record_data_dirs(adoption),
        phases.prepare_hosts(adoption),
        phases.switch_interrupted_members(adoption),
        plan_pending_restart_hooks(adoption.cluster, adoption.state.managed_facts),
        phases.verify_members_healthy(adoption),
        *(phases.adopt_member(adoption, host) for host in adoption.hosts_to_switch),  # one that fails is rolled back
        *(phases.restrict_peers(adoption, host) for host in adoption.unfinished_hosts),
        phases.record_adoption(adoption),
    ]
    notes = list_adoption_notes(adoption)
    return make_plan(FLOW, adoption.cluster.name, parts, notes, authority=adoption.pki.authority)
