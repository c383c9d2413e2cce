"""Whether the service may start a repair that nobody has asked for. Pure. See design.md#repairs."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal, NamedTuple

from tasks.data.cluster import faults
from tasks.health.advice.evidence import Evidence
from tasks.health.advice.model import Advice

#: After a replacement, the service leaves the other members alone for this time: they may share its cause.
REPAIR_INTERVAL = timedelta(days=1)

Obstacle = Literal[
    "healthy",
    "another-tool",
    "paused",
    "no-quorum",
    "silent-host",
    "unmounted-disk",
    "alarm",
    "other-data",
    "other-advice",
    "data-not-seen-lost",
    "others-unhealthy",
    "not-compared",
    "pending-changes",
    "second-member",
    "already-started",
]
#: Why the service does not repair a cluster.
OBSTACLE_TEXTS: dict[Obstacle, str] = {
    "healthy": "no member needs a repair",
    "another-tool": "another tool manages this cluster",
    "paused": "the cluster's schedules are paused",
    "no-quorum": "there is no quorum",
    "silent-host": "not all hosts respond",
    "unmounted-disk": "a data disk is not mounted",
    "alarm": "etcd has raised an alarm",
    "other-data": "a member or a backup has other data than the majority",
    "other-advice": "the advice is not a single replace-member",
    "data-not-seen-lost": "the member's data was not seen to be gone or damaged",
    "others-unhealthy": "not all other members are healthy",
    "not-compared": "the other members were not seen to have the same data",
    "pending-changes": "the hosts differ from the cluster file",
    "second-member": "another member was replaced less than a day ago",
    "already-started": "a replacement of this member is unfinished, was rejected, or has failed less than a day ago",
}


class PastReplacement(NamedTuple):
    """An earlier run of replace-member, whoever has started it.

    Args:
        time: When it ended; None if it has not.
    """

    member: str
    time: datetime | None
    has_succeeded: bool


@dataclass(frozen=True)
class RepairSituation:
    """All that the decision rests on.

    Args:
        are_hashes_equal: Whether the members that serve were compared, and have the same data.
        has_pending_changes: Whether a host's setup differs from the cluster file.
    """

    evidence: Evidence
    advice: Advice
    are_hashes_equal: bool
    has_pending_changes: bool
    is_paused: bool
    replacements: Sequence[PastReplacement]
    now: datetime


def find_repair_obstacle(situation: RepairSituation) -> Obstacle | None:
    """Return the first reason against a repair; None if the member that the advice names may be replaced."""
    evidence, advice, state = situation.evidence, situation.advice, situation.evidence.state
    name = advice.members[0] if advice.members else ""
    other_names = {host.name for host in state.cluster.hosts} - {name}
    recent = [run for run in situation.replacements if run.time is None or situation.now - run.time < REPAIR_INTERVAL]
    obstacles: dict[Obstacle, object] = {
        "healthy": advice.is_healthy,
        "another-tool": state.cluster.is_externally_managed,
        "paused": situation.is_paused,
        "no-quorum": state.quorum is None,
        "silent-host": state.unreachable_hosts or state.blocking_errors,
        "unmounted-disk": state.unmounted,
        "alarm": evidence.alarms,
        "other-data": evidence.data_difference or evidence.missing_data or state.damaged or state.copies,
        "other-advice": not _is_one_replacement(advice),
        "data-not-seen-lost": not _is_data_seen_lost(evidence, name),
        "others-unhealthy": not _are_healthy(evidence, other_names),
        "not-compared": not situation.are_hashes_equal,
        "pending-changes": situation.has_pending_changes,
        "second-member": any(run.member != name for run in recent),
        "already-started": any(not run.has_succeeded for run in recent),
    }
    return next((obstacle for obstacle, applies in obstacles.items() if applies), None)


def _is_one_replacement(advice: Advice) -> bool:
    is_one_step = len(advice.steps) == len(advice.members) == 1 and not advice.alternatives
    return is_one_step and advice.flow == "replace-member" and "--accept" not in advice.command.words


def _is_data_seen_lost(evidence: Evidence, name: str) -> bool:
    """Data that is outdated, too old, a learner's or unreadable for an unknown reason is for a person to judge."""
    state = evidence.state
    entry = state.quorum.membership_by_host.get(name) if state.quorum else None
    if name not in state.facts or entry is None or entry.learner or name in faults.find_too_old_members(state):
        return False
    member, current = state.member(name), state.current_timeline_number
    is_gone = member.runs == current and current not in dict(member.data) and not member.ready
    return not member.held and (is_gone or name in faults.find_damaged_members(state))


def _are_healthy(evidence: Evidence, names: set[str]) -> bool:
    state = evidence.state
    is_list_complete = state.quorum is not None and all(
        len(view.members) == len(state.cluster.hosts) for view in state.views.values()
    )
    has_unsaved_data = any(host.unsaved for host in state.observed.hosts if host.name in names)
    return is_list_complete and names <= {*state.serving_members} and not has_unsaved_data and not evidence.wrong_voters
