"""Which writes of the other copies the data to restore lacks; :mod:`.loss` concludes from that what is lost."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from tasks.base.config.cluster import Cluster
from tasks.base.copy_id import CopyId
from tasks.data.cluster.state import ClusterState
from tasks.data.copies.common_revision import (
    CommonRevision,
    infer_common_revision,
    may_have_branched_off,
    search_common_revision,
)
from tasks.data.copies.containment import Containment, Purpose, compare_copies, contains, is_enough
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.hash_readers import HashReader, add_hashes_for, open_hash_reader
from tasks.data.copies.host_copies import RunningMembers
from tasks.data.copies.inventory import Inventory
from tasks.data.copies.loss import Loss, ServedBackup, UnreadCopy
from tasks.data.copies.stored_copies import StoredCopies
from tasks.data.copies.survey import CopySurvey
from tasks.data.snapshots.catalog import Catalog
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.repository import Repository
from tasks.errors import EtcdFlowsError
from tasks.machines.timelines.host_timelines import known_timeline_numbers
from tasks.machines.timelines.record import Timeline, TimelineSource
lazy from tasks.data.snapshots.verify.scrub import compare_snapshot_copy


@dataclass(frozen=True)
class SourceComparer:
    """Finds out how much of a copy the restored data has.

    Args:
        read_hash: Reads the hashes of the restored data.
        timelines: The records on the hosts and in the stores, by number.
    """

    source: TimelineSource
    read_hash: HashReader
    timelines: Mapping[int, Timeline]

    def search_common_revision(self, copy: DataCopy, read_hash: HashReader) -> CommonRevision | None:
        """Like :meth:`find_common_revision`, but only by hashes; None if they can't be compared."""
        revision = search_common_revision(read_hash, self.read_hash, min(copy.revision, self.source.revision))
        return None if revision is None else CommonRevision(revision)

    def find_common_revision(self, copy: DataCopy, read_hash: HashReader, inventory: Inventory) -> CommonRevision:
        """Return the last revision of the copy whose writes are all in the restored data."""
        return self.search_common_revision(copy, read_hash) or infer_common_revision(
            inventory, self.timelines, (copy.name, copy.revision), (self.source.copy_id, self.source.revision)
        )

    def compare_heads(
        self, heads: Iterable[DataCopy], inventory: Inventory, stored: StoredCopies
    ) -> Iterator[DataCopy]:
        """Compare those of the heads and outvoted copies that no member has: snapshots, and prepared directories."""
        source_copy = inventory.find_state(self.source.copy_id)
        for head in heads:
            if head.kind in ("member", "directory") or head.name == self.source.copy_id:
                continue
            revision = head.revision
            if head.is_stored:  # under load, a manifest has only a range of revisions
                revision = max(revision, stored.entries[head.name].manifest.revision_max)
            known_hashes = {head.hash.revision: head.hash} if head.hash else {}
            common = self.find_common_revision(head, known_hashes.get, inventory)
            is_presumed = not is_enough(common.containment, Purpose.SAY_NOTHING_LOST)
            if is_presumed and common.revision < revision and source_copy and may_have_branched_off(source_copy, head):
                common = common._replace(revision=0)
            copy = add_common_revision(replace(head, host="", revision=revision), common, head.name)
            # A snapshot is named as the place of writes only if they are lost; it is opened for that.
            yield replace(copy, snapshot=head.name) if head.is_stored and copy.has_lost_writes else copy


@contextmanager
def open_source_comparer(
    state: ClusterState, source: TimelineSource, database: Database | None, stored: StoredCopies
) -> Iterator[SourceComparer]:
    """Compare copies with the restored data until the block ends.

    Args:
        database: That data with its history; None if this machine does not have it.
    """
    records = [entry.manifest.timeline for entry in stored.entries.values()]
    records += map(state.find_timeline, known_timeline_numbers(state.facts.values()))
    timelines = {record.number: record for record in records if record}
    known_hash = next((copy.hash for copy in stored.copies if copy.name == source.copy_id.snapshot_id), None)
    with open_hash_reader(state.cluster, database, known_hash) as read_hash:
        yield SourceComparer(source, read_hash, timelines)


def compare_named_source(
    state: ClusterState,
    source: TimelineSource,
    database: Database,
    catalogs: Sequence[Catalog],
    source_dir: Database | None,
) -> Loss:
    """Compare data that the operator has named with the running members and the stores.

    Directories of members that do not run are read only after the restore, which must not depend on them.

    Args:
        source_dir: The directory that the data is from; None if it is from elsewhere.
    """
    survey = CopySurvey.start(state, catalogs)
    members = survey.members
    if source_dir:
        survey.read_dirs[source.copy_id] = source_dir
    survey.compare_members_with_stores()
    survey.warn_about_recording_errors()
    inventory, stored = survey.take_inventory(), survey.stored
    readers = members.create_hash_readers()
    directories = [copy for copy in inventory.undecided if copy.kind == "directory" and not copy.is_left_behind]
    compared, backups = list[DataCopy](), list[ServedBackup]()
    with open_source_comparer(state, source, database, stored) as comparer:
        if source.copy_id in readers and source_dir is None:
            comparer = replace(comparer, read_hash=readers[source.copy_id])
        for history in group_by_history(members.copies.values(), readers):
            newest = history[0]
            common = comparer.find_common_revision(newest, readers[newest.name], inventory)
            for copy in history:
                is_verified = contains(newest, copy, Purpose.SAY_NOTHING_LOST)
                own_common = common if is_verified else common._replace(containment=Containment.PRESUMABLY_CONTAINS)
                is_in_step = is_verified and {newest.host, copy.host} <= set(members.serving_names)
                equal_group = newest.name if is_in_step else ""
                compared.append(replace(add_common_revision(copy, own_common, newest.name), equal_group=equal_group))
        other_heads = [head for head in inventory.heads if not _is_on_member(head, members)]
        compared += comparer.compare_heads([*other_heads, *inventory.outvoted], inventory, stored)
        for backup in inventory.newest_backups:
            holders = [
                copy.host
                for copy in members.copies.values()
                if has_backup_data(inventory.get(copy.name), readers[copy.name], backup)
            ]
            # Only the source's directory was read. Its hash may show that another member is the one that differs.
            for copy in (copy for copy in directories if source_dir and copy.name == source.copy_id):
                if contains(copy, backup, Purpose.PASS_OVER) or has_backup_data(copy, comparer.read_hash, backup):
                    holders.append(copy.host)
            backups.append(ServedBackup(backup.name, backup.revision, frozenset(holders)))
    unread = [UnreadCopy(copy.name, "not-read") for copy in directories if copy.name != source.copy_id]
    for copy in directories:
        if source_dir and copy.name == source.copy_id:
            compared.append(add_common_revision(copy, CommonRevision(copy.revision), copy.name))
            unread += [UnreadCopy(copy.name, source_dir.problem)] if source_dir.problem else []
    damaged = [copy for copy in compared if _is_damaged_snapshot(state.cluster, catalogs, source, copy)]
    unread += [UnreadCopy(copy.name, "damaged") for copy in damaged]
    compared = [copy for copy in compared if copy not in damaged]
    return _build_loss(state, compared, sorted(unread, key=lambda copy: copy.name), backups)


def group_by_history(copies: Iterable[DataCopy], readers: Mapping[str, HashReader]) -> list[list[DataCopy]]:
    """Group the running members so that the first of each group contains the others, at least presumably.

    Args:
        readers: The readers of hashes, by the name of the copy.

    Returns:
        The copies, with the hashes that were read for that.
    """
    groups = list[list[DataCopy]]()
    for member in sorted(copies, key=lambda copy: (-copy.revision, copy.name)):
        copy = member.with_hashes(readers[member.name](member.revision)) if groups else member
        for group in groups:
            group[0] = add_hashes_for(group[0], readers[group[0].name], copy)
            if contains(group[0], copy, Purpose.PASS_OVER):
                group.append(copy)
                break
        else:
            groups.append([copy])
    return groups


def has_backup_data(copy: DataCopy, read_hash: HashReader, backup: DataCopy) -> bool:
    """Whether a member's data has all writes of a backup, at least presumably; both are from an inventory."""
    return contains(add_hashes_for(copy, read_hash, backup), backup, Purpose.PASS_OVER)


def _is_damaged_snapshot(cluster: Cluster, catalogs: Sequence[Catalog], source: TimelineSource, copy: DataCopy) -> bool:
    """Read a snapshot that the plan would name as the only place of lost writes; whether it is damaged in all stores.

    Its damage is the usual reason to restore an older one. A store that fails shows nothing.
    """
    snapshot_id = CopyId(copy.snapshot).snapshot_id
    if not snapshot_id or snapshot_id == source.copy_id.snapshot_id:
        return False
    entries = [entry for catalog in catalogs for entry in catalog.entries if entry.id == snapshot_id]
    with suppress(EtcdFlowsError), Repository.connect(cluster, catalogs=catalogs) as repository:
        return bool(entries) and all(compare_snapshot_copy(repository, entry).damage for entry in entries)
    return False


def _is_on_member(head: DataCopy, members: RunningMembers) -> bool:
    """Whether a running member has the data of a snapshot, so that the statement about that member covers it."""
    if not head.is_stored:
        return False
    readers = members.create_hash_readers()
    member_copies = (add_hashes_for(copy, readers[copy.name], head) for copy in members.copies.values())
    return any(contains(copy, head, Purpose.SAY_NOTHING_LOST) for copy in member_copies)


def add_common_revision(copy: DataCopy, common: CommonRevision, history: str) -> DataCopy:
    """Return a previous copy with the result of its comparison with the restored data. Pure."""
    is_assumed = not is_enough(common.containment, Purpose.SAY_NOTHING_LOST)
    return replace(copy, common_revision=min(common.revision, copy.revision), is_assumed=is_assumed, history=history)


def compare_only_head(state: ClusterState, inventory: Inventory, unread_dirs: Iterable[UnreadCopy]) -> Loss:
    """Describe the restore of the only head, which was compared with all copies that it contains. Pure.

    Args:
        unread_dirs: The directories that could not be read, or only in part.
    """
    (head,) = inventory.heads
    on_hosts = [copy for copy in inventory.contained_in(head) if copy.kind in ("member", "directory")]
    copies = [copy for copy in on_hosts if copy.revision and not copy.is_left_behind]
    unread = list(unread_dirs)
    other_hosts = {copy.host for copy in inventory.containers if copy.is_in_use}
    unread += [UnreadCopy(name, "outdated") for name in sorted(other_hosts - {copy.host for copy in copies})]
    compared = []
    for copy in copies:
        result = compare_copies(head, copy)
        history = head.name if is_enough(result, Purpose.SAY_NOTHING_LOST) else copy.name
        compared.append(add_common_revision(copy, CommonRevision(copy.revision, result), history))
    backups = []
    for backup in inventory.newest_backups:
        result = compare_copies(head, backup)
        if head.kind != "backup" and not is_enough(result, Purpose.SAY_NOTHING_LOST):
            compared.append(add_common_revision(backup, CommonRevision(backup.revision, result), backup.name))
        holders = frozenset(copy.host for copy in copies if contains(copy, backup, Purpose.PASS_OVER))
        backups.append(ServedBackup(backup.name, backup.revision, holders))
    return _build_loss(state, compared, unread, backups)


def _build_loss(
    state: ClusterState,
    compared: Iterable[DataCopy],
    unread: Iterable[UnreadCopy],
    backups: Iterable[ServedBackup],
) -> Loss:
    """Add to the compared copies which ones there should be. Pure."""
    names = tuple(host.name for host in state.cluster.hosts)
    return Loss(
        compared=tuple(compared),
        unread=(*(UnreadCopy(name, "unreachable") for name in names if name not in state.facts), *unread),
        required_hosts=() if state.has_serving_majority else names,
        timeline=state.current_timeline_number,
        serving_hosts=frozenset(state.views),
        backups=tuple(backups),
        tolerated_failures=state.cluster.tolerated_failures,
    )
