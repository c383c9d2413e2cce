"""The result of all checks: the one judgement that check-cluster, ``status`` and the overview page show."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from tasks.base.findings import Finding
from tasks.base.output.promises import ClusterHealth, Promise, combine_promises, summarize_promises
from tasks.health.advice.model import Advice
from tasks.health.checks.backups import BackupCheck
from tasks.health.checks.inspection import HealthInspection
from tasks.health.checks.promises import judge_members, judge_stores

#: While the members need a repair, the findings of other checks than these mostly repeat the diagnosis.
_INDEPENDENT_CHECKS = ("backups", "restore", "certificates", "database")


@dataclass(frozen=True)
class Verdict:
    """What all checks have found.

    Args:
        findings: The findings of all checks, including those in ``backups``.
        doubts: Promises that are unknown, whatever the findings say.
    """

    inspection: HealthInspection
    findings: Sequence[Finding]
    backups: BackupCheck
    doubts: Sequence[Promise] = ()

    @cached_property
    def advice(self) -> Advice:
        """What to do next about the members and their data."""
        return self.inspection.advice

    @cached_property
    def member_promises(self) -> tuple[Promise, ...]:
        """The promises as far as they don't depend on the stores, which other runs change between two checks."""
        return (*self.doubts, *judge_members(self.inspection.evidence, self.advice, self.findings, self.backups))

    @property
    def member_findings(self) -> list[Finding]:
        """Likewise, the findings."""
        store_findings = self.backups.stores.findings
        return [finding for finding in self.findings if finding not in store_findings]

    @property
    def promises(self) -> tuple[Promise, ...]:
        """All five."""
        store_promises = judge_stores(self.backups.stores)
        causes = [promise for promise in store_promises if not promise.holds]  # a missing backup is named first
        return combine_promises([*causes, *self.member_promises, *store_promises])

    @property
    def health(self) -> ClusterHealth:
        """The state in a word or two."""
        return self._summarize(self.promises, self.findings)

    @property
    def member_health(self) -> ClusterHealth:
        """The cluster's health, without the stores."""
        return self._summarize(self.member_promises, self.member_findings)

    def _summarize(self, promises: Sequence[Promise], findings: Iterable[Finding]) -> ClusterHealth:
        if self.inspection.evidence.is_quorum_lost:
            return "no quorum"
        if not self.advice.is_healthy:
            return "degraded" if self.inspection.views else "unknown"
        health = summarize_promises(promises)
        has_error = any(finding.level == "error" for finding in findings)
        return "degraded" if health == "healthy" and has_error else health

    def select_news(self, findings: Iterable[Finding]) -> list[Finding]:
        """Return the errors and warnings that the advice does not already deal with."""
        problems = [finding for finding in findings if finding.level in ("error", "warning")]
        return [finding for finding in problems if self.advice.is_healthy or finding.check in _INDEPENDENT_CHECKS]

    @property
    def minor_findings(self) -> list[Finding]:
        """The findings that the advice has said already, and the warnings that can wait while no member serves."""
        evidence, advice = self.inspection.evidence, self.advice
        blocked_names = evidence.state.blocking_errors.keys() & advice.members
        repeated = [
            finding for finding in self.findings if finding.check == "reachable" and finding.host in blocked_names
        ]
        if self.inspection.views:
            return repeated
        # The advice for a restore describes the newest backup. What else is known against the backups stays visible.
        newest_backup_finding = self.backups.stores.storage[0]
        other_findings = [finding for finding in self.findings if finding not in self.backups.findings]
        return [
            *repeated,
            newest_backup_finding,
            *(finding for finding in other_findings if finding.level == "warning"),
        ]

    def with_findings(self, findings: Iterable[Finding]) -> Verdict:
        """Return the verdict with further findings."""
        return replace(self, findings=(*self.findings, *findings))
