"""A cluster lock that fails on chosen hosts, for tests without hosts."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from tasks.cluster import locking
from tasks.config.cluster import Host
from tasks.errors import CommandFailed, raise_if_errors


def break_hosts(monkeypatch: pytest.MonkeyPatch, broken: Sequence[str]) -> list[str]:
    """Make the lock fail on the hosts named in ``broken``; return a list that collects the released hosts."""
    released = list[str]()

    def acquire(hosts: Sequence[Host], *_: Any, **_more: Any) -> Any:
        names = [host.name for host in hosts]
        raise_if_errors([CommandFailed("Read-only file system", host=name) for name in names if name in broken])

        def release() -> list[Any]:
            released.extend(names)
            return []

        return SimpleNamespace(hosts=hosts, release=release), dict.fromkeys(names, SimpleNamespace(stdout=b""))

    monkeypatch.setattr(locking, "acquire_cluster_lock", acquire)
    for name in ("member_fact_query", "build_facts_script", "parse_host_facts"):
        monkeypatch.setattr(locking, name, lambda *_: None)
    return released
