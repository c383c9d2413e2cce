"""Get a better database than the damaged one from the write-ahead log.

A replay onto nothing comes first: the log has checksums, whereas garbage in a database may go unnoticed. Otherwise the
log is replayed onto the newest state of the database of which all can be read. It is never replayed onto less, since
the result of a transaction depends on the keys that it compares, and would be wrong without any sign.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from tasks.base.config.release import RELEASES_VARIABLE, ReleaseSpec
from tasks.base.local.scratch import local_scratch_directory
from tasks.data.snapshots.replay.member_log import MemberLog
from tasks.data.snapshots.replay.scratch_member import replay_log
from tasks.data.snapshots.replay.selection import Replay, select_all_entries, select_entries
from tasks.data.snapshots.salvage.items import get_revision
from tasks.data.snapshots.salvage.pages import DamagedFile
from tasks.data.snapshots.salvage.reading import Reading, read_database, read_state
from tasks.data.snapshots.salvage.verdict import Replayed
from tasks.data.snapshots.salvage.writing import UNCHANGED_STATE, write_database
from tasks.data.snapshots.verify.temporary_member import verify_database_pages
from tasks.errors import ReleaseError, SnapshotDamaged, SnapshotError
from tasks.machines.etcd.startup import TemporaryMemberFailed
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries, ensure_local_etcd_binaries
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS, minor_version_of

#: Number of the damaged database's newest records that a replay is compared with.
_COMPARED_RECORDS = 3


class ReplayOutcome(NamedTuple):
    """The database to use in place of the damaged one, if there is any; and why other replays were not possible."""

    replayed: Replayed | None
    failures: list[str]


@dataclass(frozen=True)
class _Attempt:
    """A way to replay the log. ``base`` is None for a replay onto nothing."""

    replay: Replay
    base: Reading | None


@contextmanager
def replay_if_better(
    original: Reading, received: Path | None, log: MemberLog, release: ReleaseSpec
) -> Iterator[ReplayOutcome]:
    """Replay the log in the way that gives back the most.

    Args:
        received: A database from the leader that etcd has not renamed to ``db``, if there is one.
        release: The source of etcd, which is only fetched if there is something to replay.

    Yields:
        The outcome, which can be used until the block ends.

    Raises:
        ReleaseError: etcd is not available.
        SnapshotError: This machine lacks disk space or memory.
    """
    failures = list[str]()
    for attempt in _list_attempts(original, received, log):
        tools = _fetch_etcd(release, original, log)
        with local_scratch_directory() as scratch, ExitStack() as stack:
            try:
                database = _run_attempt(attempt, tools, scratch)
            except (TemporaryMemberFailed, SnapshotDamaged) as error:
                failures.append(f"the write-ahead log could not be replayed: {error.message!s}")
                continue
            except SnapshotError as error:
                raise SnapshotError(
                    "the write-ahead log could not be replayed on this machine",
                    state=UNCHANGED_STATE,
                    remedy="check its memory and disk space, then run again; a salvage of member/snap/db alone still "
                    "works without a replay, but may have much less",
                ).caused_by(error) from error
            file = DamagedFile(stack.enter_context(database.open("rb", buffering=0)))
            result = stack.enter_context(read_database(file))
            if not _continues_history(result, original, attempt):
                failures.append("a replay of the write-ahead log was not used, since it contradicts the database")
                continue
            # If both the log and the database are damaged, the one that lacks fewer revisions is used.
            if original.history.revision - result.history.revision <= original.history.count_unread_revisions():
                yield ReplayOutcome(Replayed(result, attempt.replay, is_from_nothing=attempt.base is None), failures)
                return
    yield ReplayOutcome(None, failures)


def _list_attempts(original: Reading, received: Path | None, log: MemberLog) -> Iterator[_Attempt]:
    """Yield the replays that may give more than the pages of the database, the best first."""
    from_nothing = select_all_entries(log, original.consistent_index)
    partial_index = 0  # up to which a replay onto nothing gets, if that is not the end
    if from_nothing and from_nothing.is_complete:
        yield _Attempt(from_nothing, None)
    elif from_nothing:
        partial_index = from_nothing.last_index
    for state in chain(_list_received_states(original, received), _list_intact_states(original)):
        replay = select_entries(log, state.buckets.contents)
        if replay is None or replay.last_index <= partial_index:
            continue
        # Even without entries, a complete log shows that the damaged newer state had no other keys.
        if replay.indexes or (replay.is_complete and state is not original):
            yield _Attempt(replay, state)
    is_behind_intact_state = original.is_intact and partial_index < original.consistent_index
    if from_nothing and partial_index and not is_behind_intact_state:
        yield _Attempt(from_nothing, None)


def _list_received_states(original: Reading, received: Path | None) -> Iterator[Reading]:
    """Yield the state of the database from the leader, if it is intact, and newer than the member's own."""
    if received is None:
        return
    with received.open("rb", buffering=0) as file, read_database(DamagedFile(file)) as state:
        if state.is_intact and state.consistent_index > original.consistent_index:
            yield state


def _list_intact_states(original: Reading) -> Iterator[Reading]:
    """Yield the states of which all can be read, the newest first."""
    if original.is_intact:
        yield original
        return
    for root in original.roots.all:
        # The pages of the roots before the last two may have been used again.
        if root.transaction is not None or root is original.roots.all[0]:
            with read_state(original.file, root) as state:
                if state.is_intact:
                    yield state


def _fetch_etcd(release: ReleaseSpec, original: Reading, log: MemberLog) -> LocalEtcdBinaries:
    """The etcd that is most like the one that has written the data; the oldest one if that is older, or unknown."""
    version = original.buckets.contents[b"cluster"].get(b"clusterVersion", b"").decode() or log.cluster_version
    minor_version = minor_version_of(version)
    if minor_version != minor_version_of(release.version):
        oldest_version = NEWEST_ETCD_VERSIONS[min(NEWEST_ETCD_VERSIONS)]
        release = replace(release, version=NEWEST_ETCD_VERSIONS.get(minor_version, oldest_version))
    try:
        return ensure_local_etcd_binaries(release)
    except ReleaseError as error:
        raise ReleaseError(
            f"the write-ahead log can't be replayed without etcd {release.version}",
            state=UNCHANGED_STATE,
            remedy=f"set {RELEASES_VARIABLE} to a directory with that release and its SHA256SUMS, or salvage a copy of "
            "the data directory on another machine; member/snap/db alone needs no etcd, but may have much less",
        ).caused_by(error) from error


def _run_attempt(attempt: _Attempt, tools: LocalEtcdBinaries, scratch: Path) -> Path:
    base, result = scratch / "intact.db", scratch / "replayed.db"
    if attempt.base:
        write_database(attempt.base, base)
        verify_database_pages(base, tools)
    replay_log(attempt.replay, base if attempt.base else None, result, tools)
    base.unlink(missing_ok=True)
    return result


def _continues_history(result: Reading, original: Reading, attempt: _Attempt) -> bool:
    """Whether a replay has changed the same keys as the member did, in the newest revisions that both have.

    One write more or less shifts all later revisions. That happens if a page of the base is outdated without a sign, or
    if the log was started on a database that had data already.
    """
    first_revision = max(result.history.compaction.started, attempt.base.history.revision if attempt.base else 0) + 1
    matches = list[bool]()
    for position, key in original.index.execute("SELECT position, key FROM records ORDER BY position DESC"):
        if get_revision(position) < first_revision or len(matches) == _COMPARED_RECORDS:
            break
        if get_revision(position) <= result.history.revision:
            query = "SELECT 1 FROM records WHERE position = ? AND key = ?"
            matches.append(result.index.execute(query, (position, key)).fetchone() is not None)
    if attempt.base:
        return all(matches)
    return any(matches) or not matches  # the log has checksums, so one other name is garbage in the database
