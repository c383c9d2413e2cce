"""The Prefect flows of our flows, and the states in which their runs end."""

from __future__ import annotations

import inspect
import platform
import re
import time
from collections.abc import Callable, Mapping
from pathlib import PurePath
from types import MappingProxyType
from typing import TYPE_CHECKING, Annotated, Any, TypeVar, cast, get_args, get_origin

from prefect import Flow, flow
from prefect.client.orchestration import get_client
from prefect.exceptions import Pause
from prefect.runtime import flow_run
from prefect.states import Completed, Failed
from prefect.task_runners import ThreadPoolTaskRunner
from pydantic import Field

from flows.declarations.clusters import CheckCluster
from flows.declarations.options import FlowOption, FlowOptions
from flows.reports.common import Result
from flows.runtime.approval import ApprovalNeeded
from flows.runtime.prefect.run import API_RETRY_SECONDS, use_prefect_run
from flows.runtime.prefect.schedules import scheduled_run_skip_reason
from flows.runtime.prefect.suspend import suspend_until_approved
from tasks.config.commands import format_cli_command
from tasks.errors import EtcdFlowsError, InputError
from tasks.output.events import publish_event
from tasks.run import THREADS, current_run

if TYPE_CHECKING:
    from flows.runtime.cluster_flow import ClusterFlow

ResultT = TypeVar("ResultT", bound=Result)

#: Characters of a run's name that Prefect's lists still show on one line.
MAX_RUN_NAME_LENGTH = 100
_CLUSTER = "Path of a cluster file, or the name of one in the clusters directory."


def build_prefect_flow(of: ClusterFlow[Any, ResultT]) -> Flow[..., ResultT]:
    """Create the Prefect flow. A run of a deployment ends in a state that describes its result."""
    declared, signature = of.options_class, _signature(of.options_class)

    def run(*args: Any, **kwargs: Any) -> ResultT:
        given = dict(signature.bind(*args, **kwargs).arguments)
        cluster = given.pop("cluster")
        with use_prefect_run():
            if not current_run().deployed:
                return of.run(cluster, declared.from_parameters(given))
            return run_to_prefect_state(
                lambda: of.run(cluster, declared.from_parameters(given)),
                {flag: each.name for each in declared.options() for flag in each.cli_flags},
            )

    run.__name__ = run.__qualname__ = declared.flow.module_name
    run.__module__ = of.function.__module__
    run.__doc__ = declared.__doc__
    run.__signature__ = signature  # type: ignore[attr-defined]
    return flow(
        name=declared.flow.name,
        flow_run_name=lambda: format_flow_run_name(declared, flow_run.parameters or {}),
        task_runner=ThreadPoolTaskRunner(max_workers=THREADS),
        persist_result=False,
        **of.hooks,
    )(run)


def format_flow_run_name(declared: type[FlowOptions], parameters: Mapping[str, Any]) -> str:
    """Name of a run in Prefect's UI: a cluster file without its path, and ``plan to`` if only a plan is shown."""
    cluster = PurePath(str(parameters["cluster"]))
    options = declared.from_parameters({name: value for name, value in parameters.items() if name != "cluster"})
    short = cluster.stem if cluster.suffix in (".yaml", ".yml") else cluster.name or str(cluster)
    text = options.run_name(short)
    text = f"plan to {text}" if parameters.get("plan_only") else text
    return text if len(text) <= MAX_RUN_NAME_LENGTH else f"{text[: MAX_RUN_NAME_LENGTH - 3]}..."


def _signature(declared: type[FlowOptions]) -> inspect.Signature:
    """The signature from which Prefect reads parameters, types, defaults and descriptions."""
    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    cluster = inspect.Parameter("cluster", kind, annotation=Annotated[str, Field(description=_CLUSTER)])
    options = [
        inspect.Parameter(
            each.name,
            kind,
            default=inspect.Parameter.empty if each.required else _plain(each.default),
            annotation=Annotated[_type(each), Field(description=each.help, ge=each.minimum)],
        )
        for each in declared.options()
    ]
    return inspect.Signature([cluster, *options])


def _type(option: FlowOption) -> Any:
    """The type in JSON, with the values that a form offers."""
    several = get_origin(option.type) is tuple
    one: Any = get_args(option.type)[0] if several else option.type
    if option.choices:
        one = Annotated[one, Field(json_schema_extra={"enum": list(option.choices())})]
    return list[one] if several else one


def _plain(default: Any) -> Any:
    return list(default) if isinstance(default, tuple) else default


#: Names of states by exit code; ``etcd-flows trigger`` converts them back.
STATE_NAMES_BY_EXIT_CODE = {1: "Failed", 2: "BadInput", 3: "Refused"}
#: Maximum characters of a message that Prefect's UI shows well.
MAX_STATE_MESSAGE_LENGTH = 4000
_LINES = 4


class RunPaused(BaseException):
    """Crashes a run that is paused in the UI, so that its hooks report the current state.

    Otherwise, Prefect reports minutes later that nobody resumed the run, as it does for an approval. This is not an
    ``Exception``, since Prefect would then raise its own pause instead (source: ``FlowRunEngine.handle_exception``).
    """


def run_to_prefect_state(run: Callable[[], ResultT], flags: Mapping[str, str] = MappingProxyType({})) -> ResultT:
    """Run a flow of a deployment, and end in a state that matches the result and exit code on the command line.

    Otherwise the UI would show a partial backup as completed.

    Args:
        flags: Parameters of the flow by their option on the command line, see :func:`format_parameter_hint`.
    """
    try:
        ended = _settled(run, flags)
    except ApprovalNeeded as needed:
        suspend_until_approved(needed)
    except Pause:
        raise RunPaused("it was paused in the middle; rerun the flow to resume") from None
    wait_for_prefect_api()
    return ended


def _settled(run: Callable[[], ResultT], flags: Mapping[str, str]) -> ResultT:
    try:
        if why := scheduled_run_skip_reason():
            return cast(ResultT, Completed(name="Skipped", message=why))
        result = run()
    except EtcdFlowsError as error:
        _report_invalid(error)
        said = str(error)
        return cast(ResultT, _failed(error.exit_code, said + format_parameter_hint(said, flags)))
    return cast(ResultT, result_to_prefect_state(result))


def result_to_prefect_state(result: Result) -> object:
    """The state in which a run with this result ends."""
    code, text = result.exit_code, result.as_text()
    return (
        _failed(code, move_tables_to_end(text))
        if code
        else Completed(message=summarize_for_state_message(text)[:MAX_STATE_MESSAGE_LENGTH])
    )


def summarize_for_state_message(text: str) -> str:
    """The first paragraph that is not a table: the UI joins lines, and tables are artifacts of the run.

    If the paragraph is long, as a plan is, only its first line.
    """
    part = next((part for part in text.split("\n\n") if part and not _is_table(part)), text)
    lines = part.splitlines()
    return part if len(lines) <= _LINES or _is_table(part) else f"{lines[0]}\nthe full result is in the run's artifacts"


def move_tables_to_end(text: str) -> str:
    """The text with its tables at the end, since they are unreadable where the UI joins lines."""
    parts = text.split("\n\n")
    return "\n\n".join(sorted((part.strip("\n") for part in parts), key=_is_table))


def mark_continuation_lines(text: str) -> str:
    """Mark the start of an error's further lines, such as ``what to do``, since the UI joins lines."""
    return re.sub(r"^  (?=[^ ].*: )|^(?=(state|what to do): )", "  | ", text, flags=re.MULTILINE)


def format_parameter_hint(text: str, flags: Mapping[str, str]) -> str:
    """Names of parameters in forms and the API, for the command-line options in a text; empty if there are none."""
    found = dict.fromkeys(re.findall(r"(?<![\w-])--[a-z]+(?:-[a-z]+)*", text))
    said = ", ".join(f"{option} is {flags[option]}" for option in found if option in flags)
    return f"\n  parameter names: {said}" if said else ""


def _is_table(part: str) -> bool:
    return any(line.strip() and not line.strip(" -") for line in part.splitlines())


def wait_for_prefect_api() -> None:
    """Wait, without limit, until Prefect's API can record this run's end: Prefect itself gives up after a minute."""
    with get_client(sync_client=True) as client:
        while client.api_healthcheck() is not None:
            time.sleep(API_RETRY_SECONDS)


def _report_invalid(error: EtcdFlowsError) -> None:
    """Send an event if the cluster file is invalid or missing on this worker.

    All flows of the cluster then fail before they can send their own. Only the hourly check sends it.
    """
    if isinstance(error, InputError) and flow_run.flow_name == CheckCluster.flow.name:
        name = str(flow_run.parameters["cluster"])
        why = f"its flows can't run on worker {platform.node()}: {error.message}"
        why += f" (if the cluster no longer exists, run: {format_cli_command('deploy', '--remove', name)})"
        publish_event("cluster.unhealthy", name, {"why": why})


def _failed(code: int, text: str) -> object:
    return Failed(
        name=STATE_NAMES_BY_EXIT_CODE.get(code, "Failed"),
        message=mark_continuation_lines(text)[:MAX_STATE_MESSAGE_LENGTH],
    )
