"""What the person who approves a restore sees. The files are updated like those of the terminal's screens."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from flows.disaster_restore import plan_restore
from flows.runtime.prefect.suspend import format_approval_dialog, format_approval_message
from tasks.base.messages import Command
from tasks.base.output.plain import format_plain
from tasks.machines.plans.model import Plan
from tasks.machines.plans.render import render_plan
from tasks.operations.restore.summary import summarize_restore
from tests.support.members.member_facts import Condition
from tests.support.restore.restores import make_restore, make_rollback, make_state
from tests.support.screens import assert_is_screen

APPROVE = Command("approve", "1", cluster="prod-a")


def plan_rollback() -> Plan:
    note = "not restored: keys with a lease: 2 keys below /locks/ (TTL 30 s); clients have to create them again"
    return plan_restore(replace(make_rollback(make_state("runs", "runs", "runs")), source_notes=(note,)))


def test_the_dialog_is_that_in_its_file() -> None:
    assert_is_screen(format_approval_dialog(plan_rollback(), ""), "approval-dialog.md")


def test_the_notification_is_that_in_its_file() -> None:
    deadline, url = datetime(2026, 12, 24, 15, 33, tzinfo=UTC), "https://prefect.example.com/v2/runs/flow-run/1"
    message = format_approval_message(plan_rollback(), deadline, APPROVE, url)
    assert_is_screen(f"{message}\n", "approval-notification.txt")


def test_the_plan_ends_with_the_lines_of_the_notification() -> None:
    plan = plan_rollback()
    message_lines = format_approval_message(plan, datetime.now(UTC), APPROVE, "").split("\n  | ")
    plan_lines = [line.strip() for line in format_plain(render_plan(plan)).splitlines() if line]
    assert plan_lines[-6:-1] == message_lines[:5]  # the headline, and four lines; the last one points to a note


@pytest.mark.parametrize(
    ("conditions", "state", "outage"),
    [
        (("runs", "runs", "emptied"), "degraded (2/3 members), serving clients; keys not counted", "all 3 members"),
        (("emptied", "emptied", "emptied"), "DOWN (3/3 members stopped)", "until a majority runs"),
        (("stopped", "off", "off"), "no member reports a quorum", "does not have etcd-02, etcd-03"),
    ],
)
def test_a_cluster_is_called_healthy_or_down_only_if_that_is_known(
    conditions: tuple[Condition, ...], state: str, outage: str
) -> None:
    lines = dict(summarize_restore(make_restore(make_state(*conditions))).lines.lines)
    assert lines["now"] == state
    assert outage in str(lines["outage"])
