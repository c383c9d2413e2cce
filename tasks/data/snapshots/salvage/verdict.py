"""Say how far the result of a salvage can be trusted.

bbolt has no checksums for its data. Garbage inside a value looks like any other value, and an older version of a page
looks like the current one. So a result in which nothing was found to be wrong is only ``unverified``. It is ``exact``
only if nothing in it is from the database: etcd has rebuilt it from a write-ahead log that has every write. The
checksum of a snapshot confirms nothing: etcd computes it from what it sends, also from a damaged database.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal, NamedTuple, get_args

from tasks.base.output.units import plural
from tasks.base.protobuf import parse_message
from tasks.data.snapshots.database.contents import CHECKSUM_TRAILER_BYTES, SalvageVerdict, encode_salvage_mark
from tasks.data.snapshots.database.messages import Lease
from tasks.data.snapshots.replay.member_log import MemberLog
from tasks.data.snapshots.replay.selection import Replay
from tasks.data.snapshots.salvage.history import History, RevisionGap
from tasks.data.snapshots.salvage.index import Doubt
from tasks.data.snapshots.salvage.items import get_revision, has_root_role
from tasks.data.snapshots.salvage.pages import DamagedFile
from tasks.data.snapshots.salvage.reading import Reading
from tasks.data.snapshots.salvage.roots import describe_file_damage
from tasks.data.snapshots.salvage.wal import LogComparison, compare_with_log
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS

#: What can be wrong without being listed.
#:
#: * ``missing-keys``: keys of which no record can be read.
#: * ``transactions``: some of the changes of a revision that changed several keys.
#: * ``values``: garbage inside a value or the name of a key.
#: * ``outdated-pages``: keys in a page of which the disk has returned an older version.
#: * ``later-writes``: writes after the newest revision.
#: * ``access``: leases, users and roles may be incomplete or old.
#: * ``metadata``: garbage in anything but keys and values.
Risk = Literal["missing-keys", "transactions", "values", "outdated-pages", "later-writes", "access", "metadata"]
#: Where the data is from: the pages of the database, the write-ahead log, or the log replayed onto the database.
Origin = Literal["database", "log", "database-and-log"]
#: The buckets whose loss matters, and what they contain. A restore writes the others again.
_BUCKET_CONTENTS = {
    b"lease": "leases",
    b"authUsers": "users",
    b"authRoles": "roles",
    b"auth": "authentication setting",
}


@dataclass(frozen=True)
class Salvage:
    """The result of a salvage.

    Args:
        damage: What was found to be damaged in the input, in sentences.
        certain_keys: Number of ``keys`` whose value is certainly the member's last one.
        doubtful_keys: Number of ``keys`` that were reported with a doubt.
        unverified_values: Number of values, also of older revisions, that the log does not confirm.
        auth_turned_off: Whether authentication was enabled, but is off in the snapshot: nobody could have managed it.
        has_history: Whether the snapshot has older revisions; if any is lost, it has only the newest state.
    """

    verdict: SalvageVerdict
    origin: Origin
    damage: list[str]
    gaps: list[RevisionGap]
    risks: list[Risk]
    revision: int
    keys: int
    certain_keys: int
    doubtful_keys: int
    unverified_values: int
    leases: int
    users: int
    roles: int
    auth_enabled: bool
    auth_turned_off: bool
    has_history: bool


@dataclass(frozen=True)
class Replayed:
    """The database that a replay has written."""

    reading: Reading
    replay: Replay
    is_from_nothing: bool


@dataclass(frozen=True)
class SalvageEvidence:
    """All that a salvage has read.

    Args:
        original: The damaged database.
        log: None if the input has no write-ahead log.
        replayed: None if the pages of the damaged database are used.
    """

    original: Reading
    log: MemberLog | None
    replayed: Replayed | None

    @property
    def result(self) -> Reading:
        """The database that the snapshot is written from."""
        return self.replayed.reading if self.replayed else self.original

    @property
    def origin(self) -> Origin:
        """Where the data of the result is from."""
        if not self.replayed:
            return "database"
        return "log" if self.replayed.is_from_nothing else "database-and-log"

    @property
    def is_log_behind_database(self) -> bool:
        """Whether the damaged database shows that the log has lost its end."""
        if self.log and self.log.last_index < self.original.consistent_index:
            return True
        return self.result.history.revision < self.original.history.revision


def judge_result(evidence: SalvageEvidence, report_doubt: Callable[[bytes, Doubt], None]) -> Salvage:
    """Compare the result with the log, and decide the verdict.

    Args:
        report_doubt: Is called for each key that may be wrong, in order, with the strongest reason.

    Returns:
        The verdict, and what it is based on.

    Raises:
        SnapshotError: The log can't be read a second time.
    """
    result, log, file = evidence.result, evidence.log, evidence.original.file
    history, buckets = result.history, result.buckets.contents
    comparison = LogComparison()
    if log:
        replayed_indexes = evidence.replayed.replay.indexes if evidence.replayed else range(0)
        comparison = compare_with_log(log, result.consistent_index, replayed_indexes, result.index)
    counts = _report_doubts(evidence, report_doubt)
    has_doubtful_mark, fails_checksum = _has_doubtful_mark(file), file.has_checksum and not file.matches_checksum()
    lacks_writes = bool(comparison.later_writes) or not _reaches_end_of_log(evidence)
    is_access_uncertain = (
        not result.roots.has_newest
        or not result.buckets.damaged.isdisjoint(_BUCKET_CONTENTS)
        or bool(comparison.later_changes)
    )
    is_auth_enabled = buckets[b"auth"].get(b"authEnabled") == b"\x01"
    is_locked_out = is_auth_enabled and not any(map(has_root_role, buckets[b"authUsers"].values()))
    has_sign_of_loss = (
        bool(counts.doubtful or counts.absent)
        or not history.is_whole
        or lacks_writes
        or is_access_uncertain
        or is_locked_out
        or has_doubtful_mark
        or fails_checksum
    )
    has_whole_log = log is not None and log.end == "intact"
    is_from_database = evidence.origin != "log"
    verdict: SalvageVerdict = "unverified" if is_from_database or not has_whole_log else "exact"
    unverified_values = _count_unconfirmed_values(result) if is_from_database else 0
    risks: dict[Risk, bool] = {
        "missing-keys": bool(history.gaps) or history.is_inconsistent,
        "transactions": not history.is_whole,
        "values": unverified_values > 0,
        "outdated-pages": is_from_database,
        "later-writes": lacks_writes or not has_whole_log,
        "access": is_access_uncertain,
        "metadata": is_from_database,
    }
    damage = list(_describe_database_damage(evidence, is_marked=has_doubtful_mark, fails_checksum=fails_checksum))
    if log:
        damage += _describe_log_damage(evidence, log, comparison)
    return Salvage(
        verdict="inexact" if has_sign_of_loss else verdict,
        origin=evidence.origin,
        damage=damage,
        gaps=history.gaps,
        risks=[risk for risk, applies in risks.items() if applies or has_doubtful_mark],
        revision=history.revision,
        keys=result.count_keys(),
        certain_keys=counts.certain,
        doubtful_keys=counts.doubtful,
        unverified_values=unverified_values,
        leases=sum(parse_message(Lease, lease).ttl != WITNESS_TTL_SECONDS for lease in buckets[b"lease"].values()),
        users=len(buckets[b"authUsers"]),
        roles=len(buckets[b"authRoles"]),
        auth_enabled=is_auth_enabled and not is_locked_out,
        auth_turned_off=is_locked_out,
        has_history=history.is_whole,
    )


def _reaches_end_of_log(evidence: SalvageEvidence) -> bool:
    """Whether the log, if there is one, has lost nothing after the last entry that the result includes."""
    log = evidence.log
    if log is None:
        return True
    return not evidence.is_log_behind_database and log.has_all_entries_after(evidence.result.consistent_index)


class _KeyState(NamedTuple):
    """A row of the table of keys."""

    key: bytes
    position: bytes
    exists: bool
    lease: bytes
    has_unconfirmed_zeros: bool
    is_referenced: bool
    is_damaged: bool
    log_state: str


@dataclass
class _KeyCounts:
    """The keys of the result that are certain or doubtful; and the doubtful ones that it lacks."""

    certain: int = 0
    doubtful: int = 0
    absent: int = 0


def _report_doubts(evidence: SalvageEvidence, report_doubt: Callable[[bytes, Doubt], None]) -> _KeyCounts:
    log, counts = evidence.log, _KeyCounts()
    # The last write in the log is the last of all only if the end of the log is not lost.
    has_last_writes = log is not None and log.end == "intact" and not evidence.is_log_behind_database
    is_all_replayed = evidence.origin == "log" and _reaches_end_of_log(evidence)
    rows = evidence.result.index.execute(
        "SELECT key, position, digest IS NOT NULL, lease, has_zeros AND digest NOT IN logged_values, is_referenced, "
        "is_damaged, log_state FROM keys ORDER BY key"
    )
    for state in map(_KeyState._make, rows):
        is_confirmed = has_last_writes and (is_all_replayed or state.log_state == "agrees")
        doubt = _find_sign_of_damage(state, evidence.result)
        if state.exists and not doubt and not is_confirmed:
            doubt = _find_possible_change(state, evidence.result.history)
        if doubt:
            report_doubt(state.key, doubt)
            counts.doubtful += state.exists
            counts.absent += not state.exists
        elif state.exists and is_confirmed:
            counts.certain += 1
    return counts


def _find_sign_of_damage(state: _KeyState, result: Reading) -> Doubt | None:
    if state.is_damaged:
        return "damaged"
    if state.log_state == "differs":
        return "log"
    if state.has_unconfirmed_zeros:
        return "zeros"
    return "lease" if state.lease and state.lease not in result.buckets.contents[b"lease"] else None


def _find_possible_change(state: _KeyState, history: History) -> Doubt | None:
    revision = get_revision(state.position)
    if not state.is_referenced and revision <= history.compaction.started:
        return "unreferenced"
    return "gap" if history.may_have_changed_after(revision) else None


def _count_unconfirmed_values(result: Reading) -> int:
    """The number of values in the new snapshot that the log does not have."""
    if result.history.is_whole:
        query = "SELECT count(digest) FROM records WHERE digest NOT IN logged_values"
    else:
        query = "SELECT count(digest) FROM keys WHERE digest NOT IN logged_values"
    return int(result.index.execute(query).fetchone()[0])


def _has_doubtful_mark(file: DamagedFile) -> bool:
    """Whether the file is from an earlier salvage that was not exact."""
    marks = [encode_salvage_mark(verdict) for verdict in get_args(SalvageVerdict) if verdict != "exact"]
    end = file.size - CHECKSUM_TRAILER_BYTES
    return any(file.read(max(end - len(mark), 0), len(mark)) == mark for mark in marks)


def _describe_database_damage(evidence: SalvageEvidence, *, is_marked: bool, fails_checksum: bool) -> Iterator[str]:
    original, history = evidence.original, evidence.original.history
    if evidence.result.buckets.contents[b"alarm"]:
        yield "the database has an alarm (NOSPACE or CORRUPT); it was left out, since etcd would refuse writes"
    if not original.file.size:
        yield "the database is empty or missing"
        return
    yield from describe_file_damage(original.file, original.roots)
    if is_marked:
        yield "the input is from an earlier salvage that was not exact; the report of that salvage still applies"
    if fails_checksum:
        yield "the snapshot does not match its checksum, so any key or value may contain garbage"
    if history.damaged_pages:
        yield f"the tree of keys is damaged in {plural(history.damaged_pages, 'place')}"
    if history.recovered_records:
        yield f"the tree lacks {plural(history.recovered_records, 'record')} that other pages still had"
    if history.is_inconsistent:
        yield "pages that look valid contradict each other: at least one of them is outdated"
    if names := [text for name, text in _BUCKET_CONTENTS.items() if name in original.buckets.damaged]:
        consequence = "" if evidence.replayed else ", and taken from an older state or kept in part"
        yield f"damaged in the database{consequence}: {', '.join(names)}"
    if evidence.replayed and (changed_records := _count_changed_records(original, evidence.result)):
        yield f"the database differs from the write-ahead log in {plural(changed_records, 'record')}"


def _count_changed_records(original: Reading, result: Reading) -> int:
    """The number of records that both have, but with different keys or values."""
    query = "SELECT count(*) FROM records WHERE position = ? AND (key != ? OR digest IS NOT ?)"
    rows = original.index.execute("SELECT position, key, digest FROM records")
    return sum(result.index.execute(query, row).fetchone()[0] for row in rows)


def _describe_log_damage(evidence: SalvageEvidence, log: MemberLog, comparison: LogComparison) -> Iterator[str]:
    if evidence.original.roots.all and evidence.original.consistent_index < log.snapshot_index:
        yield "the database is older than the rest of the data directory"
    yield from log.damage
    if evidence.is_log_behind_database:
        yield "the database has later writes than the write-ahead log can give back"
    elif log.end != "damaged" and evidence.result.roots.all and not _reaches_end_of_log(evidence):
        yield f"the write-ahead log lacks entries after revision {evidence.result.history.revision}"
    is_only_uncommitted = log.is_uncommitted_after(evidence.result.consistent_index)
    reason = "the member did not know to be committed" if is_only_uncommitted else "could not be replayed"
    if comparison.later_writes:
        yield f"the write-ahead log has {plural(comparison.later_writes, 'write')} that {reason}"
    if comparison.later_changes:
        changes = plural(comparison.later_changes, "change")
        yield f"the write-ahead log has {changes} of leases, users or roles that {reason}"
