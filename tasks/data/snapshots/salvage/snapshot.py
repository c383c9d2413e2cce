"""Salvage a database, a snapshot or a data directory: write a new snapshot, and say how far it can be trusted.

Whatever the write-ahead log can give back is given back; the pages of a damaged database are used only if it can't.
"""

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from tasks.base.config.release import ReleaseSpec
from tasks.base.local.file_locks import try_lock
from tasks.data.snapshots.replay.member_log import read_member_log
from tasks.data.snapshots.salvage.index import Doubt
from tasks.data.snapshots.salvage.pages import DamagedFile
from tasks.data.snapshots.salvage.reading import read_database
from tasks.data.snapshots.salvage.replaying import ReplayOutcome, replay_if_better
from tasks.data.snapshots.salvage.verdict import Salvage, SalvageEvidence, judge_result
from tasks.data.snapshots.salvage.writing import UNCHANGED_STATE, write_snapshot
from tasks.errors import InputError, SnapshotDamaged, SnapshotError
from tasks.machines.install.data_dir_listing import list_local_data_dir


def salvage_database(
    source: Path, target: Path, release: ReleaseSpec, report_doubt: Callable[[bytes, Doubt], None]
) -> Salvage:
    """Write a snapshot with all that can be recovered. Memory use depends on the length of the log, not on the keys.

    Args:
        source: A database, a snapshot or a data directory; it is only read.
        target: The new file. A replay needs a scratch directory next to it.
        release: The source of etcd, which is only fetched for a replay.
        report_doubt: Is called for each key that may be wrong, in order, with the strongest reason.

    Returns:
        What the snapshot contains, and what may be wrong in it.

    Raises:
        InputError: The source can't be opened, or etcd is running on it.
        ReleaseError: The log can be replayed, but etcd is not available.
        SnapshotDamaged: No key can be recovered.
        SnapshotError: The log can't be read, or the snapshot or a temporary file can't be written.
    """
    database, received, paths = _find_files(source)
    with _open_database(database or Path(os.devnull)) as file, _translate_write_errors(target), ExitStack() as stack:
        original = stack.enter_context(read_database(DamagedFile(file)))
        log, outcome = None, ReplayOutcome(None, [])
        if any(path.suffix == ".wal" for path in paths):
            log = read_member_log(paths)
            outcome = stack.enter_context(replay_if_better(original, received, log, release))
        elif paths:
            outcome = ReplayOutcome(None, ["the data directory has no write-ahead log"])
        evidence = SalvageEvidence(original, log, outcome.replayed)
        _check_has_data(source, evidence)
        salvage = judge_result(evidence, report_doubt)
        write_snapshot(evidence.result, salvage, target)
        used_files = [database] if database and not outcome.replayed else paths
        last_write_time = max(path.stat().st_mtime for path in used_files)
        os.utime(target, (last_write_time,) * 2)  # a restore takes it as the time of the data
    return replace(salvage, damage=[*salvage.damage, *outcome.failures])


def _find_files(source: Path) -> tuple[Path | None, Path | None, list[Path]]:
    """The database, unless it is missing in a data directory; one from the leader; all files of a data directory."""
    if not os.path.isdir(source):  # noqa: PTH112 - Path.is_dir raises an error if a permission is missing
        return source, None, []
    listing = list_local_data_dir(source)
    database = Path(listing.directory, listing.database_path) if listing.database_path else None
    received = Path(listing.directory, listing.received_database_path) if listing.received_database_path else None
    return database, received, [Path(listing.directory, file.path) for file in listing.files]


def _check_has_data(source: Path, evidence: SalvageEvidence) -> None:
    """Refuse a result without keys, unless the member had none."""
    result, log = evidence.result, evidence.log
    has_all_writes = log is None or log.has_all_entries_after(result.consistent_index)
    if result.count_keys() or (result.history.is_whole and has_all_writes):
        return
    message = f"no key can be read in {source}: it is destroyed, or no etcd database"
    if log:
        message = f"no key can be read in the database of {source}, and its write-ahead log lacks the first writes"
    raise SnapshotDamaged(message, state=UNCHANGED_STATE, remedy="use another member's data, or a backup")


@contextmanager
def _open_database(path: Path) -> Iterator[BinaryIO]:
    """Open a database with bbolt's lock for readers, so that no etcd changes it meanwhile."""
    try:
        file = path.open("rb", buffering=0)
    except OSError as error:
        raise InputError(
            f"{path} can't be read: {error.strerror}", remedy="correct the path or the file's permissions"
        ) from error
    with file:
        if not try_lock(file, is_shared=True):
            raise InputError(
                f"{path} is in use by a running etcd",
                state=UNCHANGED_STATE,
                remedy="if that etcd serves clients, take a snapshot instead; otherwise stop it, then run again",
            )
        yield file


@contextmanager
def _translate_write_errors(target: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise SnapshotError(
            f"could not write the temporary list of keys: {error}",
            state=UNCHANGED_STATE,
            remedy="set TMPDIR to a directory with more free space, then run again",
        ) from error
    except OSError as error:
        raise SnapshotError(
            f"could not write {target}: {error.strerror}",
            state=UNCHANGED_STATE,
            remedy="choose a writable directory with enough free space, then run again",
        ) from error
