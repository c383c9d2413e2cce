"""maintain-cluster: defragment databases, and free up space in a full one so that it accepts writes again.

Manual equivalent: check `etcdctl endpoint status`, and defragment one member after the other, the leader last. With the
alarm NOSPACE, compact first, run `etcdctl alarm disarm` afterwards, then find out what filled the database.

Prefect entrypoint: ``flows.maintain_cluster.maintain_cluster``
In a checkout, also: ``flows/maintain_cluster.py:maintain_cluster``
"""

from collections.abc import Mapping

from flows.declarations.clusters import MaintainCluster
from flows.reports.common import PlanModel
from flows.reports.maintenance import MaintenanceReport, compare_database_sizes
from flows.runtime.apply import apply_plan
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.config.setting_history import RESTART_HOOKS
from tasks.base.local.state_dir import cluster_state_dir, hold_local_command_lock
from tasks.data.cluster.inspect import inspect_cluster, refresh_state
from tasks.data.cluster.needs import check_needs
from tasks.data.cluster.outdated_file import check_file_is_current
from tasks.data.cluster.state import ClusterState
from tasks.health.advice.live import require_healthy_cluster
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.plans.model import Plan, make_plan
from tasks.machines.plans.render import publish_plan
from tasks.operations.maintenance import checks
from tasks.operations.maintenance.defragment import plan_defragmentation
from tasks.operations.maintenance.largest_prefixes import find_largest_prefixes, find_largest_prefixes_or_warn
from tasks.operations.maintenance.nospace import has_only_nospace_alarms, nospace_recovery_notes, plan_nospace_recovery
from tasks.operations.maintenance.online import (
    DatabaseSurvey,
    plan_online_defragmentation,
    survey_databases,
    survey_from_state,
)

FLOW = MaintainCluster.flow.name


@cluster_flow(MaintainCluster)
def maintain_cluster(cluster: Cluster, options: MaintainCluster) -> MaintenanceReport:
    if cluster.is_externally_managed:
        return maintain_without_restarts(cluster, options)
    state = inspect_cluster(cluster)
    reachable = state.cluster.with_only_hosts(state.facts)
    plan = plan_maintenance(state, options)
    is_repair = has_only_nospace_alarms(state.quorum)
    check_file_is_current(state.cluster, *(() if is_repair or plan.empty else RESTART_HOOKS))
    publish_plan(plan)
    check_needs(state.cluster, plan, state.facts, plan_only=options.plan_only)
    sizes_before = {name: status.db_bytes for name, status in state.statuses.items()}
    if options.plan_only or plan.empty:
        largest = find_largest_prefixes(reachable) if options.largest else []
        databases = compare_database_sizes(sizes_before, sizes_before)
        return MaintenanceReport(plan=PlanModel.from_plan(plan), applied=False, databases=databases, largest=largest)

    lock = checks.lock_for_maintenance(state, plan)
    apply_plan(reachable, plan, lock, lambda facts: plan_maintenance(refresh_state(state, facts), options))
    databases = compare_database_sizes(sizes_before, checks.measure_databases(reachable, state.facts))
    largest = find_largest_prefixes_or_warn(reachable) if options.largest or is_repair else []
    return MaintenanceReport(plan=PlanModel.from_plan(plan), applied=True, databases=databases, largest=largest)


def plan_maintenance(state: ClusterState, options: MaintainCluster) -> Plan:
    """Plan to free up space. For a full database a quorum is enough; restarts need a healthy cluster.

    Raises:
        EtcdFlowsError: A host is unreachable, or the cluster needs a repair first.
    """
    cluster, statuses = state.cluster, checks.get_healthy_statuses(state)

    if has_only_nospace_alarms(state.quorum):
        return plan_full_database(survey_from_state(state), cluster, state.facts, options)

    if state.quorum and state.host_errors and options.largest and not options.every:
        # The largest prefixes can be listed while a host is down.
        return make_plan(FLOW, cluster.name, [], checks.skipped_defragmentation_notes(state))

    # Restart one fragmented member after the other, the leader last; etcd defragments before it serves again.
    quorum = require_healthy_cluster(state)
    restarts, notes = plan_defragmentation(cluster, state.facts, quorum, statuses, options.every)
    return make_plan(FLOW, cluster.name, restarts, notes)


def maintain_without_restarts(cluster: Cluster, options: MaintainCluster) -> MaintenanceReport:
    """Maintain members that another tool manages: they are defragmented while they run."""
    state = inspect_cluster(cluster)
    before = after = survey_databases(cluster)
    plan = plan_online_maintenance(before, cluster, state.facts, options)
    publish_plan(plan)
    check_needs(state.cluster, plan, state.facts, plan_only=options.plan_only)
    is_applied = not (options.plan_only or plan.empty)
    if is_applied:
        # With `endpoints`, there is no host to lock, and a full database accepts no key as a lock.
        with hold_local_command_lock(cluster_state_dir(cluster), FLOW):
            apply_plan(
                cluster,
                plan,
                checks.lock_for_maintenance(state, plan),
                lambda facts: plan_online_maintenance(survey_databases(cluster), cluster, facts, options),
            )
            after = survey_databases(cluster)
    wants_largest = options.largest or (before.is_full and is_applied)
    find_largest = find_largest_prefixes_or_warn if is_applied else find_largest_prefixes
    largest = find_largest(cluster) if wants_largest else []
    databases = compare_database_sizes(before.sizes, after.sizes)
    return MaintenanceReport(plan=PlanModel.from_plan(plan), applied=is_applied, databases=databases, largest=largest)


def plan_online_maintenance(
    survey: DatabaseSurvey, cluster: Cluster, facts: Mapping[str, HostFacts], options: MaintainCluster
) -> Plan:
    """Plan to free up space without restarts. For a full database a quorum is enough; otherwise all members are needed.

    Raises:
        Refused: A member does not respond.
    """
    if survey.is_full:
        return plan_full_database(survey, cluster, facts, options)
    # Defragment one fragmented member after the other, the leader last.
    return make_plan(FLOW, cluster.name, *plan_online_defragmentation(survey, cluster, facts, options.every))


def plan_full_database(
    survey: DatabaseSurvey, cluster: Cluster, facts: Mapping[str, HostFacts], options: MaintainCluster
) -> Plan:
    """No restart: store a snapshot, compact, defragment each member, clear the alarm, verify that clients can write."""
    phases = plan_nospace_recovery(survey, cluster, facts, options.accept)
    return make_plan(FLOW, cluster.name, phases, nospace_recovery_notes(survey, facts))
