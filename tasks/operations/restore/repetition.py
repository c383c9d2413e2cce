"""A request for the data that the cluster was last restored or created from.

Scripts and people repeat requests whose result they have missed. That must neither discard what clients have written
since, nor report success while the cluster has other data than was requested.
"""

from dataclasses import replace

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId, is_name_of_snapshot
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Command, Message, Wording
from tasks.base.next_steps import NextStep, run_step
from tasks.base.output.progress import emit
from tasks.base.output.units import format_time
from tasks.base.run import task
from tasks.base.untrusted_input import to_printable_text
from tasks.data.cluster.faults import usable_timelines
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import RestoreSource, SnapshotChoice
from tasks.data.snapshots.database import DatabaseContents
from tasks.errors import EtcdFlowsError, Refused
from tasks.health.advice.diagnoses import diagnose
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.live import diagnose_cluster
from tasks.health.advice.model import Advice
from tasks.machines.etcd.connect import connect_to_members
from tasks.machines.timelines import rules
from tasks.machines.timelines.record import Timeline, TimelineSource
from tasks.operations.restore.contents import list_revoked_leases
from tasks.operations.restore.leases import get_repeated_revoked_ttl
from tasks.operations.restore.model import RestoreRequest
from tasks.operations.restore.prepare import fetch_source_of
from tasks.operations.restore.previous_data import add_unfinished_restore


def is_created_from_snapshot(state: ClusterState, owner: Cluster, request: RestoreRequest) -> bool:
    """Whether the cluster was created from the data that ``--from-snapshot`` names; False if no host has data.

    Args:
        owner: The cluster in whose stores the snapshot is.

    Raises:
        Refused: The hosts have other data.
        InputError: The request names a time or a file for which there is no data.
    """
    if not state.has_used_data:
        return False
    timeline = state.find_timeline(state.current_timeline_number)
    if timeline and _is_created_as_requested(state, timeline, owner, request):
        emit("info", f"this cluster was already created from {timeline.source.name}; it keeps its current data")
        return True
    choice, cluster = request.choice, state.cluster
    source = ("--file", choice.file) if choice.file else ("--snapshot", choice.snapshot)
    keeping = run_step("To keep it", Command("bootstrap-cluster", cluster=cluster))
    replacement = run_step(
        "To replace it with a snapshot's", Command("disaster-restore", *source, "--plan", cluster=cluster)
    )
    raise Refused("these hosts already have the data of a cluster").with_steps([keeping], [replacement])


def _is_created_as_requested(state: ClusterState, timeline: Timeline, owner: Cluster, request: RestoreRequest) -> bool:
    choice = request.choice
    if timeline.source.kind not in ("snapshot", "file") or timeline.clone != request.clone:
        return False
    if choice.snapshot == "latest":  # it may mean a newer backup by now, and the same command has to resume a run
        return True
    if not choice.file and not choice.is_point_in_time:
        return _is_id_of(choice.snapshot, timeline.source)
    with local_scratch_directory() as scratch:
        source = fetch_source_of(owner, request, scratch)
    return find_timeline_restored_from(state, source) is not None


def _is_id_of(selector: str, source: TimelineSource) -> bool:
    """Whether an id, its end or its start, perhaps with ``@REVISION``, name this data."""
    named, restored = CopyId(selector), source.copy_id
    if source.kind != "snapshot" or source.has_logged_writes:
        return False
    has_revision = named.revision_text in (restored.revision_text, str(source.revision))
    return has_revision and is_name_of_snapshot(named.snapshot_id, restored.snapshot_id)


def check_repeated_id(state: ClusterState, choice: SnapshotChoice, command: Command) -> None:
    """Refuse as :func:`find_completed_restore` does, but before a long download: an id always names the same data.

    Args:
        command: The command that restores the data again.

    Raises:
        Refused: The cluster was last restored from this snapshot, and is not as a completed restore leaves it.
    """
    timeline = state.find_timeline(state.current_timeline_number)
    if timeline and _is_id_of(choice.snapshot, timeline.source):
        _check_no_work_remains(state, timeline, command)


def find_completed_restore(
    state: ClusterState, choice: SnapshotChoice, source: RestoreSource, command: Command
) -> Timeline | None:
    """Return the current timeline, if the request repeats its restore and its members serve; otherwise None.

    A request for ``latest`` or for the newest data repeats nothing, since each backup changes what it means.

    Args:
        source: The data that ``choice`` has turned out to name.
        command: The command that restores the data again.

    Raises:
        Refused: The cluster is not as a completed restore leaves it; the error names the repair, and ``command``.
    """
    timeline = find_timeline_restored_from(state, source)
    if timeline is None or not choice.is_explicit or choice.snapshot == "latest":
        return None
    _check_no_work_remains(state, timeline, command)
    return timeline if state.quorum else None


def _check_no_work_remains(state: ClusterState, timeline: Timeline, command: Command) -> None:
    """Whether the restore was interrupted or the cluster has failed later is unknown, so the operator has to choose."""
    advice = _advise_on_remaining_work(state)
    if advice is None:
        return
    if "wait" in advice.step_kinds:  # perhaps for the very run that is repeated
        raise advice.to_error()
    advice = replace(advice, headline=Message(f"{_describe_last_restore(state, timeline)}. ", advice.headline))
    raise advice.with_alternatives(_offer_restoring_again(command)).to_error()


def _advise_on_remaining_work(state: ClusterState) -> Advice | None:
    """Return advice on what remains; None if nothing does, or if starting members can't bring back a quorum."""
    if rules.next_start_step(usable_timelines(state)):
        return diagnose_cluster(state)
    if state.quorum is None:
        return None
    if state.quorum.alarms or state.facts.keys() - set(state.serving_members):
        return diagnose_cluster(state)
    evidence = add_unfinished_restore(Evidence(state))
    return diagnose(evidence) if evidence.pending_hooks or evidence.hosts_with_unstored_data else None


def _describe_last_restore(state: ClusterState, timeline: Timeline) -> str:
    return f"{state.cluster.name} was last restored from {timeline.source.name} at {format_time(timeline.started)}"


def _offer_restoring_again(command: Command) -> NextStep:
    return run_step("To discard all writes since that restore and restore again, run", command)


def find_timeline_restored_from(state: ClusterState, source: RestoreSource) -> Timeline | None:
    """Return the current timeline if it was restored from this data; otherwise None."""
    timeline = state.find_timeline(state.current_timeline_number)
    if timeline is None:
        return None
    # The revision counts, too: a cron job writes each snapshot to the same file.
    name = to_printable_text(source.name.in_timeline)
    restored = (timeline.source.name, timeline.source.revision, timeline.source.has_logged_writes)
    return timeline if restored == (name, source.revision, bool(source.applied_logs)) else None


@task("check-for-writes")
def check_data_unchanged(
    state: ClusterState, timeline: Timeline, source: RestoreSource, leases: str, command: Command
) -> None:
    """Refuse a repeated request, unless the cluster is verified to have the keys, users and roles that it asks for.

    Args:
        timeline: The result of :func:`find_completed_restore`.
        source: The requested data.
        leases: Value of ``--leases``.
        command: The command that restores the data again.

    Raises:
        Refused: The cluster has other data, or that is unknown.
    """
    if difference := _describe_difference(state, timeline, source.contents, leases):
        raise Refused(
            Message(f"{_describe_last_restore(state, timeline)}, but ", difference),
            state="nothing was changed; the cluster serves its current data",
        ).with_steps([NextStep("fix", "To keep that data, do nothing")], [_offer_restoring_again(command)])


def _describe_difference(state: ClusterState, timeline: Timeline, contents: DatabaseContents, leases: str) -> Wording:
    """Why the cluster may have other data than is requested; empty if it has the same."""
    dropped = list_revoked_leases(contents, timeline.revoked_ttl)
    to_drop = list_revoked_leases(contents, get_repeated_revoked_ttl(leases, timeline))
    if any(lease.keys for lease in set(dropped) ^ set(to_drop)):
        return "that restore has kept other leases than this one would"
    return _describe_auth_changes(state, contents) or _describe_key_changes(state, timeline)


def _describe_auth_changes(state: ClusterState, contents: DatabaseContents) -> str:
    """Changes of users and roles create no revision of the keys; etcd counts them separately."""
    views = [state.views[name] for name in state.serving_members]
    if not all(view.auth_revision for view in views):
        return "it is unknown whether users or roles have changed since"
    if any(view.auth_enabled != contents.auth_enabled for view in views):
        return f"authentication is {'disabled' if contents.auth_enabled else 'enabled'}, unlike in that data"
    if any(view.auth_revision != contents.auth_revision for view in views):
        return "its users or roles are not those of that data"
    return ""


def _describe_key_changes(state: ClusterState, timeline: Timeline) -> Wording:
    restored_revision = timeline.first_revision or timeline.source.revision
    try:
        with connect_to_members(state.cluster) as members:
            if members.call_with_failover(lambda client: client.newest_revision()) > restored_revision:
                return "clients have written since"
    except EtcdFlowsError as error:
        return Message("it is unknown whether clients have written since (", error.message, ")")
    return ""
