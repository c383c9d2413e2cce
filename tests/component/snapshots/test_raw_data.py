"""Reading the data directories of members that no longer run."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.cluster.data_dir_reader import DataDirReader
from tasks.releases.etcd_tools import LocalEtcdBinaries
from tasks.releases.etcd_versions import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tasks.snapshots.capture.data_dir_copy import (
    DataDirSnapshotCapture,
    OriginalData,
    copy_data_dir,
    list_local_data_dir,
    run_force_new_cluster_member,
)
from tasks.snapshots.database.contents import SnapshotHasher, read_database_contents
from tasks.snapshots.verify import temporary_member
from tasks.snapshots.verify.temporary_member import MEMBER_DB_PATH
from tests.lab.system import wait_until
from tests.support.etcd.members import Member

pytestmark = pytest.mark.component


def test_a_copy_with_authentication_enabled_can_be_read(
    make_members: Callable[..., list[Member]], tmp_path: Path
) -> None:
    """A member must start on the copy, so that its log is applied. The restored data still requires authentication."""
    (member,) = make_members()
    member.start()
    for words in ("put kept x", "user add root:pw", "user grant-role root root", "auth enable"):
        assert member.etcdctl(*words.split()).returncode == 0
    member.stop()
    programs = Path(member.host.paths.install_dir)
    data, saved = list_local_data_dir(Path(member.host.paths.data_dir)), tmp_path / "saved.db"
    copy = copy_data_dir(data, tmp_path / "copy", None)
    with run_force_new_cluster_member(copy, LocalEtcdBinaries(DEFAULT_ETCD_VERSION, programs)) as client:
        check, locked, original = SnapshotHasher(), tmp_path / "locked.db", OriginalData(2, 0, None)
        with saved.open("wb") as file:
            for piece in DataDirSnapshotCapture(client, member.cluster, member.host, data, locked, original):
                check.feed(piece)
                file.write(piece)
    assert check.finish().trailer_matches
    for database in (saved, copy / MEMBER_DB_PATH):
        contents = read_database_contents(database)
        assert (contents.keys, contents.auth_enabled, contents.root_users) == (1, True, ("root",))


@pytest.mark.parametrize(
    "was_restarted",
    [False, pytest.param(True, marks=pytest.mark.extended)],  # it waits for a timeout
    ids=["log is used", "database is used"],
)
@pytest.mark.timeout(300)  # a wait that depends on the size would take weeks
def test_a_young_cluster_that_has_lost_a_member_can_be_read(
    make_members: Callable[..., list[Member]],
    etcd_release_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    was_restarted: bool,
) -> None:
    """etcd 3.6 takes a raft snapshot with the wrong members when it replays such a log (rule 9)."""
    monkeypatch.setattr(temporary_member, "MEMBER_START_BASE_SECONDS", 5)
    monkeypatch.setattr(temporary_member, "MIN_READ_BYTES_PER_SECOND", 1)  # as if it was huge: no reason to wait longer
    first, second, absent = make_members(NEWEST_ETCD_VERSIONS["3.6"], members=3)
    first.start(ready=False)
    second.start()
    first.wait()
    wait_until("the cluster has its first version", lambda: '"cluster-version":"3.0"' in first.log, 30)
    with first.client() as client:
        for number in range(4):
            client.put(b"large-%d" % number, bytes(600_000))
    (entry,) = (line for line in first.etcdctl("member", "list").stdout.splitlines() if absent.host.peer_url in line)
    assert first.etcdctl("member", "remove", entry.partition(",")[0]).returncode == 0
    wait_until("the cluster has its real version", lambda: '"cluster-version":"3.6"' in first.log, 30)
    if was_restarted:
        first.stop()
        first.start()
    for key in ("kept", "last"):  # only the next write records in the log that one was committed
        assert first.etcdctl("put", key, "x").returncode == 0
    first.stop()

    release = replace(first.cluster.release, source=str(etcd_release_dir), cache=tmp_path / "cache")
    (tmp_path / "scratch").mkdir()
    reader = DataDirReader(replace(first.cluster, release=release), {}, tmp_path / "scratch", "")
    copy = reader.copy_and_inspect(first.host, first.host.paths.data_dir, is_local=True)
    assert copy.etcd_starts != was_restarted
    with reader.serve(copy) as client:
        assert client.get(b"kept")
