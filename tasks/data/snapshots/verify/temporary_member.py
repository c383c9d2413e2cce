"""Open a snapshot on this machine: in a private directory, with etcd's own tools and a temporary member.

The member listens on unix sockets in a private directory, so no other user or machine can read its data. A shell
is the parent process of etcd: it kills etcd when this process ends for any reason. Root runs none of these programs
itself; see :mod:`tasks.base.local.unprivileged`.

``etcdutl snapshot status`` checks every page (bbolt's check), ``etcdutl snapshot restore`` compares the checksum, and a
member started from the snapshot reports its hash and counts its live keys. Not used: status' key count, which differs
between versions, and ``etcdutl hashkv``, which 3.5 does not have.
"""

import contextlib
import os
import re
import shutil
import signal
import stat
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from pydantic_core import from_json

from tasks.base.local.scratch import (
    is_in_scratch_directory,
    local_scratch_directory,
    translate_write_errors,
)
from tasks.base.local.unprivileged import UnprivilegedLaunch, can_drop_root
from tasks.base.output.progress import PROGRESS_INTERVAL_SECONDS, report_if_slow
from tasks.base.polling import poll_for
from tasks.data.snapshots.database.contents import disable_auth_and_nospace
from tasks.data.snapshots.database.excerpt import compute_patch, write_excerpt
from tasks.data.snapshots.format.marks import VerifiedContents
from tasks.errors import HostError, SnapshotDamaged, SnapshotError
from tasks.machines.etcd.members import HashKV, last_error_line
from tasks.machines.etcd.startup import (
    TemporaryMemberFailed,
    temporary_member_timeout,
)
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.hosts.service_logs import find_failure_in_log
from tasks.machines.releases.etcd_tools import LocalEtcdBinaries
lazy from tasks.machines.etcd.client import EtcdClient, connect_etcd_socket

_MEMBER_NAME = "scratch"
_PEER_URL = "unix://localhost:1"  # advertised only; it has no peers
# Files in the working directory: etcd 3.5.1 accepts no path in a unix:// URL, only HOST:PORT, which is the file's name.
TEMP_MEMBER_CLIENT_SOCKET, _PEER_SOCKET = "c:1", "p:1"
#: Options of ``etcdutl snapshot restore`` for the member, in addition to files and directories.
TEMP_MEMBER_RESTORE_FLAGS = (
    "--name",
    _MEMBER_NAME,
    "--initial-cluster",
    f"{_MEMBER_NAME}={_PEER_URL}",
    "--initial-advertise-peer-urls",
    _PEER_URL,
)
#: Options of etcd, in addition to data directory and quota. It creates its sockets in the working directory.
_ETCD_FLAGS = (
    "--unsafe-no-fsync",
    f"--name={_MEMBER_NAME}",
    f"--listen-client-urls=unix://{TEMP_MEMBER_CLIENT_SOCKET}",
    "--advertise-client-urls=http://localhost:1",
    f"--listen-peer-urls=unix://{_PEER_SOCKET}",
    f"--initial-advertise-peer-urls={_PEER_URL}",
    f"--initial-cluster={_MEMBER_NAME}={_PEER_URL}",
    # a single member elects itself after this time
    "--heartbeat-interval=10",
    "--election-timeout=100",
    "--log-level=warn",
)


def temporary_member_flags(db_bytes: int) -> tuple[str, ...]:
    """Options of a scratch member, except for its data directory.

    Args:
        db_bytes: Size of its database. Above its quota, by default 2 GiB, etcd accepts no writes.
    """
    return (*_ETCD_FLAGS, f"--quota-backend-bytes={2 * db_bytes + (2 << 30)}")


# When this process ends, the pipe to the shell's standard input closes, and it kills etcd. When etcd ends, so does the
# shell.
_GUARDED = 'exec 3<&0; "$@" </dev/null 3<&- & e=$!; { cat >/dev/null; kill -9 "$e"; } <&3 2>/dev/null & wait "$e"'


def restore_temporary_data_dir(
    database: Path,
    tools: LocalEtcdBinaries,
    data_dir: Path,
    *,
    skip_hash_check: bool = False,
    bump: int = 0,
    excerpt: Path | None = None,
) -> None:
    """Create a data directory for a single member from a snapshot; etcdutl compares the checksum.

    The member requires no login, even if the snapshot has users.

    Args:
        data_dir: Must not exist; its parent must be private, and may get further files.
        skip_hash_check: Whether to skip etcd's checksum, for a file that is verified otherwise, or has none (a copy of
            ``member/snap/db``). etcdutl then gets only an excerpt of it.
        bump: Added to the revision, before which everything is then marked as compacted.
        excerpt: With ``skip_hash_check``, an excerpt of the snapshot whose edits the member is to get.

    Raises:
        SnapshotError: The snapshot is damaged, or there is not enough disk space.
    """
    flags, member_database = (*TEMP_MEMBER_RESTORE_FLAGS, *revision_bump_flags(bump)), data_dir / MEMBER_DB_PATH
    with translate_write_errors(data_dir.parent):
        if skip_hash_check:
            excerpt = excerpt or write_excerpt(database, data_dir.parent)
            restore_with_etcdutl(excerpt, tools, data_dir, (*flags, "--skip-hash-check"))
            patch = compute_patch(database, member_database)
            member_database.unlink()  # ext4 writes a file back at once if it was truncated
            with report_if_slow(f"copying {database.name}", soon=PROGRESS_INTERVAL_SECONDS / 2):
                shutil.copyfile(database, member_database)
            patch.apply(member_database)
        else:
            restore_with_etcdutl(database, tools, data_dir, flags)
        disable_auth_and_nospace(member_database)


def revision_bump_flags(bump: int) -> tuple[str, ...]:
    """Options of ``etcdutl snapshot restore`` that raise the revision by this amount; none for 0."""
    return (f"--bump-revision={bump}", "--mark-compacted") if bump else ()


def restore_with_etcdutl(database: Path, tools: LocalEtcdBinaries, data_dir: Path, flags: Sequence[str]) -> None:
    """Run ``etcdutl snapshot restore`` with these options; see :func:`restore_temporary_data_dir`."""
    data_dir.mkdir(mode=0o700, parents=True)
    process = _run_etcdutl(tools, "restore", database, *flags, data_dir=data_dir)
    if process.returncode != 0:
        raise etcdutl_restore_error(
            f"{database.name} with version {tools.version}", process.returncode, process.stderr or process.stdout
        )


#: Start of etcdutl's messages about a damaged file, or of Go's if a page refers to an invalid address...
_DAMAGE_MESSAGE = re.compile("^(Error:|panic:|unexpected fault address)", re.MULTILINE)
#: ... and words in messages about a problem of the machine.
_MACHINE_PROBLEM_MESSAGE = re.compile(
    "no space left|quota exceeded|cannot allocate|out of memory|too many open|input/output error|denied|no such file",
    re.IGNORECASE,
)


def is_snapshot_damage_message(output: str) -> bool:
    """Whether etcdutl reports a damaged file; not if it was killed, for example, which says nothing about the file."""
    return bool(_DAMAGE_MESSAGE.search(output)) and not _MACHINE_PROBLEM_MESSAGE.search(output)


def _machine_problem_error(what: str, code: int | None, output: str) -> SnapshotError:
    """The error for a program that failed for a reason other than the snapshot."""
    killed = code is not None and not 0 <= code <= 128  # as Python, or a shell, reports a signal
    return SnapshotError(
        f"{what}: {'it was killed, probably for lack of memory' if killed else output}",
        state="this says nothing about the snapshot",
        remedy="check memory and disk of this machine, then run again",
    )


def etcdutl_restore_error(name: str, code: int, output: str) -> SnapshotError:
    """The error for a file that etcdutl can't restore."""
    what = f"etcdutl can't restore {name}"
    if not is_snapshot_damage_message(output):
        return _machine_problem_error(what, code, last_error_line(output))
    return SnapshotError(
        f"{what}: {last_error_line(output)}",
        state="nothing but a scratch directory was written",
        remedy="the snapshot is damaged: use another one",
    )


def _run_etcdutl(
    tools: LocalEtcdBinaries, command: str, database: Path, *options: str, data_dir: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run ``etcdutl snapshot COMMAND``, which may read ``database``, and write to ``data_dir``."""
    reporting = report_if_slow(f"etcdutl snapshot {command} {database.name}", soon=PROGRESS_INTERVAL_SECONDS / 2)
    with reporting, _shareable_file(database) as file, UnprivilegedLaunch() as launch:
        words = [launch.share_program(tools.etcdutl), "snapshot", command, launch.share_file(file), *options]
        if data_dir:
            words += ["--data-dir", launch.lend_directory(data_dir)]
        return subprocess.run(  # noqa: S603 - etcd's own tool, from the checked release
            [*launch.launcher, *words],
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            stdin=subprocess.DEVNULL,
            cwd="/",
            **launch.process_options,
        )


@contextlib.contextmanager
def _shareable_file(file: Path) -> Iterator[Path]:
    """The file, or a copy in a scratch directory if it is the user's own, whose mode must not be changed."""
    if is_in_scratch_directory(file) or not can_drop_root() or file.stat().st_mode & stat.S_IROTH:
        yield file
        return
    with local_scratch_directory(needed=file.stat().st_size) as scratch_dir:
        yield shutil.copyfile(file, scratch_dir / file.name)


@contextlib.contextmanager
def run_temporary_member(data_dir: Path, tools: LocalEtcdBinaries) -> Iterator[EtcdClient]:
    """Start a member on a data directory from :func:`restore_temporary_data_dir`; it is killed when the block ends.

    Raises:
        SnapshotError: The member does not start.
    """
    db_bytes = (data_dir / MEMBER_DB_PATH).stat().st_size
    with _start_etcd(data_dir, tools, db_bytes) as etcd:
        with report_if_slow("starting etcd on a copy of the data", soon=PROGRESS_INTERVAL_SECONDS):
            _wait_until(etcd, partial(_has_leader, etcd.socket), temporary_member_timeout(db_bytes))
        with connect_etcd_socket(etcd.socket, temporary_member_timeout(db_bytes)) as client:
            yield client


def run_etcd_until(data_dir: Path, tools: LocalEtcdBinaries, is_done: Callable[[], bool]) -> None:
    """Run etcd on a data directory in a scratch directory, and kill it as soon as a condition holds.

    Raises:
        SnapshotError: etcd has exited, or has taken too long for the size of the directory.
    """
    data_bytes = sum(path.stat().st_size for path in data_dir.rglob("*"))
    with _start_etcd(data_dir, tools, data_bytes) as etcd:
        _wait_until(etcd, is_done, temporary_member_timeout(data_bytes))


class _EtcdProcess(NamedTuple):
    process: subprocess.Popen[bytes]
    socket: Path
    log_file: Path


@contextlib.contextmanager
def _start_etcd(data_dir: Path, tools: LocalEtcdBinaries, db_bytes: int) -> Iterator[_EtcdProcess]:
    options = list(temporary_member_flags(db_bytes))
    log_file = data_dir.with_name(f"{data_dir.name}.log")
    with (
        tempfile.TemporaryDirectory(prefix="etcd-", dir=_socket_parent_dir()) as private_dir,
        log_file.open("w") as log,
        UnprivilegedLaunch() as launch,
    ):
        sockets = Path(private_dir, "s")
        sockets.mkdir(mode=0o700)
        launch.lend_directory(sockets)
        options.append(f"--data-dir={launch.lend_directory(data_dir)}")
        process = subprocess.Popen(  # noqa: S603 - etcd itself, from the checked release
            [*launch.launcher, "/bin/sh", "-c", _GUARDED, "sh", launch.share_program(tools.etcd), *options],
            cwd=sockets,
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            start_new_session=True,
            **launch.process_options,
        )
        try:
            yield _EtcdProcess(process, sockets / TEMP_MEMBER_CLIENT_SOCKET, log_file)
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.communicate()


@contextlib.contextmanager
def serve_snapshot_temporarily(
    database: Path,
    tools: LocalEtcdBinaries,
    scratch: Path,
    *,
    skip_hash_check: bool = False,
    bump: int = 0,
    excerpt: Path | None = None,
) -> Iterator[EtcdClient]:
    """A client of a member that serves a snapshot's data: :func:`restore_temporary_data_dir` and
    :func:`run_temporary_member` together.

    The member needs disk space for another copy of the snapshot, and :data:`MEMBER_DISK_OVERHEAD_BYTES`. Leases may
    expire in it: read at a fixed revision.

    Args:
        scratch: An existing private directory; the caller removes the files that are created there.
    """
    data_dir = scratch / "member"
    restore_temporary_data_dir(database, tools, data_dir, skip_hash_check=skip_hash_check, bump=bump, excerpt=excerpt)
    with run_temporary_member(data_dir, tools) as client:
        yield client


def _wait_until(etcd: _EtcdProcess, condition: Callable[[], bool], seconds: float) -> None:
    started = time.monotonic()
    for _ in poll_for(seconds, interval=0.02):
        if etcd.process.poll() is not None:
            break
        if condition():
            return
    log = etcd.log_file.read_text(errors="replace")
    raise temporary_member_start_error(log, etcd.process.poll(), time.monotonic() - started)


def _has_leader(socket: Path) -> bool:
    if not socket.exists():
        return False
    try:
        with connect_etcd_socket(socket, 2.0) as client:
            return client.status().leader_id != "0"
    except HostError:
        return False


def temporary_member_start_error(log: str, code: int | None, seconds: float) -> SnapshotError:
    """The error for a member that exited with a code, or did not respond within some seconds."""
    reason, what = find_failure_in_log(log) or last_error_line(log), "etcd, started on a copy of the data, "
    what += f"did not respond within {seconds:.0f} s" if code is None else "exited"
    is_caused_by_data = code is not None and 0 <= code <= 128
    if not is_caused_by_data or _MACHINE_PROBLEM_MESSAGE.search(reason):
        return _machine_problem_error(what, code, reason)
    return TemporaryMemberFailed(
        f"{what}: {reason}",
        state="it ran in a scratch directory",
        remedy="if memory and disk are sufficient, the snapshot is damaged: use another one",
    )


def _socket_parent_dir() -> str:
    """A directory for sockets, whose paths are limited to about 100 characters."""
    temp_dir = tempfile.gettempdir()
    return temp_dir if len(temp_dir) < 60 else "/tmp"  # noqa: S108 - the directory made in it is private


@dataclass(frozen=True)
class SnapshotInspection:
    """The contents of a snapshot, as reported by a member that was started from it."""

    revision: int  # the newest revision in it, exact
    hashkv: HashKV  # hash over all keys, at that revision
    hashkv_at: HashKV | None  # hash at the requested revision, None if it lacks that (compacted, or newer)
    keys: int
    storage_version: str  # the storage version of the data; empty before etcd 3.6
    seconds: float = 0.0

    @property
    def contents(self) -> VerifiedContents:
        """The contents as a verification records them."""
        return VerifiedContents(self.revision, self.hashkv.compact_revision, self.hashkv.hash, self.keys)


def inspect_snapshot_file(
    database: Path, tools: LocalEtcdBinaries, scratch: Path, *, at: int = 0, skip_hash_check: bool = False
) -> SnapshotInspection:
    """Open a snapshot and read all its data.

    Args:
        scratch: Private directory with space for a copy and :data:`MEMBER_DISK_OVERHEAD_BYTES` more bytes.
        at: Revision for :attr:`SnapshotInspection.hashkv_at`: that of the hash in the manifest.

    Raises:
        SnapshotDamaged: A page of it is broken.
        SnapshotError: The snapshot is damaged, or this machine lacks disk space or memory.
    """
    started = time.monotonic()
    status = verify_database_pages(database, tools)
    with serve_snapshot_temporarily(database, tools, scratch, skip_hash_check=skip_hash_check) as client:
        return replace(inspect_temporary_member(client, status, at), seconds=time.monotonic() - started)


def inspect_temporary_member(client: EtcdClient, status: EtcdutlSnapshotStatus, at: int = 0) -> SnapshotInspection:
    """Get the contents of a member that was started from a snapshot, at the snapshot's own revision."""
    revision = status.get_own_revision(client.hash_kv())
    hashkv = client.hash_kv(revision)
    return SnapshotInspection(
        revision=revision,
        hashkv=hashkv,
        hashkv_at=_hash_at_revision(client, at, hashkv),
        keys=client.count_keys(revision),
        storage_version=status.storage_version,
    )


@dataclass(frozen=True)
class EtcdutlSnapshotStatus:
    """What etcdutl reports about a file: the revision of its newest key, and a version (empty before etcd 3.6)."""

    revision: int
    storage_version: str

    def get_own_revision(self, member_hash: HashKV) -> int:
        """Return the file's revision, given any hash of a member that was started from it."""
        # The newest key in the file may be older than a compaction; leases that expire in the member write newer keys.
        return max(self.revision, member_hash.compact_revision, 1)


def verify_database_pages(database: Path, tools: LocalEtcdBinaries) -> EtcdutlSnapshotStatus:
    """Check every page of the file with etcdutl."""
    process = _run_etcdutl(tools, "status", database, "-w", "json")
    return parse_etcdutl_status(database.name, process.returncode, process.stdout, process.stderr)


def parse_etcdutl_status(name: str, code: int, stdout: str, stderr: str) -> EtcdutlSnapshotStatus:
    """Parse the result of ``etcdutl snapshot status -w json``.

    Raises:
        SnapshotDamaged: The file is damaged.
        SnapshotError: It could not be checked.
    """
    try:
        output = from_json(stdout) if code == 0 else {}
        return EtcdutlSnapshotStatus(int(output["revision"]), str(output.get("version", "")))
    except (ValueError, KeyError, TypeError, OverflowError) as error:
        reason = stderr or stdout
        if not is_snapshot_damage_message(reason):
            raise _machine_problem_error(f"etcdutl could not check {name}", code, last_error_line(reason)) from error
        raise SnapshotDamaged(
            f"{name} is not a complete database: {last_error_line(reason)}",
            state="it was only read",
            remedy="use another snapshot",
        ) from error


def _hash_at_revision(client: EtcdClient, at: int, newest: HashKV) -> HashKV | None:
    if at == newest.revision:
        return newest
    if at > newest.revision or at < max(newest.compact_revision, 1):
        return None
    return client.hash_kv(at)
