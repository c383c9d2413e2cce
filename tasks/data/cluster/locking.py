"""Holding the lock of a cluster for a block of code. The hosts are observed in the round trip that locks them."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from tasks.base.config.cluster import Cluster, Host
from tasks.base.messages import Message
from tasks.base.output.progress import emit, report_if_slow
from tasks.base.output.units import plural
from tasks.base.run import current_run
from tasks.data.cluster.facts import gather_all_facts, member_fact_query
from tasks.errors import EtcdFlowsError, LockHeld, MultipleErrors
from tasks.machines.hosts.facts import HostFacts
from tasks.machines.hosts.gather import build_facts_script, parse_host_facts
from tasks.machines.hosts.lock import ClusterLock, acquire_cluster_lock, new_lock_owner
from tasks.machines.parallel import ErrorsByHost
from tasks.machines.ssh.shell import ScriptOutput
from tasks.machines.timelines.host_timelines import check_record_formats, confirm_records


@dataclass(frozen=True)
class Locked[Facts]:
    """A lock, and the facts that were observed after it was acquired; for the hosts of a cluster, by name."""

    lock: ClusterLock
    facts: Facts


_held: ContextVar[ClusterLock | None] = ContextVar("held_lock", default=None)
_outage_seconds = ContextVar("outage_seconds", default=0)


@contextmanager
def declare_outage(seconds: int) -> Iterator[None]:
    """Have the locks of this block say for how long the cluster may lack a quorum; checks read that."""
    with _outage_seconds.set(seconds):
        yield


@contextmanager
def cluster_lock(
    cluster: Cluster, flow: str, min_hosts: int | None = None, errors: ErrorsByHost | None = None
) -> Iterator[Locked[dict[str, HostFacts]]]:
    """Hold the lock on all hosts of the cluster. It is always released at the end.

    If the caller already holds the lock, that one is used.

    Args:
        min_hosts, errors: See :func:`host_lock`. There are no facts of hosts that are left out.

    Raises:
        LockHeld: Another run holds it; nothing was changed.
        EtcdFlowsError: It could not be acquired on enough hosts; nothing was changed.
    """
    outer_lock = _held.get()
    if outer_lock is not None and set(cluster.hosts) <= set(outer_lock.hosts):
        yield Locked(outer_lock, gather_all_facts(cluster))
        return
    queries = {host.name: member_fact_query(cluster, host) for host in cluster.hosts}
    scripts = {name: build_facts_script(query) for name, query in queries.items()}
    with host_lock(cluster.hosts, cluster.name, flow, scripts, min_hosts, errors) as (lock, outputs):
        facts = {name: parse_host_facts(queries[name], output.stdout) for name, output in outputs.items()}
        check_record_formats(facts, cluster.quorum)
        yield Locked(lock, confirm_records(facts, cluster.quorum))


@contextmanager
def host_lock(
    hosts: Sequence[Host],
    cluster_name: str,
    flow: str,
    scripts: Mapping[str, str] | None = None,
    min_hosts: int | None = None,
    errors: ErrorsByHost | None = None,
) -> Iterator[tuple[ClusterLock, dict[str, ScriptOutput]]]:
    """Hold the lock on these hosts, which may belong to any cluster. It is always released at the end.

    Args:
        cluster_name: Name of the cluster that the run works on, shown to others that find the hosts locked.
        scripts: By host, a script to run in the same round trip once the lock is held. Its output is returned with the
            lock.
        min_hosts: Number of hosts on which the lock has to be held. Others are left out if it can't be acquired there,
            for example because the disk is full. All hosts by default.
        errors: The errors of hosts that are left out are added to it.

    Raises:
        LockHeld: Another run holds it; nothing was changed.
        EtcdFlowsError: It could not be acquired on enough hosts; nothing was changed.
    """
    owner = new_lock_owner(current_run().id, flow, cluster_name, current_run().url, _outage_seconds.get())
    while True:
        try:
            with report_if_slow("locking the hosts"):
                lock, outputs = acquire_cluster_lock(
                    hosts, owner, then=scripts, on_waiting=lambda text: emit("warning", text)
                )
            break
        except LockHeld:
            raise
        except EtcdFlowsError as lock_error:
            failed = {
                error.host or "": error
                for error in (lock_error.errors if isinstance(lock_error, MultipleErrors) else (lock_error,))
            }
            remaining_hosts = [host for host in hosts if host.name not in failed]
            if len(hosts) - len(remaining_hosts) < len(failed) or len(remaining_hosts) < (
                len(hosts) if min_hosts is None else min_hosts
            ):
                raise
            for name, error in failed.items():
                emit("warning", Message("not locked there: ", error.message), host=name)
            hosts = remaining_hosts
            if errors is not None:
                errors |= failed
    token = _held.set(lock)
    try:
        if lock.hosts:
            emit("detail", f"locked on {plural(len(lock.hosts), 'host')}")
        yield lock, outputs
    finally:
        _held.reset(token)
        lock.release()


@contextmanager
def capture_lock(cluster: Cluster, flow: str, silent_names: Collection[str] = ()) -> Iterator[ClusterLock | None]:
    """Hold the lock on the hosts where it can be acquired, for a run that only reads the cluster.

    A backup must work while a host is down or its disk is read-only or full, and even while no host can be reached by
    SSH. Two backups, or a backup and a restore, exclude each other if both can lock at least one common host. If the
    caller already holds the lock (for the safety snapshot of a restore), that one is used.

    Args:
        silent_names: Hosts that may be off. They are not waited for if the others are a majority, and can be locked:
            any other run that locks a majority then needs one of those.

    Returns:
        The lock, or None if it can't be acquired on any host.

    Raises:
        LockHeld: Another run holds it; nothing was read or written.
    """
    outer_lock = _held.get()
    if outer_lock is not None and set(cluster.hosts) & set(outer_lock.hosts):
        yield outer_lock
        return
    with ExitStack() as stack:
        lock = _lock_responding_majority(stack, cluster, flow, silent_names)
        if lock is None:
            lock, _ = stack.enter_context(host_lock(cluster.hosts, cluster.name, flow, min_hosts=0))
        if cluster.hosts and not lock.hosts:
            emit("warning", "no host can be locked: continuing without a lock")
        yield lock if lock.hosts else None


def _lock_responding_majority(
    stack: ExitStack, cluster: Cluster, flow: str, silent_names: Collection[str]
) -> ClusterLock | None:
    """Lock a majority without the silent hosts, until the stack is closed; None if there are none, or if that fails."""
    hosts = [host for host in cluster.hosts if host.name not in silent_names]
    if not cluster.quorum <= len(hosts) < len(cluster.hosts):
        return None
    try:
        lock, _ = stack.enter_context(host_lock(hosts, cluster.name, flow, min_hosts=cluster.quorum))
    except LockHeld:
        raise
    except EtcdFlowsError:
        return None
    for name in sorted(silent_names):
        emit("warning", "not locked there: its member does not respond", host=name)
    return lock
