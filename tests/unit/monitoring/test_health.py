"""Evaluating the responses of a member's health endpoints."""

import pytest

from flows.reports.common import PlanModel
from flows.reports.monitoring import MonitoringReport
from tasks.machines.plans.model import Plan
from tasks.operations.monitoring.verification import HEALTH_OK, ScrapeTarget, summarize_health_responses

GOOD = {"health": (200, '{"health":"true","reason":""}'), "livez": (200, "ok"), "readyz": (200, "ok")}


@pytest.mark.parametrize(
    ("responses", "words"),
    [
        ({}, HEALTH_OK),
        ({"health": (503, '{"health":"false","reason":"RAFT NO LEADER"}')}, "/health: RAFT NO LEADER"),
        ({"readyz": (503, "[+]data_corruption ok\n[-]linearizable_read failed")}, "/readyz: [+]data_corruption ok [-]"),
        ({"livez": (404, "")}, HEALTH_OK),
        ({"health": (404, "")}, "/health: 404"),
    ],
)
def test_one_failed_endpoint_is_unhealthy_and_its_reason_is_quoted(
    responses: dict[str, tuple[int, str]], words: str
) -> None:
    assert summarize_health_responses(GOOD | responses).startswith(words)


@pytest.mark.parametrize(
    ("state", "health", "code"),
    [("up", HEALTH_OK, 0), ("up", None, 0), ("up", "/health: RAFT NO LEADER", 1), ("down", HEALTH_OK, 1)],
)
def test_an_unscraped_or_unhealthy_member_gives_exit_code_1(state: str, health: str | None, code: int) -> None:
    targets = (ScrapeTarget("a", "http://a:2381", "up", HEALTH_OK), ScrapeTarget("b", "http://b:2381", state, health))
    plan = PlanModel.from_plan(Plan("enable-monitoring", "a", ()))
    assert MonitoringReport(plan=plan, applied=False, host="monitor", targets=targets).exit_code == code
