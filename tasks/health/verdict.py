"""The result of all checks: the one judgement that check-cluster, ``status`` and the overview page show.

No check is named here; what a finding means is in the declaration of its check.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

from tasks.base.findings import Finding
from tasks.base.output.promises import BACKUP_PROMISES, ClusterHealth, Promise, combine_promises, summarize_promises
from tasks.health.advice.model import Advice
from tasks.health.model import AnyCheck, CheckResult
from tasks.health.observe import Observation
from tasks.health.promises import judge_member_promises, judge_store_promises


@dataclass(frozen=True)
class Verdict:
    """What all checks have found.

    Args:
        results: One for each check that has run.
        doubts: Promises that are unknown, whatever the findings say.
    """

    observation: Observation
    results: Sequence[CheckResult]
    doubts: Sequence[Promise] = ()

    @property
    def advice(self) -> Advice:
        """What to do next about the members and their data."""
        return self.observation.advice

    @property
    def findings(self) -> list[Finding]:
        """The findings of all checks."""
        return [finding for result in self.results for finding in result.findings]

    @property
    def store_results(self) -> list[CheckResult]:
        """The results that depend only on the stores, which other runs change between two checks."""
        return [result for result in self.results if "stores" in result.check.selections]

    @property
    def member_results(self) -> list[CheckResult]:
        """All other results."""
        return [result for result in self.results if "stores" not in result.check.selections]

    @property
    def other_errors(self) -> list[Finding]:
        """The first error of each check that no promise speaks for, such as that of an open cluster."""
        results = (result for result in self.member_results if not result.check.promises)
        return [error for result in results for error in result.select("error")[:1]]

    @cached_property
    def store_promises(self) -> tuple[Promise, ...]:
        """The last two promises, as far as the stores show them."""
        return judge_store_promises(self.observation.evidence.backup, self.store_results)

    @cached_property
    def member_promises(self) -> tuple[Promise, ...]:
        """The promises as far as they don't depend on the stores."""
        return (*self.doubts, *judge_member_promises(self.observation, self.member_results))

    @property
    def promises(self) -> tuple[Promise, ...]:
        """All five."""
        causes = [promise for promise in self.store_promises if not promise.holds]  # a missing backup is named first
        return combine_promises([*causes, *self.member_promises, *self.store_promises])

    @property
    def health(self) -> ClusterHealth:
        """The state in a word or two."""
        return self._summarize(self.promises, self.results)

    @property
    def member_health(self) -> ClusterHealth:
        """The cluster's health, without the stores."""
        return self._summarize(self.member_promises, self.member_results)

    def _summarize(self, promises: Sequence[Promise], results: Iterable[CheckResult]) -> ClusterHealth:
        if self.observation.evidence.is_quorum_lost:
            return "no quorum"
        if not self.advice.is_healthy:
            return "degraded" if self.observation.views else "unknown"
        health = summarize_promises(promises)
        has_error = self.other_errors or (health == "healthy" and any(result.select("error") for result in results))
        return "degraded" if has_error and health != "unknown" else health

    def list_news(self, results: Iterable[CheckResult]) -> list[tuple[AnyCheck, Finding]]:
        """Return the problems that the diagnosis can't be about, each with its check: for a summary, or a message."""
        return [
            (check, finding)
            for check, findings, _ in results
            for finding in findings
            if finding.is_problem and not self._may_be_symptom(check, finding) and not self._is_minor(check, finding)
        ]

    def _may_be_symptom(self, check: AnyCheck, finding: Finding) -> bool:
        if self.advice.is_healthy or (check.warns_independently and finding.level == "warning"):
            return False
        return check.is_diagnosed or check.repeats_advice is not None

    @property
    def minor_findings(self) -> list[Finding]:
        """The problems that a full report shows only with its details."""
        return [
            finding for check, findings, _ in self.results for finding in findings if self._is_minor(check, finding)
        ]

    def _is_minor(self, check: AnyCheck, finding: Finding) -> bool:
        """Whether the advice has said it already, or it is a warning that can wait until a member serves again."""
        if self.advice.is_healthy or not finding.is_problem:
            return False
        if check.repeats_advice and check.repeats_advice(finding, self.advice, self.observation):
            return True
        return finding.level == "warning" and not self.observation.views and check.promises.isdisjoint(BACKUP_PROMISES)


def select_diagnosed_errors(results: Iterable[CheckResult]) -> tuple[Finding, ...]:
    """Return the errors about members. As long as there is one, nothing may call the cluster healthy."""
    return tuple(error for result in results if result.check.is_diagnosed for error in result.select("error"))
