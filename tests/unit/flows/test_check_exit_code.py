"""Only a broken promise fails a check that has found no error."""

import pytest

from flows.reports.checks import CheckReport
from tasks.base.findings import Finding
from tasks.base.output.promises import PROMISE_NAMES, Promise, PromiseName, PromiseState
from tasks.health.advice.model import Advice


@pytest.mark.parametrize("name", PROMISE_NAMES)
@pytest.mark.parametrize(
    ("state", "exit_code", "is_degraded"),
    [("kept", 0, False), ("not made", 0, False), ("unknown", 0, True), ("broken", 1, False)],
)
def test_the_exit_code_follows_the_promises(
    name: PromiseName, state: PromiseState, exit_code: int, is_degraded: bool
) -> None:
    promises = [Promise(other, state if other == name else "kept", "evidence") for other in PROMISE_NAMES]
    advice = Advice("healthy", diagnosis="healthy")
    report = CheckReport.from_findings("prod-a", [Finding.warning("it is slow")], advice, promises)
    assert (report.exit_code, report.to_json()["ok"], report.is_degraded) == (exit_code, not exit_code, is_degraded)
