"""Hosts on this machine."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tasks.machines.ssh.shell import close_all_connections
from tests.support.plans.local_hosts import LocalHosts


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[LocalHosts]:
    """Two hosts that are directories."""
    yield LocalHosts(tmp_path)
    close_all_connections()
