"""The cluster as its members report it, and whether they have a quorum. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from tasks.base.config.cluster import Cluster, Host
from tasks.data.cluster.hashes import HashesByMember, find_diverged_members, has_equal_hashes
from tasks.machines.etcd.members import ClusterView, MemberListEntry, match_hosts_to_members, parse_alarms


@dataclass(frozen=True)
class Quorum:
    """The cluster as its members know it.

    Args:
        members: The member list, read from a member that has a quorum.
        healthy: Names of the voting members in the cluster file that respond and belong to that quorum, in the file's
            order.
        alarms: Kind and hexadecimal member id of each alarm; the id is ``0`` if etcd did not name the member.
        membership_by_host: Each host's entry in the member list, by host name (see
            :func:`tasks.machines.etcd.members.match_hosts_to_members`).
        alarm_hashes: During a CORRUPT alarm, the full hashes of the healthy members; or those of their last compaction,
            if only these show a member that differs from a majority. Empty if the members were not compared.
    """

    members: tuple[MemberListEntry, ...]
    healthy: tuple[str, ...]
    alarms: tuple[tuple[str, str], ...]
    versions: tuple[str, ...]
    db_bytes: int
    membership_by_host: Mapping[str, MemberListEntry] = field(default_factory=dict)
    cluster_id: str = ""
    alarm_hashes: HashesByMember = field(default_factory=dict)

    @property
    def voters(self) -> tuple[MemberListEntry, ...]:
        """Members that have a vote."""
        return tuple(member for member in self.members if not member.learner)

    @property
    def majority(self) -> int:
        """Number of voters that must agree."""
        return len(self.voters) // 2 + 1

    @property
    def unlisted_voters(self) -> tuple[MemberListEntry, ...]:
        """Voting members that are not in the cluster file; whether they run was not checked."""
        listed = {member.member_id for member in self.membership_by_host.values()}
        return tuple(member for member in self.voters if member.member_id not in listed)

    def tolerates_failures(self, down: int) -> bool:
        """Whether the others have a quorum while this many voting members are down."""
        return len(self.voters) - down >= self.majority

    def membership_of(self, host: Host) -> MemberListEntry | None:
        """The host's entry in the member list."""
        return self.membership_by_host.get(host.name)

    def other_healthy_members(self, host: Host) -> tuple[str, ...]:
        """The other healthy members, without those whose data is corrupt."""
        return tuple(name for name in self.healthy if name not in {host.name, *self.corrupt_members})

    @property
    def blamed_members(self) -> tuple[str, ...]:
        """Names of the members that etcd names in a CORRUPT alarm, rightly or not."""
        entries = self.membership_by_host
        return tuple(name for name, entry in entries.items() if ("CORRUPT", entry.member_id) in self.alarms)

    @property
    def corrupt_members(self) -> tuple[str, ...]:
        """During a CORRUPT alarm, the names of the members whose data differs from that of a majority.

        etcd is believed only about members that were not compared. Its periodic check blames whoever differs from the
        leader, even if the leader's data is the damaged one (design.md#hashes).
        """
        if not self.alarm_hashes:
            return self.blamed_members
        uncompared_names = [name for name in self.blamed_members if name not in self.alarm_hashes]
        return (*find_diverged_members(self.alarm_hashes, len(self.voters)), *uncompared_names)

    @property
    def agrees_despite_alarm(self) -> bool:
        """Whether the healthy members were compared during a CORRUPT alarm, and all have the same data."""
        return has_equal_hashes(self.alarm_hashes)

    @property
    def has_any_corrupt_alarm(self) -> bool:
        """Whether there is a CORRUPT alarm about any member."""
        return any(kind == "CORRUPT" for kind, _ in self.alarms)


def find_quorum(
    cluster: Cluster, views: Mapping[str, ClusterView], alarm_hashes: HashesByMember | None = None
) -> Quorum | None:
    """Combine the members' reports; None if no group of them has a quorum.

    Members that run as a separate cluster (for example after a restore left them out) report their own member list. A
    report only counts if the voters that respond are a majority of its own member list. If that is true for several
    clusters, the one with the most members counts: an emptied member may have formed a new one alone.

    Args:
        views: The views of the members that responded; only a member that has a quorum gives one.
        alarm_hashes: See :class:`Quorum`.
    """
    groups = [_build_group(cluster, view, views) for view in views.values()]
    quorums = [group for group in groups if len(group.healthy) >= group.majority]
    if not quorums:
        return None
    largest = max(quorums, key=lambda quorum: len(quorum.healthy))
    return replace(largest, membership_by_host=_match_entries(cluster, largest, views), alarm_hashes=alarm_hashes or {})


def _match_entries(cluster: Cluster, quorum: Quorum, views: Mapping[str, ClusterView]) -> dict[str, MemberListEntry]:
    ids = {name: views[name].status.member_id for name in quorum.healthy}
    return match_hosts_to_members(cluster.hosts, quorum.members, ids)


def _build_group(cluster: Cluster, view: ClusterView, views: Mapping[str, ClusterView]) -> Quorum:
    ids = {member.member_id for member in view.members if not member.learner}
    agreeing_statuses = {
        name: other.status
        for name, other in views.items()
        if other.status.cluster_id == view.status.cluster_id
        and other.status.member_id in ids
        and other.status.leader_id != "0"
        # After --force-new-cluster, a member has the same ids, but lists only itself.
        and view.status.member_id in {member.member_id for member in other.members}
        # `etcdutl snapshot restore` without a member list gives each host a cluster of its own, all with the same ids.
        and (other is view or other.status.member_id != view.status.member_id)
    }
    return Quorum(
        members=view.members,
        healthy=tuple(host.name for host in cluster.hosts if host.name in agreeing_statuses),
        alarms=parse_alarms(view.alarms),
        versions=tuple(sorted({status.version for status in agreeing_statuses.values()})),
        db_bytes=max((status.db_bytes for status in agreeing_statuses.values()), default=0),
        cluster_id=view.status.cluster_id,
    )
