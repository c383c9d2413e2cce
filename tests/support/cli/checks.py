"""Reading a report of check-cluster in tests that are about the members, whose backups may be missing or unsafe."""

from collections.abc import Mapping
from typing import Any


def has_no_error(report: Mapping[str, Any]) -> bool:
    """Return whether the members need nothing, and no finding is an error; a promise may be broken all the same."""
    return report.get("diagnosis") == "healthy" and all(finding["level"] != "error" for finding in report["findings"])


def list_broken_promises(report: Mapping[str, Any]) -> list[str]:
    """Return the names of the promises that are broken."""
    return [promise["name"] for promise in report["promises"] if promise["state"] == "broken"]


def assert_no_error(report: Mapping[str, Any], exit_code: int) -> None:
    """Assert :func:`has_no_error`, and that the check has failed if, and only if, a promise is broken."""
    assert has_no_error(report), report
    assert exit_code == (1 if list_broken_promises(report) else 0), report
