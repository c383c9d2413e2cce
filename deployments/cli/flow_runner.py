"""Run a flow from the command line: show progress in the terminal, print the result.

Prefect is imported only if its UI will show the run: if Prefect's settings name an API, as PREFECT_API_URL does. If
that API does not respond (it may depend on the failed etcd), the flow runs without it.
"""

import os
import signal
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Any

from deployments.cli.imports import importing_modules
from deployments.cli.library_output import show_prefect_log
from deployments.cli.output import print_error, print_message, print_report, show_progress
from deployments.server.api import PrefectApi, apply_prefect_settings, find_prefect_api
from flows.declarations.options import FlowOptions
from flows.runtime.option_checks import check_command_line
from tasks.base.config.load import load_cluster
from tasks.base.messages import Command, Message, Wording
from tasks.base.output.progress import EARLY_PROGRESS_SECONDS, report_if_slow
from tasks.base.output.report import FlowFailed, Report
from tasks.errors import EtcdFlowsError, InputError
lazy from flows.runtime.cluster_flow import DirectFlow
lazy from flows.runtime.interruption import report_signal
lazy from tasks.base.config.cluster import Cluster
lazy from tasks.base.run import Run

#: Seconds for Prefect's API to respond, before the run starts without it, and before its end is not recorded. A
#: working server on a busy machine can take more than a second.
API_TIMEOUT_BEFORE_RUN, API_TIMEOUT_AFTER_RUN = 3.0, 5.0


def run_flow_command(
    options: FlowOptions, cluster_name: str, *, as_json: bool, verbose: bool, parameters: Mapping[str, Any]
) -> int:
    """Run a flow and print its report; returns the exit code.

    Args:
        parameters: The same options by name, as in Prefect.
    """
    has_started = threading.Event()
    try:
        _interrupt_on_signals()
        # Problems in the file and in the options are reported before any import that takes time.
        cluster = load_cluster(cluster_name).cluster
        check_command_line(cluster, options)
        with show_progress(verbose=verbose, quiet=as_json) as progress:
            known_api = find_prefect_api(os.environ, Path.cwd())
            api = _find_responding_api(known_api, verbose)
            flow = _end_with_error_on_signals(import_flow(options.flow.module_name), has_started)
            if api:
                flow.check_input(cluster, options)
                with ExitStack() as start:
                    start.enter_context(report_if_slow("starting the run in Prefect", EARLY_PROGRESS_SECONDS))
                    report = _run_in_prefect(flow, cluster_name, parameters, api, on_start=start.close)
            else:
                with Run() as run:
                    run.has_service = bool(known_api and known_api.served)
                    report = flow.run(cluster_name, options)
    except FlowFailed as failure:
        report = failure.report
    except EtcdFlowsError as error:
        return print_error(error, as_json=as_json)
    except KeyboardInterrupt:
        return print_error(_describe_signal_outside_flow(cluster_name, has_started.is_set()), as_json=as_json)
    return print_report(report, as_json=as_json, verbose=verbose, shown_notes=progress.shown_notes)


def _end_with_error_on_signals(flow: DirectFlow[Any, Report], has_started: threading.Event) -> DirectFlow[Any, Report]:
    """Return a flow that ends after a signal as after any failure, so that the terminal and Prefect show the same.

    Args:
        has_started: Is set when the flow's own code starts.
    """

    def function(cluster: Cluster, options: Any) -> Report:
        _interrupt_on_signals()  # again, since Prefect has taken over SIGTERM
        try:
            has_started.set()
            return flow.function(cluster, options)
        except KeyboardInterrupt:
            raise report_signal(cluster, options) from None

    return replace(flow, function=function)


def _describe_signal_outside_flow(cluster_name: str, has_started: bool) -> EtcdFlowsError:
    """The error for a signal before the flow's own code has started, or after it has ended."""
    if not has_started:
        return EtcdFlowsError("interrupted", state="nothing was changed", remedy="run the same command again")
    remedy = Message("run: ", Command("check-cluster", cluster=cluster_name))
    return EtcdFlowsError("interrupted", state="the run has ended, but its result is unknown", remedy=remedy)


def import_flow(module_name: str) -> DirectFlow[Any, Report]:
    """Import a flow without Prefect."""
    with importing_modules():
        from flows.runtime.cluster_flow import import_without_prefect  # takes time, so only for a valid cluster file

        return import_without_prefect(module_name)


def _run_in_prefect(
    flow: DirectFlow[Any, Any],
    cluster_name: str,
    parameters: Mapping[str, Any],
    api: PrefectApi,
    on_start: Callable[[], None],
) -> Report:
    """Run the flow in Prefect, and return its result even if Prefect can't record the end of the run.

    Args:
        on_start: Is called before the flow's own code.
    """
    with importing_modules():
        from prefect.settings import get_current_settings

        from flows.runtime.prefect.flow import build_prefect_flow

    outcomes: list[Report | EtcdFlowsError] = []

    def function(cluster: Cluster, options: Any) -> Any:
        on_start()
        try:
            outcomes.append(report := flow.function(cluster, options))
        except EtcdFlowsError as error:
            outcomes.append(error)
            raise
        finally:
            if api.probe_problem(API_TIMEOUT_AFTER_RUN):
                get_current_settings().client.max_retries = 0  # else Prefect tries for minutes to record the end
        return report

    try:
        prefect_flow = build_prefect_flow(replace(flow, function=function), is_command=True)
        state: Any = prefect_flow(cluster=cluster_name, return_state=True, **parameters)
        if not outcomes:
            state.result()  # raises what has prevented the run
    except KeyboardInterrupt:
        if not outcomes:
            raise
    except Exception as error:
        if not outcomes:
            raise
        _print_stderr(
            f"the Prefect API is no longer available ({type(error).__name__}): the end of this run is not recorded"
        )
    if isinstance(outcomes[0], EtcdFlowsError):
        raise outcomes[0]
    return outcomes[0]


def _find_responding_api(api: PrefectApi | None, verbose: bool) -> PrefectApi | None:
    """The API of a server that will show this run; None if there is none. If one was expected, print a message."""
    if api is None:
        return None
    if api.served:
        use_prefect_api(api, verbose=verbose)  # only for the secrets in its blocks
        return None
    if not api.url.startswith(("http://", "https://")):
        raise InputError(f"PREFECT_API_URL is not an http(s) URL: {api.url}", remedy="correct or unset it")
    if problem := api.probe_problem(API_TIMEOUT_BEFORE_RUN):
        _print_stderr(f"the Prefect API at {api.redacted_url} {problem}: this run will not be visible there")
        return None
    use_prefect_api(api, verbose=verbose)
    return api


def use_prefect_api(api: PrefectApi, *, verbose: bool) -> None:
    """Set up Prefect's client in this process for an API; without ``verbose``, Prefect's own log is not printed."""
    if api.served:
        apply_prefect_settings({"PREFECT_API_URL": api.url, "PREFECT_API_AUTH_STRING": api.auth})
    # If the server is lost, people don't wait for minutes until Prefect gives up recording the run's end.
    os.environ.setdefault("PREFECT_CLIENT_MAX_RETRIES", "2")
    if verbose:
        show_prefect_log()
    else:
        os.environ.setdefault("PREFECT_LOGGING_INTERNAL_LEVEL", "CRITICAL")  # that logger has its own handler


def _interrupt_on_signals() -> None:
    """End a run on SIGTERM, and on SIGHUP if the terminal is closed, like on Ctrl-C. Under nohup it keeps running.

    Prefect passes SIGTERM on to the previous handler after the flow has handled its own end.
    """
    signal.signal(signal.SIGTERM, _interrupt)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, _interrupt)


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def _print_stderr(text: Wording) -> None:
    """Print on stderr. A closed terminal, or a log on a full disk, must not interrupt a run."""
    with suppress(OSError):
        print_message(text, stderr=True)
