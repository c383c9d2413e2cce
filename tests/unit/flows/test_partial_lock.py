"""On which hosts the lock is taken while a host is broken: its root disk is read-only or full, but etcd may serve."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from flows import restore_keys
from flows.declarations.backups import RestoreKeys
from tasks.cluster import locking
from tasks.config.cluster import Cluster
from tasks.errors import EtcdFlowsError, HostUnreachable, InputError, LockHeld, Refused
from tests.support.config import etcd_specs as specs
from tests.support.hosts.broken_hosts import break_hosts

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
    spec, sizes = specs.cluster(), {"add": (1, 1), "overwrite": (0, 0)}
    plan: Any = SimpleNamespace(
        header=SimpleNamespace(cluster=spec.name, snapshot="", cluster_id=""), todos=1, counts=sizes
    )
    unreachable = {name: HostUnreachable("no response", host=name) for name in ALL if name not in reachable}
    monkeypatch.setattr(restore_keys, "gather_facts", lambda _: (spec, dict.fromkeys(reachable), unreachable))
    monkeypatch.setattr(restore_keys, "_both_sides", lambda *_: nullcontext())
    monkeypatch.setattr(restore_keys, "hold_local_command_lock", lambda *_: nullcontext())

    def look_around(living: Cluster, _: object) -> None:
        raise Refused(f"{len(living.hosts)} locked")

    monkeypatch.setattr(restore_keys, "inspect_members", look_around)
    break_hosts(monkeypatch, broken)
    with pytest.raises(EtcdFlowsError, match=error or "2 locked"):
        restore_keys._apply(spec, plan, RestoreKeys(confirm=spec.name, accept=("no-safety-snapshot",)))


@pytest.mark.parametrize("error", [LockHeld("a restore is running", host="etcd-01"), InputError("no key")])
def test_other_reasons_are_not_skipped_commands(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    def acquire(*_: Any, **_more: Any) -> Any:
        raise error

    monkeypatch.setattr(locking, "acquire_cluster_lock", acquire)
    with pytest.raises(type(error)), locking.capture_lock(specs.cluster(), "snapshot-backup"):
        pass
