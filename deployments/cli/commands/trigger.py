"""``etcd-flows trigger``: start a deployment through the API and follow its run."""

import difflib
import logging
import signal
from collections.abc import Iterator, Sequence
from typing import Any
from uuid import UUID

import click
import httpx
from pydantic_core import from_json
lazy from prefect.client.orchestration import SyncPrefectClient, get_client
lazy from prefect.client.schemas.filters import LogFilter, LogFilterFlowRunId, LogFilterLevel
lazy from prefect.client.schemas.objects import FlowRun, WorkPoolStatus
lazy from prefect.client.schemas.sorting import LogSort

from deployments.cli.command_builder import CommandWithProgress, cluster_argument, json_option
from deployments.cli.output import print_message, print_report
from deployments.server.api import PrefectApiError, configure_prefect_client, translate_api_errors
from flows.declarations import FLOWS, FLOWS_BY_NAME
from flows.declarations.clusters import CheckCluster
from flows.declarations.options import SHARED_DEPLOYMENT_TAG
from flows.runtime.prefect.links import format_ui_link
from tasks.base.local.user import describe_local_user
from tasks.base.messages import NO_CLUSTER, Command, Message, Wording
from tasks.base.output.blocks import Block, Text, Verbatim
from tasks.base.output.report import RenderOnly, Report
from tasks.base.polling import NO_TIMEOUT, poll_for
from tasks.errors import EtcdFlowsError, InputError, Refused
lazy from deployments.server.registered import RegisteredDeployment, read_registered_deployments
lazy from flows.runtime.prefect.flow import DEGRADED_STATE, STATE_NAMES_BY_EXIT_CODE
lazy from flows.runtime.prefect.logs import RESULT_LOGGER_NAME, STEP_LOGGER_NAME
lazy from flows.runtime.prefect.suspend import AWAITING_APPROVAL_STATE

#: Seconds between two requests for a run's state.
_POLL_SECONDS = 1.0


class TriggerReport(Report):
    """Output of ``trigger``."""

    run: str
    """Id of the run."""
    name: str
    state: str
    """Prefect's name; `Refused` and `BadInput` stand for exit codes 3 and 2, `Degraded` for 0."""
    message: str
    is_detached: RenderOnly[bool]
    is_completed: RenderOnly[bool]

    @property
    def exit_code(self) -> int:
        """The exit code of the run; 0 if it was only started."""
        if self.is_detached or self.is_completed:
            return 0
        return next((code for code, name in STATE_NAMES_BY_EXIT_CODE.items() if name == self.state), 1)

    def render(self) -> Iterator[Block]:
        """Yield the run's final state, or its id if it was only started."""
        if self.is_detached:
            yield Verbatim(self.run)
            return
        # The whole report of a completed run was shown with its log.
        message = self.message.partition("\n")[0] if self.is_completed else self.message
        yield Text(f"{self.state.lower()}: {message}" if message else self.state.lower())


def parse_flow_parameters(words: Sequence[str]) -> dict[str, Any]:
    """Parse ``name=value`` pairs. Each value is parsed as JSON if possible, otherwise it is text.

    Raises:
        InputError: A word has no ``=``.
    """
    parameters: dict[str, Any] = {}
    for word in words:
        name, equals, value = word.partition("=")
        if not equals or not name:
            raise InputError(f"{word!r} is not a parameter", remedy="write name=value, such as plan_only=true")
        try:
            parameters[name] = from_json(value)
        except ValueError:
            parameters[name] = value
    return parameters


def _complete_flow(_context: click.Context, _parameter: click.Parameter, incomplete: str) -> list[str]:
    return [options_class.flow.name for options_class in FLOWS if options_class.flow.name.startswith(incomplete)]


@click.command(
    "trigger",
    cls=CommandWithProgress,
    examples=(
        "snapshot-backup prod-a -p reason='from a script'",
        "disaster-restore prod-a -p reason='disks lost' --confirm prod-a --idempotency-key incident-7",
    ),
)
@click.argument("flow", shell_complete=_complete_flow)
@cluster_argument
@click.option(
    "--parameter", "-p", "words", multiple=True, metavar="NAME=VALUE", help="Parameter of the flow. Repeatable."
)
@click.option("--confirm", default=None, metavar="NAME", help="Name of the cluster, for flows that need confirmation.")
@click.option(
    "--idempotency-key",
    "key",
    default=None,
    metavar="TEXT",
    help="Start only one run with this key. Repeating the command follows that run, or is refused if it has ended.",
)
@click.option("--detach", is_flag=True, help="Print the run's id and don't wait for its end.")
@json_option
def run_trigger(
    flow: str,
    cluster_name: str,
    words: Sequence[str],
    confirm: str | None,
    key: str | None,
    *,
    detach: bool,
    as_json: bool,
) -> int:
    """Start a deployment through the API and follow its run.

    The exit code is that of the run.
    """
    parameters = parse_flow_parameters(words) | ({} if confirm is None else {"confirm": confirm})
    interruption = EtcdFlowsError("interrupted", state="nothing was started", remedy="run the same command again")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        url = configure_prefect_client()
        with translate_api_errors(url), get_client(sync_client=True) as client:
            deployment = _find_deployment(client, flow, cluster_name)
            if "requested_by" in deployment.schema.get("properties", {}):
                parameters.setdefault("requested_by", describe_local_user())
            ui_url = url.removesuffix("/api")
            interruption = _describe_interruption(
                "a run may have been started", format_ui_link(ui_url, "runs"), cluster_name
            )
            run = _start_run(client, UUID(deployment.fields["id"]), {**parameters, "cluster": cluster_name}, key)
            link = format_ui_link(ui_url, f"runs/flow-run/{run.id}")
            interruption = _describe_interruption(f"THE RUN GOES ON: {flow} of {cluster_name}", link, cluster_name)
            if not as_json:
                print_message(f"{deployment.name}: {link}", stderr=True)
            if not detach:
                try:
                    run = _follow_run(client, run.id, quiet=as_json)
                except httpx.HTTPError as error:  # includes Prefect's own API errors
                    raise PrefectApiError(
                        f"the Prefect API at {url} failed while run {run.id} was followed ({type(error).__name__})",
                        state="the run was started, and may still be running",
                        remedy=Message(
                            "do not start it again; see the run in the UI once the API responds; until then, ",
                            Command("locks", cluster=cluster_name).in_backticks,
                            " shows whether it is changing hosts",
                        ),
                    ) from error
    except KeyboardInterrupt:
        raise interruption from None
    state = run.state
    report = TriggerReport(
        run=str(run.id),
        name=run.name,
        state=(state.name if state else None) or "Unknown",
        message=(state.message if state else None) or "",
        is_detached=detach,
        is_completed=state is not None and (state.is_completed() or state.name == DEGRADED_STATE),
    )
    return print_report(report, as_json=as_json)


def _describe_interruption(state: str, link: str, cluster_name: str) -> EtcdFlowsError:
    """The error for Ctrl-C, which ends only this command, and no run. This machine may have no cluster file."""
    error = EtcdFlowsError(
        "interrupted; that does not cancel a run",
        state=state,
        remedy=f"do not start it again; follow it to its end, or cancel it, at {link}",
    )
    error.command = Command("trigger", CheckCluster.flow.name, cluster_name, cluster=NO_CLUSTER)
    return error


def _find_deployment(client: SyncPrefectClient, flow: str, cluster_name: str) -> RegisteredDeployment:
    """The deployment that runs a flow for a cluster, in whichever work pool the cluster is.

    Raises:
        InputError: There is no such flow, the cluster is not registered, or the flow is not deployed for it.
    """
    flows = list(FLOWS_BY_NAME)
    if flow not in flows:
        similar = difflib.get_close_matches(flow, flows, 1)
        remedy: Wording = f"did you mean {similar[0]}?" if similar else f"the flows are {', '.join(flows)}"
        raise InputError(f"no flow is called {flow!r}", remedy=remedy)
    for deployment in read_registered_deployments(client, [cluster_name, SHARED_DEPLOYMENT_TAG], flow).values():
        if deployment.runs_for(cluster_name):
            return deployment
    deployments = read_registered_deployments(client, None).values()
    clusters = {name for deployment in deployments for name in (deployment.cluster_name, *deployment.shared_clusters)}
    deploy = Command("deploy", cluster=NO_CLUSTER)
    if cluster_name in clusters:
        remedy = Message("if its cluster file lacks something that this flow needs, add that; then run: ", deploy)
    elif similar := difflib.get_close_matches(cluster_name, clusters, 1):
        remedy = f"did you mean {similar[0]}?"
    else:
        remedy = Message("after adding a cluster file: ", deploy)
    raise InputError(f"{flow} is not deployed for {cluster_name}", remedy=remedy)


def _start_run(client: SyncPrefectClient, deployment_id: UUID, parameters: dict[str, Any], key: str | None) -> FlowRun:
    run = client.create_flow_run_from_deployment(deployment_id, parameters=parameters, idempotency_key=key)
    if run.parameters["cluster"] != parameters["cluster"]:  # Prefect's keys count for a flow, not for a deployment
        raise Refused(
            f"the idempotency key {key!r} was already used for run {run.id}, of {run.parameters['cluster']}",
            state="nothing was started",
            remedy="use another key for each cluster",
        )
    if key and run.state is not None and run.state.is_final():
        raise Refused(
            f"the idempotency key {key!r} was already used for run {run.id}, which has ended: {run.state.name}",
            state="nothing was started",
            remedy="use a new key for each incident",
        )
    return run


def _follow_run(client: SyncPrefectClient, run_id: UUID, *, quiet: bool) -> FlowRun:
    """Show the run's steps until it has ended, and then its report; that of a failed run is its state's message."""
    log_filter = LogFilter(flow_run_id=LogFilterFlowRunId(any_=[run_id]), level=LogFilterLevel(ge_=logging.INFO))
    offset, last_status, had_ended = 0, "", False
    for _ in poll_for(NO_TIMEOUT, interval=_POLL_SECONDS):
        run = client.read_flow_run(run_id)
        has_ended = run.state is not None and run.state.is_final()
        # The log of a run that waits for approval has all that its state says, and ends with how to approve it.
        is_shown_in_log = run.state and (run.state.is_running() or run.state.name == AWAITING_APPROVAL_STATE)
        if run.state is not None and not is_shown_in_log and not has_ended and not quiet:
            # Each time: a lost worker counts as online until it has missed three heartbeats.
            text = _describe_missing_worker(client, run) if run.state.name == "Late" else ""
            if (text := text or run.state.message or f"{str(run.state.name).lower()} ...") != last_status:
                last_status = text
                print_message(f"   {text}", stderr=True)
        previous_offset = offset
        while lines := client.read_logs(log_filter, limit=200, offset=offset, sort=LogSort.TIMESTAMP_ASC):
            offset += len(lines)
            for line in lines:
                is_step = line.name.endswith(f".{STEP_LOGGER_NAME}")
                is_report = line.name.endswith(f".{RESULT_LOGGER_NAME}") and line.level == logging.INFO
                if (is_step or is_report) and not quiet:
                    print_message(line.message, stderr=True)
        # This asks once more after the end: the last lines arrive later, and an automation may change the final state.
        if had_ended and has_ended and offset == previous_offset:
            break
        had_ended = has_ended
    return run


def _describe_missing_worker(client: SyncPrefectClient, run: FlowRun) -> str:
    """Return why no worker can start a run, and what to do; empty if a worker is ready."""
    pool = run.work_pool_name and client.read_work_pool(run.work_pool_name)
    if not pool or pool.status == WorkPoolStatus.READY:
        return ""
    if pool.is_paused:
        return f"the work pool {pool.name} is paused; to start this run: prefect work-pool resume {pool.name}"
    return f"no worker runs for the work pool {pool.name}; start one: prefect worker start --pool {pool.name}"
