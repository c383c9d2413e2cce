"""The report of the interruptions that tests have injected. Imports nothing of the product."""

from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

REPORTS = Path(__file__).parents[3] / "build/reports"
PROPERTY = "interruption"
_EXHAUSTIVE_TEST_MARK = "/every_"
INTERRUPTION_DESCRIPTIONS = {
    "killed": "the run is killed with SIGKILL",
    "cut": "the host's SSH sessions are cut, new ones are let in",
    "lost": "the host's SSH sessions are cut, new ones are refused until the run has ended",
    "power cut": "the host loses its power, and is booted when the run has ended",
}


@dataclass(frozen=True)
class InterruptionRow:
    """One line of the report.

    Args:
        flow: The interrupted flow.
        step: ``host/step``, preceded by its phase if the step occurs in several.
        kind: The kind of interruption.
        outcome: How the interrupted run ended.
        rerun: How the next run ended.
        seconds: The duration of both runs, including the boot.
    """

    flow: str
    step: str
    kind: str
    outcome: str
    rerun: str
    seconds: float


def write_report(reporter: Any) -> list[str]:
    """Write the rows that the tests of all processes have recorded, and return a summary for the terminal."""
    reports = [report for name in ("passed", "failed") for report in reporter.stats.get(name, [])]
    recorded_rows = [
        (report, value) for report in reports for name, value in report.user_properties if name == PROPERTY
    ]
    failed_count = sum(PROPERTY in dict(report.user_properties) for report in reporter.stats.get("failed", []))
    # Setup, call and teardown of a test each report the same properties; count them only once.
    rows = {
        tuple(value.items()): (InterruptionRow(**value), _EXHAUSTIVE_TEST_MARK in report.nodeid)
        for report, value in recorded_rows
    }
    lines = []
    for flow, is_exhaustive in sorted({(row.flow, is_exhaustive) for row, is_exhaustive in rows.values()}):
        flow_rows = [row for row, of_whole in rows.values() if (row.flow, of_whole) == (flow, is_exhaustive)]
        path = REPORTS / f"interruptions-{flow}{'' if is_exhaustive else '-sample'}.md"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(_table(flow, flow_rows, is_exhaustive, failed_count))
        lines.append(f"{flow}: {_figures(flow_rows, failed_count)}; see {path}")
    return lines


def _figures(rows: list[InterruptionRow], failed_count: int) -> str:
    counts = Counter(row.kind for row in rows)
    by_kind = ", ".join(f"{count} {kind}" for kind, count in counts.items())
    finished_count = sum(row.outcome.startswith("done") for row in rows)
    failure_note = f"; {failed_count} TESTS FAILED" if failed_count else ""
    return f"{len(rows)} interruptions ({by_kind}), {finished_count} survived without another run{failure_note}"


def _table(flow: str, rows: list[InterruptionRow], is_exhaustive: bool, failed_count: int) -> str:
    scope = "Steps of the plan, each by itself" if is_exhaustive else "A sample (`make interruptions` does every step)"
    lines = [f"# Interruptions of {flow}", "", f"{scope}: {_figures(rows, failed_count)}.", ""]
    lines += [f"- {name}: {description}" for name, description in INTERRUPTION_DESCRIPTIONS.items()]
    if is_exhaustive:
        lines += ["", "A host without power loses all unsynced data, and so does the worker at the end of each run."]
    lines += ["", "Each came in the middle of the step; the next run had to end with one healthy cluster.", ""]
    lines += ["| step | interruption | how that run ended | the next run | seconds |", "|---|---|---|---|---:|"]
    for row in rows:
        outcome = row.outcome.replace("|", "\\|").replace("\n", " ")
        lines.append(f"| {row.step} | {row.kind} | {outcome} | {row.rerun} | {row.seconds:.0f} |")
    return "\n".join(lines) + "\n"
