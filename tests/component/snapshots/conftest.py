"""Real members and real stores for the tests of snapshots."""

from pathlib import Path

import pytest

from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.support.etcd.members import make_members
from tests.support.s3.fixtures import make_s3_store, proxied_store, s3_proxy, s3_server, s3_store, shared_s3
from tests.support.stores.fixtures import azurite, get_s3_server, make_store

__all__ = [
    "azurite",
    "get_s3_server",
    "make_members",
    "make_s3_store",
    "make_store",
    "proxied_store",
    "s3_proxy",
    "s3_server",
    "s3_store",
    "shared_s3",
]


@pytest.fixture
def directory_store(tmp_path: Path) -> DirectoryStore:
    """A store in an empty directory."""
    return DirectoryStore("local", tmp_path / "backups", "prod-a")
