"""Rank the members to read a snapshot or keys from.

A healthy follower that is up to date is the first choice: it costs the cluster least. The leader is next, then a
follower that is behind. Without quorum there is no leader; then the member with the newest log (raft term, then index)
has the most data. Learners may lack data and are never used. A member that a CORRUPT alarm names is the last choice:
etcd may have blamed the wrong one, and each snapshot from during that alarm is marked.

Members may run as separate clusters: lost ones have come back after a restore, or one was restored by hand. Only the
cluster that most members serve is read. Whether its data is the newest is for the inventory to say, afterwards.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from tasks.machines.etcd.members import MemberStatus

#: Maximum number of log entries by which the preferred follower may be behind: less than a second under load.
MAX_FOLLOWER_LAG_ENTRIES = 1000


@dataclass(frozen=True)
class RankedMember:
    """A member to read from, the reason for its rank, and whether a CORRUPT alarm names it."""

    name: str
    why: str
    is_blamed: bool


def rank_members_to_read(statuses: Sequence[MemberStatus]) -> tuple[RankedMember, ...]:
    """Rank the members to read from, best first. Pure."""
    statuses = select_largest_cluster(statuses)
    newest_index = max((status.raft_index for status in statuses), default=0)
    blamed_ids = {alarm.member_id for status in statuses for alarm in status.alarms if alarm.kind == "CORRUPT"}
    voters = [status for status in statuses if not status.learner]
    voters.sort(key=lambda status: (status.member_id in blamed_ids, _sort_key(status, newest_index), status.name))
    return tuple(
        RankedMember(status.name, _explain_rank(status, newest_index), is_blamed=status.member_id in blamed_ids)
        for status in voters
    )


def group_by_cluster(statuses: Sequence[MemberStatus]) -> list[list[MemberStatus]]:
    """Group the members that follow the same leader, and those of each cluster that have none.

    The cluster id alone is not enough: a member keeps it with ``--force-new-cluster``. Neither is the leader's id:
    members that were each restored without a member list all have the same, and each leads itself.
    """
    leader_counts = Counter((status.cluster_id, status.leader_id) for status in statuses if status.is_leader)
    groups = dict[tuple[str, str, str], list[MemberStatus]]()
    for status in sorted(statuses, key=lambda status: status.name):
        leads_itself = status.is_leader and leader_counts[status.cluster_id, status.leader_id] > 1
        groups.setdefault((status.cluster_id, status.leader_id, status.name if leads_itself else ""), []).append(status)
    return list(groups.values())


def select_largest_cluster(statuses: Sequence[MemberStatus]) -> list[MemberStatus]:
    """The members that follow the same leader, of whom there are most; without any leader, the newest cluster."""
    return max(group_by_cluster(statuses), key=rank_cluster, default=[])


def find_members_with_other_writes(statuses: Sequence[MemberStatus]) -> tuple[str, ...]:
    """Name the members outside the largest cluster that follow another leader, or have a higher revision."""
    largest = select_largest_cluster(statuses)
    _, newest_revision = rank_cluster(largest)
    others = [status for status in statuses if status not in largest]
    return tuple(status.name for status in others if status.has_leader or status.revision > newest_revision)


def rank_cluster(statuses: Sequence[MemberStatus]) -> tuple[int, int]:
    """How many voters serve, and their newest revision, which a restore raises."""
    voters = [status for status in statuses if not status.learner]
    serving_count = sum(status.has_leader for status in voters)
    return serving_count, max((status.revision for status in voters), default=0)


def _sort_key(status: MemberStatus, newest_index: int) -> tuple[int, ...]:
    lag = _count_entries_behind(status, newest_index)
    if not status.has_leader:
        return (3, -status.raft_term, -status.raft_index)
    if status.is_leader:
        return (1,)
    return (0 if lag <= MAX_FOLLOWER_LAG_ENTRIES else 2, lag)


def _explain_rank(status: MemberStatus, newest_index: int) -> str:
    lag = _count_entries_behind(status, newest_index)
    if not status.has_leader:
        return f"it has no leader; its log ends at term {status.raft_term}, index {status.raft_index}"
    if status.is_leader:
        return "it is the leader"
    return "a follower, " + (f"{lag} {'entry' if lag == 1 else 'entries'} behind" if lag else "up to date")


def _count_entries_behind(status: MemberStatus, newest_index: int) -> int:
    return newest_index - (status.raft_applied or status.raft_index)
