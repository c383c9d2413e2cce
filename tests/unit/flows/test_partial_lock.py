"""On which hosts the lock is taken while a host is broken: its root disk is read-only or full, but etcd may serve."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import pytest

from tasks.cluster import locking
from tasks.errors import EtcdFlowsError, HostUnreachable, InputError, LockHeld
from tasks.key_restore.write import lock_majority
from tests.support.config import etcd_specs as specs
from tests.support.hosts.broken_hosts import break_hosts
from tests.support.members.member_facts import make_cluster_state

ALL = ("etcd-01", "etcd-02", "etcd-03")


@pytest.mark.parametrize("broken", [(), ALL[1:2], ALL[1:], ALL])
def test_a_backup_works_while_hosts_cannot_be_locked(monkeypatch: pytest.MonkeyPatch, broken: tuple[str, ...]) -> None:
    released = break_hosts(monkeypatch, broken)
    with locking.capture_lock(specs.cluster(), "snapshot-backup") as lock:
        held = [host.name for host in lock.hosts] if lock else []
        assert held == [name for name in ALL if name not in broken]
    assert released == held


@pytest.mark.parametrize(
    ("reachable", "broken", "error"),
    [
        (ALL, ALL[1:2], ""),
        (ALL[::2], (), ""),
        (ALL[:1], (), "no response"),
        (ALL, ALL[1:], "Read-only"),
        (ALL[:2], ALL[1:2], "Read-only"),
    ],
)
def test_a_majority_is_needed_to_change_keys(
    monkeypatch: pytest.MonkeyPatch, reachable: tuple[str, ...], broken: tuple[str, ...], error: str
) -> None:
    state = make_cluster_state("runs", "runs", "runs")
    unreachable = {name: HostUnreachable("no response", host=name) for name in ALL if name not in reachable}
    state = replace(state, facts={name: state.facts[name] for name in reachable}, host_errors=unreachable)
    break_hosts(monkeypatch, broken)
    expectation = pytest.raises(EtcdFlowsError, match=error) if error else nullcontext()
    with expectation, lock_majority(state, "restore-keys") as locked:
        assert len(locked.facts) == 2


@pytest.mark.parametrize("error", [LockHeld("a restore is running", host="etcd-01"), InputError("no key")])
def test_a_held_lock_or_bad_input_stops_a_backup(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    def acquire(*_: Any, **_more: Any) -> Any:
        raise error

    monkeypatch.setattr(locking, "acquire_cluster_lock", acquire)
    with pytest.raises(type(error)), locking.capture_lock(specs.cluster(), "snapshot-backup"):
        pass
