"""The final message of a run in Prefect's UI, which joins all lines."""

from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from prefect import Flow
from prefect.client.schemas.objects import FlowRun
from prefect.context import FlowRunContext
from prefect.exceptions import Pause

from flows.check_cluster import check_cluster
from flows.runtime.prefect import flow as prefect_flow
from flows.snapshot_backup import snapshot_backup
from tasks.base.output.blocks import Block, Headline, Notes, Table, Text
from tasks.base.output.errors import render_error
from tasks.base.output.plain import format_plain, format_state_message
from tasks.base.output.report import Report
from tasks.errors import MultipleErrors, Refused
from tests.support.prefect.recording_run import RecordingRun
from tests.support.prefect.scripted_api import scripted_api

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


def test_a_run_that_is_paused_in_the_middle_crashes() -> None:
    """Prefect calls no hook for a pause, and fails the run minutes later, as if nobody had approved its plan."""

    def function() -> Report:
        raise Pause

    with pytest.raises(prefect_flow.RunPaused):
        prefect_flow.run_to_prefect_state(function)


@pytest.mark.parametrize("flow", [check_cluster, snapshot_backup])
def test_each_scheduled_run_reports_an_invalid_cluster_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flow: Flow[..., Any]
) -> None:
    """None of its flows gets as far as its own event, so there would be no backups and no message."""
    monkeypatch.setenv("ETCD_FLOWS_CLUSTERS", str(tmp_path))
    scheduled = FlowRun(flow_id=uuid4(), run_count=1, auto_scheduled=True, parameters={"cluster": "prod-a"})
    context = FlowRunContext.model_construct(flow=flow, flow_run=scheduled, parameters=scheduled.parameters)
    monkeypatch.setattr(FlowRunContext, "get", lambda: context)
    with scripted_api({"GET /health": (200, True)}), RecordingRun() as run:
        run.deployed = True
        state = prefect_flow.run_to_prefect_state(lambda: pytest.fail("the flow was started"))
    assert (state.name, run.events) == ("BadInput", ["cluster.unhealthy"])
    assert "no cluster file of that name" in run.payloads["cluster.unhealthy"]["why"]
    assert "deploy --remove prod-a" in run.payloads["cluster.unhealthy"]["next"]
