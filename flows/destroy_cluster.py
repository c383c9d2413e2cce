"""destroy-cluster: stop a cluster and uninstall it from its hosts. An adopted cluster gets its previous setup back.

Manual equivalent: take a snapshot, stop etcd on all hosts, remove its programs, settings and certificates, and remove
the cluster from Prometheus. Nothing is removed without the cluster's name as confirmation, and no host of another
cluster is changed.

Prefect entrypoint: ``flows.destroy_cluster.destroy_cluster``
In a checkout, also: ``flows/destroy_cluster.py:destroy_cluster``
"""

from collections.abc import Collection
from functools import partial

from flows.declarations.clusters import DestroyCluster
from flows.reports.common import PlanModel
from flows.reports.members import DestroyReport
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.overrides import Override
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.locking import cluster_lock
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.safety_snapshot import plan_safety_snapshot
from tasks.data.cluster.state import ClusterState
from tasks.machines.hosts.adoption_record import previous_setups_by_host
from tasks.machines.plans.model import Phase, Plan, Stage, concatenate_plans, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.adoption import rollback as rollback_phases
from tasks.operations.adoption.rollback import AdoptionRollback
from tasks.operations.membership import destroy
from tasks.operations.monitoring.lock import lock_for_monitoring_removal
from tasks.operations.monitoring.removal import inspect_and_plan_monitoring_removal, plan_monitoring_removal

FLOW = DestroyCluster.flow.name


@cluster_flow(DestroyCluster)
def destroy_cluster(cluster: Cluster, options: DestroyCluster) -> DestroyReport:
    state = inspect_cluster(cluster)
    destroy.check_all_hosts_respond(state)
    cluster = state.cluster
    plan_from = partial(plan_destroy, delete_data=options.delete_data, accept=options.accept)
    members_plan = plan_from(state)
    monitoring_plan = inspect_and_plan_monitoring_removal(cluster, FLOW)
    plan = concatenate_plans(members_plan, monitoring_plan)
    publish_plan(plan)
    check_needs(cluster, plan, state.facts, plan_only=options.plan_only)
    if options.plan_only:
        return DestroyReport(plan=PlanModel.from_plan(plan), applied=False)

    lock = cluster_lock(cluster, FLOW)
    outcome = apply_plan(cluster, members_plan, lock, lambda facts: plan_from(refresh_state(state, facts)))
    # Monitoring ends last, since the cluster may serve until here.
    monitoring_lock = lock_for_monitoring_removal(cluster, FLOW)
    unmonitored = apply_plan(cluster, monitoring_plan, monitoring_lock, partial(plan_monitoring_removal, cluster, FLOW))
    destroy.log_what_remains(state, delete_data=options.delete_data)
    plan = concatenate_plans(
        outcome.plan if outcome else members_plan, unmonitored.plan if unmonitored else monitoring_plan
    )
    return DestroyReport.from_outcome(cluster, plan, outcome, delete_data=options.delete_data)


def plan_destroy(state: ClusterState, *, delete_data: bool, accept: Collection[str] = ()) -> Plan:
    """Return the phases that stop all members, remove what etcd-flows installed, and put back what was there before.

    Raises:
        Refused: A host belongs to another cluster, or etcd-flows did not install etcd there; a restore is unfinished;
            the previous setup would not work; or, with ``delete_data``, a data disk is not mounted.
    """
    if previous_setups_by_host(state.cluster, state.facts):
        start = not delete_data and Override.NO_RESTART not in accept
        rollback = rollback_phases.prepare_adoption_rollback(
            state.cluster, state.facts, delete_data=delete_data, start=start
        )
        removal = plan_return_to_previous_setup(rollback)
        notes = rollback_phases.list_rollback_notes(rollback)
    else:
        destroy.check_can_uninstall(state, delete_data=delete_data)
        removal = Stage(destroy.stop_members(state), destroy.uninstall_members(state, delete_data=delete_data))
        notes = []
    needs_snapshot = destroy.needs_snapshot_before_destroy(state, delete_data=delete_data)
    if delete_data:
        notes.append(destroy.format_data_deletion_note(stores_snapshot=needs_snapshot))
    else:
        destroy.check_no_unfinished_restore(state)
    needs_all_data = delete_data and Override.NO_SAFETY_SNAPSHOT not in accept
    check = partial(destroy.check_snapshot_has_all_data, state) if needs_all_data else None
    safety_snapshot = plan_safety_snapshot(state, accept, "before the cluster was destroyed", on_stored=check)
    parts: list[Phase | Stage] = [safety_snapshot] if needs_snapshot else []
    if needs_all_data:
        parts.append(destroy.open_last_snapshot(state, is_stored_now=needs_snapshot))
    return make_plan(FLOW, state.cluster.name, [*parts, removal], notes)


def plan_return_to_previous_setup(rollback: AdoptionRollback) -> Stage:
    """Return the phases for an adopted cluster: stop all members, then start all with their previous units."""
    return Stage(
        rollback_phases.verify_previous_files(rollback),
        rollback_phases.record_rollback_start(rollback),
        rollback_phases.stop_managed_members(rollback),
        rollback_phases.uninstall_managed_setup(rollback),
        rollback_phases.restore_previous_setup(rollback),
        rollback_phases.start_previous_units(rollback),
        rollback_phases.remove_saved_setup(rollback),
        on_failure=rollback_phases.stop_with_unfinished_rollback(rollback),
    )
