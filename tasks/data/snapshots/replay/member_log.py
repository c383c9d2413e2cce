"""Find the entries in a member's write-ahead log that can be trusted, and what is wrong with the log.

The records of a log (api/etcdserverpb, server/storage/wal/walpb and raftpb in etcd) are its metadata, with the ids of
the member and the cluster; entries, of which a later one replaces an earlier one with the same index; states, which
say up to which index the entries are committed; and the index and term of each raft snapshot.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from pathlib import Path
from typing import Literal, NamedTuple

from tasks.base.output.progress import ProgressMeter
from tasks.base.output.units import plural
from tasks.base.protobuf import parse_exact_message, parse_message
from tasks.data.snapshots.database.messages import (
    ConfChange,
    Entry,
    HardState,
    InternalRaftRequest,
    WalMetadata,
    WalSnapshot,
)
from tasks.data.snapshots.replay import records
from tasks.data.snapshots.replay.records import Interruption, LogRecord
from tasks.errors import SnapshotError

#: The name of a file of the log has its number, and the index of its first entry. That of a raft snapshot has its term
#: and its index. etcd ignores files with other names.
_FILE_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.(wal|snap)")
#: The term before the first election. A restore starts the log with a raft snapshot of this term.
_BOOTSTRAP_TERM = 1
_REQUEST_ENTRY, MEMBER_CHANGE_ENTRY = 0, 1
#: Fields of ``InternalRaftRequest`` that change no data: a request of the v2 API, which was also written without this
#: wrapper and then has its method there; the cluster's version; a member's name and URLs; a downgrade.
_CLUSTER_REQUESTS = ("v2", "cluster_version_set", "cluster_member_attr_set", "downgrade_info_set")
#: The cluster's version in a request of the v2 API, or in the request that has replaced it.
_CLUSTER_VERSION = re.compile(rb"(?:/0/version\x22.|\xa2\x51.\x0a.)(3\.\d{1,4}\.\d{1,4})", re.DOTALL)


class MemberChange(NamedTuple):
    """A ``raftpb.ConfChange``. ``record`` describes the member in JSON."""

    kind: int
    member_id: int
    record: bytes


class LogEntry(NamedTuple):
    """Where an entry is stored. ``member_change`` is None if it is a request."""

    term: int
    path: Path
    offset: int
    member_change: MemberChange | None


@dataclass
class MemberLog:
    """What can be read of a log.

    Args:
        member_id: 0 if it can't be read, like ``cluster_id``.
        entries: The entries by index, in order. All match their checksums, but any number may be missing between them,
            so no loop may count from one index to another without ending at the first that is missing.
        uncommitted: The indexes of the entries of which the log does not say that they are committed.
        last_index: The highest index that the log, or the name of a raft snapshot, mentions.
        snapshot_index: The index of the newest raft snapshot; etcd does not start on a database that is older.
        may_follow_restore: Whether the cluster may have had data before the first entry.
        cluster_version: The last one that an entry sets, such as ``3.6.0``; empty if none does.
        end: ``torn`` if a power cut may have interrupted the last write, which was then not acknowledged.
        damage: What is wrong with the files, in sentences.
    """

    member_id: int = 0
    cluster_id: int = 0
    entries: dict[int, LogEntry] = field(default_factory=dict)
    uncommitted: set[int] = field(default_factory=set)
    last_index: int = 0
    snapshot_index: int = 0
    may_follow_restore: bool = False
    cluster_version: str = ""
    end: Literal["intact", "torn", "damaged"] = "intact"
    damage: list[str] = field(default_factory=list)

    def has_all_entries_after(self, index: int) -> bool:
        """Whether the log reaches an index, and has lost no entry after it."""
        if self.end == "damaged" or self.last_index < index:
            return False
        return all(later_index in self.entries for later_index in range(index + 1, self.last_index + 1))

    def is_uncommitted_after(self, index: int) -> bool:
        """Whether all that follows an index, if anything does, are entries that are not known to be committed."""
        return all(later_index in self.uncommitted for later_index in range(index + 1, self.last_index + 1))


def read_member_log(paths: Iterable[Path], since: int = 0) -> MemberLog:
    """Read a log, and verify its checksums. Memory use depends on the number of entries, but not on their size.

    Args:
        paths: All files of the data directory. The names of its raft snapshots show how far the log has to reach.
        since: The first index that is needed; files that have only earlier entries are not read.

    Returns:
        What can be read; a log without entries if that is nothing.

    Raises:
        SnapshotError: A file can't be opened.
    """
    reader, (all_files, snapshots) = _LogReader(), _parse_file_names(paths)
    for snapshot in snapshots:
        reader.note_snapshot(snapshot.term, snapshot.last_index)
    files = _drop_files_before(all_files, since)
    for file, next_file in pairwise(files):
        if next_file.number != file.number + 1:
            reader.log.damage.append(f"the write-ahead log lacks the file after {file.path.name}")
    with ProgressMeter("reading the write-ahead log", unit="items") as meter:
        for count, file in enumerate(files):
            meter.update(count, len(files))
            reader.read_file(file.path, is_last=file is files[-1])
    return reader.finish()


def select_log_files(paths: Iterable[Path], applied_index: int | None) -> list[Path]:
    """Return the files of a log that a replay may need, according to the names alone. Pure.

    Args:
        paths: All files of the data directory.
        applied_index: The applied index of the oldest database that the log may be replayed onto; None if there is
            none.
    """
    files, snapshots = _parse_file_names(paths)
    has_first_entry = any(file.first_index <= 1 for file in files)
    follows_restore = any(snapshot.term == _BOOTSTRAP_TERM for snapshot in snapshots)
    if has_first_entry and not follows_restore:  # it can be replayed onto nothing, if the database is damaged
        return [file.path for file in files]
    if applied_index is None:
        return []
    return select_log_files_since([file.path for file in files], applied_index)


def select_log_files_since(paths: Iterable[Path], index: int) -> list[Path]:
    """Return the files of a log that have the entries from an index on, according to the names alone. Pure."""
    files, _ = _parse_file_names(paths)
    return [file.path for file in _drop_files_before(files, index)]


def read_requests(log: MemberLog, indexes: Iterable[int]) -> Iterator[tuple[int, bytes]]:
    """Read the requests of clients in some entries; entries about the cluster itself are left out.

    Yields:
        The index and the ``InternalRaftRequest``.

    Raises:
        SnapshotError: A file can't be read a second time.
    """
    for index, request in _read_all_requests(log, indexes):
        if not _is_cluster_request(request):
            yield index, request


def _read_all_requests(log: MemberLog, indexes: Iterable[int]) -> Iterator[tuple[int, bytes]]:
    for path, indexes_in_file in groupby(indexes, lambda index: log.entries[index].path):
        with _translate_read_errors(path), path.open("rb", buffering=0) as file:
            for index in indexes_in_file:
                entry = parse_message(Entry, records.read_record_data(file.fileno(), log.entries[index].offset))
                if entry.type == _REQUEST_ENTRY and entry.data:
                    yield index, entry.data


@contextmanager
def _translate_read_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SnapshotError(
            f"could not read {path}: {error.strerror}",
            state="it was not changed",
            remedy="correct the file's permissions; if the disk fails, use a copy that ddrescue has made",
        ) from error


def _is_cluster_request(request: bytes) -> bool:
    return any(field.name in _CLUSTER_REQUESTS for field, _ in parse_message(InternalRaftRequest, request).ListFields())


class _LogFile(NamedTuple):
    number: int
    first_index: int
    path: Path


class _RaftSnapshot(NamedTuple):
    term: int
    last_index: int


def _parse_file_names(paths: Iterable[Path]) -> tuple[list[_LogFile], list[_RaftSnapshot]]:
    files, snapshots = list[_LogFile](), list[_RaftSnapshot]()
    for path in sorted(paths):
        name = _FILE_NAME.fullmatch(path.name)
        if name and path.suffix == ".wal":
            files.append(_LogFile(int(name[1], 16), int(name[2], 16), path))
        elif name:
            snapshots.append(_RaftSnapshot(int(name[1], 16), int(name[2], 16)))
    return files, snapshots


def _drop_files_before(files: list[_LogFile], index: int) -> list[_LogFile]:
    """Leave out the files that have only entries before this index."""
    while len(files) > 1 and files[1].first_index <= index:
        files = files[1:]
    return files


class _LogReader:
    """Follows the records of a log as raft does when it starts, but continues after damage."""

    def __init__(self) -> None:
        self.log = MemberLog()
        self._pending = deque[int]()  # consecutive indexes, which the next state may commit
        self._commit_index = self._last_entry_index = self._last_entry_term = 0
        self._is_after_damage = False

    def read_file(self, path: Path, *, is_last: bool) -> None:
        """Add the next file."""
        damaged_places = 0
        with _translate_read_errors(path):
            for record in records.read_records(path):
                if isinstance(record, Interruption) and record.cause != "damage":
                    if is_last:
                        self._note_end(path, record)
                elif isinstance(record, Interruption) or not self._add_record(path, record):
                    if not damaged_places or not self._is_after_damage:
                        damaged_places += 1
                    self._note_damage()
        if damaged_places:
            places = plural(damaged_places, "place")
            self.log.damage.append(f"the write-ahead log is damaged in {places} of {path.name}")

    def note_snapshot(self, term: int, index: int) -> None:
        """Note that the member has had a raft snapshot."""
        self.log.snapshot_index = max(self.log.snapshot_index, index)
        self.log.may_follow_restore |= term == _BOOTSTRAP_TERM

    def finish(self) -> MemberLog:
        """Return the log, after its last file."""
        self._give_up_pending()
        self.log.last_index = max(self._commit_index, self._last_entry_index, self.log.snapshot_index)
        return self.log

    def _note_end(self, path: Path, interruption: Interruption) -> None:
        if interruption.cause == "full":
            self.log.damage.append(f"the write-ahead log lacks the file after {path.name}")
            self.log.end = "damaged"
        elif self.log.end == "intact":
            self.log.damage.append("the write-ahead log is cut off at its end, as it may be after a power cut")
            self.log.end = "torn"

    def _note_damage(self) -> None:
        self._is_after_damage, self.log.end = True, "damaged"
        # The record of a restore follows the first entries, and may have been here.
        self.log.may_follow_restore |= self._last_entry_term == _BOOTSTRAP_TERM

    def _add_record(self, path: Path, record: LogRecord) -> bool:
        """Returns whether the record is what its kind says: no checksum covers the kind."""
        try:
            match record.kind:
                case records.ENTRY_RECORD:
                    return self._add_entry_record(path, record)
                case records.STATE_RECORD if (state := parse_exact_message(HardState, record.data)).term:
                    self._add_state(state.term, state.commit)
                case records.SNAPSHOT_RECORD:
                    snapshot = parse_exact_message(WalSnapshot, record.data)
                    self._add_snapshot(snapshot.index, snapshot.term)
                case records.METADATA_RECORD if (ids := parse_exact_message(WalMetadata, record.data)).cluster_id:
                    self.log.member_id, self.log.cluster_id = ids.node_id, ids.cluster_id
                case _:
                    return False
        except ValueError:
            return False
        return True

    def _add_entry_record(self, path: Path, record: LogRecord) -> bool:
        entry, member_change = parse_message(Entry, record.data), None
        if entry.type == MEMBER_CHANGE_ENTRY:
            change = parse_message(ConfChange, entry.data)
            member_change = MemberChange(change.type, change.node_id, change.context)
        elif entry.type != _REQUEST_ENTRY:
            return False
        elif _is_cluster_request(entry.data):
            self._note_cluster_version(entry.data)
        return self._add_entry(entry.index, LogEntry(entry.term, path, record.offset, member_change))

    def _note_cluster_version(self, request: bytes) -> None:
        if match := _CLUSTER_VERSION.search(request):
            self.log.cluster_version = match[1].decode()

    def _add_entry(self, index: int, entry: LogEntry) -> bool:
        if not entry.term or index <= self._commit_index:  # raft never replaces a committed entry
            return False
        self._resume_in_term(entry.term)
        if index > self._last_entry_index + 1:
            self._give_up_pending()
        self._drop_entries_from(index)
        self.log.entries[index] = entry
        self._pending.append(index)
        self._last_entry_index, self._last_entry_term = index, entry.term
        # Whatever was lost before this entry shows as a missing index.
        self._is_after_damage, self.log.end = False, "intact"
        return True

    def _add_state(self, term: int, commit_index: int) -> None:
        self._resume_in_term(term)
        self._commit_index = max(self._commit_index, commit_index)
        while self._pending and self._pending[0] <= commit_index:
            self._pending.popleft()

    def _add_snapshot(self, index: int, term: int) -> None:
        self.note_snapshot(term, index)
        entry = self.log.entries.get(index)
        is_from_leader = index > self._commit_index and (entry is None or entry.term != term)
        if is_from_leader and self._pending:  # it replaces all entries
            self._drop_entries_from(self._pending[0])

    def _drop_entries_from(self, index: int) -> None:
        while self._pending and self._pending[-1] >= index:
            self._pending.pop()
        while self.log.entries and next(reversed(self.log.entries)) >= index:
            replaced_index, _ = self.log.entries.popitem()
            self.log.uncommitted.discard(replaced_index)

    def _resume_in_term(self, term: int) -> None:
        """Give up the pending entries if the term has changed during damage.

        Only a new leader replaces entries, so damage within one term hides no such replacement.
        """
        if self._is_after_damage and term != self._last_entry_term:
            self._give_up_pending()

    def _give_up_pending(self) -> None:
        """No later state can show that these entries are committed: it may mean others with the same indexes."""
        self.log.uncommitted.update(self._pending)
        self._pending.clear()
