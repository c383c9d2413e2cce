"""Applying plans, and the lock of a cluster: how every flow changes hosts.

A flow observes the hosts, plans, and shows the plan. :func:`apply_change` does the rest in the same order for all:
approval, lock, observing and planning again, comparing both plans, applying the new one phase by phase. Only what was
shown is applied (rule 48). The hosts are observed again in the round trip that locks them (:mod:`tasks.hosts.lock`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from typing import Any, Generic, Self, TypeVar, cast

from flows.runtime.apply import PlanChanged, needs_consent
from flows.runtime.approval import approval_needed_error, require_approval
from flows.runtime.approval_model import Approval, ApprovalRequest
from tasks.cluster.authority import ensure_ca_for_plan, ensure_operator_certificate
from tasks.cluster.locking import Facts, Locked, cluster_lock
from tasks.config.cluster import Cluster
from tasks.etcd.releases import fetch_etcd_releases
from tasks.output.progress import emit
from tasks.pki.plan import EMPTY_PKI_PLAN, PkiPlan
from tasks.plans.executor import run_stages
from tasks.plans.model import Outcome as PlanOutcome
from tasks.plans.model import Phase, Plan, RunContext
from tasks.plans.render import publish_plan
from tasks.releases.fetch import CachedRelease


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
    run_stages(draft.plan.stages, materials)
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
    given = require_approval(shown.plan, replace(asking, snapshot=shown.snapshot)) if asking else None
    lock = change.lock or cast(Any, cluster_lock(change.cluster, shown.plan.flow))
    with lock as locked:
        now = change.plan(locked.facts)
        _compare(change, now)
        now = now.approved(given) if given else now
        if now.plan.digest != shown.plan.digest:
            releases = change.fetch(change.cluster, now.plan)
        authority = ensure_ca_for_plan(change.cluster, replace(now.plan, authority=now.pki.authority))
        return change.apply(now, RunContext(change.cluster, locked.lock, PlanOutcome(now.plan), releases, authority))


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
        raise approval_needed_error(now.plan, replace(change.asking, snapshot=now.snapshot))
    else:
        raise PlanChanged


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
