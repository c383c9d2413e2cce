"""What a run that has ended says in Prefect's UI, which runs all lines together."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from prefect.exceptions import Pause

from flows.declarations.backups import RestoreKeys
from flows.declarations.clusters import CheckCluster
from flows.runtime.prefect import flow as prefect_flow
from flows.runtime.prefect.flow import render_parameter_names
from tasks.config.load import load_cluster
from tasks.errors import MultipleErrors, Refused
from tasks.output.blocks import Block, Headline, Notes, Table, Text
from tasks.output.errors import render_error
from tasks.output.plain import format_plain, format_state_message
from tasks.output.report import Report

TABLE = Table.of(("member", "role"), [("etcd-01", "leader")])


@pytest.mark.parametrize(
    ("blocks", "message"),
    [
        ([Headline("prod-a: done"), Text("revision 7"), TABLE, Text("more")], "prod-a: done\n  | revision 7"),
        ([TABLE, Headline("prod-a: healthy")], "prod-a: healthy"),
        ([TABLE], format_plain([TABLE])),
        ([Headline("9 steps"), Notes(["a", "b", "c", "d"])], "9 steps\n  | the full report is in the run's artifacts"),
    ],
)
def test_a_success_is_summarized_without_its_tables(blocks: list[Block], message: str) -> None:
    assert format_state_message(blocks, failed=False) == message


def test_a_failure_has_its_tables_last() -> None:
    blocks: list[Block] = [TABLE, Headline("prod-a: 1 error"), Notes(["  etcd-01: ports: free them"])]
    expected = f"prod-a: 1 error\n  | etcd-01: ports: free them\n\n{format_plain([TABLE])}"
    assert format_state_message(blocks, failed=True) == expected


def test_the_lines_of_an_error_stay_apart_when_they_are_joined() -> None:
    error = Refused("it is busy", state="nothing was changed", remedy="wait")
    message = format_state_message(render_error(error), failed=True)
    assert message == "it is busy\n  | state: nothing was changed\n  | what to do: wait"
    errors = MultipleErrors("2 failed", [error, error])
    errors.remedy = "run it"
    message = format_state_message(render_error(errors), failed=True)
    assert message.endswith("\n  | what to do: wait\n  | what to do: run it")


def test_only_parameters_that_differ_from_their_option_are_named() -> None:
    hint = format_plain(render_parameter_names(RestoreKeys.options()))
    assert "--from is snapshot" in hint
    assert "--plan is plan_only" in hint
    assert "--confirm" not in hint
    assert list(render_parameter_names(CheckCluster.options())) == []


def test_a_run_that_is_paused_in_the_middle_crashes() -> None:
    """Prefect calls no hook for a pause, and fails the run minutes later, as if nobody had approved its plan."""

    def function() -> Report:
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
        "scheduled_run_skip_reason": lambda: load_cluster("prod-a", {}),
        "publish_event": events,
        "wait_for_prefect_api": Mock(),
    }
    for name, value in replaced.items():
        monkeypatch.setattr(prefect_flow, name, value)
    state = prefect_flow.run_to_prefect_state(Mock())
    assert getattr(state, "name", "") == "BadInput"
    assert [call.args[1] for call in events.call_args_list] == sent
    assert all("no cluster file of that name" in call.args[2]["why"] for call in events.call_args_list)
