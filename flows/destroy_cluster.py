"""destroy-cluster: stop a cluster and uninstall it from its hosts.

Nothing is removed without the cluster's name as confirmation, and no host of another cluster is changed. An adopted
cluster gets its previous setup back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import partial

from flows.declarations.clusters import DestroyCluster
from flows.reports.common import PlannedResult
from flows.runtime.apply import apply_plan
from flows.runtime.approval import check_confirmation
from flows.runtime.cluster_flow import cluster_flow
from flows.steps.runner import Change, Draft, apply_change, run_draft
from tasks.cluster.facts import gather_facts
from tasks.cluster.inspect import inspect_members
from tasks.cluster.monitoring_lock import lock_for_monitoring_removal
from tasks.cluster.safety_snapshot import take_safety_snapshot
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, Refused, raise_if_errors
from tasks.etcd.bootstrap import unmounted_disk_errors
from tasks.etcd.removal import plan_stop_member, plan_uninstall_member
from tasks.etcd.unmanaged import member_conflict_errors, unmanaged_etcd_errors
from tasks.hosts.facts import HostFacts
from tasks.members.previous_setup import NO_RESTART, plan_adoption_rollback, previous_setups_by_host
from tasks.monitoring.removal import inspect_and_plan_monitoring_removal, plan_monitoring_removal
from tasks.output.progress import emit
from tasks.pki.plan import removable_pki_files
from tasks.plans.model import Phase, Plan, RunContext, concatenate_plans, make_plan
from tasks.plans.phases import HostPhase
from tasks.plans.render import publish_plan
from tasks.timelines.host_timelines import get_state_file, get_timeline_in_use

FLOW = "destroy-cluster"
_GONE = "remove it from the cluster file"
SAFETY_SNAPSHOT_NOTE = "a snapshot is stored first"


@cluster_flow(DestroyCluster)
def destroy_cluster(cluster: Cluster, options: DestroyCluster) -> PlannedResult:
    spec = cluster
    if not options.plan_only:
        check_confirmation(spec, options.confirm)
    spec, facts, silent = gather_facts(spec)
    raise_if_errors([each.or_else(_GONE) for each in silent.values()])

    def draft(facts: Mapping[str, HostFacts]) -> Draft:
        return Draft(plan_destroy(spec, facts, delete_data=options.delete_data, accept=options.accept))

    def apply(now: Draft, materials: RunContext) -> Draft:
        if SAFETY_SNAPSHOT_NOTE in now.plan.notes:
            stored = take_safety_snapshot(
                inspect_members(spec, facts), options.accept, "before the cluster was destroyed"
            )
            said = f"stored first: {stored}" if stored else "NO snapshot could be stored first"
            if stored and options.delete_data:  # "latest" is the newest regular backup, which is older
                said += f"; to restore it: {spec.command('bootstrap-cluster', '--from-snapshot', stored)}"
            others = (note for note in now.plan.notes if note != SAFETY_SNAPSHOT_NOTE)
            now = replace(now, plan=replace(now.plan, notes=(said, *others)))
        try:
            return run_draft(now, materials)
        except EtcdFlowsError as error:
            if previous_setups_by_host(spec, facts) and not options.delete_data and error.exit_code == 1:
                error.state = "the return is unfinished, and the cluster may be down; its data is kept"
                error.remedy = (
                    f"correct the cause, and run this again; with --accept {NO_RESTART}, it does not wait for etcd. To "
                    f"undo the return: {spec.command('adopt-cluster', '--plan')}"
                )
            raise

    shown, leaving = draft(facts), inspect_and_plan_monitoring_removal(spec, FLOW)
    plan = concatenate_plans(shown.plan, leaving)
    publish_plan(plan)
    if options.plan_only:
        return PlannedResult(plan, applied=False)
    destroyed = apply_change(Change(spec, shown, draft, apply)) or shown
    # Last, since the cluster may serve until here.
    monitoring_lock = lock_for_monitoring_removal(spec, FLOW)
    removed = apply_plan(spec, leaving, monitoring_lock, partial(plan_monitoring_removal, spec, FLOW))
    plan = concatenate_plans(destroyed.plan, removed.plan if removed else leaving)
    user = any(host.service == "systemd" for host in spec.hosts)
    account = f"; the system user {spec.etcd.user} stays on the hosts" if user else ""
    emit("info", f"the CA stays in {spec.pki.state_dir}{account}")
    if options.delete_data or not previous_setups_by_host(spec, facts):
        emit(
            "info",
            f"if you no longer need this cluster, end its schedules and alerts in Prefect: {spec.unregister_hint}",
        )
    return PlannedResult(plan, applied=not plan.empty)


def needs_snapshot_before_destroy(cluster: Cluster, facts: Mapping[str, HostFacts]) -> bool:
    """Whether to store a snapshot before the members are stopped.

    Not if an earlier run has stopped all of them. Also not for a clone, which is a copy.
    """
    if any(one.clone for host in cluster.hosts if (one := get_timeline_in_use(facts[host.name]))):
        return False
    return bool(cluster.snapshots.stores) and any(
        plan_stop_member(host, facts[host.name]) and facts[host.name].data_dir.has_wal for host in cluster.hosts
    )


def plan_destroy(
    cluster: Cluster, facts: Mapping[str, HostFacts], *, delete_data: bool, accept: Collection[str] = ()
) -> Plan:
    """Plan to stop all members, to remove what etcd-flows installed, and to put back what was there before.

    Raises:
        Refused: A host belongs to another cluster, or etcd-flows did not install etcd there; a restore is unfinished;
            the previous setup would not work; or, with ``delete_data``, a data disk is not mounted.
    """
    setups, more = previous_setups_by_host(cluster, facts), list[str]()
    if setups:
        start = not delete_data and NO_RESTART not in accept
        phases, more = plan_adoption_rollback(cluster, facts, delete_data=delete_data, start=start)
    else:
        phases = _uninstall(cluster, facts, delete_data=delete_data)
    held = [host.name for host in cluster.hosts if (state := get_state_file(facts[host.name])) and state.held]
    if held and not delete_data:
        raise Refused(f"a restore is unfinished on {', '.join(held)}", remedy=cluster.command("check-cluster"))
    # The run that began an unfinished move has stored a snapshot, and may have stopped too many members for another.
    resumed = not delete_data and any(one.state != "adopted" for one in setups.values())
    notes = [SAFETY_SNAPSHOT_NOTE] if needs_snapshot_before_destroy(cluster, facts) and not resumed else []
    if delete_data:
        new = "" if notes else " (no new one is stored first)"
        notes.append(f"ALL DATA of this cluster is deleted; only a snapshot can restore it{new}")
    return make_plan(FLOW, cluster.name, phases, (*notes, *more))


def _uninstall(cluster: Cluster, facts: Mapping[str, HostFacts], *, delete_data: bool) -> list[Phase]:
    reasons = [
        reason
        for host in cluster.hosts
        for reason in member_conflict_errors(cluster, host, facts[host.name])
        or unmanaged_etcd_errors(host, facts[host.name])
    ]
    unmounted = (error for host in cluster.hosts for error in unmounted_disk_errors(host, facts[host.name]))
    raise_if_errors((*reasons, *(unmounted if delete_data else ())))
    stop = [plan_stop_member(host, facts[host.name]) for host in cluster.hosts]
    remove = [
        plan_uninstall_member(
            cluster,
            host,
            facts[host.name],
            removable_pki_files(cluster, host, facts[host.name]),
            delete_data=delete_data,
        )
        for host in cluster.hosts
    ]
    return [
        HostPhase("stop-member", "stop the members", tuple(step for step in stop if step)),
        HostPhase("uninstall-etcd", "remove etcd's files", tuple(step for step in remove if step)),
    ]
