"""What the judge of the histories reads from a real member's data directory."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.etcd.members import Member
from tests.support.robustness.data_files import read_directory
from tests.support.robustness.observations import MARKER_PREFIX

pytestmark = pytest.mark.component


def test_the_directory_of_the_only_voter_has_its_last_write(make_members: Callable[..., list[Member]]) -> None:
    """The member is killed before its database has the write, and before its log says that it is committed."""
    (member,) = make_members(extra={"ETCD_BACKEND_BATCH_INTERVAL": "1h"})
    member.start()
    with member.client() as client:
        client.put(f"{MARKER_PREFIX}etcd-01/000001".encode(), b"")
    member.stop()
    copy = read_directory("etcd-01:data", Path(member.host.paths.data_dir) / "member")
    assert copy is not None
    assert not copy.applied
    assert copy.writes == {"etcd-01/000001"}
