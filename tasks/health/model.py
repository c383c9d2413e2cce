"""The declaration of a check, and its result. CONTRIBUTING.md says how to add one."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, Literal, NamedTuple

from tasks.base.findings import Finding, FindingLevel
from tasks.base.host_names import format_host_names
from tasks.base.messages import Message, Wording
from tasks.base.output.promises import Promise, PromiseName, PromiseState
from tasks.health.advice.model import Advice
from tasks.health.observe import Observation

#: Who runs a check. ``members`` and ``stores`` together are check-cluster and ``status``; the checks of ``stores`` ask
#: no host or member, so that the overview page can repeat them after each backup. ``preflight`` is for hosts that
#: get a member, and ``member-host`` that part of it without which an existing member would not start on any data.
#: ``doctor`` is about this machine, and reads nothing in advance.
Selection = Literal["members", "stores", "preflight", "member-host", "doctor"]


@dataclass(frozen=True, eq=False)
class Check[*Facts]:
    """All that is decided about a check. Each module of checks lists its own in ``CHECKS``.

    Args:
        id: The name that its findings have. If several checks share one, a slash and a word follow: ``backups/age``.
        reads: Returns the arguments for ``judge``, once for each subject; nothing if the check does not apply now.
        judge: Returns its findings, each with its remedy. If it gets a member, they are about that one by default.
        selections: Who runs it.
        shows: The promise for which its findings of the level ``ok`` are the evidence.
        error_breaks: The promises that are broken while it has an error; likewise the next three.
        skip_withdraws: The promises that are not made if it has left something out.
        predicts_refusal_of: The flows that would refuse to run while it has an error; the advice says so before it
            names one of them. This refuses nothing: each flow has its own checks.
        refuses_setup: Whether the preflight refuses a flow while it has an error that was not accepted.
        is_diagnosed: Whether its errors keep the diagnosis from being ``healthy``.
        repeats_advice: Whether a problem says only what the advice says, or ends with the advised command.
        warns_independently: Whether its warnings are news with any diagnosis, despite the two fields before.
        needs_idle_hosts: Whether its problems mean nothing while another run is between two of its steps.
        failure_level: The level of the finding if ``judge`` raises an error.
        time_factor: How many times as long as the others ``doctor`` waits for it.
    """

    id: str
    reads: Callable[[Observation], Iterable[tuple[*Facts]]]
    judge: Callable[[*Facts], Finding | Iterable[Finding]]
    _: KW_ONLY
    selections: tuple[Selection, ...] = ("members",)
    shows: PromiseName | None = None
    error_breaks: tuple[PromiseName, ...] = ()
    warning_breaks: tuple[PromiseName, ...] = ()
    warning_doubts: tuple[PromiseName, ...] = ()
    skip_withdraws: tuple[PromiseName, ...] = ()
    predicts_refusal_of: tuple[str, ...] = ()
    refuses_setup: bool = False
    is_diagnosed: bool = False
    repeats_advice: Callable[[Finding, Advice, Observation], bool] | None = None
    warns_independently: bool = False
    needs_idle_hosts: bool = False
    failure_level: FindingLevel = "warning"
    time_factor: int = 1

    @property
    def name(self) -> str:
        """The name in reports, and for ``--accept``."""
        return self.id.partition("/")[0]

    @property
    def promises(self) -> set[PromiseName]:
        """The promises that its problems break, or put in doubt."""
        return {*self.error_breaks, *self.warning_breaks, *self.warning_doubts}


AnyCheck = Check[*tuple[Any, ...]]


def preflight_check[*Facts](
    check_id: str,
    reads: Callable[[Observation], Iterable[tuple[*Facts]]],
    judge: Callable[[*Facts], Finding | Iterable[Finding]],
    *other_selections: Selection,
) -> Check[*Facts]:
    """Declare a check whose errors refuse the flows that set up members, unless the operator accepts them by name."""
    return Check(check_id, reads, judge, selections=("preflight", *other_selections), refuses_setup=True)


def doctor_check[*Facts](
    check_id: str,
    reads: Callable[[Observation], Iterable[tuple[*Facts]]],
    judge: Callable[[*Facts], Finding | Iterable[Finding]],
) -> Check[*Facts]:
    """Declare a check of something that this machine needs to run flows; if it can't be read, that is an error."""
    return Check(check_id, reads, judge, selections=("doctor",), failure_level="error")


class CheckResult(NamedTuple):
    """What a check that has run has found; it may have nothing to say.

    Args:
        is_complete: False if an error has ended it; then none of its promises is known to be kept.
    """

    check: AnyCheck
    findings: Sequence[Finding]
    is_complete: bool = True

    @property
    def has_passed(self) -> bool:
        """Whether it has no problem, and has not been skipped altogether."""
        levels = {finding.level for finding in self.findings}
        return not levels & {"error", "warning"} and levels != {"skipped"}

    def select(self, level: FindingLevel) -> list[Finding]:
        """Return the findings of this level."""
        return [finding for finding in self.findings if finding.level == level]

    def judge_promises(self, level: Literal["error", "warning"]) -> list[Promise]:
        """Return the promises that its findings of this level break, or put in doubt."""
        findings = self.select(level)
        states: dict[PromiseName, PromiseState] = dict.fromkeys(self.check.error_breaks, "broken")
        if level == "warning":
            states = dict.fromkeys(self.check.warning_doubts if self.is_complete else self.check.promises, "unknown")
            states |= dict.fromkeys(self.check.warning_breaks, "broken")
        return [Promise(name, state, _describe_first(findings)) for name, state in states.items() if findings]


def _describe_first(findings: Sequence[Finding]) -> Wording:
    """The first finding, with all hosts that share it."""
    text = findings[0].text
    hosts = sorted({finding.host for finding in findings if finding.host and finding.text == text})
    return Message(f"{format_host_names(hosts)}: ", text) if hosts else text
