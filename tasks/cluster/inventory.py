"""Taking the inventory of a cluster (:mod:`tasks.timelines.inventory`): its stores, members and data directories.

Nothing is changed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial

from tasks.cluster.data_dir_reader import DataDirCopy
from tasks.cluster.member_status import get_member_statuses, hosts_with_running_member
from tasks.cluster.state import ClusterState, data_dir_timeline_number, unmanaged_timeline_number
from tasks.config.cluster import Cluster, Host, MemberEndpoint
from tasks.errors import EtcdFlowsError
from tasks.etcd.members import ClusterView, MemberStatus, hashkv_timeout, may_hash_all_data
from tasks.etcd.ranking import select_largest_cluster
from tasks.etcd.tasks import get_member_hash, get_member_status
from tasks.messages import Command
from tasks.overrides import Override
from tasks.parallel import run_on_hosts
from tasks.snapshots.catalog.inventory import list_stored_copies, select_hashes_to_compare, to_data_hash
from tasks.snapshots.catalog.model import Catalog
from tasks.timelines.history import HashReader
from tasks.timelines.host_timelines import get_data_dir_timeline
from tasks.timelines.inventory import DataCopy, DataHash, Decision, Inventory, restore_decisions
from tasks.timelines.record import timeline_start_time


@dataclass(frozen=True)
class RunningMembers:
    """The members that respond. All mappings are by the member's name.

    Args:
        addresses: How each is reached.
        copies: The data of each.
        are_hashes_required: See :func:`~tasks.etcd.members.may_hash_all_data`.
    """

    addresses: Mapping[str, Host | MemberEndpoint]
    statuses: Mapping[str, MemberStatus]
    copies: Mapping[str, DataCopy]
    are_hashes_required: bool = True
    # By name and revision, since each request makes the member read all of its data.
    _known_hashes: dict[tuple[str, int], DataHash | None] = field(default_factory=dict, compare=False)

    @property
    def serving(self) -> DataCopy | None:
        """The data of the cluster that most members serve; None if there is no quorum."""
        return next((copy for copy in self.copies.values() if copy.cluster_revision is not None), None)

    def read_hash(self, name: str, revision: int) -> DataHash | None:
        """Read the hash of a member's data at a revision; None if it has none, or if its clients are spared."""
        db_bytes = self.statuses[name].db_bytes
        if not may_hash_all_data(db_bytes, is_required=self.are_hashes_required):
            return None
        if (name, revision) not in self._known_hashes:
            member_hash = None
            with suppress(EtcdFlowsError):
                member_hash = get_member_hash(self.addresses[name], revision, hashkv_timeout(db_bytes))
            self._known_hashes[name, revision] = to_data_hash(member_hash)
        return self._known_hashes[name, revision]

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
        statuses = get_member_statuses(cluster, state.facts, state.lost_hosts)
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
            name=f"{name}:{state.facts[name].data_dir.path}" if state else name,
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
            copies[status.name] = replace(copies[status.name], is_split=True)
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
    state: ClusterState, responding: Collection[str], snapshots: Collection[str]
) -> Iterator[DataCopy]:
    """Yield the data directories of the hosts, without reading them; not those of replaced members. Pure.

    Args:
        responding: Names of the members that report the data in use themselves.
        snapshots: Names of the stored copies. A prepared directory counts as its source, unless that is among them.
    """
    unmanaged = unmanaged_timeline_number(state.facts.values())
    for name, facts in state.facts.items():
        for directory in facts.data_dir.all:
            record, number = get_data_dir_timeline(directory), data_dir_timeline_number(directory, facts, unmanaged)
            is_in_use = directory.path == facts.data_dir.path
            if not number or not directory.has_data or (is_in_use and name in responding):
                continue
            created = max(0.0, timeline_start_time(number).timestamp())
            copy = DataCopy(
                f"{name}:{directory.path}", "directory", "", number, 0, created, known_since=created, host=name
            )
            if record and directory.prepared:
                source = record.source
                if source.timeline and source.name not in snapshots:
                    yield replace(copy, kind="prepared", timeline=source.timeline, revision=source.revision)
            else:
                cluster_id = record.etcd_id if record else ""
                if is_in_use and facts.data_dir.ids:  # someone may have put other data next to the record
                    cluster_id = facts.data_dir.ids.cluster
                yield replace(copy, cluster_id=cluster_id, known_since=math.inf if is_in_use else created)


def describe_read_data_dir(unread: DataCopy, read: DataDirCopy) -> DataCopy:
    """Add what a copy of a data directory has shown."""
    return replace(
        unread,
        cluster_id=read.status.cluster_id or unread.cluster_id,
        revision=read.status.revision,
        time=read.data.last_write_time,
        hash=to_data_hash(read.hashkv),
        keys=read.keys,
        raft_index=read.status.raft_index,
        lacks_log=not read.has_whole_log,
    )


def _list_host_decisions(state: ClusterState) -> set[Decision]:
    """The restores that the hosts have been switched to."""
    directories = [directory for facts in state.facts.values() for directory in facts.data_dir.all]
    used = [directory for directory in directories if not directory.prepared and not directory.replaced]
    return restore_decisions(filter(None, map(get_data_dir_timeline, used)))


def take_inventory(
    catalogs: Sequence[Catalog],
    members: RunningMembers,
    state: ClusterState | None,
    read_dirs: Mapping[str, DataDirCopy | None] | None = None,
    split_names: Collection[str] = (),
) -> Inventory:
    """List all copies, and compare the hashes of the newest snapshots with the members that seem to contain them.

    Args:
        catalogs: Of the stores that could be read, with only this cluster's snapshots.
        state: None if the cluster file has only endpoints.
        read_dirs: The data directories that were read, by ``HOST:PATH``; None for those that can't be.
        split_names: The copies that have been seen to differ from one that seems to contain them.
    """
    stored, read_dirs, now = list_stored_copies(catalogs, split_names), read_dirs or {}, datetime.now(UTC)
    copies, decisions = [*members.copies.values()], _list_host_decisions(state) if state else set()
    for copy in describe_data_dirs(state, members.copies, stored.entries) if state else ():
        if copy.name not in read_dirs:
            copies.append(copy)
        elif read_dir := read_dirs[copy.name]:
            copies.append(describe_read_data_dir(copy, read_dir))
    copies = [replace(copy, is_split=True) if copy.name in split_names else copy for copy in copies]
    inventory = stored.take_inventory(now, copies, decisions)

    lowest_first = sorted(members.copies.values(), key=lambda copy: (copy.cluster_revision is not None, copy.revision))
    split_ids = {
        snapshot_id
        for copy in {copy.cluster_id: copy for copy in lowest_first}.values()  # one member of each cluster
        for snapshot_id, expected in select_hashes_to_compare(inventory, copy.name).items()
        if expected.contradicts(members.read_hash(copy.host, expected.revision))
    }
    if not split_ids:
        return inventory
    return list_stored_copies(catalogs, {*split_names, *split_ids}).take_inventory(now, copies, decisions)


def find_prepared_heads(state: ClusterState, host_name: str) -> set[str]:
    """Return the paths of a host's prepared directories that have writes which no other copy on the hosts has.

    No store is read, so a snapshot may have these writes. prune-data-dirs finds that out.
    """
    members = RunningMembers({}, state.statuses, describe_members(state, state.statuses, state.views, time.time()))
    heads = take_inventory((), members, state).heads
    return {head.name.partition(":")[2] for head in heads if head.kind == "prepared" and head.host == host_name}


def build_restore_command(state: ClusterState, copy: DataCopy) -> Command:
    """Return the command that shows how a copy would be restored."""
    overrides = ("--accept", Override.CORRUPT) if copy.has_corrupt_alarm else ()
    return state.restore_command("--snapshot" if copy.is_stored else "--from-data-dir", copy.name, *overrides)
