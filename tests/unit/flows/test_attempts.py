"""What a deployment's run may do if it starts late, or is retried."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock
from uuid import uuid4

import pytest
from prefect import Flow
from prefect.client.schemas.objects import FlowRun, State
from prefect.context import FlowRunContext
from prefect.states import Cancelled, Completed, Crashed, Failed, Paused, Running, Scheduled

from flows.continuous_backup import continuous_backup
from flows.maintain_cluster import maintain_cluster
from flows.renew_certificates import renew_certificates
from flows.runtime import approval
from flows.runtime.approval_model import ApprovalNeeded, ApprovalRequest
from flows.runtime.prefect import schedules, suspend
from tasks.errors import Refused
from tasks.machines.plans.model import make_plan
from tests.support.config import etcd_specs
from tests.support.prefect.recording_run import RecordingRun

DUE = datetime(2026, 12, 20, 3, tzinfo=UTC)
StartRun = Callable[..., None]


def hours_after_due(hours: float) -> datetime:
    return DUE + timedelta(hours=hours)


@pytest.fixture
def recording_run() -> Iterator[RecordingRun]:
    with RecordingRun() as run:
        yield run


@pytest.fixture
def start_run(monkeypatch: pytest.MonkeyPatch, recording_run: RecordingRun) -> StartRun:
    """Have Prefect's client report a run with these states; ``newer`` are the parameters of another run that is due."""

    def start(
        *states: State[Any],
        flow: Flow[..., Any] = maintain_cluster,
        newer: dict[str, Any] | None = None,
        paused_until: datetime | None = None,
    ) -> None:
        count = sum(state.is_running() for state in states)
        times: dict[str, Any] = {"created": DUE, "expected_start_time": DUE}
        run = FlowRun(flow_id=uuid4(), run_count=count, state=states[-1], auto_scheduled=True, **times)
        run.parameters = {"cluster": "prod-a"}
        context = FlowRunContext.model_construct(flow=flow, flow_run=run)
        monkeypatch.setattr(FlowRunContext, "get", lambda: context)
        recording_run.deployed, recording_run.attempt = True, count
        api = MagicMock()
        client = api.return_value.__enter__.return_value
        client.read_flow_run_states.return_value = [*states]
        variables = {"etcd_flows_paused_prod_a": Mock(value=paused_until.isoformat())} if paused_until else {}
        client.read_variable_by_name.side_effect = variables.get
        newer_runs = [] if newer is None else [Mock(parameters=run.parameters | newer)]
        client.read_flow_runs.side_effect = lambda flow_run_filter, offset: [run, *newer_runs][offset:]
        for name in ("label_upcoming_runs", "update_overview_page"):  # the test in a browser covers these
            monkeypatch.setattr(schedules, name, Mock())
        for module in (suspend, schedules):
            monkeypatch.setattr(module, "get_client", api)

    return start


@pytest.mark.parametrize(
    ("states", "reason"),
    [
        ([Running(timestamp=hours_after_due(0.9))], ""),
        ([Running(timestamp=hours_after_due(80))], "no worker until 3 d 8 h after"),
        (
            [Failed(timestamp=hours_after_due(0.1)), Running(timestamp=hours_after_due(80))],
            "no worker until 3 d 8 h after",
        ),
        (
            [
                Running(timestamp=hours_after_due(0)),
                Failed(timestamp=hours_after_due(0.1)),
                Running(timestamp=hours_after_due(0.2)),
            ],
            "only for the first attempt",
        ),
        (
            [
                Running(timestamp=hours_after_due(0)),
                Completed(timestamp=hours_after_due(0.1)),
                Running(timestamp=hours_after_due(80)),
            ],
            "only for the first attempt",
        ),
    ],
)
def test_a_confirmation_is_valid_only_for_one_timely_attempt(
    start_run: StartRun, states: list[State[Any]], reason: str
) -> None:
    start_run(*states)
    cluster = etcd_specs.make_cluster()
    request = approval.build_approval_request(cluster.name, 60, "", "")
    if not reason:
        assert request is None
        approval.check_confirmation(cluster, cluster.name)
        return
    assert request is not None, "a restore has to be approved"
    assert reason in request.expiry_reason
    with pytest.raises(Refused, match=reason):
        approval.check_confirmation(cluster, cluster.name)


@pytest.mark.parametrize(
    ("earlier_states", "hours", "expired"),
    [
        ([], 0.5, ""),
        ([], 30, "no worker was available until 1 d 5 h after it was given"),
        ([Cancelled(timestamp=hours_after_due(0.2))], 0.5, ""),
        ([Cancelled(timestamp=hours_after_due(0.2))], 30, ""),
        ([Scheduled(timestamp=hours_after_due(0.2)), Crashed(timestamp=hours_after_due(0.3))], 0.5, ""),
    ],
    ids=["approved", "late", "rejected", "rejected yesterday", "approved, and its worker was lost before it started"],
)
def test_an_approval_is_valid_only_for_the_attempt_right_after_it(
    start_run: StartRun, monkeypatch: pytest.MonkeyPatch, earlier_states: list[State[Any]], hours: float, expired: str
) -> None:
    """Else the snapshot is chosen again as well: there may be a newer one."""
    plan, snapshot = make_plan("disaster-restore", "prod-a", ()), "file:my snapshot.db"
    rejected = bool(earlier_states) and earlier_states[-1].is_cancelled()
    run_input = None if rejected else {"cluster": "prod-a", "reason": "disks lost"}
    monkeypatch.setattr(suspend, "read_flow_run_input", lambda _: run_input)
    with pytest.raises(ApprovalNeeded) as needed:
        approval.require_approval(plan, ApprovalRequest(60, "", "", snapshot=snapshot))
    waits: State[Any] = Paused(
        name=suspend.AWAITING_APPROVAL_STATE, timestamp=hours_after_due(0.1), pause_key=needed.value.question
    )
    waits.state_details.run_input_keyset = {"response": "key"}
    resumed: State[Any] = Scheduled(timestamp=hours_after_due(0.2))
    start_run(
        Running(timestamp=hours_after_due(0)),
        waits,
        *earlier_states,
        resumed,
        Running(timestamp=hours_after_due(hours)),
    )
    request = approval.build_approval_request("", 60, "", "")
    assert request is not None
    assert (expired in request.expiry_reason) if expired else not request.expiry_reason
    if rejected or expired:
        assert (request.answer, request.snapshot) == (None, "")
        return
    assert (request.snapshot, request.asked_at) == (snapshot, waits.timestamp.timestamp())
    assert approval.require_approval(plan, request).reason == "disks lost"


def test_a_scheduled_run_is_skipped_if_it_is_too_late_or_superseded(
    start_run: StartRun, recording_run: RecordingRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "prod-a.yaml").write_text("name: prod-a\nhosts: [{name: etcd-01, address: 192.0.2.11}]\n")
    monkeypatch.setenv("ETCD_FLOWS_CLUSTERS", str(tmp_path))
    start_run(Running(timestamp=hours_after_due(0.5)))
    assert schedules.scheduled_run_skip_reason() == ""
    start_run(Running(timestamp=hours_after_due(9)))
    assert "could not start until 9 h after" in schedules.scheduled_run_skip_reason(), "it restarts members"
    start_run(Running(timestamp=hours_after_due(9)), flow=renew_certificates)
    assert schedules.scheduled_run_skip_reason() == ""
    start_run(Running(timestamp=hours_after_due(0)), newer={"kind": "own"}, flow=renew_certificates)
    assert schedules.scheduled_run_skip_reason() == "", "of another schedule"
    start_run(Running(timestamp=hours_after_due(0)), newer={}, flow=renew_certificates)
    assert "a newer run of the same schedule is already due" in schedules.scheduled_run_skip_reason()
    start_run(
        Running(timestamp=hours_after_due(0)),
        Crashed(timestamp=hours_after_due(0.1)),
        Running(timestamp=hours_after_due(9)),
        newer={},
    )
    assert schedules.scheduled_run_skip_reason() == "", "a person has selected Retry"
    now = datetime.now(UTC)
    start_run(Running(timestamp=hours_after_due(0)), paused_until=now)
    assert schedules.scheduled_run_skip_reason() == "", "the pause has ended"
    until = now + timedelta(hours=1)
    start_run(Running(timestamp=hours_after_due(0)), paused_until=until)
    assert schedules.scheduled_run_skip_reason().startswith("skipped: prod-a is paused until ")
    assert recording_run.payloads == {"schedule.paused": {"until": until.isoformat()}}
    start_run(Running(timestamp=hours_after_due(0)), flow=continuous_backup, paused_until=until)
    assert schedules.scheduled_run_skip_reason() == "", "the next one would start up to an hour after the pause"
