"""The lock of a cluster: on each of its hosts, a process of the run holds flock(1) on a file.

All runs lock the hosts in the same order, so no two runs wait for each other: the one that is first on their first
common host continues. The process on a host ends, which frees the lock, as soon as the run's connection ends (also by
``kill -9``), or after :data:`LOCK_LEASE_SECONDS` seconds without a heartbeat. ``record_dir`` contains two files:

* ``lock`` is locked by that process, and names the run; its second line is the ID of the process.
* ``lock.run`` contains the ID of the run that may change the host. Each command compares it, and holds a shared lock
  until it has ended. When a run has locked all hosts, it writes its ID under an exclusive lock: then the last command
  of the previous run has ended, and no other can start. No clocks are compared.

When a host was restarted or cut off, its run takes the lock again, unless another run has written its ID. A run ends if
it has reached no host for :data:`LOCK_LEASE_SECONDS` seconds, also because its machine was suspended: what it has
checked and stored may be hours old.
"""

import contextlib
import itertools
import json
import os
import platform
import shlex
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import copy_context
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

from pydantic_core import from_json

from tasks.base.config.cluster import Host
from tasks.base.local.user import find_local_user
from tasks.base.messages import Command, Message
from tasks.base.polling import poll_for
from tasks.base.run import announce_retry, call_with_retries
from tasks.base.untrusted_input import PrintableText, SafeName, SafeWord, UInt64, build_validated, to_printable_text
from tasks.errors import CommandFailed, EtcdFlowsError, LockHeld, LockLost, TransientHostError, raise_if_errors
from tasks.machines.parallel import ContextThreadPool, ParallelResults, in_thread, run_on_hosts
from tasks.machines.ssh.errors import is_transient_host_error
from tasks.machines.ssh.pool import PooledConnection
from tasks.machines.ssh.scripts import WaitForOutput, load_script, shell_assignments
from tasks.machines.ssh.shell import ScriptOutput, Shell

LOCK_LEASE_SECONDS = 120.0  # seconds without a heartbeat after which a host frees the lock
LOCK_HEARTBEAT_SECONDS = 15.0  # seconds between two heartbeats
LOCK_RETRY_SECONDS = 2.0  # seconds between two attempts to take the lock on a host
EARLIER_COMMAND_WAIT_SECONDS = 30  # seconds to wait for the last command of an earlier run
RELOCK_WAIT_SECONDS = 20.0  # seconds that a command waits until the run has the lock on its host again
BACKUP_LOCK_WAIT_SECONDS = 300.0  # seconds that other flows wait for a backup, which only reads
BACKUP_FLOW_NAMES = frozenset({"snapshot-backup", "continuous-backup"})
#: When a lock that is held becomes free, to follow "wait".
UNTIL_LOCK_IS_FREE = (
    "until that run has ended; a host that was cut off from it notices that within "
    f"{LOCK_LEASE_SECONDS / 60:g} minutes. If the run hangs, cancel it, or stop its process on that machine"
)

_EXIT_HELD = 75  # exit code of the scripts: another run has the lock
_EXIT_LOST = 98  # this run has lost it
_LOST_MESSAGE = "etcd-flows: another run has locked this host"
_MAX_HOLD_SECONDS = 30 * 86400.0

_HOLD_LOCK_SCRIPT = load_script(__file__, "hold_lock.sh")

_WRITE_RUN_ID_SCRIPT = f"""
exec 8<>"$lock.run"
flock -w {EARLIER_COMMAND_WAIT_SECONDS} 8 || exit {_EXIT_HELD}
printf '%s\\n' "$run" 1<>"$lock.run"
sync_trees "$lock.run"
exec 8>&-
"""

_CHECK_LOCK_SCRIPT = load_script(__file__, "check_lock.sh")


@dataclass(frozen=True)
class LockOwner:
    """Who holds a lock."""

    run: SafeWord  # Prefect's flow run ID; without Prefect, one of our own
    flow: SafeWord
    cluster: SafeName
    user: PrintableText
    machine: PrintableText
    pid: UInt64
    since: PrintableText  # when the lock was taken, ISO 8601, by that machine's clock
    url: PrintableText = ""  # URL of the flow run in Prefect's UI; empty if there is none
    outage_seconds: UInt64 = 0  # for how long its plan explains that there is no quorum

    @property
    def description(self) -> str:
        """The flow, its user and its process, for messages."""
        text = f"{self.flow} of {self.user}@{self.machine} (pid {self.pid}, run {self.run}), since {self.since}"
        return f"{text}, {self.url}" if self.url else text


UNKNOWN_LOCK_OWNER = LockOwner("unknown", "unknown", "unknown", "unknown", "unknown", 0, "unknown")


def new_lock_owner(run: str, flow: str, cluster_name: str, url: str = "", outage_seconds: int = 0) -> LockOwner:
    """The current process as the owner of a lock."""
    since = datetime.now(UTC).isoformat(timespec="seconds")
    user, machine, url = map(to_printable_text, (find_local_user(), platform.node(), url))
    return LockOwner(run, flow, cluster_name, user, machine, os.getpid(), since, url, outage_seconds)


def _parse_lock_owner(text: str) -> LockOwner:
    try:
        return build_validated(LockOwner, **from_json(text))
    except ValueError, TypeError, RecursionError:
        return UNKNOWN_LOCK_OWNER


def _lock_path(host: Host) -> str:
    return f"{host.paths.record_dir}/lock"


def read_lock_owners(hosts: Sequence[Host]) -> ParallelResults[LockOwner | None]:
    """Return the lock's owner by name of each reachable host (None if it is free), and the errors of the others."""

    def read_owner(host: Host) -> LockOwner | None:
        file = shlex.quote(_lock_path(host))
        script = f"[ ! -e {file} ] || flock -n {file} true || head -n 1 -- {file}\n"
        owner_json = call_with_retries(
            "read lock", lambda: Shell(host).run(script, what="reading the lock"), is_transient_host_error
        ).text
        return _parse_lock_owner(owner_json) if owner_json else None

    return run_on_hosts(hosts, in_thread(read_owner))


def wait_for_running_commands(hosts: Sequence[Host]) -> None:
    """Wait until the last commands of a run that has ended are done, for ten seconds at most. Errors are ignored."""

    def wait_on_host(host: Host) -> None:
        file = shlex.quote(f"{_lock_path(host)}.run")
        Shell(host).run(f"[ ! -e {file} ] || flock -w 10 {file} true\n", what="waiting for running commands")

    run_on_hosts(hosts, in_thread(wait_on_host))


class ClusterLock:
    """The lock of a cluster, held by this process."""

    def __init__(self, hosts: Sequence[Host], owner: LockOwner) -> None:
        self.hosts = tuple(hosts)
        self.owner = owner
        self.id = uuid.uuid4().hex
        self.is_established = False  # whether its id is on all hosts
        self.closed = threading.Event()
        self._lost: LockLost | None = None
        self._last_heartbeat = _seconds_since_boot()
        self._host_locks = {host.name: HostLock(self, host) for host in sorted(hosts, key=lambda host: host.name)}

    def guard(self, host: Host) -> HostLock:
        """The guard for every shell that changes this host: see :func:`tasks.machines.ssh.shell.open_shell`.

        Raises:
            KeyError: The lock is not held on that host.
        """
        return self._host_locks[host.name]

    def host(self, name: str) -> Host:
        """The host of that name.

        Raises:
            KeyError: The lock is not held on it.
        """
        return self._host_locks[name].host

    def check_held(self) -> None:
        """Check that the lock is still held, as far as this process knows.

        Raises:
            LockLost: It was taken over or released, or has expired.
        """
        if self.closed.is_set():
            raise LockLost("this run has ended, and makes no more changes", remedy="start it again")
        if _seconds_since_boot() - self._last_heartbeat > LOCK_LEASE_SECONDS:
            self.mark_lost(None, f"this run was suspended, or reached no host, for more than {LOCK_LEASE_SECONDS:g} s")
        if self._lost:
            raise self._lost

    def mark_lost(self, host: str | None, reason: str) -> None:
        """Record that the lock is lost: no more commands are started on any host."""
        self._lost = self._lost or _lock_lost_error(host, reason)

    def record_heartbeat(self) -> None:
        """Record a heartbeat, unless the lock is lost."""
        self.check_held()
        self._last_heartbeat = _seconds_since_boot()

    def acquire(self, then: Mapping[str, str]) -> dict[str, ScriptOutput]:
        """See :func:`acquire_cluster_lock`."""
        for host_lock in self._host_locks.values():
            host_lock.connect()
        errors = [error for host_lock in self._host_locks.values() if (error := host_lock.acquire())]
        raise_if_errors(errors, f"the lock could not be taken on {len(errors)} of {len(self.hosts)} hosts")

        def write_run_id(host: Host) -> ScriptOutput:
            script = (
                shell_assignments(lock=_lock_path(host), run=self.id) + _WRITE_RUN_ID_SCRIPT + then.get(host.name, "")
            )
            output = call_with_retries(
                "take lock",
                lambda: Shell(host).run(script, check=False, what="taking the lock"),
                is_transient_host_error,
            )
            if output.code == _EXIT_HELD:
                raise LockHeld(
                    "a command of an earlier run, which has ended, is still running there",
                    host=host.name,
                    remedy="run again when it has ended; the host stops it at its deadline",
                )
            if not output.ok:
                raise _lock_failed_error(host, output)
            return output

        # The pool waits for these writes even after Ctrl-C, so that none follows the release of the lock.
        with ContextThreadPool(max(1, len(self.hosts)), thread_name_prefix="host") as pool:
            outputs, write_errors = run_on_hosts(self.hosts, lambda host: pool.submit(write_run_id, host))
        headline = f"the lock could not be taken on {len(write_errors)} of {len(self.hosts)} hosts"
        raise_if_errors(list(write_errors.values()), headline)
        self.is_established = True
        return outputs

    def release(self) -> None:
        """Release the lock: on each host, as soon as the last command has ended. Later commands are refused."""
        self.closed.set()
        for host_lock in self._host_locks.values():
            host_lock.wait_for_release()


class HostLock:
    """Holds the lock on one host, with a thread and a connection; the guard of all commands that change the host."""

    def __init__(self, cluster_lock: ClusterLock, host: Host) -> None:
        self.host = host
        self._cluster_lock = cluster_lock
        self._may_lock = threading.Event()  # to take the lock; connecting needs no order
        self._first_attempt_ended = threading.Event()  # whether the first attempt to take it has ended
        self._holding = threading.Event()
        self._error: EtcdFlowsError | None = None
        self._thread = threading.Thread(target=copy_context().run, args=(self._hold,), name="lock", daemon=True)

    def connect(self) -> None:
        """Start to log in; :meth:`acquire` must follow, or :meth:`wait_for_release`."""
        self._thread.start()

    def acquire(self) -> EtcdFlowsError | None:
        """Take the lock; returns the error if the host can't be locked.

        Raises:
            LockHeld: Another run holds it.
        """
        self._may_lock.set()
        self._first_attempt_ended.wait()
        if isinstance(self._error, LockHeld):
            raise self._error
        return self._error

    def wait_for_release(self) -> None:
        """Wait until the lock is released, or until a command that is still running would delay that for long."""
        self._may_lock.set()
        self._thread.join(10.0)

    def wrap(self, script: str) -> str:
        """See :class:`tasks.machines.ssh.shell.ScriptGuard`."""
        if not self._holding.wait(RELOCK_WAIT_SECONDS):
            connection_error = self._error
            error = TransientHostError(
                "the lock is not held there any more" + ("" if connection_error else ": no response"),
                host=self.host.name,
                state="the command was not run",
                remedy="run again to resume",
            )
            if connection_error:
                error.caused_by(connection_error)
                error.retry_deadline = connection_error.retry_deadline
            raise error
        self._cluster_lock.check_held()
        values = shell_assignments(
            lock=_lock_path(self.host), run=self._cluster_lock.id, lock_lost_message=_LOST_MESSAGE
        )
        # The command is in a subshell, because processes that it leaves running must not keep the lock.
        return f"{values}{_CHECK_LOCK_SCRIPT}(\nexec 8<&-\n{script}\n)\nexit 0\n"

    def check_output(self, output: ScriptOutput) -> None:
        """See :class:`tasks.machines.ssh.shell.ScriptGuard`."""
        if output.code == _EXIT_LOST and _LOST_MESSAGE in output.stderr:
            self._cluster_lock.mark_lost(self.host.name, "another run has locked this host since")
            self._cluster_lock.check_held()

    def _hold(self) -> None:
        connection = PooledConnection()  # its own, since the one of the commands may be replaced
        with contextlib.suppress(LockLost):
            for attempt in itertools.count(1):
                self._cluster_lock.check_held()
                try:
                    self._error = self._hold_until_error(Shell(self.host, connection=connection))
                except EtcdFlowsError as error:
                    self._error = error
                self._holding.clear()
                if self._first_attempt_ended.is_set():  # a lock that was held is taken again until the run ends
                    self._cluster_lock.closed.wait(LOCK_RETRY_SECONDS)
                    continue
                if not is_transient_host_error(self._error):
                    break
                delay = announce_retry("take lock", self._error, attempt)
                if delay is None:
                    break
                self._cluster_lock.closed.wait(delay)
        self._first_attempt_ended.set()
        self._holding.set()  # commands that wait for it are told that the lock is lost
        connection.disconnect()

    def _hold_until_error(self, shell: Shell) -> EtcdFlowsError:
        """Hold the lock until it is released, or until an error."""
        values = shell_assignments(
            lock=_lock_path(self.host),
            run=self._cluster_lock.id,
            owner=json.dumps(asdict(self._cluster_lock.owner)),
            lease=f"{LOCK_LEASE_SECONDS:g}",
            again="yes" if self._cluster_lock.is_established else "",
        )
        script = values + _HOLD_LOCK_SCRIPT
        output = shell.run(script, stdin=self._heartbeats(), timeout=_MAX_HOLD_SECONDS, check=False)
        if output.code == _EXIT_LOST:
            self._cluster_lock.mark_lost(self.host.name, "another run has locked this host since")
        if output.code == _EXIT_HELD:
            return _lock_held_error(self.host, _parse_lock_owner(output.text.partition("\n")[0]))
        return _lock_failed_error(self.host, output)

    def _heartbeats(self) -> Iterator[bytes]:
        self._may_lock.wait()
        if self._cluster_lock.closed.is_set():
            return
        yield b"\n"
        yield WaitForOutput(f"locked {self._cluster_lock.id}\n".encode())
        self._error = None
        self._holding.set()
        self._first_attempt_ended.set()
        while not self._cluster_lock.closed.wait(LOCK_HEARTBEAT_SECONDS):
            yield b"\n"
            self._cluster_lock.record_heartbeat()
        yield b"release\n"


def acquire_cluster_lock(
    hosts: Sequence[Host],
    owner: LockOwner,
    *,
    then: Mapping[str, str] | None = None,
    on_waiting: Callable[[str], None] = lambda text: None,
) -> tuple[ClusterLock, dict[str, ScriptOutput]]:
    """Take the lock on all hosts, or on none.

    Args:
        then: By host, a script to run in the same round trip once the lock is ours; it must change nothing.
        on_waiting: Called with a message if the run waits for a backup.

    Returns:
        The lock, and by host the output of the script.

    Raises:
        LockHeld: Another run holds the lock; if that is a backup, it did not end in time.
        EtcdFlowsError: A host was unreachable, or the lock could not be created there.
    """

    def try_to_acquire() -> tuple[ClusterLock, dict[str, ScriptOutput]] | LockHeld:
        """Return the error instead of raising it if a backup holds the lock, and this run may wait for that."""
        cluster_lock = ClusterLock(hosts, owner)
        try:
            return cluster_lock, cluster_lock.acquire(then or {})
        except BaseException as error:
            cluster_lock.release()
            if isinstance(error, LockHeld) and error.flow in BACKUP_FLOW_NAMES and owner.flow not in BACKUP_FLOW_NAMES:
                return error
            raise

    result = try_to_acquire()
    if not isinstance(result, LockHeld):
        return result
    on_waiting(f"waiting until {result.flow} releases the cluster's lock")
    for attempt in poll_for(BACKUP_LOCK_WAIT_SECONDS, interval=LOCK_RETRY_SECONDS):
        if attempt > 0:
            result = try_to_acquire()
        if not isinstance(result, LockHeld):
            return result
    raise result


def _seconds_since_boot() -> float:
    """Seconds that include the time in which this machine was suspended (on macOS, the other clock does)."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


# --- errors -----------------------------------------------------------------------------------------------------------


def _lock_held_error(host: Host, owner: LockOwner) -> LockHeld:
    error = LockHeld(
        f"the cluster is locked by {owner.description}",
        host=host.name,
        state="this run has not changed any host",
        remedy=f"wait {UNTIL_LOCK_IS_FREE}",
    )
    error.flow = owner.flow
    return error


def _lock_failed_error(host: Host, output: ScriptOutput) -> CommandFailed:
    restore_command = Command("disaster-restore", "--dead", host.name, "--plan")
    return CommandFailed(
        f"the lock could not be taken: {output.stderr.strip() or f'exit code {output.code}'}",
        host=host.name,
        remedy=Message(
            f"make sure that {host.paths.record_dir} can be written, and that flock (util-linux) is installed, then "
            "run again. Only if the cluster has to be restored without this host: switch it off, then run: ",
            restore_command,
        ),
    )


def _lock_lost_error(host: str | None, reason: str) -> LockLost:
    return LockLost(
        f"this run has lost the cluster's lock: {reason}",
        host=host,
        state="this run has stopped; its earlier changes remain",
        remedy=Message(
            Command("locks").in_backticks, " shows the current holder; once the lock is free, run again to resume"
        ),
    )
