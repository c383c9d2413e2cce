"""A confirmed restore sends the data to the hosts while it is still reading it (design.md#one-pass).

That only saves time. The bytes are not verified, so they stay in a directory that no member can use, until the plan's
copy takes them over, sends what differs, and compares the SHA-256. Whatever fails here is left to that copy.
"""

import secrets
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import NamedTuple

from tasks.base.config.cluster import Host
from tasks.base.local.incoming_database import IncomingDatabase, listen_for_databases
from tasks.base.messages import Message
from tasks.base.output.progress import emit
from tasks.data.cluster.disk_space import required_bytes_for_data
from tasks.data.cluster.locking import host_lock
from tasks.data.cluster.state import ClusterState
from tasks.data.copies import RestoreSource
from tasks.errors import EtcdFlowsError
from tasks.machines.hosts.kinds import get_host_kind
from tasks.machines.hosts.lock import ClusterLock, read_lock_owners
from tasks.machines.parallel import in_thread, run_on_hosts, start_in_daemon_thread
from tasks.machines.ssh.growing_file import GrowingFile
from tasks.machines.ssh.pool import PooledConnection, is_host_responding
from tasks.machines.ssh.scripts import shell_assignments
from tasks.machines.ssh.shell import Shell
from tasks.machines.ssh.upload import HeadStart
from tasks.operations.restore.checks import list_host_errors
from tasks.operations.restore.model import RestoreRequest, choose_first_hosts, select_members

#: Less data is copied in the time that the logins and the lock would take.
MIN_BYTES = 32 << 20
#: How long a run that ends waits for a host that is still writing.
_PATIENCE_SECONDS = 10.0

# A host without the data directory, or without etcd's user, has to be set up first.
_BEGIN_SCRIPT = """
[ -d "$base" ] && { [ -z "$user" ] || [ "$(stat -L -c %U -- "$base")" = "$user" ]; } || exit 0
echo ready
"""
_CREATE_DIRECTORY_SCRIPT = 'rm -rf -- "${path%/*}"/.[0-9]*.part; mkdir -m 0700 -- "$path"'


class _Transfer(NamedTuple):
    """One database on its way, and how many of its chunks each host has."""

    database: IncomingDatabase
    file: GrowingFile
    chunk_counts: dict[str, int]
    ended: Future[None]


class EarlyCopy:
    """Sends the database that a restore is reading to the hosts that get the data first; see :func:`copy_early`."""

    def __init__(self, state: ClusterState, request: RestoreRequest, flow: str, *, is_enabled: bool) -> None:
        self._state, self._flow, self._is_enabled = state, flow, is_enabled
        self._majority = select_members(state, request).quorum
        self._name = f".0{secrets.randbits(48)}.part"  # the hosts know such names as leftovers of a restore
        self._transfer: _Transfer | None = None
        self._used_hosts = dict[str, Host]()

    def follow_reads(self) -> AbstractContextManager[None]:
        """Send what the block reads: the first data directory, unless a snapshot follows, which is then the source."""
        return listen_for_databases(self._start) if self._is_enabled else nullcontext()

    def hand_over(self, source: RestoreSource) -> dict[str, HeadStart]:
        """Stop sending, and release the lock. Returns what each host has of the source, by its name."""
        if self._transfer is None:
            return {}
        database, file, chunk_counts, ended = self._transfer
        file.stop()
        ended.result()
        if database.host != source.original.host:  # another copy has turned out to be the newest
            return {}
        return {
            name: HeadStart(f"{self._get_directory(self._used_hosts[name])}/early.db", tuple(file.checksums[:count]))
            for name, count in chunk_counts.items()
        }

    def discard(self) -> None:
        """Stop sending, and remove what no copy has taken over. No other run uses its name, so this needs no lock."""
        if self._transfer:
            self._transfer.file.stop()
            wait([self._transfer.ended], _PATIENCE_SECONDS)

        def remove(host: Host) -> None:
            script = shell_assignments(path=self._get_directory(host)) + 'rm -rf -- "$path"'
            Shell(host).as_owner_of(host.paths.data_dir).run(script, what="removing unverified data")

        _, errors = run_on_hosts(filter(is_host_responding, list(self._used_hosts.values())), in_thread(remove))
        for name, error in errors.items():
            emit("warning", Message("prune-data-dirs removes what this run has left there: ", error.message), host=name)

    def _get_directory(self, host: Host) -> str:
        return f"{host.paths.data_dir}/{self._name}"

    def _start(self, database: IncomingDatabase) -> None:
        if database.bytes < MIN_BYTES or (self._transfer and database.original):
            return
        self.discard()
        file, chunk_counts = GrowingFile(database.path, database.bytes), dict[str, int]()
        ended = start_in_daemon_thread(partial(self._send_to_all, database, file, chunk_counts), "early-copy")
        self._transfer = _Transfer(database, file, chunk_counts, ended)

    def _send_to_all(self, database: IncomingDatabase, file: GrowingFile, chunk_counts: dict[str, int]) -> None:
        following = start_in_daemon_thread(file.follow, "early-copy")
        try:
            with suppress(EtcdFlowsError):  # the plan reports what is wrong with a host, or with the lock
                self._send_under_lock(database, file, chunk_counts)
            if not chunk_counts:
                file.stop()
        finally:
            following.result()
            file.close()

    def _send_under_lock(self, database: IncomingDatabase, file: GrowingFile, chunk_counts: dict[str, int]) -> None:
        """Not even a backup's lock is waited for, since the restore may yet be refused."""
        state, required_bytes = self._state, required_bytes_for_data(database.bytes)
        cluster = state.cluster.with_only_hosts(state.facts)
        errors = [list_host_errors(cluster, host, state.facts[host.name], required_bytes) for host in cluster.hosts]
        if any(errors) or any(read_lock_owners(cluster.hosts).results.values()):
            return
        hosts = choose_first_hosts(state, self._majority, database.host)
        if not database.original:  # the member of a snapshot finds most of it on its own disk, but not the same bytes
            hosts = tuple(host for host in hosts if host.name != database.host)
        with host_lock(cluster.hosts, cluster.name, self._flow) as (lock, _):
            results = run_on_hosts(hosts, in_thread(partial(self._send, database, file, chunk_counts, lock)))
        for name, error in results.errors.items():
            emit("detail", Message("it gets the rest of the data later: ", error.message), host=name)

    def _send(
        self, database: IncomingDatabase, file: GrowingFile, chunk_counts: dict[str, int], lock: ClusterLock, host: Host
    ) -> None:
        connection = PooledConnection()  # its own, since the restore reads from this host meanwhile
        shell, directory = Shell(host, lock.guard(host), connection=connection), self._get_directory(host)
        values = shell_assignments(
            base=host.paths.data_dir, user=get_host_kind(host).get_data_owner(self._state.cluster)
        )
        try:
            if not shell.run(values + _BEGIN_SCRIPT, what=f"checking {host.paths.data_dir}").text:
                return
            self._used_hosts[host.name] = host
            shell, path = shell.as_owner_of(host.paths.data_dir), f"{directory}/early.db"
            shell.run(shell_assignments(path=directory) + _CREATE_DIRECTORY_SCRIPT, what=f"creating {directory}")
            emit("info", "it gets the data while that is read; it stays unused until it is verified", host=host.name)
            is_holder = host.name == database.host
            for count in file.copy_original(shell, database.original, path) if is_holder else file.send(shell, path):
                chunk_counts[host.name] = count
        finally:
            connection.disconnect()


@contextmanager
def copy_early(state: ClusterState, request: RestoreRequest, flow: str, *, is_enabled: bool) -> Iterator[EarlyCopy]:
    """Provide an early copy, and remove its leftovers from the hosts at the end of the block.

    Args:
        is_enabled: False for a run that must change no host.
    """
    early_copy = EarlyCopy(state, request, flow, is_enabled=is_enabled)
    try:
        yield early_copy
    finally:
        early_copy.discard()
