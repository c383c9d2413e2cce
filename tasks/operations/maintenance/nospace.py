"""The way out of a full database, whoever manages the cluster and however its members are reached.

At its quota, etcd raises a NOSPACE alarm and refuses all writes until it is cleared. The steps follow etcd's
maintenance guide ("Space quota"): compact, defragment, disarm. Restarts that apply a larger quota come first. The alarm
is not cleared as long as a member has no space: the next write would raise it again.

A compaction discards overwritten and deleted values, which may be the only good ones if a client wrote in a loop. So it
is skipped if there is enough space below the quota; otherwise a snapshot with the whole history is stored first. If no
store works, the compaction is also skipped if a little space is left; otherwise the operator has to approve it.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message, Options, Wording, join_messages
from tasks.base.output.progress import emit
from tasks.base.output.units import format_size
from tasks.base.overrides import Override
from tasks.data.cluster.facts import read_current_timeline
from tasks.data.cluster.quorum import Quorum
from tasks.data.cluster.safety_snapshot import store_or_save_snapshot, warn_if_not_required
from tasks.data.snapshots import take_snapshot
from tasks.errors import EtcdFlowsError, HealthCheckFailed, HostError, SnapshotError
from tasks.machines.etcd.errors import DatabaseFull
from tasks.machines.etcd.members import MemberStatus
from tasks.machines.etcd.quota import (
    format_larger_quota_remedy,
    format_still_full_remedy,
    is_database_full,
    is_database_nearly_full,
)
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.plans.model import Phase, PhaseFailure, PlainAction, Recovery, RunContext, Stage, Step
from tasks.machines.plans.phases import ClusterPhase, MemberPhase
from tasks.operations.maintenance.defragment import DEFRAGMENT_TIMEOUT_SECONDS
from tasks.operations.maintenance.online import (
    DatabaseSurvey,
    online_defragmentation_notes,
    plan_member_defragmentation,
    wait_until_serving,
)
from tasks.operations.shared_steps.member_list import DisarmAlarm

#: The state of a cluster whose alarm was not cleared, for errors.
NOSPACE_STATE = "the NOSPACE alarm stays: clients can read and delete, but not write"
_STATE_BEFORE_DISARM = "the database has space again; clients can read and delete, but not write"
#: Seconds after which etcd removes the lease that shows that it accepts writes.
_PROBE_LEASE_SECONDS = 5


def has_only_nospace_alarms(quorum: Quorum | None) -> bool:
    """Whether only NOSPACE alarms keep the cluster from accepting writes; corrupt data has to be repaired first."""
    return quorum is not None and {kind for kind, _ in quorum.alarms} == {"NOSPACE"}


def plan_nospace_recovery(
    survey: DatabaseSurvey, cluster: Cluster, facts: Mapping[str, HostFacts], accept: Collection[str]
) -> list[Phase | Stage]:
    """Free up database space unless there is enough, and let the cluster accept writes again; a quorum is enough.

    Args:
        facts: The facts of the hosts that respond; none with ``endpoints``.
        accept: The safety checks that the operator overrides; ``no-safety-snapshot`` matters here.
    """
    disarm = Step(next(iter(survey.statuses)), "disarm", "accept writes again, and verify that on each member")
    clear_alarm = MemberPhase(
        "clear-alarm", "clear the NOSPACE alarm", (disarm,), partial(_clear_alarm, survey), role="clear-alarm"
    )
    if not _needs_space(survey):
        return [clear_alarm]
    return [_plan_freeing_space(survey, cluster, facts, accept), clear_alarm]


def nospace_recovery_notes(survey: DatabaseSurvey, facts: Mapping[str, HostFacts]) -> list[str]:
    """Notes for the plan of :func:`plan_nospace_recovery`."""
    notes = []
    if survey.missing:
        notes.append(f"{', '.join(survey.missing)}: not changed. If the NOSPACE alarm returns, run this again")
    if _needs_space(survey):
        notes += online_defragmentation_notes(survey, facts)
    return notes


def _needs_space(survey: DatabaseSurvey) -> bool:
    return is_database_nearly_full(max(survey.sizes.values()), survey.quota_bytes)


def _plan_freeing_space(
    survey: DatabaseSurvey, cluster: Cluster, facts: Mapping[str, HostFacts], accept: Collection[str]
) -> Stage:
    """Store the history if there is a store, compact, and defragment each member; stop if one stays full."""
    first_name, largest_bytes = next(iter(survey.statuses)), max(survey.sizes.values())
    data_loss = "" if cluster.snapshots.stores else "no store for snapshots is configured: old values are lost"
    compact = Step(first_name, "compact", "discard the history of all keys; their current values stay", why=data_loss)
    check_space = partial(_check_database_has_space, cluster, survey)
    phases = [
        MemberPhase("compact-history", "compact the database", (compact,), partial(_compact_history, survey)),
        *(plan_member_defragmentation(survey, name, facts, check_space) for name in survey.statuses),
    ]
    stop_summary = f"the run stops; {NOSPACE_STATE}"
    if not cluster.snapshots.stores:
        return Stage(*phases, on_failure=Recovery(stop_summary, _stop_with_alarm))

    is_needed = is_database_full(largest_bytes, survey.quota_bytes)
    alternative = "" if survey.missing else format_larger_quota_remedy(cluster, survey.quota_bytes or largest_bytes)
    snapshot = SnapshotBeforeCompaction(is_needed, alternative)
    store = Step(first_name, "store-history", "store a snapshot, which has the history of all keys", snapshot)
    store_phase = ClusterPhase(
        "store-history", "store a snapshot", (store,), partial(snapshot.store, accept=accept), role="store-history"
    )
    if is_needed and Override.NO_SAFETY_SNAPSHOT not in accept:
        store_phase = replace(store_phase, needs="store")
    summary = stop_summary if is_needed else "without the snapshot, nothing is compacted; otherwise the run stops"
    return Stage(store_phase, *phases, on_failure=Recovery(summary, partial(_stop_or_skip_compaction, is_needed)))


@dataclass(frozen=True)
class SnapshotBeforeCompaction(PlainAction):
    """Store a snapshot of the cluster, which contains all revisions that are not compacted yet.

    Args:
        needed: Whether clients can't write without the compaction that follows; otherwise the compaction is skipped if
            this step fails.
        instead: What to do instead of a compaction, for the remedy; empty if members are down.
    """

    needed: bool
    instead: Wording

    def store(self, context: RunContext, accept: Collection[str]) -> None:
        """Take the snapshot, and write it to all stores.

        Args:
            accept: The safety checks that the operator overrides.

        Raises:
            SnapshotError: The snapshot was not stored, the compaction is needed, and the loss was not accepted.
            EtcdFlowsError: The snapshot was not stored, and the compaction is not needed.
        """
        cluster = context.cluster
        try:
            timeline, reason = read_current_timeline(cluster, context.lock), "before a compaction"
            if self.needed:
                store_or_save_snapshot(cluster, timeline, reason)
            else:
                take_snapshot(cluster, timeline, "safety", reason)
        except EtcdFlowsError as error:
            if not self.needed:
                raise
            if not warn_if_not_required("the history of all keys", error, accept):
                raise self._not_stored_error(error) from error

    def _not_stored_error(self, cause: EtcdFlowsError) -> SnapshotError:
        remedies = [
            cause.remedy or "make a store available (snapshots.stores in the cluster file), then run this again"
        ]
        if self.instead:
            remedies.append(Message("or ", self.instead))
        remedies.append(
            Message(
                "only if overwritten and deleted values are not needed: ",
                Options("--accept", Override.NO_SAFETY_SNAPSHOT),
            )
        )
        return SnapshotError(
            "the history of all keys could not be stored before its compaction",
            state=f"nothing was compacted; {NOSPACE_STATE}",
            remedy=join_messages("; ", remedies),
        ).caused_by(cause)


def _stop_with_alarm(context: RunContext, failure: PhaseFailure) -> None:
    """End the run after a failed compaction or defragmentation, or because a database is still full."""
    error = failure.error
    error.state = NOSPACE_STATE
    if isinstance(error, HostError):
        resume = "run the same command again to resume"
        error.remedy = Message(f"{resume}. If that fails too: ", error.remedy) if error.remedy else resume
    raise error


def _stop_or_skip_compaction(is_needed: bool, context: RunContext, failure: PhaseFailure) -> None:
    """Continue with the alarm if only the snapshot has failed, and there is a little space without a compaction."""
    if failure.phase.role != "store-history":
        _stop_with_alarm(context, failure)
    if is_needed:
        raise failure.error
    emit(
        "warning",
        Message("nothing is compacted, since the history of all keys can't be stored: ", failure.error.message),
    )


def _compact_history(survey: DatabaseSurvey, context: RunContext) -> None:
    """All members compact in the background; a request for the same revision returns when that member is done."""
    revision = 0
    for name in survey.statuses:
        with survey.connect(name, context) as connection:
            revision = revision or connection.newest_revision()
            connection.compact(revision, DEFRAGMENT_TIMEOUT_SECONDS)


def _clear_alarm(survey: DatabaseSurvey, context: RunContext) -> None:
    """The verification writes no key: etcd checks the quota for a new lease, too."""
    for name in survey.statuses:
        with survey.connect(name, context) as connection:
            _check_database_has_space(context.cluster, survey, connection.status())
    first_name = next(iter(survey.statuses))
    with survey.connect(first_name, context) as connection:
        DisarmAlarm("NOSPACE", _STATE_BEFORE_DISARM).clear(connection, first_name)
    for name in survey.statuses:
        with survey.connect(name, context) as connection:
            wait_until_serving(connection)
            try:
                connection.grant_lease(_PROBE_LEASE_SECONDS)
            except DatabaseFull as error:
                raise still_full_error(context.cluster, survey, connection.status()) from error


def _check_database_has_space(cluster: Cluster, survey: DatabaseSurvey, status: MemberStatus) -> None:
    quota_bytes = status.quota_bytes or survey.quota_bytes
    if quota_bytes and is_database_full(status.db_bytes, quota_bytes):
        raise still_full_error(cluster, survey, status)


def still_full_error(cluster: Cluster, survey: DatabaseSurvey, status: MemberStatus) -> HealthCheckFailed:
    """The error for a member whose database is full even after the compaction and the defragmentation."""
    quota_bytes = status.quota_bytes or survey.quota_bytes
    of_quota = f" of {format_size(quota_bytes)}" if quota_bytes else ""
    remedy = format_still_full_remedy(cluster, status.db_bytes, survey.missing)
    message = f"the database is still full: {format_size(status.db_bytes)}{of_quota}"
    return HealthCheckFailed(message, host=status.name, state=NOSPACE_STATE, remedy=remedy)
