"""Helpers for tests: etcd tools."""

from __future__ import annotations

from pathlib import Path

from tasks.etcd.client import EtcdClient
from tasks.etcd.worker_tools import LocalEtcdBinaries
from tests.support.etcd.members import binaries


def tools_of(version: str) -> LocalEtcdBinaries:
    folder = binaries(version)
    return LocalEtcdBinaries(version, folder)


def save(client: EtcdClient, path: Path) -> Path:
    """A snapshot of what the member has now."""
    with client.stream_snapshot() as stream, path.open("wb") as file:
        file.writelines(stream)
    return path
