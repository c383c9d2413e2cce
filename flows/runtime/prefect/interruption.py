"""Runs that are cancelled or have crashed: their log and their final state say what they have left behind."""

from contextlib import closing
from typing import Any

from prefect import Flow, State
from prefect.client.orchestration import get_client
from prefect.client.schemas.objects import FlowRun
from prefect.logging.loggers import flow_run_logger

from flows.declarations.options import FlowOptions
from flows.runtime.interruption import report_interruption
from flows.runtime.load import load_cluster_with_keys
from flows.runtime.prefect.advice import DeployedCluster
from flows.runtime.prefect.final_message import replace_final_message, replace_final_message_later
from flows.runtime.prefect.form_input import read_form_options
from flows.runtime.prefect.logs import STEP_LOGGER_NAME
from flows.runtime.prefect.run import PrefectRun
from tasks.base.config.current_cluster import use_cluster
from tasks.base.output.blocks import Text
from tasks.base.output.errors import render_error
from tasks.base.output.plain import format_plain, format_state_message
from tasks.base.output.progress import emit_blocks
from tasks.base.run import Run
from tasks.errors import InputError
from tasks.machines.ssh.pool import close_unused_connections


class _EndedRun(PrefectRun):
    """A run as its hooks see it. They may be called in another process, and add no nodes to its graph."""

    submit_node = Run.submit_node
    run_node = Run.run_node

    def __init__(self, flow_run: FlowRun, flow_name: str) -> None:
        pool = flow_run.work_pool_name
        super().__init__(DeployedCluster(str(flow_run.parameters["cluster"]), pool, flow_name) if pool else None)
        self.id = str(flow_run.id)
        self.deployed = flow_run.deployment_id is not None


def build_interruption_hooks(options_class: type[FlowOptions]) -> list[Any]:
    """Build Prefect's hooks for a run that is cancelled or has crashed; they are not called if its worker is lost."""
    if options_class.flow.always_running:  # another run takes over
        return []

    # Prefect passes the arguments by keyword, with exactly these names.
    def report_ending(flow: Flow[..., Any], flow_run: FlowRun, state: State[Any]) -> None:
        with get_client(sync_client=True) as client:
            flow_run = client.read_flow_run(flow_run.id)  # the one that a worker passes may lack its work pool
        parameters = dict(flow_run.parameters)
        cluster_name = str(parameters.pop("cluster"))
        try:
            options = read_form_options(options_class, parameters)
        except InputError:  # the run has not started any work
            return
        if not options.unfinished_work:
            return
        with _EndedRun(flow_run, flow.name) as run, closing(run):
            cluster = load_cluster_with_keys(cluster_name, "members", flow.name).cluster
            with use_cluster(cluster):
                error = report_interruption(cluster, options, "has crashed" if state.is_crashed() else "was cancelled")
            close_unused_connections()

        blocks = list(render_error(error))
        if state.is_crashed():
            blocks.append(Text(f"cause: {state.message}", indent=2))
        emit_blocks("warning", blocks)  # for a terminal; the run's log no longer gets progress
        blocks = run.format_messages_in(blocks)
        flow_run_logger(flow_run, flow).getChild(STEP_LOGGER_NAME).error(format_plain(blocks))
        message = format_state_message(blocks, failed=True)
        if state.is_final():
            replace_final_message(flow_run.id, message)
        else:
            replace_final_message_later(flow_run.id, message)

    return [report_ending]
