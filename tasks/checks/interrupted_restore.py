"""What a restore has left behind that was cancelled or has crashed: whether the cluster is down, and what to run.

The hosts are inspected as check-cluster does it. How far the run had come is not used: its process may be gone.
"""

from __future__ import annotations

from tasks.checks.inspection import inspect_health
from tasks.cluster.state import ClusterState
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError
from tasks.hosts.lock import wait_for_running_commands
from tasks.messages import Command, Message
from tasks.output.events import publish_event
from tasks.output.units import plural
from tasks.run import current_run
from tasks.timelines.record import timeline_start_time

_UNKNOWN = "it is unknown whether the cluster serves clients"


def report_interrupted_restore(cluster: Cluster, ending: str) -> EtcdFlowsError:
    """Inspect the cluster, and send the event ``restore.interrupted``.

    Args:
        ending: What has happened to the run, to follow "the restore": ``was cancelled``.

    Returns:
        The same report as an error, for the run's log and its final state.
    """
    check_command = Command("check-cluster", cluster=cluster)
    wait_for_running_commands(cluster.hosts)  # a member that is being stopped would still count as serving
    try:
        inspection = inspect_health(cluster)
    except EtcdFlowsError as error:
        availability, details, command = _UNKNOWN, error.summary, check_command
    else:
        availability = describe_availability(inspection.state) if inspection.state else _UNKNOWN
        details = inspection.advice.summary
        # If anything has to be done before the advised command, the check lists the steps.
        command = (len(inspection.advice.steps) == 1 and inspection.advice.command) or check_command

    report = EtcdFlowsError(f"the restore {ending}; {availability}", state=details, remedy=Message("run: ", command))
    payload = {"run": current_run().id, "why": report.message, "state": report.state, "next": command}
    publish_event("restore.interrupted", cluster.name, payload)
    return report


def describe_availability(state: ClusterState) -> str:
    """Say whether the cluster serves clients. It is down only if too many members are known to be stopped."""
    member_count = len(state.cluster.hosts)
    if state.quorum:
        serving = f"{len(state.quorum.healthy)} of {plural(member_count, 'member')}"
        return f"the cluster is up ({serving}), {_describe_current_data(state)}"
    stopped_count = sum(not host_facts.service.running for host_facts in state.facts.values())
    if member_count - stopped_count < state.cluster.quorum:
        return f"THE CLUSTER IS DOWN ({stopped_count} of {plural(member_count, 'member')} stopped)"
    return _UNKNOWN


def _describe_current_data(state: ClusterState) -> str:
    """Say which restore the data in use is from: the run may have ended before the stop, or after the last start."""
    timeline = state.find_timeline(state.current_timeline_number)
    if timeline is None or timeline.source.kind in ("empty", "adopted"):
        return "with its previous data"
    restored_at = timeline_start_time(timeline.number)
    return f"and was last restored at {restored_at:%Y-%m-%d %H:%M:%S} UTC, from {timeline.source.name}"
