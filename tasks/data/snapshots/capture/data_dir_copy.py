"""Copy the data directory of a member that can no longer be started: its database and its write-ahead log.

The copy is in a private directory on the worker, so the host needs no disk space for it. The log is replayed there
(:mod:`tasks.data.snapshots.replay`), and the resulting database is stored as a snapshot.
"""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

from tasks.base.local.incoming_database import IncomingDatabase, announce_database
from tasks.base.messages import NO_CLUSTER, Command, Message
from tasks.base.next_steps import run_step
from tasks.base.output.progress import ProgressMeter
from tasks.base.polling import poll_for
from tasks.base.untrusted_input import translate_parse_errors
from tasks.data.snapshots.database.bolt_file import META_PAGES_BYTES, BoltFile, parse_meta_pages
from tasks.data.snapshots.replay.member_log import select_log_files, select_log_files_since
from tasks.errors import SnapshotDamaged, SnapshotError
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.install.data_dir_listing import (
    DataDirListing,
    list_local_data_dir,
    list_remote_data_dir,
)
from tasks.machines.ssh.download import pull_file, read_file_range
from tasks.machines.ssh.shell import Shell

#: An etcd that can't use its data exits within this time, unless the database is large.
_EXIT_SECONDS = 3.0


def copy_data_dir(listing: DataDirListing, target: Path, shell: Shell | None) -> Path:
    """Copy a data directory to this machine; returns the copy.

    Args:
        target: Private directory that is empty, or does not exist yet.
        shell: A shell on the directory's host; None for this machine.

    Raises:
        SnapshotError: The data changed meanwhile: etcd is still running on it.
    """
    for file in listing.files:
        _copy_file(listing, file.path, target, shell)
    _check_unchanged(listing, shell)
    target.chmod(0o700)
    return target


def copy_replayable_files(listing: DataDirListing, target: Path, shell: Shell | None) -> Path:
    """Like :func:`copy_data_dir`, but leaves out what is of no use to a replay of the log.

    That is the rest of a database whose start is destroyed, the files of the log that continue no database, and the
    raft snapshots, of which only the names count.
    """
    applied_indexes = []
    for path in filter(None, (listing.database_path, listing.received_database_path)):
        database = _copy_database(listing, path, target, shell)
        with contextlib.suppress(SnapshotDamaged), BoltFile(database) as file:
            applied_indexes.append(int.from_bytes(dict(file.items(b"meta")).get(b"consistent_index", b""), "big"))
    paths = [Path(file.path) for file in listing.files]
    for log_path in select_log_files(paths, min(applied_indexes, default=None)):
        _copy_file(listing, str(log_path), target, shell)
    _check_unchanged(listing, shell)
    target.mkdir(exist_ok=True)
    target.chmod(0o700)
    return target


def copy_last_log_files(listing: DataDirListing, target: Path, shell: Shell, index: int) -> list[Path]:
    """Copy the files of a log that have the entries from an index on; returns the copies.

    etcd may run meanwhile: it only appends to its log, and each record has a checksum.
    """
    paths = select_log_files_since((Path(file.path) for file in listing.files), index)
    return [_copy_file(listing, str(path), target, shell) for path in paths]


def _copy_database(listing: DataDirListing, path: str, target: Path, shell: Shell | None) -> Path:
    """If the start of a host's file shows that it is no database, the copy has only that start."""
    if shell:
        start = read_file_range(shell, f"{listing.directory}/{path}", 0, META_PAGES_BYTES)
        if not parse_meta_pages(start):
            target_path = _prepare_target_path(target, path)
            target_path.write_bytes(start)
            return target_path
    return _copy_file(listing, path, target, shell)


def _copy_file(listing: DataDirListing, path: str, target: Path, shell: Shell | None) -> Path:
    """SSH protects the transfer; whether the file has changed meanwhile, its time shows without reading it twice."""
    source, target_path = f"{listing.directory}/{path}", _prepare_target_path(target, path)
    if shell is None:
        shutil.copyfile(source, target_path)
    else:
        size = next(file.bytes for file in listing.files if file.path == path)
        with target_path.open("wb") as output, ProgressMeter(f"copying {path}", host=listing.host) as meter:
            if path == listing.database_path:
                announce_database(IncomingDatabase(target_path, size, listing.host, source))
            for piece in pull_file(shell, source, verify=False, pack=True):
                output.write(piece)
                meter.update(output.tell(), size)
    return target_path


def _prepare_target_path(target: Path, path: str) -> Path:
    target_path = target / "member" / path
    target_path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    return target_path


def _check_unchanged(listing: DataDirListing, shell: Shell | None) -> None:
    current_listing = (
        list_local_data_dir(Path(listing.directory))
        if shell is None
        else list_remote_data_dir(shell, listing.directory)
    )
    if not set(listing.files) <= set(current_listing.files):
        raise SnapshotError(
            f"{listing.where} changed while it was copied: it is in use by a running etcd",
            state="the copy is inconsistent and is not used",
            remedy=Message("the member may be loading its data, or have recovered; run: ", Command("check-cluster"))
            if shell
            else "stop that etcd, then run again",
        )


def is_etcd_crash_looping(shell: Shell) -> bool:
    """Whether etcd waits for its next start, exits soon, or is restarted repeatedly; false while it loads its data.

    The number of restarts is not enough: it starts from 0 after :func:`stop_etcd_temporarily`.
    """
    kind = get_host_kind(shell.host)
    for _ in poll_for(_EXIT_SECONDS, interval=0.2):
        status = shell.run(kind.status_script(), what="checking etcd").text
        with translate_parse_errors(shell.host.name):
            active, pid, restarts = status.split()
            has_failed = kind.has_start_failed(int(pid), int(restarts))
        if active != "activating" or has_failed:
            return active == "activating"
    return False


@contextlib.contextmanager
def stop_etcd_temporarily(shell: Shell) -> Iterator[None]:
    """Stop etcd on a host where it does not become ready, and start it again when the block ends.

    Each restart writes to the data directory, so it can't be copied meanwhile.
    """
    kind = get_host_kind(shell.host)
    try:
        shell.run(kind.stop_script(), timeout=120.0, what="stopping etcd")
        yield
    finally:
        shell.run(kind.start_script(), what="starting etcd")


def unusable_data_dir_error(listing: DataDirListing, error: SnapshotError) -> SnapshotDamaged:
    """The error for a data directory of which neither the database nor the log can be used."""
    other_data = run_step("Use another member's data, or one of these snapshots", Command("snapshots list"))
    salvage = run_step("If there is neither, see", Command("salvage", "--help", cluster=NO_CLUSTER))
    title = f"the database in {listing.where} can't be used, and there is no complete write-ahead log"
    damage = SnapshotDamaged(title, host=listing.host or None, state="nothing was changed").caused_by(error)
    return damage.with_steps([other_data], [salvage])
