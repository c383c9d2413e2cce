"""What a run has left behind that was interrupted, cancelled or has crashed: the state, the stake, and what to run.

The hosts are inspected as check-cluster does it. How far the run had come is not used: its process may be gone.
"""

from typing import NamedTuple

from flows.declarations.backups import DisasterRestore
from flows.declarations.options import FlowOptions
from flows.runtime.inspection import inspect_health
from tasks.base.config.cluster import Cluster
from tasks.base.messages import Command, Message, join_messages
from tasks.base.output.events import publish_fault
from tasks.base.output.progress import emit
from tasks.base.output.units import plural
from tasks.base.run import current_run
from tasks.data.cluster.state import ClusterState
from tasks.errors import EtcdFlowsError
from tasks.health.advice.model import Advice
from tasks.machines.hosts.lock import wait_for_running_commands
from tasks.machines.timelines.record import timeline_start_time

_UNKNOWN = "it is unknown whether the cluster serves clients"


class _Aftermath(NamedTuple):
    """Whether the cluster serves clients, in words; its diagnosis; and its state, unless that is unknown."""

    availability: str
    advice: Advice
    state: ClusterState | None = None


def report_signal(cluster: Cluster, options: FlowOptions) -> EtcdFlowsError:
    """Return the error that ends the current run after Ctrl-C or SIGTERM, once it has released its lock.

    The cluster is inspected only if the run has started to change it. Another signal ends that.
    """
    current_run().was_interrupted = True
    changed, headline = current_run().changed, f"{options.flow.name} was interrupted"
    if "members" not in changed:
        state = (changed and options.unfinished_work) or "nothing was changed"
        return EtcdFlowsError(headline, state=state, remedy=Message("run again: ", options.to_command(cluster)))
    try:
        emit("warning", "interrupted; looking at what that has left (Ctrl-C ends this, too)")
        return report_interruption(cluster, options, "was interrupted")
    except KeyboardInterrupt:
        remedy = Message("run: ", Command("check-cluster", cluster=cluster))
        return EtcdFlowsError(f"{headline}; {_UNKNOWN}", state=options.unfinished_work, remedy=remedy)


def report_interruption(cluster: Cluster, options: FlowOptions, ending: str) -> EtcdFlowsError:
    """Inspect the cluster, and return the error that ends a run. For a restore, also send ``restore.interrupted``.

    Args:
        options: Those of the run.
        ending: What has happened to the run, to follow the flow's name: ``was cancelled``.
    """
    aftermath = _inspect_aftermath(cluster)
    if isinstance(options, DisasterRestore):
        return _report_interrupted_restore(cluster, ending, aftermath)
    # The command of the advice would repair the cluster, but not finish this work, and may even undo it.
    return EtcdFlowsError(
        f"{options.flow.name} {ending}; {aftermath.availability}",
        state=join_messages("; ", filter(None, (options.unfinished_work, aftermath.advice.stake))),
        remedy=Message("to finish it, run: ", options.to_command(cluster)),
    )


def _report_interrupted_restore(cluster: Cluster, ending: str, aftermath: _Aftermath) -> EtcdFlowsError:
    """A restore is not simply run again: once a member was switched, that would replace what clients have written."""
    headline, advice = f"the restore {ending}; {aftermath.availability}", aftermath.advice
    if aftermath.state and aftermath.state.quorum:
        headline += f", {_describe_current_data(aftermath.state)}"
    # If anything has to be done before the advised command, the check lists the steps.
    command = (len(advice.steps) == 1 and advice.command) or Command("check-cluster", cluster=cluster)
    state = join_messages("; ", filter(None, (advice.summary, advice.stake)))
    report = EtcdFlowsError(headline, state=state, remedy=Message("run: ", command))
    details = {"run": current_run().id, "state": report.state}
    publish_fault("restore.interrupted", cluster.name, report.message, command, cause=current_run().id, details=details)
    return report


def _inspect_aftermath(cluster: Cluster) -> _Aftermath:
    wait_for_running_commands(cluster.hosts)  # a member that is being stopped would still count as serving
    try:
        inspection = inspect_health(cluster)
    except EtcdFlowsError as error:
        return _Aftermath(_UNKNOWN, Advice(error.summary))
    state = inspection.evidence.state
    return _Aftermath(describe_availability(state), inspection.advice, state)


def describe_availability(state: ClusterState) -> str:
    """Say whether the cluster serves clients. It is down only if too many members are known to be stopped."""
    member_count = len(state.cluster.members)
    serving_names = [name for name in state.serving_members if state.quorum or state.statuses[name].has_leader]
    if serving_names:
        return f"the cluster is up ({len(serving_names)} of {plural(member_count, 'member')})"
    stopped_count = sum(not host_facts.service.running for host_facts in state.facts.values())
    if member_count - stopped_count <= member_count // 2:
        return f"THE CLUSTER IS DOWN ({stopped_count} of {plural(member_count, 'member')} stopped)"
    return _UNKNOWN


def _describe_current_data(state: ClusterState) -> str:
    """Say which restore the data in use is from: the run may have ended before the stop, or after the last start."""
    timeline = state.find_timeline(state.current_timeline_number)
    if timeline is None or timeline.source.kind in ("empty", "adopted"):
        return "with its previous data"
    restored_at = timeline_start_time(timeline.number)
    return f"and was last restored at {restored_at:%Y-%m-%d %H:%M:%S} UTC, from {timeline.source.name}"
