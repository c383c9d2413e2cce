"""Checks what a command prints for people. Pure.

The fields of a report are compared with the truth, so its text is true if it says what they say.
"""

import re
from collections.abc import Sequence

from tasks.base.output.units import plural
from tasks.machines.timelines.record import MIN_REVISION_BUMP
from tests.support.robustness.health import is_not_compared
from tests.support.robustness.rules import Rule, Violation
from tests.support.robustness.statements import Document

_NOTHING_LOST = r"\b(nothing|no writes?|no data) (is|are|was|were|will be) lost|\blost +nothing"
_ALL_WRITES_KEPT = r"none of the (other )?writes"
_ALL_DATA_GONE = r"^ *lost +whatever was written after "
_HEALTHY = r"^\S+: healthy\b"


def check_output(output: str) -> None:
    """Check all output of a command. The command line prints an exception that it did not expect as an error."""
    if "Traceback (most recent call last)" in output or '"message": "unexpected error' in output:
        raise Violation(Rule.NO_CRASH, output[-1000:])
    if "PRIVATE KEY-----" in output:
        raise Violation(Rule.NO_SECRETS, "the output contains one")


def check_text(command: Sequence[str], report: Document, text: str) -> None:
    """Check that the text of a report agrees with its fields."""
    if report.get("loss"):
        _check_no_false_comfort(report["loss"], text)
        _check_loss_is_printed(report["loss"], text)
    if command[0] == "check-cluster":
        _check_verdict(report, text)
    elif command[0] == "snapshot-backup":
        _require_line(text, f"snapshot {report['snapshot'].rpartition('-')[2]} stored")
    elif command[0] in ("add-member", "replace-member"):
        _check_previous_data(report, text)
    elif command[0] == "disaster-restore" and report["applied"]:
        _require_line(text, f"from {report['restored']['source']}")
        _require_line(text, report["undo"])


def _check_no_false_comfort(loss: Document, text: str) -> None:
    has_left_out_writes = any(entry["obstacle"] not in (None, "overtaken") for entry in loss["logged"])
    if loss["lost"] or loss["not_compared"] or loss["unknown"] or loss["later_writes"] or has_left_out_writes:
        _forbid(text, _NOTHING_LOST)
    if loss["lost"]:
        _forbid(text, _ALL_WRITES_KEPT)


def _check_loss_is_printed(loss: Document, text: str) -> None:
    for entry in loss["lost"]:
        _require_line(text, "undone", _count_writes(entry), entry["snapshot"])
    if not loss["lost"]:  # otherwise, the line about lost writes may stand for both
        for entry in loss["not_compared"]:
            _require_line(text, "could not be compared", entry["snapshot"])
    is_all_data_gone = re.search(_ALL_DATA_GONE, text, re.MULTILINE)
    for entry in loss["unknown"]:
        if not (is_all_data_gone and entry["reason"] == "no-data"):
            _require_line(text, "unknown", entry["name"])
    if loss["later_writes"] and not re.search(r"undone .* and any that follow", text):
        _require_line(text, "clients", "until the members")
    for entry in loss["logged"]:
        keys = [change["key"] for change in entry["changes"][:1]]
        _require_line(text, entry["name"], "not applied" if entry["obstacle"] else "restored", *keys)
    if loss["leased_keys"]:
        _require_line(text, "lost", "keys with a lease")


def _count_writes(entry: Document) -> str:
    """The words for the number of lost writes; revisions do not show it if a restore has skipped some."""
    if entry["first_revision"] is None:
        return "unknown number"
    count = entry["last_revision"] - entry["first_revision"] + 1
    return "unknown number" if count >= MIN_REVISION_BUMP else plural(count, "write")


def _check_previous_data(report: Document, text: str) -> None:
    _require_line(text, report["previous_data"])
    if report["previous_data_verdict"] != "equal":
        _forbid(text, "have all writes")
    if report["previous_data_dir"] and report["previous_data_outvoted"]:
        _require_line(text, "outvoted")
    elif report["previous_data_dir"] and report["previous_data_verdict"] != "equal":
        _require_line(text, "had writes that the other members lack")


def _check_verdict(report: Document, text: str) -> None:
    if not report["ok"] or is_not_compared(report):
        _forbid(text, _HEALTHY)
    _require_line(text, report["command"])
    if is_not_compared(report):
        _require_line(text, "not compared")


def _forbid(text: str, pattern: str) -> None:
    for line in text.splitlines():
        if re.search(pattern, line, re.IGNORECASE):
            raise Violation(Rule.TEXT_AGREES, f"it prints: {line.strip()}")


def _require_line(text: str, *phrases: str) -> None:
    """Require one line with all of these phrases, each as whole words; empty ones are ignored."""
    patterns = [rf"(?<!\w){re.escape(phrase)}(?!\w)" for phrase in phrases if phrase]
    if not any(all(re.search(pattern, line) for pattern in patterns) for line in text.split("\n")):
        raise Violation(Rule.TEXT_AGREES, f"no line has {phrases}")
