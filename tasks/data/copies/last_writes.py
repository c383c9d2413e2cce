"""The last writes before a crash: they are in a member's log, but it did not know yet that they were committed.

etcd acknowledges a write once a majority has logged it, and records the commit only later. Raft would commit these
entries if that member were elected, so a restore applies them, too (design.md#last-writes). Copies are compared, chosen
and stored without them. A log continues the restored data if it has that data's last entry, even if its own database is
lost: then it has all writes since a backup. Of such logs, the longest is applied, without changes of members, unless:

* another copy of that cluster has a later committed revision or entry, as if the member was cut off;
* another log has other entries there, so that at most one of the two was committed;
* the log has a gap.

No hash confirms that a log continues a backup. If a cluster was reset with its old ids, and has reached the same index
in the same term, the log of one history is applied to the backup of the other.
"""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from tasks.base.config.cluster import Cluster
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.copies.data_copy import DataCopy
from tasks.data.copies.loss import LoggedWrites, LogObstacle, UnreadCopy
from tasks.data.snapshots.database.bolt_file import BoltFile
from tasks.data.snapshots.database.contents import append_checksum
from tasks.data.snapshots.database.file import Database
from tasks.data.snapshots.replay.log_tail import LogTail, read_logged_writes
from tasks.data.snapshots.replay.selection import Replay
from tasks.errors import EtcdFlowsError, SnapshotDamaged
from tasks.machines.etcd.startup import TemporaryMemberFailed
from tasks.machines.install.actions import is_test_write
from tasks.machines.releases.etcd_tools import ensure_local_etcd_binaries, release_for_snapshot
lazy from tasks.data.copies.restore_choice import RestoreSurvey
lazy from tasks.data.snapshots.replay.scratch_member import replay_log


class LogPosition(NamedTuple):
    """The last entry that some data includes."""

    last_index: int
    term: int
    witness_ids: frozenset[str] = frozenset()  # the leases of backups that it has


class TailObstacle(NamedTuple):
    """Why a log is not applied, and the name of the copy that stands against it, if there is one."""

    kind: LogObstacle
    name: str = ""


class LastWrites(NamedTuple):
    """What the ends of the members' logs add to the data to restore.

    Args:
        database: A copy of that data with these writes; None if there are none that may be applied.
        logged: The writes of each log, applied or not.
        unread_logs: The members that run without their logs.
    """

    database: Database | None
    logged: tuple[LoggedWrites, ...]
    unread_logs: tuple[UnreadCopy, ...] = ()


def find_later_copy(data: DataCopy, copies: Iterable[DataCopy]) -> DataCopy | None:
    """Return a copy of the same etcd cluster that has committed more than this data; None if there is none. Pure."""
    other_copies = [copy for copy in copies if copy.cluster_id == data.cluster_id and copy.name != data.name]
    # The revision comes first: a restore by hand may keep the cluster's id, and start a new log.
    later_copies = [
        copy for copy in other_copies if (copy.revision, copy.raft_index) > (data.revision, data.raft_index)
    ]
    return max(later_copies, key=lambda copy: (copy.revision, copy.raft_index), default=None)


def find_obstacle(tail: LogTail, position: LogPosition, all_tails: Iterable[LogTail]) -> TailObstacle | None:
    """Return why a log can't be applied to data at a position, according to the logs; None if it can. Pure."""
    entries = tail.log.entries
    last_entry = entries.get(position.last_index)
    has_last_entry = last_entry is not None and last_entry.term == position.term
    if not has_last_entry and not tail.applied_index:
        return TailObstacle("no-database")
    if not has_last_entry and tail.applied_index != position.last_index:
        return TailObstacle("other-data")
    if not tail.log.has_all_entries_after(position.last_index):
        return TailObstacle("gap")
    for other in all_tails:
        for index, entry in other.log.entries.items():
            # Terms never decrease along a log, so an entry of an earlier term was replaced before it was committed.
            may_be_committed = index > position.last_index and entry.term >= position.term
            if may_be_committed and index in entries and entries[index].term != entry.term:
                return TailObstacle("other-entries", other.where)
    return None


def list_logged_writes(tail: LogTail, position: LogPosition, obstacle: TailObstacle | None) -> list[LoggedWrites]:
    """Return the writes of clients in a log that data at a position may lack, as one item; none if there are none.

    Raises:
        SnapshotError: The copy of the log can't be read.
    """
    entries, first_index = tail.log.entries, (tail.applied_index or position.last_index) + 1
    indexes = [
        index
        for index in sorted(entries)
        if index >= first_index and (index > position.last_index or entries[index].term != position.term)
    ]
    changes_by_index = {
        index: changes
        for index, changes in read_logged_writes(tail.log, indexes, position.witness_ids).items()
        if not is_test_write(change.key for change in changes)
    }
    if not changes_by_index:
        return []
    if max(changes_by_index) <= position.last_index:
        obstacle = TailObstacle("overtaken")
    writes = LoggedWrites(
        tail.where,
        entries=frozenset((index, entries[index].term) for index in changes_by_index),
        changes=tuple(dict.fromkeys(change for changes in changes_by_index.values() for change in changes)),
    )
    return [replace(writes, obstacle=obstacle.kind, obstacle_name=obstacle.name) if obstacle else writes]


def get_log_position(database: Database) -> LogPosition:
    """Return the last entry of a database; stored changes do not advance it."""
    return LogPosition(database.contents.consistent_index, database.contents.term, database.contents.witness_ids)


def add_last_writes(
    survey: RestoreSurvey, database: Database, data: DataCopy, copies: Iterable[DataCopy]
) -> LastWrites:
    """Read the ends of the logs, and apply one of them by the rules in the module's docstring.

    Args:
        data: The database, as a copy.
        copies: The copies that count against it, if they are later.

    Raises:
        EtcdFlowsError: A host or this machine has failed.
    """
    tails, unread_logs = survey.read_log_tails(data.cluster_id, database.contents.consistent_index)
    later_copy = find_later_copy(replace(data, revision=max(data.revision, database.contents.last_record)), copies)
    obstacle = TailObstacle("later-data", later_copy.name) if later_copy else None
    if database.name.revision_text:  # stored changes do not show which entries they are from
        obstacle, tails = TailObstacle("later-data", database.name), [tail for tail in tails if tail.applied_index]

    position, replayed = get_log_position(database), None
    obstacles = {tail.where: obstacle or find_obstacle(tail, position, tails) for tail in tails}
    applicable_tails = [tail for tail in tails if obstacles[tail.where] is None]
    longest = max(applicable_tails, key=lambda tail: (tail.log.last_index, tail.where == database.name), default=None)
    if longest and list_logged_writes(longest, position, None):
        try:
            replayed = _replay_tail(survey.state.cluster, database, longest, survey.reader.scratch)
        except (TemporaryMemberFailed, SnapshotDamaged) as error:  # such an entry may be what has crashed the members
            emit("warning", Message(f"the end of the log in {longest.where} can't be applied: ", error.message))
            obstacles[longest.where] = TailObstacle("replay-failed")
    logged = list[LoggedWrites]()
    for tail in tails:
        if obstacles[tail.where] or tail is longest:
            logged += list_logged_writes(tail, position, obstacles[tail.where])
    return LastWrites(replayed, tuple(logged), tuple(unread_logs))


def add_last_writes_to_named_data(survey: RestoreSurvey, database: Database, data: DataCopy) -> LastWrites:
    """Like :func:`add_last_writes`; only all other copies of its etcd cluster show whether these writes count."""
    if database.listing:
        survey.copies.read_dirs[database.name] = database
    try:
        for copy in survey.copies.take_inventory().containers:
            if copy.kind == "directory" and copy.cluster_id == data.cluster_id and not copy.is_left_behind:
                survey.read_data_dir(copy)
        return add_last_writes(survey, database, data, survey.copies.take_inventory().containers)
    except EtcdFlowsError as error:  # data that is named must not depend on other hosts
        emit("warning", Message("the end of its write-ahead log is not applied: ", error.message))
    if database.listing and database.tail:
        logged = list_logged_writes(database.tail, get_log_position(database), TailObstacle("unread-copy"))
        return LastWrites(None, tuple(logged))
    return LastWrites(None, (), (UnreadCopy(database.name, "log-not-read"),))


def has_logged_writes(database: Database) -> bool:
    """Whether the log of a data directory has writes of clients that its database lacks."""
    return bool(database.tail and list_logged_writes(database.tail, get_log_position(database), None))


def _replay_tail(cluster: Cluster, database: Database, tail: LogTail, scratch: Path) -> Database:
    with BoltFile(database.path) as file:
        members = dict(file.items(b"members"))
    log, target = tail.log, scratch / "with-last-writes.db"
    indexes = range(database.contents.consistent_index + 1, log.last_index + 1)
    replay = Replay(log, indexes, log.entries[log.last_index].term, members, is_complete=True)
    binaries = ensure_local_etcd_binaries(release_for_snapshot(cluster.release, database.version))
    replay_log(replay, database.path, target, binaries)
    replayed = Database(database.name, target, database.taken_at, binaries=binaries)
    return replace(replayed, known_contents=replayed.contents, known_digest=append_checksum(target))
