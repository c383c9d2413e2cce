"""destroy-cluster: stop a cluster and uninstall it from its hosts.

Nothing is removed without the cluster's name as confirmation, and no host of another cluster is changed. An adopted
cluster gets its previous setup back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from flows.declarations.clusters import DestroyCluster
from flows.restoring.inputs import safety_snapshot
from flows.steps.approval import demand_confirmation
from flows.steps.cluster_flow import cluster_flow
from flows.steps.members import look_around
from flows.steps.monitoring import apply_leaving, joined, plan_leaving
from flows.steps.observe import look
from flows.steps.prepare import load
from flows.steps.reporting import publish_plan
from flows.steps.results import PlannedResult
from flows.steps.runner import Change, Draft, apply_change, run_draft
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, Refused, refuse
from tasks.etcd.bootstrap import refuse_unmounted
from tasks.etcd.foreign import conflicts, not_installed
from tasks.etcd.removal import plan_remove, plan_stop
from tasks.hosts.facts import HostFacts
from tasks.members.previous_setup import NO_RESTART, plan_return, setups_of
from tasks.pki.plan import removable
from tasks.plan import Materials, Phase, Plan, make_plan
from tasks.reporting.progress import emit
from tasks.timelines.hosts import in_use, state_of

FLOW = "destroy-cluster"
_GONE = "remove it from the cluster file"
STORED_FIRST = "a snapshot is stored first"


@cluster_flow(DestroyCluster)
def destroy_cluster(cluster: str, options: DestroyCluster) -> PlannedResult:
    spec = load(cluster, options)
    if not options.plan_only:
        demand_confirmation(spec, options.confirm)
    spec, facts, silent = look(spec)
    refuse([each.or_else(_GONE) for each in silent.values()])

    def draft(facts: Mapping[str, HostFacts]) -> Draft:
        return Draft(plan_destroy(spec, facts, delete_data=options.delete_data, accept=options.accept))

    def apply(now: Draft, materials: Materials) -> Draft:
        if STORED_FIRST in now.plan.notes:
            stored = safety_snapshot(look_around(spec, facts), options.accept, "before the cluster was destroyed")
            said = f"stored first: {stored}" if stored else "NO snapshot could be stored first"
            if stored and options.delete_data:  # "latest" is the newest regular backup, which is older
                said += f"; to restore it: {spec.command('bootstrap-cluster', '--from-snapshot', stored)}"
            others = (note for note in now.plan.notes if note != STORED_FIRST)
            now = replace(now, plan=replace(now.plan, notes=(said, *others)))
        try:
            return run_draft(now, materials)
        except EtcdFlowsError as error:
            if setups_of(spec, facts) and not options.delete_data and error.exit_code == 1:
                error.state = "the return is unfinished, and the cluster may be down; its data is kept"
                error.remedy = (
                    f"correct the cause, and run this again; with --accept {NO_RESTART}, it does not wait for etcd. To "
                    f"undo the return: {spec.command('adopt-cluster', '--plan')}"
                )
            raise

    shown, leaving = draft(facts), plan_leaving(spec, FLOW)
    plan = joined(shown.plan, leaving.plan)
    publish_plan(plan)
    if options.plan_only:
        return PlannedResult(plan, applied=False)
    destroyed = apply_change(Change(spec, shown, draft, apply)) or shown
    plan = joined(destroyed.plan, apply_leaving(spec, leaving, FLOW).plan)  # last: the cluster may serve until here
    user = any(host.service == "systemd" for host in spec.hosts)
    account = f"; the system user {spec.etcd.user} stays on the hosts" if user else ""
    emit("info", f"the CA stays in {spec.pki.state_dir}{account}")
    if options.delete_data or not setups_of(spec, facts):
        emit("info", f"if you no longer need this cluster, end its schedules and alerts in Prefect: {spec.unregister}")
    return PlannedResult(plan, applied=not plan.empty)


def is_stored_first(cluster: Cluster, facts: Mapping[str, HostFacts]) -> bool:
    """Whether to store a snapshot before the members are stopped.

    Not if an earlier run has stopped all of them. Also not for a clone, which is a copy.
    """
    if any(one.clone for host in cluster.hosts if (one := in_use(facts[host.name]))):
        return False
    return bool(cluster.snapshots.stores) and any(
        plan_stop(host, facts[host.name]) and facts[host.name].data_dir.log for host in cluster.hosts
    )


def plan_destroy(
    cluster: Cluster, facts: Mapping[str, HostFacts], *, delete_data: bool, accept: Collection[str] = ()
) -> Plan:
    """Plan to stop all members, to remove what etcd-flows installed, and to put back what was there before.

    Raises:
        Refused: A host belongs to another cluster, or etcd-flows did not install etcd there; a restore is unfinished;
            the previous setup would not work; or, with ``delete_data``, a data disk is not mounted.
    """
    setups, more = setups_of(cluster, facts), list[str]()
    if setups:
        start = not delete_data and NO_RESTART not in accept
        phases, more = plan_return(cluster, facts, delete_data=delete_data, start=start)
    else:
        phases = _uninstall(cluster, facts, delete_data=delete_data)
    held = [host.name for host in cluster.hosts if (state := state_of(facts[host.name])) and state.held]
    if held and not delete_data:
        raise Refused(f"a restore is unfinished on {', '.join(held)}", remedy=cluster.command("check-cluster"))
    # The run that began an unfinished move has stored a snapshot, and may have stopped too many members for another.
    resumed = not delete_data and any(one.state != "adopted" for one in setups.values())
    notes = [STORED_FIRST] if is_stored_first(cluster, facts) and not resumed else []
    if delete_data:
        new = "" if notes else " (no new one is stored first)"
        notes.append(f"ALL DATA of this cluster is deleted; only a snapshot can restore it{new}")
    return make_plan(FLOW, cluster.name, phases, (*notes, *more))


def _uninstall(cluster: Cluster, facts: Mapping[str, HostFacts], *, delete_data: bool) -> list[Phase]:
    reasons = [
        reason
        for host in cluster.hosts
        for reason in conflicts(cluster, host, facts[host.name]) or not_installed(host, facts[host.name])
    ]
    unmounted = (error for host in cluster.hosts for error in refuse_unmounted(host, facts[host.name]))
    refuse((*reasons, *(unmounted if delete_data else ())))
    stop = [plan_stop(host, facts[host.name]) for host in cluster.hosts]
    remove = [
        plan_remove(
            cluster, host, facts[host.name], removable(cluster, host, facts[host.name]), delete_data=delete_data
        )
        for host in cluster.hosts
    ]
    return [
        Phase("stop the members", tuple(step for step in stop if step)),
        Phase("remove etcd's files", tuple(step for step in remove if step)),
    ]
