"""The reports of check-cluster and preflight-cluster."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from pydantic import computed_field

from tasks.base.findings import Finding, FindingLevel, worst_finding_level
from tasks.base.messages import Message, Wording
from tasks.base.next_steps import NextStep
from tasks.base.output.blocks import Block, Headline, LabelledLines, Notes, Text
from tasks.base.output.findings import findings_table, format_remedies
from tasks.base.output.next_steps import render_steps
from tasks.base.output.promises import PROMISE_SIGNS, Promise
from tasks.base.output.report import RenderOnly, Report
from tasks.base.output.units import plural
from tasks.errors import to_single_line
from tasks.health.advice.model import Advice
from tasks.health.promises import describe_reservation


class FindingsReport(Report):
    """The findings of checks."""

    cluster: str
    findings: tuple[Finding, ...]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def verdict(self) -> FindingLevel:
        """The most severe level of all findings."""
        return worst_finding_level(self.findings)

    @property
    def exit_code(self) -> int:
        """1 if there is an error; 0 if there are only warnings."""
        return 1 if self.verdict == "error" else 0

    def render_details(self) -> Iterator[Block]:
        """Yield the checks that have passed."""
        yield self._table_of([finding for finding in self.findings if finding.level == "ok"])

    def _table_of(self, findings: Iterable[Finding]) -> Block:
        all_hosts = {finding.host for finding in self.findings if finding.host}
        return findings_table(findings, all_hosts=all_hosts)

    def render_first_error(self) -> Iterator[Block]:
        """Yield the first error as a headline, if there is one."""
        for finding in self.findings:
            if finding.level == "error":
                yield Headline(Message(f"{self.cluster}: ", finding.summary), "error")
                yield Text("")
                return

    def render_problems(self, success_word: str) -> Iterator[Block]:
        """Yield the findings that are not ok, and the counts; ``success_word`` is the verdict if nothing has failed."""
        problems = [finding for finding in self.findings if finding.level != "ok"]
        yield self._table_of(problems)
        verdict_parts = [] if self.exit_code else [success_word]
        for level in ("error", "warning"):
            if count := sum(finding.level == level for finding in problems):
                verdict_parts.append(plural(count, level))
        verdict = ", ".join(verdict_parts) or f"not {success_word}"
        counts = f"{plural(len(self.findings) - len(problems), 'check')} passed"
        if skipped_count := sum(finding.level == "skipped" for finding in problems):
            counts += f", {skipped_count} skipped"
        yield Headline(f"{self.cluster}: {verdict}; {counts}", "error" if self.exit_code else "ok")


class PreflightReport(FindingsReport):
    """Output of preflight-cluster."""

    @property
    def artifact_name(self) -> str:
        """The name is the same as for the preflight checks of other flows."""
        return "preflight"

    def render(self) -> Iterator[Block]:
        """See :class:`~tasks.base.output.report.Report`."""
        yield from self.render_first_error()
        yield from self.render_problems("ready")
        yield Notes(format_remedies(self.cluster, self.findings))


class CheckReport(FindingsReport):
    """Output of check-cluster."""

    headline: Wording
    """State of the cluster in one sentence."""
    promises: tuple[Promise, ...]
    """The cluster is healthy if none is broken or unknown."""
    details: tuple[Wording, ...]
    """What logs, hosts and stores show about it, one line each."""
    steps: tuple[NextStep, ...]
    """What to do, in this order."""
    alternatives: tuple[NextStep, ...]
    """What a person may do instead; the text of each says when."""
    command: Wording
    """Command of the last step; empty if it has none. It can succeed only after the steps before it."""
    diagnosis: str
    """Stable name of the diagnosis; `healthy` if the members and their data need nothing."""
    members: tuple[str, ...]
    """Names of the members that the steps are about."""
    advice: RenderOnly[Advice]
    minor_findings: RenderOnly[tuple[Finding, ...]]

    @classmethod
    def from_findings(
        cls,
        cluster_name: str,
        findings: Iterable[Finding],
        advice: Advice,
        promises: Sequence[Promise],
        minor_findings: Iterable[Finding] = (),
        other_errors: Iterable[Finding] = (),
    ) -> CheckReport:
        """Create the report from the findings, and from the advice on what to do next.

        Args:
            minor_findings: Those that add nothing to the advice; they are shown only with the details.
            other_errors: Those that break no promise; the headline names them.
        """
        reservation = describe_reservation(promises, other_errors) if advice.is_healthy else ""
        return cls(
            cluster=cluster_name,
            findings=tuple(findings),
            headline=reservation or advice.headline,
            promises=tuple(promises),
            details=advice.details,
            steps=advice.steps,
            command=advice.command,
            diagnosis=advice.diagnosis,
            members=advice.members,
            alternatives=advice.alternatives,
            advice=advice,
            minor_findings=tuple(minor_findings),
        )

    @property
    def exit_code(self) -> int:
        """1 if a promise is broken, there is an error, or the members need something."""
        is_promise_broken = any(promise.state == "broken" for promise in self.promises)
        return 1 if is_promise_broken or self.verdict == "error" or not self.advice.is_healthy else 0

    @property
    def is_degraded(self) -> bool:
        """Whether a promise is unknown."""
        return any(promise.state == "unknown" for promise in self.promises)

    @property
    def artifact_name(self) -> str:
        """See :class:`~tasks.base.output.report.Report`."""
        return "check"

    def render(self) -> Iterator[Block]:
        """Yield the state first, and the next command last."""
        if self.advice.is_healthy:
            yield from self._render_verdict()
        else:
            yield Headline(Message(f"{self.cluster}: ", self.headline), "error")
            yield Text("")
            lines = (self.advice.stake, *self.details) if self.advice.stake else self.details
            yield Notes([Message("  - ", to_single_line(line)) for line in lines])
        findings = [finding for finding in self.findings if finding not in self.minor_findings]
        yield self._table_of(finding for finding in findings if finding.level not in ("ok", "skipped"))
        skipped = [Message(f"{finding.check}: ", finding.summary) for finding in findings if finding.level == "skipped"]
        yield Notes(skipped, title="not fully checked:")
        yield Text("")
        remedies = format_remedies(self.cluster, map(self._drop_competing_remedy, findings))
        if self.advice.is_healthy:
            yield Notes([line.lstrip(" ") for line in remedies], title="what to do:")
            return
        yield Notes([line.lstrip(" ") for line in remedies], title="about these findings:")
        yield Text("")
        yield Text(f"what to do (diagnosis: {self.diagnosis}):")
        yield from render_steps(self.steps, self.alternatives, indent=2)

    def render_details(self) -> Iterator[Block]:
        """Yield the checks that have passed, and the errors that the diagnosis explains."""
        if not self.advice.is_healthy:
            yield self._list_promises()
        yield self._table_of(
            finding for finding in self.findings if finding.level == "ok" or finding in self.minor_findings
        )

    def _render_verdict(self) -> Iterator[Block]:
        """Yield the state and the promises of a cluster whose members need nothing."""
        is_healthy = all(promise.holds for promise in self.promises)
        if self.exit_code and is_healthy:  # an error that breaks no promise, as of the monitoring
            yield from self.render_first_error()
        else:
            verdict = Message(f"{self.cluster}: ", self.headline, ", and can be restored" if is_healthy else "")
            warning_count = sum(finding.level == "warning" for finding in self.findings)
            if warning_count:
                verdict += f"; {plural(warning_count, 'warning')}"
            yield Headline(verdict, "error" if self.exit_code else "warning" if warning_count else "ok")
        yield self._list_promises()

    def _list_promises(self) -> LabelledLines:
        return LabelledLines(
            tuple((f"{PROMISE_SIGNS[promise.state]} {promise.name}", promise.evidence) for promise in self.promises)
        )

    def _drop_competing_remedy(self, finding: Finding) -> Finding:
        """The finding, without its remedy if that would compete with the advised command.

        That command deals with the members, and warnings can wait for the next check.
        """
        if self.advice.is_healthy:
            return finding
        if finding.host in self.members and "join" in self.advice.step_kinds:  # only its own tool can add that member
            return replace(finding, remedy="")
        is_covered = finding.level != "error" or finding.remedy == self.command
        return replace(finding, remedy="") if self.command and is_covered else finding
