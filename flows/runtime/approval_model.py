"""An approval, the request for one, and the exception that suspends a run until it is given."""

from dataclasses import dataclass

lazy from tasks.machines.plans.model import Plan


@dataclass(frozen=True)
class Approval:
    """What the person typed."""

    cluster: str
    reason: str
    approved_by: str = ""


@dataclass(frozen=True)
class ApprovalRequest:
    """How a person is asked for approval.

    Args:
        timeout_seconds: How long a plan waits for its approval.
        answer: The form that resumed this run; None if there is none yet.
        digest: The digest of the plan that the form has shown.
        snapshot: Name of the data that the plan restores; it is stored with the form, for the attempt that follows.
        expiry_reason: Why an earlier confirmation or approval is no longer valid.
        asked_at: Unix time at which the run started to wait for ``answer``; 0 without one.
    """

    timeout_seconds: float
    requested_by: str
    reason: str
    answer: Approval | None = None
    digest: str = ""
    snapshot: str = ""
    expiry_reason: str = ""
    asked_at: float = 0.0


class ApprovalNeeded(Exception):
    """Ends the flow's code, so that its locks and files are released before the run is suspended.

    Args:
        question: Digest and snapshot of the plan, stored as the key of the pause.
        why_again: Why an earlier approval is not valid; empty if there was none.
    """

    def __init__(self, plan: Plan, question: str, request: ApprovalRequest, why_again: str) -> None:
        super().__init__("the plan waits for approval")
        self.plan = plan
        self.question = question
        self.asked = request
        self.why_again = why_again


class RunNotNeeded(Exception):
    """Ends a repair whose fault has gone while it waited; the text is the message of its skipped run."""
