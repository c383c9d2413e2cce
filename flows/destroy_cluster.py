"""destroy-cluster: stop a cluster and uninstall it from its hosts.

Nothing is removed without the cluster's name as confirmation, and no host of another cluster is changed. An adopted
cluster gets its previous setup back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from datetime import UTC, datetime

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
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, Refused, refuse
from tasks.etcd.bootstrap import refuse_unmounted
from tasks.etcd.foreign import between_setups, conflicts, not_installed
from tasks.etcd.identity import identity_conflict
from tasks.etcd.previous import is_ours, previous_setup
from tasks.etcd.removal import plan_remove, plan_stop
from tasks.hosts.facts import HostFacts
from tasks.members.adoption import NO_RESTART, outdated, plan_return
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
        return run_draft(now, materials)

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
    if options.delete_data or not _units(spec, facts):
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


def _units(cluster: Cluster, facts: Mapping[str, HostFacts]) -> dict[str, str]:
    """The previous unit of each host that was adopted."""
    return {host.name: one.unit for host in cluster.hosts if (one := previous_setup(host, facts[host.name]))}


def plan_destroy(
    cluster: Cluster, facts: Mapping[str, HostFacts], *, delete_data: bool, accept: Collection[str] = ()
) -> Plan:
    """Plan to stop all members, to remove what etcd-flows installed, and to put back what was there before.

    Raises:
        Refused: A host belongs to another cluster, or etcd-flows did not install etcd there; a restore is unfinished;
            the previous setup would not work; or, with ``delete_data``, a data disk is not mounted.
    """
    units = _units(cluster, facts)
    restart = bool(units) and not delete_data and NO_RESTART not in accept
    # An interrupted adoption has not reached the others, or an interrupted run has finished them.
    hosts = [host for host in cluster.hosts if not units or host.name in units or is_ours(host, facts[host.name])]
    reasons = [reason for host in hosts for reason in _not_ours(cluster, host, facts[host.name], units)]
    unmounted = (error for host in hosts for error in refuse_unmounted(host, facts[host.name]))
    held = [host.name for host in hosts if (state := state_of(facts[host.name])) and state.held]
    unfinished = Refused(f"a restore is unfinished on {', '.join(held)}", remedy=cluster.command("check-cluster"))
    refuse(
        (*reasons, *(unmounted if delete_data or units else ()), *([unfinished] if held and not delete_data else ()))
    )
    refuse(outdated(cluster, facts, datetime.now(UTC)) if restart else ())
    if delete_data and not all(
        is_ours(host, facts[host.name]) or not facts[host.name].data_dir.users for host in hosts
    ):
        remedy = f"return to it first, without --delete-data: {cluster.command(FLOW, '--plan')}"
        raise Refused("the previous setup is running with this data", remedy=remedy)
    stop, remove = [], []
    for host in hosts:
        mine, adopted = facts[host.name], host.name in units
        stop += [plan_stop(host, mine)] if is_ours(host, mine) or not adopted else []
        mine = replace(mine, state="") if adopted and not delete_data else mine  # it stays, as with etcd.existing
        remove += [plan_remove(cluster, host, mine, removable(cluster, host, mine), delete_data=delete_data)]
    # The run that began an unfinished move has stored a snapshot, and may have stopped too many members for another.
    resumed = not delete_data and any(between_setups(cluster, host, facts[host.name]) for host in hosts)
    notes = [STORED_FIRST] if is_stored_first(cluster, facts) and not resumed else []
    if delete_data:
        new = "" if notes else " (no new one is stored first)"
        notes.append(f"ALL DATA of this cluster is deleted; only a snapshot can restore it{new}")
    elif units:
        unit = next(iter(units.values()))
        notes.append(f"clients are interrupted until {unit} has started" if restart else f"{unit} is not started")
        notes.append(f"to keep backups and restores, set `existing: {unit}` below `etcd` in the cluster file")
    phases = [
        Phase("stop the members", tuple(step for step in stop if step)),
        Phase("remove etcd's files", tuple(step for step in remove if step)),
    ]
    return make_plan(FLOW, cluster.name, plan_return(cluster, facts, phases, start=restart), notes)


def _not_ours(cluster: Cluster, host: Host, facts: HostFacts, adopted: Collection[str]) -> tuple[EtcdFlowsError, ...]:
    if host.name not in adopted:
        return conflicts(cluster, host, facts) or not_installed(host, facts)
    conflict = identity_conflict(cluster, host, facts) if facts.state else None
    return (conflict,) if conflict else ()
