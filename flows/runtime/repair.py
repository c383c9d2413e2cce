"""Repairs that the service starts: a check starts the run, and that run checks everything again."""

from datetime import UTC, datetime

from flows.declarations.clusters import AddMember, ReplaceMember
from flows.runtime.approval import confirm_or_ask_for_approval
from flows.runtime.approval_model import ApprovalRequest, RunNotNeeded
from flows.runtime.inspection import inspect_health, judge_cluster
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, Wording
from tasks.base.next_steps import format_steps
from tasks.base.run import current_run
from tasks.data.cluster.faults import find_drift
from tasks.errors import Refused
from tasks.health.repair import OBSTACLE_TEXTS, Obstacle, RepairSituation, find_repair_obstacle
from tasks.health.replacements import read_replacements, record_replacement
from tasks.health.verdict import Verdict
lazy from flows.runtime.prefect.repairs import (
    API_ERRORS,
    end_waiting_repairs,
    is_started_by_service,
    read_repair_history,
    resolve_failed_repair,
    start_repair,
)


def prepare_repair(verdict: Verdict) -> Wording:
    """In a check that a worker runs: start the repair that the advice names, or end one that is no longer needed.

    Returns:
        For the message, the next step after what the service has done about an advised replace-member; empty for any
        other advice.
    """
    advice, cluster = verdict.advice, verdict.observation.cluster
    if not current_run().deployed or not cluster.hosts:
        return ""
    steps = format_steps(advice.steps, advice.alternatives)
    try:
        if advice.is_healthy:
            resolve_failed_repair()
            end_waiting_repairs()
        if advice.flow != "replace-member":
            return ""
        if obstacle := _find_obstacle(verdict):
            return Message(f"The service does not start this repair: {OBSTACLE_TEXTS[obstacle]}. ", steps)
        start_repair(advice.members[0], str(advice.headline))
    except API_ERRORS as error:  # the fault has to be reported all the same
        reason = f"a request to Prefect has failed ({type(error).__name__})"
        return Message(f"The service could not start this repair: {reason}. ", steps)
    if cluster.repair == "automatic":
        return "Nothing. The service has started this repair; another message follows when it has ended."
    approve = Command("approve", cluster=cluster)
    return Message("The service has prepared this repair. To review and approve its plan, run: ", approve)


def authorize_replacement(cluster: Cluster, options: ReplaceMember) -> ApprovalRequest | None:
    """Return how to ask for approval; None if the run has a confirmation, or is an automatic repair.

    Raises:
        RunNotNeeded, Refused: See :func:`_check_repair_is_due`; or the confirmation is missing.
    """
    is_repair = _is_started_by_service() and not (options.accept or options.plan_only)
    approval = None if is_repair and cluster.repair == "automatic" else confirm_or_ask_for_approval(cluster, options)
    if is_repair:
        _check_repair_is_due(cluster, options.member)
    return approval


def record_if_replaced(cluster: Cluster, options: AddMember | ReplaceMember) -> None:
    """After a member has joined: if it was replaced, keep the service from replacing another one for a day."""
    if isinstance(options, ReplaceMember):
        record_replacement(cluster, options.member)


def _is_started_by_service() -> bool:
    if not current_run().deployed:
        return False
    return is_started_by_service()


def _check_repair_is_due(cluster: Cluster, member: str) -> None:
    """Check the cluster again, and decide as the check has that started this run.

    Raises:
        RunNotNeeded: The fault has gone, or another run is dealing with it.
        Refused: The cluster needs a person now.
    """
    verdict = judge_cluster(inspect_health(cluster))
    obstacle = _find_obstacle(verdict)
    if obstacle == "healthy":
        raise RunNotNeeded("skipped: the fault has gone, and nothing was changed")
    if lock_owner := verdict.observation.evidence.lock_owner:
        raise RunNotNeeded(f"skipped: {lock_owner} is changing the hosts")
    if obstacle or verdict.advice.members != (member,):
        raise Refused(
            f"the service does not replace {member}: {OBSTACLE_TEXTS[obstacle or 'other-advice']}",
            state=Message("nothing was changed. ", verdict.advice.summary),
            remedy=Command("check-cluster", cluster=cluster),
        ).with_steps(verdict.advice.steps, verdict.advice.alternatives)


def _find_obstacle(verdict: Verdict) -> Obstacle | None:
    evidence, now = verdict.observation.evidence, datetime.now(UTC)
    cluster, facts = evidence.cluster, evidence.state.facts
    is_paused, replacements = read_repair_history(cluster.name)
    versions = {host_facts.etcd_version for host_facts in facts.values()}
    is_upgrade_pending = cluster.release.version_set and versions != {cluster.release.version}
    situation = RepairSituation(
        evidence,
        verdict.advice,
        are_hashes_equal=any(
            result.has_passed and result.select("ok") for result in verdict.results if result.check.id == "data"
        ),
        has_pending_changes=is_upgrade_pending or bool(find_drift(cluster, facts, facts, now)),
        is_paused=is_paused,
        replacements=[*replacements, *read_replacements(cluster)],
        now=now,
    )
    return find_repair_obstacle(situation)
