"""Applying a plan that was shown: approval, lock, planning again, and the executor. The same for all flows.

Only what was shown is applied (design.md#shown-plan).
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext

from flows.runtime.approval import approval_needed_error, require_approval
from flows.runtime.approval_model import ApprovalRequest
from flows.runtime.overview import announce_change
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.base.run import current_run, task
from tasks.data.cluster.authority import ensure_ca_for_plan, ensure_operator_certificate
from tasks.data.cluster.inspect import inspect_cluster
from tasks.data.cluster.locking import Locked, declare_outage
from tasks.errors import Refused
from tasks.machines.install.download import fetch_etcd_releases
from tasks.machines.plans.executor import run_stages
from tasks.machines.plans.model import Outcome, Plan, RunContext
from tasks.machines.plans.outage import compute_outage_seconds
from tasks.machines.plans.render import announce_plan, publish_plan
from tasks.machines.releases.fetch import CachedRelease


def apply_plan[FactsT](
    cluster: Cluster,
    plan: Plan,
    lock: AbstractContextManager[Locked[FactsT]],
    replan: Callable[[FactsT], Plan],
    *,
    exact: bool = False,
    approval: ApprovalRequest | None = None,
    fetch_releases: Callable[[Cluster, Plan], Mapping[str, CachedRelease]] = fetch_etcd_releases,
    while_applying: Callable[[RunContext], AbstractContextManager[object]] = nullcontext,
) -> Outcome | None:
    """Print a plan, get approval for it, lock the hosts, plan again from what they report now, and apply that plan.

    Args:
        cluster: The cluster with the hosts that the plan may change.
        plan: The plan that was published.
        lock: Locks the hosts and observes them: :func:`tasks.data.cluster.locking.cluster_lock`.
        replan: Computes the plan from the facts that were observed under the lock.
        exact: Refuse any other plan than the one that was shown, even if it stops no member and deletes nothing.
        approval: How to ask a person for approval, also of a changed plan. None if no approval is needed.
        fetch_releases: Downloads what a plan installs.
        while_applying: Entered under the lock, before the first phase, and left after the last one.

    Returns:
        None if there was nothing to do.

    Raises:
        ApprovalNeeded: The plan is not approved yet, or has changed since.
        LockHeld: Another run is working on these hosts.
        PlanChanged: The plan has changed, and it stops members or deletes something.
        EtcdFlowsError: A phase has failed, and its stage has not recovered.
    """
    if plan.empty:
        return None
    if current_run().unchecked_sections:  # no flow changes a host before the cluster file is judged
        inspect_cluster(cluster)
    announce_plan(plan)
    releases = fetch_releases(cluster, plan)  # first: it may take long, or fail
    if approval:
        require_approval(plan, approval)
    recheck_plan = task("recheck-plan")(replan)
    with declare_outage(compute_outage_seconds(plan, cluster)), lock as locked:
        current_plan = recheck_plan(locked.facts)
        if current_plan.digest != plan.digest:
            _check_plan_change(plan, current_plan, approval, exact=exact)
            releases = fetch_releases(cluster, current_plan)
        authority = ensure_ca_for_plan(cluster, current_plan)
        # This does not wait until the end: after a kill right before that, the next run would have nothing to do, and
        # not issue it.
        ensure_operator_certificate(cluster, authority)
        context = RunContext(cluster, locked.lock, Outcome(current_plan), releases, authority)
        current_run().repeats_planning = False
        announce_change(cluster, current_plan.flow)
        with while_applying(context):
            run_stages(current_plan.stages, context)
        return context.outcome


def _check_plan_change(shown_plan: Plan, current_plan: Plan, approval: ApprovalRequest | None, *, exact: bool) -> None:
    publish_plan(current_plan)
    if not exact and not needs_consent(shown_plan, current_plan):
        emit("warning", "the hosts have changed since the plan was shown: the plan was recomputed")
        announce_plan(current_plan)
    elif approval:
        raise approval_needed_error(current_plan, approval)
    else:
        raise PlanChanged


def needs_consent(shown_plan: Plan, current_plan: Plan) -> bool:
    """Whether a plan stops members or deletes something, and has other steps than the plan that was shown.

    Their order does not count, since it depends on which member is the leader.
    """
    shown_steps = {(step.key, step.action.fingerprint()) for step in shown_plan.steps}
    current_steps = {(step.key, step.action.fingerprint()) for step in current_plan.steps}
    return shown_steps != current_steps and any(step.destructive for step in current_plan.steps)


class PlanChanged(Refused):
    """The plan that would be applied is not the one that was shown; nothing of it was applied."""

    def __init__(self) -> None:
        super().__init__(
            "the hosts have changed since the plan was shown, and so has the plan",
            state="this run stopped no member and deleted no data",
            remedy=Message("check the new plan (", Options("--plan"), "), then run again"),
        )
