"""The copies on the hosts: running members, and data directories. Nothing is changed."""

import math
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from tasks.base.config.cluster import Cluster, Host, MemberEndpoint
from tasks.base.copy_id import CopyId
from tasks.data.cluster.member_status import get_current_statuses, hosts_with_running_member
from tasks.data.cluster.state import ClusterState, data_dir_timeline_number, unmanaged_timeline_number
from tasks.data.copies.common_revision import search_common_revision
from tasks.data.copies.data_copy import DataCopy, Difference
from tasks.data.copies.hash_readers import HashReader
from tasks.data.copies.inventory import Decision, list_restore_decisions
from tasks.data.snapshots.database.file import Database, DataDirProblem
from tasks.errors import EtcdFlowsError
from tasks.machines.etcd.members import ClusterView, HashKV, MemberStatus, hashkv_timeout, may_hash_all_data
from tasks.machines.etcd.ranking import group_by_cluster, select_largest_cluster
from tasks.machines.etcd.tasks import get_cluster_revision, get_member_hash, get_member_status, has_witness
from tasks.machines.hosts.facts import DataDir, HostFacts
from tasks.machines.parallel import run_on_hosts
from tasks.machines.timelines.host_timelines import get_data_dir_timeline
from tasks.machines.timelines.record import timeline_start_time


@dataclass(frozen=True)
class RunningMembers:
    """The members that respond. All mappings are by the member's name.

    Args:
        addresses: How each is reached.
        copies: The data of each.
        are_hashes_required: See :func:`~tasks.machines.etcd.members.may_hash_all_data`.
        do_members_agree: Whether those that serve were just seen to have the same data, so that one stands for all.
    """

    addresses: Mapping[str, Host | MemberEndpoint] = field(default_factory=dict)
    statuses: Mapping[str, MemberStatus] = field(default_factory=dict)
    copies: Mapping[str, DataCopy] = field(default_factory=dict)
    are_hashes_required: bool = True
    do_members_agree: bool = False
    # The hashes are cached by name and revision, since each request makes the member read all of its data.
    _known_hashes: dict[tuple[str, int], HashKV | None] = field(default_factory=dict, compare=False)

    @property
    def serving(self) -> DataCopy | None:
        """The data of the cluster that most members serve; None if there is no quorum."""
        return next((copy for copy in self.copies.values() if copy.is_serving), None)

    @property
    def serving_names(self) -> list[str]:
        """Names of the members that follow the leader of :attr:`serving`, learners too; that member is the first."""
        serving = self.serving
        if serving is None:
            return []
        own_status = self.statuses[serving.host]
        others = [status for name, status in self.statuses.items() if name != serving.host]
        return [serving.host, *(status.name for status in others if len(group_by_cluster([own_status, status])) == 1)]

    @property
    def serving_voter_names(self) -> list[str]:
        """The names in :attr:`serving_names`, without learners."""
        return [name for name in self.serving_names if not self.statuses[name].learner]

    def read_hash(self, name: str, revision: int) -> HashKV | None:
        """Read the hash of a member's data at a revision; None if it has none, or if its clients are spared."""
        db_bytes = self.statuses[name].db_bytes
        if not may_hash_all_data(db_bytes, is_required=self.are_hashes_required):
            return None
        if (name, revision) not in self._known_hashes:
            member_hash = None
            with suppress(EtcdFlowsError):
                member_hash = get_member_hash(self.addresses[name], revision, hashkv_timeout(db_bytes))
            self._known_hashes[name, revision] = member_hash
        return self._known_hashes[name, revision]

    def read_cluster_hash(self, revision: int) -> HashKV | None:
        """Read the hash that most of the serving members have at a revision; None if there is no such hash.

        The word of one member is not enough, since it may be the damaged one. No more are asked than necessary.
        """
        names = self.serving_voter_names[:1] if self.do_members_agree else self.serving_voter_names
        votes = Counter[HashKV | None]()
        for name in names:
            member_hash = self.read_hash(name, revision)
            votes[member_hash] += 1
            if 2 * votes[member_hash] > len(names):
                return member_hash
        return None

    def read_cluster_revision(self) -> int:
        """Read the revision of the serving cluster with a linearizable read; there has to be such a cluster.

        Raises:
            EtcdFlowsError: It has no quorum by now, or refuses the read.
        """
        return get_cluster_revision(self.addresses[self.serving_names[0]])

    def has_witness(self, lease_id: str) -> bool:
        """Ask the serving cluster, which has to exist; see :func:`tasks.machines.etcd.witness.has_witness`."""
        name = self.serving_voter_names[0]
        return has_witness(self.addresses[name], self.statuses[name].cluster_id, lease_id)

    def find_common_revision(self, name: str, other_name: str) -> int:
        """Search for the last revision at which two members have the same hash; 0 if that is unknown."""
        if not {name, other_name} <= self.statuses.keys():
            return 0
        highest = min(self.statuses[name].revision, self.statuses[other_name].revision)
        return search_common_revision(partial(self.read_hash, name), partial(self.read_hash, other_name), highest) or 0

    def create_hash_readers(self) -> dict[str, HashReader]:
        """Return :meth:`read_hash` for each copy, by the copy's name."""
        return {copy.name: partial(self.read_hash, copy.host) for copy in self.copies.values()}

    def without(self, name: str) -> RunningMembers:
        """Return the others, so that this member's data directory counts instead of it."""
        return replace(self, copies={other: copy for other, copy in self.copies.items() if other != name})


def read_running_members(
    cluster: Cluster, state: ClusterState | None, views: Mapping[str, ClusterView]
) -> RunningMembers:
    """Ask the members for their revisions. Do this after the stores are read: a later backup would seem to be ahead.

    Args:
        state: None if the cluster file has only endpoints.
        views: What the members have reported about their cluster, by name.
    """
    members: Sequence[Host | MemberEndpoint]
    if state:
        members = hosts_with_running_member(cluster, state.facts)
        statuses = get_current_statuses(state)
    else:
        members = [cluster.member(name) for name in views]
        statuses, _ = run_on_hosts(members, get_member_status.submit)
    addresses = {member.name: member for member in members}
    return RunningMembers(addresses, statuses, describe_members(state, statuses, views, time.time()))


def describe_members(
    state: ClusterState | None, statuses: Mapping[str, MemberStatus], views: Mapping[str, ClusterView], now: float
) -> dict[str, DataCopy]:
    """Return the data of each member that responds, by name. Pure."""
    copies = {
        name: DataCopy(
            name=CopyId.of_directory(name, state.facts[name].data_dir.path) if state else CopyId(name),
            kind="member",
            cluster_id=status.cluster_id,
            timeline=_running_timeline(state, name) if state else 0,
            revision=status.revision,
            time=now,
            host=name,
            raft_index=status.raft_applied,
        )
        for name, status in statuses.items()
    }
    with_quorum = [status for name, status in statuses.items() if name in views and views[name].status.leader_id != "0"]
    largest = select_largest_cluster(with_quorum)
    if not largest or largest[0].leader_id == "0":
        return copies

    serving = []
    for status in with_quorum:
        if status.cluster_id != largest[0].cluster_id:
            continue
        # Another leader alone may be an election; with another member list, it is --force-new-cluster.
        has_other_members = _member_ids(views[status.name]) != _member_ids(views[largest[0].name])
        is_twin = status.member_id == largest[0].member_id and status not in largest
        if is_twin or (has_other_members and status.leader_id != largest[0].leader_id):
            copies[status.name] = replace(copies[status.name], difference=Difference("served-alone"))
        else:
            serving.append(status)
    newest = max(serving, key=lambda status: status.revision)
    copies[newest.name] = replace(copies[newest.name], cluster_revision=newest.revision)
    return copies


def _member_ids(view: ClusterView) -> set[str]:
    return {member.member_id for member in view.members}


def _running_timeline(state: ClusterState, name: str) -> int:
    member = state.member(name)
    return member.etcd or member.runs


def describe_data_dirs(
    state: ClusterState, responding: Collection[str], snapshots: Collection[DataCopy]
) -> Iterator[DataCopy]:
    """Yield the data directories of the hosts, without reading them. Pure.

    Args:
        responding: Names of the members that report the data in use themselves.
        snapshots: The stored copies. A prepared directory counts as its source, unless that is among them.
    """
    unmanaged = unmanaged_timeline_number(state.facts.values())
    for name, facts in state.facts.items():
        for directory in facts.data_dir.all:
            is_current = directory.path == facts.data_dir.path
            if not directory.has_data or (is_current and name in responding):
                continue
            if directory.replaced:
                if not directory.prepared:
                    yield _describe_left_directory(name, facts, directory, unmanaged)
                continue
            record, number = get_data_dir_timeline(directory), data_dir_timeline_number(directory, facts, unmanaged)
            if not number:
                continue
            copy = _describe_unused_directory(name, directory, number)
            if record and directory.prepared:
                source = record.source
                if source.timeline and not any(snapshot.is_source_of_restore(source) for snapshot in snapshots):
                    yield replace(
                        copy,
                        kind="prepared",
                        cluster_id="",
                        timeline=source.timeline,
                        revision=source.revision,
                        time=copy.supersedable_since,
                    )
            elif is_current:
                ids = facts.data_dir.ids  # someone may have put other data next to the record
                yield replace(copy, cluster_id=ids.cluster if ids else copy.cluster_id, supersedable_since=math.inf)
            else:
                yield copy


def _describe_unused_directory(host_name: str, directory: DataDir, timeline_number: int) -> DataCopy:
    """The next decision after the start of its timeline supersedes it: usually, that is the restore that ended it."""
    record = get_data_dir_timeline(directory)
    created = max(0.0, timeline_start_time(timeline_number).timestamp())
    return DataCopy(
        name=CopyId.of_directory(host_name, directory.path),
        kind="directory",
        cluster_id=record.etcd_id if record else "",
        timeline=timeline_number,
        revision=0,
        time=directory.last_written or created,
        supersedable_since=created,
        host=host_name,
    )


def _describe_left_directory(host_name: str, facts: HostFacts, directory: DataDir, unmanaged: int) -> DataCopy:
    """Describe a directory of a member that was replaced or removed.

    Unless a later timeline has ended it, it was in use until its last write, so no earlier decision is about it.
    """
    record = get_data_dir_timeline(directory)
    copy = _describe_unused_directory(host_name, directory, record.number if record else unmanaged)
    used_timelines = [get_data_dir_timeline(other) for other in facts.data_dir.all if not other.prepared]
    has_later_timeline = any(timeline and timeline.number > copy.timeline for timeline in used_timelines)
    return replace(
        copy, is_left_behind=True, supersedable_since=copy.supersedable_since if has_later_timeline else copy.time
    )


def describe_read_data_dir(read_dir: Database, timeline_number: int) -> DataCopy:
    """Describe a data directory that was copied to this machine, as one that is in use. Pure."""
    return DataCopy(
        name=read_dir.name,
        kind="directory",
        cluster_id=read_dir.cluster_id,
        timeline=timeline_number,
        revision=read_dir.contents.revision,
        time=read_dir.taken_at,
        hash=read_dir.hashkv,
        keys=read_dir.contents.keys,
        host=read_dir.host,
        lacks_log=not read_dir.has_whole_log,
        raft_index=read_dir.contents.consistent_index,
    )


def add_directory_contents(unread: DataCopy, read_dir: Database) -> DataCopy:
    """Add what reading a data directory has shown to what its host has reported. Pure."""
    copy = describe_read_data_dir(read_dir, unread.timeline)
    return replace(
        copy,
        name=unread.name,
        kind=unread.kind,
        cluster_id=copy.cluster_id or unread.cluster_id,
        supersedable_since=unread.supersedable_since,
        is_left_behind=unread.is_left_behind,
    )


def list_host_decisions(state: ClusterState) -> set[Decision]:
    """Return the restores that the hosts have been switched to. Pure."""
    directories = [directory for facts in state.facts.values() for directory in facts.data_dir.all]
    used = [directory for directory in directories if not directory.prepared and not directory.replaced]
    return list_restore_decisions(filter(None, map(get_data_dir_timeline, used)))


def explain_unreadable_dir(facts: HostFacts, path: str) -> DataDirProblem:
    """Return why nothing could be read from a host's data directory. Pure."""
    has_only_log = any(directory.path == path and not directory.database for directory in facts.data_dir.all)
    return "no-database" if has_only_log else "damaged"
