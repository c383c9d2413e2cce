"""Creating flows from their declarations.

Each flow has two forms. ``from flows.snapshot_backup import snapshot_backup`` is a ``prefect.Flow``. It wraps a
:class:`DirectFlow`, which also runs without Prefect. Importing Prefect takes seconds, so the command line asks for the
direct form with :func:`import_without_prefect`.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from importlib import import_module
from typing import Any, cast

lazy from prefect import Flow

from flows.declarations.options import FlowOptions
from flows.runtime.approval_model import ApprovalNeeded
from flows.runtime.load import load_flow_cluster
from flows.runtime.needed_sections import FLOWS_THAT_ACCEPT, list_needed_sections
from flows.runtime.notifications import announce_report, notify_at_end
from flows.runtime.option_checks import check_declared_confirmation, check_override_names
from flows.runtime.option_times import check_option_times
from flows.runtime.prefect.blocks import read_secret_block
from tasks.base.config.cluster import Cluster
from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.secrets import set_secret_block_reader
from tasks.base.local.scratch import check_scratch_option
from tasks.base.messages import offer_only
from tasks.base.output.artifacts import publish_blocks
from tasks.base.output.progress import report_slow_steps
from tasks.base.output.report import FlowFailed, Report
from tasks.base.run import Run, current_run
from tasks.health.advice.failed_runs import REPAIR_FLOWS, record_failure
from tasks.machines.parallel import start_in_daemon_thread
from tasks.machines.ssh.pool import close_unused_connections, keep_connections_open
lazy from flows.runtime.overview import publish_backup_overview, update_overview
lazy from flows.runtime.prefect.flow import build_prefect_flow

#: Maximum seconds until a running flow publishes a snapshot that it has added or removed. That reads all stores.
STORE_CHANGE_DELAY_SECONDS = 15.0


@dataclass(frozen=True)
class DirectFlow[OptionsT: FlowOptions, ReportT: Report]:
    """A flow without Prefect. Calling it runs it in this process, with its tasks in threads.

    Args:
        function: The flow's code; takes the cluster, as its file describes it, and the options.
        check_options: Raises the errors of ``function`` that show without contacting a host.
    """

    options_class: type[OptionsT]
    function: Callable[[Cluster, OptionsT], ReportT]
    check_options: Callable[[Cluster, OptionsT], None] | None = None

    def __call__(self, cluster: str, options: OptionsT) -> ReportT:
        """Run the flow.

        Args:
            cluster: Path of a cluster file, or the name of one in the clusters directory.

        Raises:
            FlowFailed: The flow has run to its end, and the report on the error shows a failure.
            EtcdFlowsError: The flow was refused or could not continue; the error says what to do.
        """
        with Run():
            return self.run(cluster, options)

    def check_input(self, cluster: Cluster, options: OptionsT) -> None:
        """Find typos before a run is created in Prefect, which would show them as failed runs. No host is contacted.

        These are the flow's own checks; those of all flows are in :mod:`flows.runtime.option_checks`.

        Raises:
            InputError, Refused: As the run would.
        """
        if self.check_options:
            set_secret_block_reader(read_secret_block)
            with use_cluster(cluster):
                self.check_options(cluster, options)

    def run(self, cluster: str, options: OptionsT) -> ReportT:
        """Run the flow as part of the current run, publish its report as an artifact, and close its connections."""
        check_override_names(options)
        check_option_times(options, is_deployed=current_run().deployed)
        check_scratch_option(getattr(options, "scratch", ""))
        current_run().is_plan_only = getattr(options, "plan_only", False)
        current_run().trusted_signers = getattr(options, "trust_signers", ())
        current_run().only_store = getattr(options, "store", "")
        current_run().unchecked_sections = list_needed_sections(options)
        current_run().can_accept_file = options.flow.name in FLOWS_THAT_ACCEPT
        with report_slow_steps(), offer_only([flag for option in options.options() for flag in option.cli_flags]):
            try:
                loaded_cluster = load_flow_cluster(cluster, options)
                overview = _keep_overview_current(loaded_cluster, is_monitor=options.flow.section == "Monitor")
                with (
                    use_cluster(loaded_cluster),
                    keep_connections_open(),
                    overview,
                    _remember_failure(loaded_cluster, options),
                ):
                    with notify_at_end(loaded_cluster, options):
                        check_declared_confirmation(loaded_cluster, options)
                        report = self.function(loaded_cluster, options)
                        announce_report(loaded_cluster, options, report)
                    self._publish_report(loaded_cluster, report)
                    if report.exit_code:
                        raise FlowFailed(report)
                return report
            finally:
                close_unused_connections()
                current_run().close()

    def _publish_report(self, cluster: Cluster, report: Report) -> None:
        flow_name = self.options_class.flow.name
        blocks = [*report.render(), *report.render_details()]
        publish_blocks(report.artifact_name or flow_name, cluster.name, blocks, f"{flow_name} of {cluster.name}")


def _remember_failure(cluster: Cluster, options: FlowOptions) -> AbstractContextManager[None]:
    """The advice does not repeat a repair that has just failed without saying so."""
    is_repair = options.flow.name in REPAIR_FLOWS
    return record_failure(cluster, options.to_command(cluster)) if is_repair else nullcontext()


@contextmanager
def _keep_overview_current(cluster: Cluster, *, is_monitor: bool = False) -> Iterator[None]:
    """Show in Prefect's UI what a flow has changed or learned, when it has ended, failed or waits for approval.

    That may take a whole check, so it is left out if the run is cancelled or interrupted.

    Args:
        is_monitor: Whether the flow publishes what it learns itself.
    """

    def update(error: Exception | None) -> None:
        run = current_run()
        if run.has_ui and not run.was_interrupted and (run.changed or not is_monitor):
            update_overview(cluster, error)

    try:
        with _publish_store_changes(cluster):
            yield
    except ApprovalNeeded:
        update(None)
        raise
    except Exception as error:  # after a crash, the page is as doubtful as after any failure
        update(error)
        raise
    update(None)


@contextmanager
def _publish_store_changes(cluster: Cluster) -> Iterator[None]:
    """Publish the snapshots that the block adds or removes while it still runs: that may take hours."""
    run, ended = current_run(), threading.Event()

    def publish_changes() -> None:
        while not ended.wait(STORE_CHANGE_DELAY_SECONDS):
            if run.unpublished_store_change.is_set():
                run.unpublished_store_change.clear()
                publish_backup_overview(cluster)

    if run.has_ui:
        start_in_daemon_thread(publish_changes, "snapshot-list")
    try:
        yield
    finally:
        ended.set()


_skips_prefect: ContextVar[bool] = ContextVar("skips_prefect", default=False)


def cluster_flow[OptionsT: FlowOptions, ReportT: Report](
    declared: type[OptionsT],
    check_options: Callable[[Cluster, OptionsT], None] | None = None,
) -> Callable[[Callable[[Cluster, OptionsT], ReportT]], Flow[..., ReportT]]:
    """Make a function the Prefect flow that is declared; for the arguments, see :class:`DirectFlow`.

    The flow's parameters are ``cluster``, the name or path of a cluster file, and one for each option. It returns and
    raises the same as the direct flow.
    """

    def decorate(function: Callable[[Cluster, OptionsT], ReportT]) -> Flow[..., ReportT]:
        direct_flow = DirectFlow(declared, function, check_options)
        if _skips_prefect.get():
            return cast("Flow[..., ReportT]", direct_flow)
        return build_prefect_flow(direct_flow)

    return decorate


def get_direct_flow[ReportT: Report](flow: Flow[..., ReportT]) -> DirectFlow[Any, ReportT]:
    """Return the form of one of our flows that runs without Prefect."""
    if isinstance(flow, DirectFlow):
        return flow
    return cast("DirectFlow[Any, ReportT]", vars(flow.fn)["direct_flow"])


def import_without_prefect(module_name: str) -> DirectFlow[Any, Report]:
    """Import a flow's module without importing Prefect, and return the direct flow.

    Only for a process that ends after this flow: the modules that this imports have no Prefect flows afterwards.

    Args:
        module_name: The flow's module in ``flows``, which is also the name of its function.
    """
    token = _skips_prefect.set(True)
    try:
        module = import_module(f"flows.{module_name}")
    finally:
        _skips_prefect.reset(token)
    return get_direct_flow(getattr(module, module_name))
