"""Findings: the results of checks, and what to do about them."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from tasks.base.messages import Wording
from tasks.errors import EtcdFlowsError, to_single_line

FindingLevel = Literal["ok", "skipped", "waived", "warning", "error"]


@dataclass(frozen=True)
class Finding:
    """The result of one check."""

    level: FindingLevel
    """`ok`, `warning` (works, but needs attention), `error` (does not work, or will soon fail), `waived` (a problem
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

    @classmethod
    def of(cls, level: FindingLevel, text: Wording, remedy: Wording = "", host: str | None = None) -> Finding:
        """Create a finding without a name; it gets that of the check that yields it."""
        return cls(level, "", text, host, remedy)

    @classmethod
    def ok(cls, text: Wording, host: str | None = None) -> Finding:
        """Say what was seen to be right."""
        return cls.of("ok", text, "", host)

    @classmethod
    def skipped(cls, text: Wording, remedy: Wording = "", host: str | None = None) -> Finding:
        """Say what was left out."""
        return cls.of("skipped", text, remedy, host)

    @classmethod
    def warning(cls, text: Wording, remedy: Wording = "", host: str | None = None) -> Finding:
        """Say what works, but needs attention."""
        return cls.of("warning", text, remedy, host)

    @classmethod
    def error(cls, text: Wording, remedy: Wording = "", host: str | None = None) -> Finding:
        """Say what does not work, or will soon fail."""
        return cls.of("error", text, remedy, host)

    @classmethod
    def from_error(
        cls, level: FindingLevel, error: EtcdFlowsError, prefix: str = "", host: str | None = None
    ) -> Finding:
        """Report an error, with its remedy."""
        return cls.of(level, prefix + error.message if prefix else error.message, error.remedy or "", host)

    @property
    def is_problem(self) -> bool:
        """Whether it is a warning or an error."""
        return self.level in ("warning", "error")

    @property
    def summary(self) -> Wording:
        """The text, with the host's name in front if the finding is about one host."""
        return f"{self.host}: " + self.text if self.host else self.text


def worst_finding_level(findings: Iterable[Finding]) -> FindingLevel:
    """Return the most severe level among the findings; ``ok`` if there are none."""
    levels = {finding.level for finding in findings}
    by_severity: tuple[FindingLevel, ...] = ("error", "waived", "warning")
    return next((level for level in by_severity if level in levels), "ok")
