"""What happens to the data of a member that is rebuilt, and to a directory that is deleted.

A member's data is compared with the cluster's, and stored as a snapshot, which then counts in place of the directory:

=====================  ==============================================================================================
the cluster            the snapshot
=====================  ==============================================================================================
contains it            ages out: it has the kind ``safety``, which is kept for 30 days.
presumably does        is pinned, with a warning, but not marked: after any outage of ten minutes, a routine repair
                       would make all backups fail. It is compared like any other snapshot.
has diverged from it   is marked as outvoted if a majority has another hash; otherwise as different, and so a head.
is behind it           is marked with the cluster's revision, and so a head.
has another id         is a head. If the cluster contains it nevertheless, it is not stored at all.
=====================  ==============================================================================================

prune-data-dirs deletes a directory only if it is no head (:class:`~.survey.CopySurvey`), and stores it first unless a
verified snapshot contains it (:meth:`OldDirectories.is_stored`).
"""

import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from tasks.base.copy_id import CopyId
from tasks.base.local.scratch import local_scratch_directory
from tasks.base.messages import Command, Message
from tasks.base.output.progress import emit
from tasks.data.cluster.state import ClusterState
from tasks.data.copies.containment import Containment, Purpose, are_comparable, compare_copies, contains, is_enough
from tasks.data.copies.data_copy import DataCopy, Difference
from tasks.data.copies.hash_readers import read_comparable_hash
from tasks.data.copies.host_copies import RunningMembers, describe_members, describe_read_data_dir, read_running_members
from tasks.data.copies.marks import make_difference_mark, make_uncompared_pin_mark
from tasks.data.copies.missing_data import MissingData
from tasks.data.copies.stored_copies import describe_entry, list_stored_copies
from tasks.data.copies.survey import CopySurvey
from tasks.data.snapshots.catalog import Catalog, CatalogEntry, find_named_snapshot
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.repository import open_repository
from tasks.errors import EtcdFlowsError, InputError, Refused, SnapshotDamaged, StoreError, raise_if_errors
from tasks.machines.install.identity import find_cluster_uuid
from tasks.machines.plans.model import PreviousDataVerdict, StoredDataDir
lazy from tasks.data.copies.preserve import preserve_database
lazy from tasks.data.snapshots.capture.data_dir_reader import DataDirReader

_REASON = "data that is no longer in use, from {}"
_VERDICTS: dict[Containment, PreviousDataVerdict] = {
    Containment.CONTAINS: "equal",
    Containment.PRESUMABLY_CONTAINS: "not-compared",
    Containment.BEHIND: "different",
    Containment.DIVERGED: "different",
    Containment.UNKNOWN: "not-compared",
}


@dataclass(frozen=True)
class _RebuiltMember:
    """The data of a stopped member, and that of the cluster.

    Args:
        peers: The other members, without those that differ from the majority.
        cluster_data: None if they have no quorum.
        is_listed: Whether the member and the others list each other. If not, it may have served on its own.
    """

    state: ClusterState
    peers: RunningMembers
    data: DataCopy
    cluster_data: DataCopy | None
    is_listed: bool

    @property
    def result(self) -> Containment:
        """Whether the cluster has all writes of the member."""
        return compare_copies(self.cluster_data, self.data) if self.cluster_data else Containment.UNKNOWN

    @property
    def is_of_cluster(self) -> bool:
        """Whether its data has the id of the cluster that serves."""
        return self.cluster_data is not None and self.cluster_data.cluster_id == self.data.cluster_id

    @property
    def is_outvoted(self) -> bool:
        """Whether a majority of the cluster that it was a member of has other data."""
        has_majority = self.data.is_outvoted or len(self.peers.serving_voter_names) >= self.state.cluster.quorum
        return self.result == Containment.DIVERGED and self.is_of_cluster and self.is_listed and has_majority


@dataclass(frozen=True)
class OldDirectories:
    """Decides about data directories that are no longer used, and stores their data."""

    state: ClusterState

    def preserve_rebuilt_member(self, name: CopyId, diverged_members: Collection[str]) -> StoredDataDir:
        """Compare the data of a stopped member with the cluster's, store it, and record the result.

        Damaged data can't be stored, and stays where it is.

        Args:
            diverged_members: The members that were seen to differ from the majority; by now, that revision may be
                compacted.

        Raises:
            EtcdFlowsError: It can't be stored, and the cluster may lack its writes; or the result can't be recorded.
        """
        with local_scratch_directory() as scratch:
            try:
                read_dir = DataDirReader(self.state.cluster, self.state.facts, scratch).read(name)
            except (InputError, SnapshotDamaged) as error:
                text = f"its data can't be read, and stays in {name.path}: "
                emit("warning", Message(text, error.message), host=name.host)
                return StoredDataDir()
            return _compare_and_store(self.state, read_dir, diverged_members)

    def preserve_given_up(self, name: CopyId) -> StoredDataDir:
        """Store a directory that no longer counts, so that it can be removed. Its snapshot stays out of the inventory.

        Raises:
            EtcdFlowsError: It can't be read or stored.
        """
        with local_scratch_directory() as scratch:
            database = DataDirReader(self.state.cluster, self.state.facts, scratch).read(name)
            database = replace(
                database, timeline=None, facts=database.facts and replace(database.facts, origin_cluster_id="")
            )
            return StoredDataDir(preserve_database(self.state, database, _REASON.format(name)))

    def find_prepared_heads(self, host_name: str) -> set[str]:
        """Return the paths of a host's prepared directories with writes that no other copy on the hosts has. Pure.

        No store is read, so a snapshot may have these writes. prune-data-dirs finds that out.
        """
        state = self.state
        copies = describe_members(state, state.statuses, state.views, time.time())
        heads = CopySurvey(state.cluster, (), RunningMembers({}, state.statuses, copies), state).take_inventory().heads
        return {head.name.path for head in heads if head.kind == "prepared" and head.host == host_name}

    def check_no_head_among(self, names: Collection[CopyId], catalogs: Sequence[Catalog]) -> None:
        """Refuse while one of these directories has writes that are nowhere else, and that nobody has given up."""
        if heads := [
            head for head in CopySurvey.start(self.state, catalogs).find_heads_on_hosts() if head.name in names
        ]:
            remedy = Command("check-cluster", cluster=self.state.cluster)
            raise Refused(MissingData(tuple(heads)).description, remedy=remedy)

    @staticmethod
    def is_stored(name: CopyId, last_written: float, entries: Iterable[CatalogEntry]) -> bool:
        """Whether a directory that is not in use may be deleted without being stored again. Pure.

        Args:
            name: ``HOST:PATH``.
            last_written: Unix time of the last write to it.
        """
        directory = DataCopy(name, "directory", "", 0, 0, last_written, supersedable_since=last_written)
        snapshots = (describe_entry(entry) for entry in entries if entry.verified and not entry.invalid_reason)
        return any(contains(snapshot, directory, Purpose.SKIP_STORING) for snapshot in snapshots)


def _compare_and_store(state: ClusterState, read_dir: Database, diverged_members: Collection[str]) -> StoredDataDir:
    member, name = _compare_with_cluster(state, read_dir, diverged_members), read_dir.host
    if is_enough(member.result, Purpose.SKIP_STORING) and not member.is_of_cluster:
        emit("detail", f"the other members have all of its data (revision {member.data.revision})", host=name)
        return StoredDataDir(verdict=_VERDICTS[member.result])
    if outvoted := _find_outvoted_snapshot(member):
        return StoredDataDir(outvoted.name, _VERDICTS[Containment.DIVERGED], is_outvoted=True)
    try:
        snapshot_id = preserve_database(state, read_dir, _REASON.format(read_dir.name))
    except EtcdFlowsError as error:
        may_stay_on_host = isinstance(error, StoreError) and member.is_listed
        if not is_enough(member.result, Purpose.KEEP_ONLY_ON_HOST if may_stay_on_host else Purpose.SKIP_STORING):
            raise
        text = f"its data seems to be only behind, and stays in {read_dir.name.path}: "
        emit("warning", Message(text, error.message), host=name)
        return StoredDataDir(verdict=_VERDICTS[member.result])
    member = _compare_after_compaction(member, read_dir)  # only now, since this compacts the copy
    if member.is_of_cluster and not is_enough(member.result, Purpose.STORE_WITHOUT_WARNING):
        _record_result(member, snapshot_id)
    return StoredDataDir(snapshot_id, _VERDICTS[member.result], member.is_outvoted)


def _compare_with_cluster(state: ClusterState, read_dir: Database, diverged_members: Collection[str]) -> _RebuiltMember:
    name = read_dir.host
    peers = _read_peers(state, state.facts.keys() - {name, *diverged_members})
    data = describe_read_data_dir(read_dir, read_dir.timeline.number if read_dir.timeline else state.member(name).runs)
    if name in diverged_members:
        data = replace(data, difference=Difference("outvoted"))
    cluster_data = peers.serving
    if cluster_data and not data.cluster_id and data.timeline == cluster_data.timeline:  # a database has no id
        data = replace(data, cluster_id=cluster_data.cluster_id)
    if cluster_data and compare_copies(cluster_data, data) == Containment.BEHIND:
        # Only this is proof. By the time that the data is stored, a busy cluster has passed its revision.
        cluster_data = replace(cluster_data, revision=peers.read_cluster_revision())
    if cluster_data and data.hash:
        cluster_hash = read_comparable_hash(peers.read_cluster_hash, data.hash.revision, data.hash)
        cluster_data = replace(cluster_data, hash=cluster_hash)
    view = state.views.get(name)
    is_listed = state.quorum is not None and name in state.quorum.membership_by_host
    return _RebuiltMember(state, peers, data, cluster_data, is_listed and (view is None or len(view.members) > 1))


def _find_outvoted_snapshot(member: _RebuiltMember) -> DataCopy | None:
    """The one that an interrupted run has stored. Once the member is removed, only that shows how it differed."""
    with suppress(EtcdFlowsError):  # storing the data reports that
        inventory = list_stored_copies(_read_catalogs(member.state)).take_inventory(datetime.now(UTC))
        return next((copy for copy in inventory.outvoted if contains(copy, member.data, Purpose.SKIP_STORING)), None)
    return None


def _read_catalogs(state: ClusterState) -> Sequence[Catalog]:
    with open_repository(state.cluster) as repository:
        repository.check_any_store_readable()
        return repository.filter_by_cluster_uuid(find_cluster_uuid(state.cluster, state.facts)).catalogs


def _compare_after_compaction(member: _RebuiltMember, read_dir: Database) -> _RebuiltMember:
    """If the cluster has a hash, but was compacted further, do the same to the member's data, and hash that."""
    cluster_hash = member.cluster_data.hash if member.cluster_data else None
    if cluster_hash is None or member.data.is_outvoted or are_comparable(cluster_hash, member.data.hash):
        return member
    with suppress(EtcdFlowsError):
        own_hash = read_dir.compute_hash_like(member.state.cluster, cluster_hash)
        return replace(member, data=member.data.with_hashes(own_hash))
    return member


def _record_result(member: _RebuiltMember, snapshot_id: str) -> None:
    """Mark or pin a snapshot that the cluster does not, or may not, contain: by its revision, it would soon seem to."""
    state, now = member.state, datetime.now(UTC)
    catalogs = _read_catalogs(state)
    manifest = find_named_snapshot(catalogs, snapshot_id).manifest
    peers = replace(_read_peers(state, member.peers.statuses), are_hashes_required=False)
    survey = CopySurvey(state.cluster, catalogs, peers)
    if member.result == Containment.DIVERGED:
        survey.record([make_difference_mark(manifest, Difference("outvoted" if member.is_outvoted else "hash"), now)])
    elif member.result == Containment.BEHIND and (cluster_data := member.cluster_data):
        difference = Difference("revision", cluster_data.time, cluster_data.revision)
        survey.record([make_difference_mark(manifest, difference, datetime.fromtimestamp(cluster_data.time, UTC))])
    # A backup may agree with the member, and the next check may be too late to see that.
    survey.compare_members_with_stores()
    snapshot = survey.take_inventory().find(snapshot_id)
    if snapshot is None or snapshot.difference is None:
        survey.record([make_uncompared_pin_mark(manifest, now, member.data.host)])
    raise_if_errors(survey.recording_errors)


def _read_peers(state: ClusterState, names: Collection[str]) -> RunningMembers:
    """Ask the members with these names. The flow has verified that they have the same data."""
    peer_state = replace(state, facts={name: facts for name, facts in state.facts.items() if name in names})
    return replace(read_running_members(state.cluster, peer_state, state.views), do_members_agree=True)
