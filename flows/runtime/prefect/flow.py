"""The Prefect flows of our flows, and the states in which their runs end."""

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, nullcontext
from pathlib import PurePath
from typing import Annotated, Any, Protocol, get_args, get_origin

from prefect import Flow, State, flow
from prefect.client.orchestration import get_client
from prefect.client.schemas.objects import FlowRun
from prefect.context import FlowRunContext
from prefect.exceptions import Pause
from prefect.runtime import flow_run
from prefect.states import Completed, Failed
from prefect.task_runners import ThreadPoolTaskRunner
from pydantic import Field

from flows.declarations.options import FlowOption, FlowOptions
from flows.runtime.approval_model import ApprovalNeeded, RunNotNeeded
from flows.runtime.prefect.advice import find_deployed_cluster, format_option_help
from flows.runtime.prefect.failures import publish_run_failure, publish_run_success
from flows.runtime.prefect.form_input import read_form_options
from flows.runtime.prefect.interruption import build_interruption_hooks
from flows.runtime.prefect.logs import RESULT_LOGGER_NAME, quiet_engine_logs, write_run_log
from flows.runtime.prefect.recorders import SUPERSEDED_STATE, yield_to_newer_recorder
from flows.runtime.prefect.run import API_RETRY_SECONDS, describe_overview_page, use_prefect_run
from flows.runtime.prefect.schedules import SKIPPED_STATE, scheduled_run_skip_reason
from flows.runtime.prefect.suspend import suspend_until_approved
from tasks.base.output.blocks import Block
from tasks.base.output.errors import render_error
from tasks.base.output.plain import format_plain, format_state_message
from tasks.base.output.report import FlowFailed, Report
from tasks.base.polling import NO_TIMEOUT, poll_for
from tasks.base.run import THREADS, current_run
from tasks.errors import EtcdFlowsError, InputError

#: Characters of a run's name that Prefect's lists still show on one line.
MAX_RUN_NAME_LENGTH = 100
_CLUSTER_HELP = "Name of a file in the clusters directory, without .yaml; except in a deployment, also a path."


class RunnableFlow(Protocol):
    """What Prefect needs of a :class:`flows.runtime.cluster_flow.DirectFlow`, which imports this module."""

    @property
    def options_class(self) -> type[FlowOptions]:
        """The flow's declaration."""

    @property
    def function(self) -> Callable[..., Report]:
        """The flow's code."""

    def run(self, cluster: str, options: Any, /) -> Report:
        """Run the flow as part of the current run."""


def build_prefect_flow(direct_flow: RunnableFlow, *, is_command: bool = False) -> Flow[..., Any]:
    """Create the Prefect flow. However it is started, it ends in the state of :func:`run_to_prefect_state`.

    Args:
        is_command: Whether the command line runs it, which does not take its result from the state.
    """
    options_class, signature = direct_flow.options_class, _build_signature(direct_flow.options_class)

    def run(*args: Any, **kwargs: Any) -> Any:
        parameters = dict(signature.bind(*args, **kwargs).arguments)
        cluster_name = parameters.pop("cluster")

        def run_flow() -> Report:
            deployed_run = _get_deployed_run()
            if deployed_run is None:
                return direct_flow.run(cluster_name, options_class.from_parameters(parameters))
            is_recorder = options_class.flow.always_running
            # Closing sends what is waiting, also after a mistake that ends the run before the flow starts.
            with closing(current_run()), yield_to_newer_recorder(deployed_run) if is_recorder else nullcontext():
                return direct_flow.run(cluster_name, read_form_options(options_class, parameters))

        quiet_engine_logs(str(flow_run.id))
        with use_prefect_run(find_deployed_cluster(cluster_name)):
            return run_to_prefect_state(run_flow, is_command=is_command)

    run.__name__ = run.__qualname__ = options_class.flow.module_name
    run.__module__ = direct_flow.function.__module__
    run.__doc__ = options_class.__doc__
    run.__signature__ = signature  # type: ignore[attr-defined]
    run.direct_flow = direct_flow  # type: ignore[attr-defined]
    return flow(
        name=options_class.flow.name,
        flow_run_name=lambda: format_flow_run_name(options_class, flow_run.parameters or {}),
        task_runner=ThreadPoolTaskRunner(max_workers=THREADS),
        persist_result=False,
        on_cancellation=build_interruption_hooks(options_class),
        on_crashed=build_interruption_hooks(options_class),
    )(run)


def format_flow_run_name(options_class: type[FlowOptions], parameters: Mapping[str, Any]) -> str:
    """Name of a run in Prefect's UI: a cluster file without its path, and ``plan to`` if only a plan is shown."""
    cluster = PurePath(str(parameters["cluster"]))
    short = cluster.stem if cluster.suffix in (".yaml", ".yml") else cluster.name or str(cluster)
    values = {name: value for name, value in parameters.items() if name != "cluster"}
    try:
        text = read_form_options(options_class, values).run_name(short)
    except InputError:  # the run reports it; from here, it would be a crash
        text = f"{options_class.flow.name} of {short}"
    text = f"plan to {text}" if parameters.get("plan_only") else text
    return text if len(text) <= MAX_RUN_NAME_LENGTH else f"{text[: MAX_RUN_NAME_LENGTH - 3]}..."


def _build_signature(options_class: type[FlowOptions]) -> inspect.Signature:
    """The signature from which Prefect reads parameters, types, defaults and descriptions."""
    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    cluster = inspect.Parameter("cluster", kind, annotation=Annotated[str, Field(description=_CLUSTER_HELP)])
    flow_name = options_class.flow.name
    options = [_build_parameter(option, flow_name) for option in options_class.options()]
    return inspect.Signature([cluster, *options])


def _build_parameter(option: FlowOption, flow_name: str) -> inspect.Parameter:
    field = Field(description=format_option_help(option.help, flow_name), ge=option.minimum, le=option.maximum)
    return inspect.Parameter(
        option.name,
        inspect.Parameter.POSITIONAL_OR_KEYWORD,
        default=inspect.Parameter.empty if option.required else _to_json_default(option.default),
        annotation=Annotated[_build_parameter_type(option), field],
    )


def _build_parameter_type(option: FlowOption) -> Any:
    """The type in JSON, with the values that a form offers."""
    is_list = get_origin(option.type) is tuple
    item_type: Any = get_args(option.type)[0] if is_list else option.type
    if option.choices:
        item_type = Annotated[item_type, Field(json_schema_extra={"enum": list(option.choices())})]
    return list[item_type] if is_list else item_type


def _to_json_default(default: Any) -> Any:
    return list(default) if isinstance(default, tuple) else default


#: Names of states by exit code; ``etcd-flows trigger`` converts them back.
STATE_NAMES_BY_EXIT_CODE = {1: "Failed", 2: "BadInput", 3: "Refused"}
#: Name of the state of a check that has exit code 0, although a promise is unknown.
DEGRADED_STATE = "Degraded"


class RunPaused(BaseException):
    """Crashes a run that is paused in the UI, so that its hooks report the current state.

    Otherwise, Prefect reports minutes later that nobody resumed the run, as it does for an approval. This is not an
    ``Exception``, since Prefect would then raise its own pause instead (source: ``FlowRunEngine.handle_exception``).
    """


def run_to_prefect_state(run: Callable[[], Report], *, is_command: bool = False) -> State[Any]:
    """Run a flow, and return the state that matches its output and exit code on the command line.

    The state's data is the report or the error, which Prefect returns to the flow's caller, or raises there. So a
    degraded result is a failed state only if no Python code waits for it: in a run of a deployment or of a command.
    """
    try:
        state = _run_unless_skipped(run, has_caller=not (is_command or current_run().deployed))
    except ApprovalNeeded as approval:
        suspend_until_approved(approval)
    except Pause:
        raise RunPaused("it was paused in the middle; rerun the flow to resume") from None
    if current_run().deployed:
        wait_for_prefect_api()
    return state


def _run_unless_skipped(run: Callable[[], Report], *, has_caller: bool) -> State[Any]:
    try:
        if reason := scheduled_run_skip_reason():
            write_run_log(RESULT_LOGGER_NAME, logging.INFO, reason)
            return Completed(name=SKIPPED_STATE, message=reason)
        report = run()
    except ApprovalNeeded:
        raise
    except RunNotNeeded as reason:
        write_run_log(RESULT_LOGGER_NAME, logging.INFO, str(reason))
        return Completed(name=SKIPPED_STATE, message=str(reason))
    except Exception as error:
        if deployed_run := _get_deployed_run():
            publish_run_failure(deployed_run, error)
        if not isinstance(error, EtcdFlowsError):
            raise
        blocks = current_run().format_messages_in(render_error(error))
        write_run_log(RESULT_LOGGER_NAME, logging.ERROR, _format_result(blocks))
        message = format_state_message(blocks, failed=True)
        return Failed(name=STATE_NAMES_BY_EXIT_CODE[error.exit_code], message=message, data=error)
    if deployed_run := _get_deployed_run():
        publish_run_success(deployed_run)
    blocks = current_run().format_messages_in(report.render())
    write_run_log(RESULT_LOGGER_NAME, logging.INFO, _format_result(blocks))
    if report.is_degraded:
        message = format_state_message(blocks, failed=True)
        if has_caller:
            return Completed(name=DEGRADED_STATE, message=message, data=report)
        return Failed(name=DEGRADED_STATE, message=message, data=FlowFailed(report))
    name = SUPERSEDED_STATE if current_run().superseded.is_set() else "Completed"
    return Completed(name=name, message=format_state_message(blocks, failed=False), data=report)


def _format_result(blocks: Sequence[Block]) -> str:
    """The last message in a run's log. Unlike the message of its state, it can have links."""
    return "\n\n".join(filter(None, (format_plain(blocks), describe_overview_page())))


def wait_for_prefect_api() -> None:
    """Wait, without limit, until Prefect's API can record this run's end: Prefect itself gives up after a minute."""
    with get_client(sync_client=True) as client:
        for _ in poll_for(NO_TIMEOUT, interval=API_RETRY_SECONDS):
            if client.api_healthcheck() is None:
                return


def _get_deployed_run() -> FlowRun | None:
    context = FlowRunContext.get()
    return context.flow_run if context and current_run().deployed else None
