"""Applying plans, and the lock of a cluster: how every flow changes hosts.

A flow observes the hosts, plans, and shows the plan. :func:`apply_change` does the rest in the same order for all:
approval, lock, observing and planning again, comparing both plans, applying the new one phase by phase. Only what was
shown is applied (rule 48). The hosts are observed again in the round trip that locks them (:mod:`tasks.hosts.lock`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, Generic, Self, TypeVar, cast

from flows.runtime.approval import Approval, ApprovalRequest, approval_needed_error, require_approval
from tasks.cluster.facts import gather_all_facts
from tasks.cluster.hashes import check_members_have_same_data
from tasks.cluster.locking import Facts, Locked, cluster_lock
from tasks.cluster.quorum import CompareMemberHashes
from tasks.config.cluster import Cluster, Host
from tasks.errors import EtcdFlowsError, LockLost, Refused, TransientHostError
from tasks.etcd.members import cluster_with_running_settings
from tasks.etcd.releases import fetch_etcd_releases
from tasks.output.progress import emit
from tasks.pki.operator import ensure_ca_for_plan, ensure_operator_certificate
from tasks.pki.plan import EMPTY_PKI_PLAN, PkiPlan
from tasks.plans.model import HostAction, Phase, Plan, RunContext, Step
from tasks.plans.render import publish_plan
from tasks.releases.fetch import CachedRelease
from tasks.run import task
from tasks.ssh.errors import NOTHING_RUN_STATE, is_transient_host_error
from tasks.ssh.parallel import run_task_on_hosts
from tasks.ssh.shell import open_shell


@dataclass(frozen=True)
class Draft:
    """A plan, and other results of planning."""

    plan: Plan
    pki: PkiPlan = EMPTY_PKI_PLAN

    @property
    def digest(self) -> str:
        """Equal for drafts that do the same."""
        return self.plan.digest

    @property
    def question(self) -> str:
        """Equal for all drafts that one approval covers."""
        return self.digest

    @property
    def snapshot(self) -> str:
        """Id of the snapshot that the plan restores, if any."""
        return ""

    def approved(self, by: Approval) -> Self:
        """The same draft, with the name and the reason of the approval if the flow records them."""
        return self


AnyDraft = TypeVar("AnyDraft", bound=Draft)
Outcome = TypeVar("Outcome")


def run_draft(draft: AnyDraft, materials: RunContext) -> AnyDraft:
    """Apply the plan of a draft, and return the draft. Each phase starts after the previous one succeeded on all hosts.

    Raises:
        LockLost: Another run has taken the cluster's lock; nothing more is changed, and nothing is rolled back.
    """
    for phase in draft.plan.phases:
        run_phase(phase, materials)
    return draft


def run_with_client(draft: AnyDraft, materials: RunContext) -> AnyDraft:
    """Like :func:`run_draft`, but first make sure that the operator has a valid client certificate.

    Not at the end: if the run was killed right before that, the next run would have nothing to do, and not issue it.
    """
    ensure_operator_certificate(materials.cluster, materials.authority)
    return run_draft(draft, materials)


@dataclass(frozen=True)
class Change(Generic[Facts, AnyDraft, Outcome]):
    """A change of hosts, as a flow defines it.

    Args:
        plan: Plans again, from what was observed under the lock.
        apply: Applies the draft under the lock; :func:`run_draft` if nothing else is needed.
        lock: Locks the hosts and observes them; by default all hosts of the cluster.
        exact: Refuse any other plan than the one that was shown, even if it stops no member and deletes nothing.
        asking: How to ask for approval, also of a changed plan. None if no approval is needed; then a changed plan is
            refused.
    """

    cluster: Cluster
    shown: AnyDraft
    plan: Callable[[Facts], AnyDraft]
    apply: Callable[[AnyDraft, RunContext], Outcome]
    lock: AbstractContextManager[Locked[Facts]] | None = None
    fetch: Callable[[Cluster, Plan], Mapping[str, CachedRelease]] = fetch_etcd_releases
    exact: bool = False
    asking: ApprovalRequest | None = None


def apply_change(change: Change[Facts, AnyDraft, Outcome]) -> Outcome | None:
    """Apply a change whose plan was shown.

    Returns:
        What ``apply`` returns; None if there was nothing to do.

    Raises:
        PlanChanged: The plan has changed, and it stops members or deletes something.
        ApprovalNeeded: The plan is not approved yet, or has changed since.
        LockHeld: Another run is working on these hosts.
    """
    shown, asking = change.shown, change.asking
    if shown.plan.empty:
        return None
    releases = change.fetch(change.cluster, shown.plan)  # first: it may take long, or fail
    given = require_approval(shown.plan, shown.question, asking, shown.snapshot) if asking else None
    lock = change.lock or cast(Any, cluster_lock(change.cluster, shown.plan.flow))
    with lock as locked:
        now = change.plan(locked.facts)
        _compare(change, now)
        now = now.approved(given) if given else now
        if now.plan.digest != shown.plan.digest:
            releases = change.fetch(change.cluster, now.plan)
        authority = ensure_ca_for_plan(change.cluster, now.pki, now.plan)
        return change.apply(now, RunContext(change.cluster, releases, authority, locked.lock))


def _compare(change: Change[Any, AnyDraft, Any], now: AnyDraft) -> None:
    """Accept a changed plan only if it stops no member and deletes nothing, or if just the order of its steps has
    changed, which depends on the leader.
    """
    if now.digest == change.shown.digest:
        return
    publish_plan(now.plan)
    if not change.exact and not needs_consent(change.shown.plan, now.plan):
        emit("warning", "the hosts have changed since the plan was shown: the plan was recomputed")
    elif change.asking is not None:
        raise approval_needed_error(now.plan, now.question, change.asking, now.snapshot)
    else:
        raise PlanChanged


def needs_consent(shown: Plan, now: Plan) -> bool:
    """Whether a plan stops members or deletes something, and has other steps than the plan that was shown. Pure."""
    before, after = ({(step.key, step.action.fingerprint()) for step in plan.steps} for plan in (shown, now))
    return before != after and any(step.destructive for step in now.steps)


class PlanChanged(Refused):
    """The plan that would be applied is not the one that was shown; nothing of it was applied."""

    def __init__(self) -> None:
        super().__init__(
            "the hosts have changed since the plan was shown, and so has the plan",
            state="this run stopped no member and deleted no data",
            remedy="check the new plan (--plan), then run again",
        )


@task("apply-steps", "{phase}-{host.name}", is_transient_host_error)
def apply_steps(phase: str, host: Host, steps: tuple[Step, ...], materials: RunContext) -> None:
    """Apply the steps of one host in one phase, in order, over one connection.

    A retry starts again with the first step: every step is idempotent.
    """
    for step in steps:
        action = step.action
        if not isinstance(action, HostAction):
            raise AssertionError(f"{step.key} is applied with its whole phase")
        started = time.monotonic()
        emit("start", step.summary, host=host.name, step=step.name)
        try:
            with open_shell(host, materials.lock.guard(host)) as shell:
                action.apply(shell, host, materials)
        except EtcdFlowsError as error:
            emit("failed", step.summary, host=host.name, step=step.name, seconds=time.monotonic() - started)
            if error.state == NOTHING_RUN_STATE:  # true only for the last attempt
                error.state = "this step may have run partly; earlier steps of this run were not undone"
            raise
        emit("done", step.summary, host=host.name, step=step.name, seconds=time.monotonic() - started)


def run_phase(phase: Phase, materials: RunContext) -> None:
    """Apply one phase; see :func:`run_draft`. If it fails, its ``undo`` steps are run."""
    materials.lock.check_held()
    emit("phase", phase.name)
    try:
        _run_steps(phase, materials)
    except LockLost:
        raise
    except EtcdFlowsError as error:
        materials.lock.check_held()
        if phase.undo:
            _roll_back(phase, materials, error)
        raise


@contextmanager
def one_for_all(phase: Phase, materials: RunContext) -> Iterator[None]:
    """Report the progress of a phase whose steps the block applies together, since they concern the whole cluster."""
    materials.lock.check_held()
    emit("phase", phase.name)
    started = time.monotonic()
    for step in phase.steps:
        emit("start", step.summary, host=step.host, step=step.name)
    yield
    for step in phase.steps:
        emit("done", step.summary, host=step.host, step=step.name, seconds=time.monotonic() - started)


def _roll_back(phase: Phase, materials: RunContext, error: EtcdFlowsError) -> None:
    """Run the undo steps of a failed phase, and describe the current state in the error."""
    host = phase.undo[0].host
    emit("phase", f"roll back: {phase.name}")
    try:
        _run_steps(Phase(f"roll back {host}", phase.undo), materials)
    except EtcdFlowsError as second:
        error.state = (
            f"restoring {host}'s previous settings failed as well ({second.message}); the remaining members were not "
            "changed"
        )
        if isinstance(second, TransientHostError):
            error.remedy = f"make {host} reachable, then run again: it resumes from the current state"
        else:
            error.remedy = (
                f"see the logs of etcd on {host}; correct the cluster file, or, if you have upgraded etcd, put "
                "its previous programs back on all hosts; then run again"
            )
        return
    error.state = f"{host} has its previous settings again and is healthy; the remaining members were not changed"
    if not isinstance(error, TransientHostError):
        error.remedy = "correct the setting in the cluster file and run again"


def _run_steps(phase: Phase, materials: RunContext) -> None:
    hosts = [materials.lock.host(name) for name in phase.hosts]
    run_task_on_hosts(
        hosts, lambda host: apply_steps.submit(phase.name, host, phase.of(host.name), materials), phase.name
    )


def run_phase_or_compare_data(phase: Phase, materials: RunContext) -> None:
    """Run a phase: on each of its hosts, or once for all of them if it compares the data of members.

    Raises:
        GateFailed: The members have different data.
    """
    if not any(isinstance(step.action, CompareMemberHashes) for step in phase.steps):
        run_phase(phase, materials)
        return
    with one_for_all(phase, materials):
        compared = materials.cluster.with_only_hosts(phase.hosts)
        check_members_have_same_data(cluster_with_running_settings(compared, gather_all_facts(compared)).hosts)
