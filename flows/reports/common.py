"""Results that several flows return, for the command line and for programs."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, NotRequired, TypedDict

from tasks.findings import Finding, FindingLevel, worst_finding_level
from tasks.output import tables
from tasks.output.outputs import From, picked
from tasks.output.units import plural
from tasks.plans import render
from tasks.plans.model import Plan
from tasks.plans.render import PlanJson

if TYPE_CHECKING:
    from tasks.cluster.advice import Advice


class Result:
    """Result of a flow, as text and as JSON. ``shape`` is the TypedDict of the JSON."""

    shape: ClassVar[Any]

    @property
    def exit_code(self) -> int:
        """1 if something failed without raising an error; otherwise 0."""
        return 0

    def as_text(self) -> str:
        """Human-readable text."""
        raise NotImplementedError

    def details(self) -> str:
        """What ``--verbose`` shows before that text."""
        return ""

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        return picked(self.shape, self)


class MemberJson(TypedDict):
    """A member for ``--json``."""

    name: str
    id: Annotated[str, "Of etcd, hexadecimal.", From("member_id")]
    cluster_id: str
    endpoint: str
    version: str
    leader: Annotated[bool, From("is_leader")]
    learner: bool
    db_bytes: int
    db_in_use_bytes: int
    revision: int
    raft_index: int
    raft_term: int
    errors: Annotated[list[str], "Alarms and other errors that the member reports."]


class PlannedJson(TypedDict):
    """Output of flows that apply a plan."""

    plan: PlanJson
    applied: Annotated[bool, "Whether the plan was applied."]


class CheckJson(TypedDict):
    """Output of check-cluster and preflight-cluster."""

    cluster: str
    verdict: Annotated[FindingLevel, "The most severe level of all findings."]
    findings: list[Finding]
    headline: NotRequired[Annotated[str, "State of the cluster in one sentence; only in check-cluster."]]
    command: NotRequired[Annotated[str, "Command to run next; empty if there is none. Only in check-cluster."]]


_ONLY_SHOWN = "nothing was changed; to apply this plan, run the same command without --plan"


@dataclass(frozen=True)
class PlannedResult(Result):
    """Result of a flow that applies a plan and reports nothing else."""

    shape: ClassVar[Any] = PlannedJson
    plan: Plan
    applied: bool

    def as_text(self) -> str:
        """Human-readable text."""
        return self.summary()

    def summary(self, done: str = "done") -> str:
        """The plan; after it was applied, what was done, and the plan's notes."""
        if not self.applied:
            return render.as_text(self.plan) + ("" if self.plan.empty else f"\n{_ONLY_SHOWN}")
        return "\n".join([f"{self.plan.cluster}: {done}", *render.notes(self.plan)])


@dataclass(frozen=True)
class CheckResult(Result):
    """Result of check-cluster and preflight-cluster.

    Args:
        advice: The state of the cluster in one sentence, and the next command; None for a preflight.
    """

    shape = CheckJson
    cluster: str
    findings: tuple[Finding, ...]
    good: str = "healthy"
    advice: Advice | None = None

    @property
    def exit_code(self) -> int:
        """1 if there is an error, or if something has to be done about the cluster; 0 if there are only warnings."""
        return 1 if worst_finding_level(self.findings) == "error" or self._urgent else 0

    @property
    def _urgent(self) -> bool:
        return self.advice is not None and self.advice.action != "none"

    @property
    def advised(self) -> tuple[Finding, ...]:
        """The findings, without remedies that would compete with the advised command.

        That command deals with members that are stopped, and warnings can wait for the next check.
        """
        if not (self.advice and self.advice.command):
            return self.findings
        covered = [
            one
            for one in self.findings
            if one.level != "error" or one.check == "service" or one.remedy == self.advice.command
        ]
        return tuple(replace(one, remedy="") if one in covered else one for one in self.findings)

    def details(self) -> str:
        """The checks that have passed."""
        passed = [finding for finding in self.findings if finding.level == "ok"]
        return tables.format_text_table(tables.findings_table(passed, every="all hosts")) if passed else ""

    def as_text(self) -> str:
        """Human-readable text; what is in order is only counted."""
        odd = [finding for finding in self.findings if finding.level != "ok"]
        errors = sum(finding.level == "error" for finding in odd)
        warnings = sum(finding.level == "warning" for finding in odd)
        well = [] if self.exit_code else [self.good]
        counts = [plural(count, what) for count, what in ((errors, "error"), (warnings, "warning")) if count]
        verdict = ", ".join([*well, *counts]) or f"not {self.good}"
        first = next((one for one in odd if one.level == "error"), None)
        head = [f"{self.cluster}: {first.host + ': ' if first.host else ''}{first.text}", ""] if first else []
        head = [f"{self.cluster}: {self.advice.text}", ""] if self.advice and self._urgent else head
        shown = [tables.format_text_table(tables.findings_table(odd, every="all hosts")), ""] if odd else []
        passed = f"; {plural(len(self.findings) - len(odd), 'check')} passed"
        lines = [*head, *shown, f"{self.cluster}: {verdict}{passed}"]
        return "\n".join([*lines, *tables.format_remedies(self.cluster, self.advised)])

    def as_json(self) -> dict[str, Any]:
        """For ``--json``; keys are stable."""
        findings = [asdict(finding) for finding in self.findings]
        more = {"headline": self.advice.headline, "command": self.advice.command} if self.advice else {}
        return {"cluster": self.cluster, "verdict": worst_finding_level(self.findings), "findings": findings, **more}
