"""On which hosts the lock is taken while a host is broken: its root disk is read-only or full, but etcd may serve."""

from contextlib import nullcontext
from contextvars import Context
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.data.cluster import locking
from tasks.errors import EtcdFlowsError, HostUnreachable, LockHeld
from tasks.operations.undo.phases import lock_majority
from tests.support.hosts.local_cluster import (
    BROKEN_LOCK_ERROR,
    MEMBER_NAMES,
    break_locks,
    lock_path,
    make_local_cluster,
)
from tests.support.members.member_facts import make_cluster_state

ALL = MEMBER_NAMES


@pytest.mark.parametrize("broken", [(), ALL[1:2], ALL[1:], ALL])
def test_a_backup_works_while_hosts_cannot_be_locked(tmp_path: Path, broken: tuple[str, ...]) -> None:
    cluster = make_local_cluster(tmp_path)
    break_locks(cluster, broken)
    with locking.capture_lock(cluster, "snapshot-backup") as lock:
        locked_names = [host.name for host in lock.hosts] if lock else []
        assert locked_names == [name for name in ALL if name not in broken]
        assert [host.name for host in cluster.hosts if lock_path(host).is_file()] == locked_names
    assert not any(lock_path(host).is_file() for host in cluster.hosts)


@pytest.mark.parametrize(
    ("silent", "broken", "locked"),
    [(ALL[:1], (), ALL[1:]), (ALL[:1], ALL[1:2], ALL[::2]), (ALL[:2], (), ALL)],
)
def test_a_backup_leaves_out_silent_hosts_only_if_it_locks_a_majority(
    tmp_path: Path, silent: tuple[str, ...], broken: tuple[str, ...], locked: tuple[str, ...]
) -> None:
    cluster = make_local_cluster(tmp_path)
    break_locks(cluster, broken)
    with locking.capture_lock(cluster, "snapshot-backup", silent):
        assert tuple(host.name for host in cluster.hosts if lock_path(host).is_file()) == locked


def test_a_backup_that_leaves_out_a_host_is_stopped_by_a_run_with_a_majority(tmp_path: Path) -> None:
    cluster = make_local_cluster(tmp_path)
    with locking.host_lock(cluster.hosts[:2], cluster.name, "disaster-restore"):
        backup_lock = locking.capture_lock(cluster, "snapshot-backup", ALL[:1])
        with pytest.raises(LockHeld, match="disaster-restore"):
            Context().run(backup_lock.__enter__)


@pytest.mark.parametrize(
    ("reachable", "broken", "error"),
    [
        (ALL, ALL[1:2], ""),
        (ALL[::2], (), ""),
        (ALL[:1], (), "no response"),
        (ALL, ALL[1:], BROKEN_LOCK_ERROR),
        (ALL[:2], ALL[1:2], BROKEN_LOCK_ERROR),
    ],
)
def test_a_majority_is_needed_to_change_keys(
    tmp_path: Path, reachable: tuple[str, ...], broken: tuple[str, ...], error: str
) -> None:
    state = make_cluster_state("runs", "runs", "runs", cluster=make_local_cluster(tmp_path))
    unreachable = {name: HostUnreachable("no response", host=name) for name in ALL if name not in reachable}
    state = replace(state, facts={name: state.facts[name] for name in reachable}, host_errors=unreachable)
    break_locks(state.cluster, broken)
    expectation = pytest.raises(EtcdFlowsError, match=error) if error else nullcontext()
    with expectation, lock_majority(state, "restore-keys") as locked:
        assert len(locked.facts) == 2


def test_a_host_that_another_run_has_locked_stops_a_backup(tmp_path: Path) -> None:
    cluster = make_local_cluster(tmp_path)
    with locking.host_lock(cluster.hosts[:1], cluster.name, "disaster-restore"):
        backup_lock = locking.capture_lock(cluster, "snapshot-backup")
        with pytest.raises(LockHeld, match="disaster-restore"):
            Context().run(backup_lock.__enter__)  # a new context, since this one would share its lock
