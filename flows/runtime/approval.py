"""Approval of a plan by a person, for runs of a deployment that were started without a confirmation.

The run is suspended with a form (:mod:`flows.runtime.prefect.suspend`). When it is submitted, any free worker runs the
flow again with the same parameters. The flow plans again, and asks again if the plan differs from the approved one
(design.md#approval).
"""

from flows.declarations.backups import DisasterRestore
from flows.declarations.clusters import ReplaceMember
from flows.runtime.approval_model import Approval, ApprovalNeeded, ApprovalRequest
from flows.runtime.requester import name_requester
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options
from tasks.base.output.progress import emit
from tasks.base.run import current_run
from tasks.errors import NotConfirmed
lazy from flows.runtime.prefect.schedules import describe_run_lateness
lazy from flows.runtime.prefect.suspend import read_last_approval
lazy from tasks.machines.plans.model import Plan

_UNNAMED = "an unnamed user"
#: Leaves room for the second name in a record.
_MAX_NAME_LENGTH = 200


def confirm_or_ask_for_approval(cluster: Cluster, options: DisasterRestore | ReplaceMember) -> ApprovalRequest | None:
    """How to ask for approval, if a run of a deployment has no valid confirmation; otherwise None.

    Raises:
        Refused: The confirmation is missing or wrong, and nobody can be asked. A plan needs none.
    """
    if options.plan_only:
        return None
    request = build_approval_request(options.confirm, options.approval_seconds, options.requested_by, options.reason)
    if request is None:
        check_confirmation(cluster, options.confirm)
    elif request.answer:
        current_run().resume_after_approval()
    return request


def build_approval_request(confirm: str, seconds: float, requested_by: str, reason: str) -> ApprovalRequest | None:
    """How to ask for approval; None if the run has a valid confirmation, or is not a run of a deployment."""
    expired = confirmation_expiry_reason() if confirm else ""
    if not current_run().deployed or (confirm and not expired):
        return None
    return ApprovalRequest(seconds, name_requester(requested_by), reason, *read_last_approval(expired))


def confirmation_expiry_reason() -> str:
    """Why the confirmation of this run is no longer valid; empty if it is.

    It is valid only for the first attempt, and only if that starts in time: a run waits for a worker without limit, and
    Prefect's UI offers Retry for every run that has ended, however old.
    """
    if not current_run().deployed:
        return ""
    if current_run().attempt > 1:
        return "the confirmation has expired: it was valid only for the first attempt of this run"
    late = describe_run_lateness()
    return late and f"the confirmation has expired: this run found no worker until {late} after it was due"


def check_confirmation(cluster: Cluster, confirm: str, *, is_plan_saved: bool = False) -> None:
    """Refuse unless the cluster's name was given as confirmation, and that is still valid.

    Args:
        is_plan_saved: Whether the run applies a plan that an earlier run has shown, and so takes no ``--plan``.
    """
    review = Message() if is_plan_saved else Message("review the plan (", Options("--plan"), "), then ")
    confirmation = Options("--confirm", cluster.name)
    if confirm != cluster.name:
        problem = f"the confirmation is {confirm!r}" if confirm else "the confirmation is missing"
        raise NotConfirmed(
            f"{problem}; expected the cluster's name, {cluster.name!r}",
            remedy=Message(review, "run again with ", confirmation),
        )
    if expired := confirmation_expiry_reason():
        raise NotConfirmed(
            expired, remedy=Message(review, "start a new run with ", confirmation, ", instead of a retry")
        )


def require_approval(plan: Plan, request: ApprovalRequest) -> Approval:
    """Return the approval of this plan.

    Raises:
        ApprovalNeeded: The plan has not been approved yet.
    """
    answer = request.answer
    if answer is None:
        raise approval_needed_error(plan, request, request.expiry_reason)
    if answer.cluster.strip() != plan.cluster:
        raise approval_needed_error(plan, request, f"{answer.cluster!r} was typed, which is not this cluster's name.")
    if request.digest != plan.digest:
        raise approval_needed_error(plan, request)
    current_run().approval = f"{answer.approved_by or _UNNAMED}: {answer.reason}"
    emit("info", f"approved by {current_run().approval}")
    return answer


def name_requesters(typed_name: str, request: ApprovalRequest | None) -> str:
    """Return who has requested the current run, and who has approved it: ``alice, approved by bob``.

    Both are one text, since the records on hosts and in stores have one field for that.

    Args:
        typed_name: The option ``requested_by``.
    """
    requester = name_requester(typed_name)
    if request is None or request.answer is None:
        return requester
    return f"{requester[:_MAX_NAME_LENGTH] or _UNNAMED}, approved by {request.answer.approved_by or _UNNAMED}"


_CHANGED = "The hosts have changed since the plan was approved, and so has the plan."


def approval_needed_error(plan: Plan, request: ApprovalRequest, why_again: str = _CHANGED) -> ApprovalNeeded:
    """Create the exception that suspends the run until a plan is approved.

    Args:
        why_again: Why an earlier approval is not valid; empty if there was none. By default, the plan has changed.
    """
    if why_again:
        emit("warning", f"approval needed again: {why_again}")
    return ApprovalNeeded(plan, f"{plan.digest}\n{request.snapshot}", request, why_again)
