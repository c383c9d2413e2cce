"""``etcd-flows approve``: list the runs that wait for approval, show a plan, and approve or reject it."""

from collections.abc import Iterator
from datetime import datetime
from pathlib import PurePath
from typing import Literal

import click
from pydantic_core import from_json
lazy from prefect.client.orchestration import SyncPrefectClient, get_client
lazy from prefect.client.schemas.filters import FlowRunFilter
lazy from prefect.client.schemas.objects import FlowRun
lazy from prefect.client.schemas.responses import SetStateStatus
lazy from prefect.states import Cancelled

from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.output import print_report
from deployments.server.api import configure_prefect_client, translate_api_errors
from flows.declarations.deployments import NOT_APPROVED_PREFIX
from tasks.base.config.load import is_cluster_path
from tasks.base.local.user import describe_local_user
from tasks.base.messages import Command, Message
from tasks.base.output.blocks import Block, CommandLine, Headline, Notes
from tasks.base.output.report import Report, ReportPart
from tasks.base.output.units import format_time
from tasks.errors import InputError, NotConfirmed, Refused
lazy from deployments.server.registered import read_registered_deployments
lazy from flows.runtime.prefect.suspend import AWAITING_APPROVAL_STATE, PLAN_TEXT_SUFFIX, REJECTED_STATE, PlanText


class WaitingRun(ReportPart):
    """A run that waits for approval."""

    id: str
    name: str
    until: datetime | None
    """When its approval times out."""
    confirm: str
    """The name of its cluster, which `--confirm` has to repeat."""
    plan: list[str]
    """The lines of its plan."""
    plan_id: str
    """What approves this plan, as RUN: the run's id, with `/2` added when it asks for the second time, and so on."""


class ApprovalReport(Report):
    """Output of ``approve``."""

    cluster: str
    runs: list[WaitingRun]
    """All that wait, or the one that was named."""
    decision: Literal["approved", "rejected", "none"]

    def render(self) -> Iterator[Block]:
        """Yield the decision; or the plan of the only run, or the list of all, with the commands that come next."""
        if self.decision != "none":
            result = "the run continues" if self.decision == "approved" else "it was not applied"
            yield Headline(f"{self.cluster}: the plan of '{self.runs[0].name}' is {self.decision}; {result}")
            return
        if not self.runs:
            yield Headline(f"{self.cluster}: no run is waiting for approval")
        for run in self.runs:
            yield Headline(
                f"{run.name}: waiting" + (f" until {format_time(run.until.timestamp())}" if run.until else "")
            )
            if len(self.runs) > 1:
                yield CommandLine(Command("approve", run.id, cluster=self.cluster), "to see its plan")
                continue
            yield Notes(run.plan)
            approval = Command("approve", run.plan_id, "--confirm", run.confirm, cluster=self.cluster)
            yield CommandLine(approval, "to approve")
            yield CommandLine(Command("approve", run.id, "--reject", cluster=self.cluster), "to reject")


@click.command("approve", cls=CommandWithProgress, examples=("prod-a", "prod-a 0193c2f1 --confirm prod-a"))
@cluster_argument
@click.argument("run_id", default="", metavar="[RUN]")
@click.option("--confirm", default="", metavar="NAME", help="Approve the plan of RUN; NAME is the cluster's name.")
@click.option("--reject", is_flag=True, help="Reject the plan of RUN.")
@click.option("--reason", default="", metavar="TEXT", help="Why, for the records. Default: the requester's reason.")
@json_option
def run_approve(cluster_name: str, run_id: str, confirm: str, reason: str, *, reject: bool, as_json: bool) -> int:
    """Show, approve or reject a plan that waits for approval.

    Without options, this only lists the cluster's waiting runs, or shows the plan of one. RUN is the id of a run, or
    its start; if a run asks again, its second plan is RUN/2. The decision is recorded under your user name.
    """
    file_name = PurePath(cluster_name).stem if is_cluster_path(cluster_name) else cluster_name
    list_runs = Message("to list the waiting runs: ", Command("approve", cluster=cluster_name))
    if confirm and reject:
        raise InputError("--confirm and --reject exclude each other", remedy="leave one out")
    if (confirm or reject) and not run_id.partition("/")[0]:
        raise InputError("name the run whose plan you have reviewed", state="nothing was changed", remedy=list_runs)
    url, (id_start, _, plan_number) = configure_prefect_client(), run_id.partition("/")
    with translate_api_errors(url), get_client(sync_client=True) as client:
        runs = [run for run in _read_waiting_runs(client, file_name) if str(run.id).startswith(id_start)]
        if run_id and len(runs) != 1:
            problem = "several waiting runs have" if runs else "no waiting run has"
            raise InputError(f"{problem} the id {run_id!r}", state="nothing was changed", remedy=list_runs)
        if not runs and not read_registered_deployments(client, [file_name]):  # a typo must not look like good news
            raise InputError(f"no cluster {file_name!r} is deployed at {url}", remedy="use the name of its file")
        descriptions = [_describe_run(client, run) for run in runs]
        if confirm and confirm != descriptions[0].confirm:
            expected = descriptions[0].confirm
            raise NotConfirmed(
                f"the confirmation is {confirm!r}; expected the cluster's name, {expected!r}",
                remedy=Command("approve", run_id, "--confirm", expected, cluster=cluster_name),
            )
        if confirm and plan_number != descriptions[0].plan_id.partition("/")[2]:
            raise Refused(
                "this run has asked again, so its plan may not be the one that you have reviewed",
                state="nothing was approved",
                remedy=Message("to see its plan: ", Command("approve", descriptions[0].id, cluster=cluster_name)),
            )
        if confirm or reject:
            _decide(client, runs[0], confirm, reason, list_runs)
    decision: Literal["approved", "rejected", "none"] = "approved" if confirm else "rejected" if reject else "none"
    return print_report(ApprovalReport(cluster=cluster_name, runs=descriptions, decision=decision), as_json=as_json)


def _read_waiting_runs(client: SyncPrefectClient, file_name: str) -> list[FlowRun]:
    waiting = FlowRunFilter.model_validate({"state": {"name": {"any_": [AWAITING_APPROVAL_STATE]}}})
    runs = list[FlowRun]()
    while page := client.read_flow_runs(flow_run_filter=waiting, offset=len(runs)):
        runs += page
    return [run for run in runs if run.parameters.get("cluster") == file_name]


def _describe_run(client: SyncPrefectClient, run: FlowRun) -> WaitingRun:
    assert run.state  # noqa: S101 - it was selected by that
    details = run.state.state_details
    text = PlanText(str(run.parameters["cluster"]), (run.state.message or "").splitlines())  # from an earlier version
    if key := (details.run_input_keyset or {}).get("response"):
        for stored in client.filter_flow_run_input(run.id, key + PLAN_TEXT_SUFFIX, 1, set()):
            text = PlanText(*from_json(stored.value))
    states = client.read_flow_run_states(run.id)
    count = sum(state.name == AWAITING_APPROVAL_STATE and state.timestamp <= run.state.timestamp for state in states)
    return WaitingRun(
        id=str(run.id),
        name=run.name.removeprefix(NOT_APPROVED_PREFIX),
        until=details.pause_timeout,
        confirm=text.cluster,
        plan=text.lines,
        plan_id=f"{run.id}/{count}" if count > 1 else str(run.id),
    )


def _decide(client: SyncPrefectClient, run: FlowRun, confirm: str, reason: str, list_runs: Message) -> None:
    """Approve the plan if there is a confirmation, and otherwise reject it."""
    user = describe_local_user()
    if confirm:
        reason = reason.strip() or run.parameters.get("reason") or "no reason given"
        result = client.resume_flow_run(run.id, {"cluster": confirm, "reason": reason, "requested_by": user})
    else:
        message = f"the plan was rejected by {user}{reason and f': {reason}'}; it was not applied"
        result = client.set_flow_run_state(run.id, Cancelled(name=REJECTED_STATE, message=message))
    if result.status != SetStateStatus.ACCEPT:
        problem = getattr(result.details, "reason", "") or "the run no longer waits"
        raise Refused(f"Prefect has not accepted the decision: {problem}", remedy=list_runs)
