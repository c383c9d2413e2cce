"""The incidents of runs that fail while nobody waits for them, unless the flow has opened its own.

See design.md#notifications.
"""

import platform
from contextlib import suppress

import httpx
from prefect.client.orchestration import get_client
from prefect.client.schemas.objects import FlowRun
from prefect.exceptions import PrefectException
from prefect.runtime import flow_run

from flows.declarations.backups import ContinuousBackup
from flows.declarations.clusters import CheckCluster
from flows.runtime.load import load_cluster_parameter
from flows.runtime.overview_line import LinePart
from flows.runtime.prefect.crashes import publish_end_of_crashes
from flows.runtime.prefect.overview import update_line
from flows.runtime.prefect.recorders import is_unattended
from tasks.base.messages import NO_CLUSTER, Command, Message, Wording
from tasks.base.output.artifacts import format_artifact
from tasks.base.output.blocks import Notes
from tasks.base.output.events import make_fault, publish_fault, publish_passed
from tasks.base.output.incidents import CheckResults
from tasks.base.output.report import FlowFailed
from tasks.base.run import current_run
from tasks.errors import EtcdFlowsError, InputError, LockHeld, to_single_line

#: The check of a cluster file. Any run that gets further has passed it.
_FILE_CHECK = "cluster file"


def publish_run_success(run: FlowRun) -> None:
    """End the incidents about earlier runs of a deployment, if this one has done its work."""
    if run.parameters.get("plan_only"):
        return
    flow_name = str(flow_run.flow_name)
    passed = [("run.failed", flow_name), ("cluster.unhealthy", _FILE_CHECK)]
    if flow_name == CheckCluster.flow.name:  # its verdict has the cluster's name, which may not be that of the file
        passed.append(("cluster.unhealthy", "run"))
    if flow_name != ContinuousBackup.flow.name:  # that does it at its start
        with suppress(httpx.HTTPError, PrefectException), get_client(sync_client=True) as client:
            publish_end_of_crashes(client, run, flow_name)
    publish_passed(str(run.parameters["cluster"]), *passed)  # last, since it delivers all that waits


def publish_run_failure(run: FlowRun, error: Exception) -> None:
    """Send an event about the error that ends a run of a deployment; for a check, whoever has started it."""
    flow_name, cluster_argument = str(flow_run.flow_name), str(run.parameters["cluster"])
    is_check = flow_name == CheckCluster.flow.name
    current_run().close()  # the error may have come before the flow, and results are sent in order
    if isinstance(error, FlowFailed) and current_run().has_told_fault:  # the run has worked, and has found a fault
        publish_run_success(run)
    if not (is_unattended(run) or is_check) or isinstance(error, LockHeld):
        return
    if isinstance(error, EtcdFlowsError) and current_run().has_told_fault:
        return
    if isinstance(error, InputError):
        is_file_invalid = not _can_load_cluster_file(cluster_argument)
        if is_file_invalid or is_check:
            _publish_unusable_input(cluster_argument, error, _FILE_CHECK if is_file_invalid else "run")
            return
    next_step: Wording = f"read the log of run {run.id}"
    if isinstance(error, EtcdFlowsError):
        reason, next_step = error.summary, error.remedy or next_step
    else:  # only our own texts are known to have no secret
        reason = error.strerror if isinstance(error, OSError) and error.strerror else type(error).__name__
    why = Message(f"{flow_name} has failed on worker {platform.node()}: ", reason)
    fault = make_fault("run.failed", why, next_step, check=flow_name, cause=type(error).__name__)
    publish_fault("run.failed", cluster_argument, why, next_step, results=CheckResults(cluster_argument, [fault]))


def _can_load_cluster_file(cluster_argument: str) -> bool:
    try:
        load_cluster_parameter(cluster_argument)
    except InputError:
        return False
    return True


def _publish_unusable_input(cluster_argument: str, error: InputError, check: str) -> None:
    """Publish that flows can't start, as after a typo in the cluster file.

    All flows then fail in the same way, so they have the same incident.
    """
    run = current_run()
    why = Message(f"its flows can't run on worker {platform.node()}: ", error.message)
    removal = Command("deploy", "--remove", cluster_argument, cluster=NO_CLUSTER)
    next_step = Message(error.remedy or "correct that", "; if the cluster no longer exists, run: ", removal)
    results = CheckResults(cluster_argument, [make_fault("cluster.unhealthy", why, next_step, check=check)])
    publish_fault("cluster.unhealthy", cluster_argument, why, next_step, results=results)
    attention = format_artifact([Notes([to_single_line(Message(why, "; what to do: ", next_step))])]).strip()
    part = LinePart(
        cluster=cluster_argument,
        subject="members",
        run=run.id,
        observed=run.started,
        state="unknown",
        attention=attention,
        cells={},
    )
    # The run's own outbox may be closed by now.
    with suppress(httpx.HTTPError, PrefectException), get_client(sync_client=True) as client:
        update_line(client, part)
