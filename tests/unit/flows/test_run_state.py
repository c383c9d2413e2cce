"""What a run that has ended says in Prefect's UI, which runs all lines together."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from prefect.exceptions import Pause

from flows.reports.common import Result
from flows.runtime.prefect import flow as prefect_flow
from flows.runtime.prefect.flow import (
    format_parameter_hint,
    mark_continuation_lines,
    move_tables_to_end,
    summarize_for_state_message,
)
from tasks.config.load import load_cluster
from tasks.errors import MultipleErrors, Refused
from tasks.output.tables import format_text_table, make_table

TABLE = format_text_table(make_table(("member", "role"), [("etcd-01", "leader")]))


@pytest.mark.parametrize(
    ("text", "short"),
    [
        (f"prod-a: done\nrevision 7\n\n{TABLE}", "prod-a: done\nrevision 7"),
        (f"{TABLE}\n\nprod-a: healthy", "prod-a: healthy"),
        ("prod-a: nothing to do", "prod-a: nothing to do"),
        (TABLE, TABLE),
        ("plan: 9 steps\n1. a\n2. b\n3. c\n4. d", "plan: 9 steps\nthe full result is in the run's artifacts"),
    ],
)
def test_tables_are_left_to_the_artifacts(text: str, short: str) -> None:
    assert summarize_for_state_message(text) == short


def test_a_failure_says_first_what_can_be_read() -> None:
    assert move_tables_to_end(f"{TABLE}\n\nprod-a: 1 error\n  etcd-01: ports: free them") == (
        f"prod-a: 1 error\n  etcd-01: ports: free them\n\n{TABLE}"
    )


def test_where_lines_begin_can_be_seen_when_they_are_run_together() -> None:
    error = Refused("it is busy", state="nothing was changed", remedy="wait")
    assert mark_continuation_lines(str(error)) == "it is busy\n  | state: nothing was changed\n  | what to do: wait"
    several = MultipleErrors("2 failed", [error, error])
    several.remedy = "run it"
    assert mark_continuation_lines(str(several)).endswith("\n  | what to do: wait\n  | what to do: run it")
    assert mark_continuation_lines(TABLE) == TABLE


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("look first (--plan), then --confirm prod-a", "--plan is plan_only, --confirm is confirm"),
        ("--from latest; --on-conflict skip", "--from is snapshot, --on-conflict is on_conflict"),
        ("the API server's --etcd-prefix", ""),
        ("nothing to do", ""),
    ],
)
def test_options_are_told_by_the_names_of_the_form(text: str, said: str) -> None:
    flags = {"--plan": "plan_only", "--confirm": "confirm", "--from": "snapshot", "--on-conflict": "on_conflict"}
    assert format_parameter_hint(text, flags) == (f"\n  parameter names: {said}" if said else "")


def test_a_run_that_is_paused_in_the_middle_crashes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prefect calls no hook for a pause, and fails the run minutes later, as if nobody had approved its plan."""
    monkeypatch.setattr(prefect_flow, "scheduled_run_skip_reason", str)

    def function() -> Result:
        raise Pause

    with pytest.raises(prefect_flow.RunPaused):
        prefect_flow.run_to_prefect_state(function)


@pytest.mark.parametrize(("flow", "sent"), [("check-cluster", ["prod-a"]), ("snapshot-backup", [])])
def test_an_invalid_cluster_file_is_reported_once_an_hour(
    monkeypatch: pytest.MonkeyPatch, flow: str, sent: list[str]
) -> None:
    """None of its flows gets as far as its own event, so there would be no backups and no message."""
    events = Mock()
    replaced = {
        "flow_run": Mock(flow_name=flow, parameters={"cluster": "prod-a"}),
        "skipped": lambda: load_cluster("prod-a", {}),
        "publish_event": events,
        "wait_for_api": Mock(),
    }
    for name, value in replaced.items():
        monkeypatch.setattr(prefect_flow, name, value)
    state = prefect_flow.run_to_prefect_state(Mock())
    assert getattr(state, "name", "") == "BadInput"
    assert [call.args[1] for call in events.call_args_list] == sent
    assert all("no cluster file of that name" in call.args[2]["why"] for call in events.call_args_list)
