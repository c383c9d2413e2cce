"""Findings: the results of checks, and what to do about them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from tasks.base.messages import Wording
from tasks.errors import to_single_line

FindingLevel = Literal["ok", "skipped", "waived", "warning", "error"]


@dataclass(frozen=True)
class Finding:
    """The result of one check."""

    level: FindingLevel
    """`ok`, `warning` (works, but needs attention), `error` (does not work, or will soon fail), `waived` (an error
    that the operator accepted), or `skipped` (what a check has left out; this does not change the verdict)."""
    check: str
    """Short stable name, to accept or filter findings: `clock`, `certificates`."""
    text: Wording
    """What was found, with numbers."""
    host: str | None = None
    """Null for the whole cluster, or for this machine."""
    remedy: Wording = ""
    """What to do; empty if nothing."""

    def __post_init__(self) -> None:
        for name in ("text", "remedy"):  # they repeat what hosts and members have reported
            object.__setattr__(self, name, to_single_line(getattr(self, name)))

    @property
    def summary(self) -> Wording:
        """The text, with the host's name in front if the finding is about one host."""
        return f"{self.host}: " + self.text if self.host else self.text


def worst_finding_level(findings: Iterable[Finding]) -> FindingLevel:
    """Return the most severe level among the findings; ``ok`` if there are none."""
    levels = {finding.level for finding in findings}
    by_severity: tuple[FindingLevel, ...] = ("error", "waived", "warning")
    return next((level for level in by_severity if level in levels), "ok")
