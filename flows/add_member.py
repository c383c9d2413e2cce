"""add-member: add new hosts of the cluster file to the running cluster, while the others keep serving.

Its runbook is :mod:`flows.join_member`, the same as that of replace-member.

Prefect entrypoint: ``flows.add_member.add_member``
In a checkout, also: ``flows/add_member.py:add_member``
"""

from dataclasses import replace

from flows.declarations.clusters import AddMember
from flows.join_member import join_member
from flows.reports.common import PlanModel
from flows.reports.members import JoinReport
from flows.runtime.cluster_flow import cluster_flow
from tasks.base.config.cluster import Cluster
from tasks.base.output.progress import emit
from tasks.data.cluster.inspect import inspect_cluster
from tasks.data.cluster.new_hosts import list_hosts_to_add
from tasks.health.advice.live import diagnose_cluster
from tasks.machines.plans.model import make_plan
from tasks.operations.membership.checks import check_host_reachable


@cluster_flow(AddMember)
def add_member(cluster: Cluster, options: AddMember) -> JoinReport:
    if options.member:
        return join_member(cluster, options)
    names = _find_new_hosts(cluster)
    if not names:
        note = "each host of the cluster file is a member, or has data and has to be named: there is nothing to do"
        plan = PlanModel.from_plan(make_plan(options.flow.name, cluster.name, [], [note]))
        return JoinReport(plan=plan, applied=False, member="", members=[], phases=[])
    emit("info", f"new members, one after the other: {', '.join(names)}")
    for name in names[:1] if options.plan_only else names:  # each plan depends on the result of the one before
        report = join_member(cluster, AddMember.from_parameters(vars(options) | {"member": name}))
    return report.model_copy(update={"new_members": names})


def _find_new_hosts(cluster: Cluster) -> list[str]:
    """All have to respond before the first one joins: an even number of members tolerates no further failure."""
    state = inspect_cluster(cluster)
    if state.quorum is None:
        raise diagnose_cluster(state).to_error()
    names = list_hosts_to_add(state)
    for name in names:
        check_host_reachable(state, cluster.host(name))
        if error := state.blocking_errors.get(name):
            raise diagnose_cluster(replace(state, blocking_errors={name: error})).to_error()
    return names
