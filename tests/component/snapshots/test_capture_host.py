"""Snapshots taken by etcdctl on the member's host, as when it is reachable only over SSH."""

import hashlib
import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.data.snapshots import open_snapshot_capture
from tasks.errors import SnapshotError
from tasks.machines.etcd import etcdctl
from tasks.machines.etcd.connect import connect_member
from tasks.machines.etcd.etcdctl import STALE_CAPTURE_SECONDS
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tasks.machines.ssh import download, link_speed, unnamed_file
from tasks.machines.ssh.pool import close_all_connections, reserve_connection
from tests.lab.system import wait_until
from tests.support.etcd.members import Member
from tests.support.snapshots.etcd_tools import snapshot_revision
from tests.support.ssh.sshd import Sshd

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


def records(member: Member) -> Path:
    return Path(member.host.paths.record_dir)


def list_open_snapshots(member: Member) -> list[os.stat_result]:
    """The snapshots that any process has open on the member's host."""
    files = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has ended, or has no such descriptor
            if (process / "fd/3").readlink().is_relative_to(records(member)):
                files.append((process / "fd/3").stat())
    return files


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_a_snapshot_is_saved_on_the_host_read_and_removed(version: str, make_members: Make, tmp_path: Path) -> None:
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        for number in range(3):
            client.put(b"/a/%d" % number, os.urandom(1 << 20))
        status, live = client.status(), client.hash_kv()
    with open_snapshot_capture(member.cluster, member.host) as capture:
        assert list(records(member).glob("capture-*")) == []
        assert {(file.st_mode & 0o777, file.st_nlink) for file in list_open_snapshots(member)} == {(0o600, 0)}
        content = b"".join(capture)
        facts = capture.facts()
    wait_until("the snapshot is freed", lambda: not list_open_snapshots(member), 30)
    assert len(content) == capture.expected_bytes
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]
    assert (
        facts.revision_min == facts.revision_max == snapshot_revision(content, version, tmp_path / "snapshot.db") == 4
    )
    assert facts.hashkv is not None
    assert vars(facts.hashkv) == vars(live)
    assert (facts.source, facts.via, facts.etcd_version) == ("m1", "host", version)
    assert (facts.etcd_cluster_id, facts.raft_term) == (status.cluster_id, status.raft_term)
    (listed_member,) = facts.members
    assert (listed_member.name, listed_member.id, listed_member.learner) == ("m1", status.member_id, False)
    assert (facts.notes, facts.keys) == ((), 3)


@pytest.fixture
def sshd(tmp_path: Path) -> Iterator[Sshd]:
    server = Sshd(tmp_path / "sshd").start()
    server.write_known_hosts()
    yield server
    close_all_connections()
    server.stop()


@pytest.mark.parametrize(
    ("is_slow", "reserved_bytes", "via"),
    [(True, 0, "host"), (True, 1 << 60, "stream"), (False, 0, "stream")],
    ids=["slow link", "slow link and full disk", "fast link"],
)
def test_a_slow_link_is_spared_the_stream_if_the_host_can_save_the_snapshot(
    make_members: Make, sshd: Sshd, monkeypatch: pytest.MonkeyPatch, reserved_bytes: int, via: str, *, is_slow: bool
) -> None:
    (member,) = make_members()
    member.start()
    host = replace(member.host, connection="ssh", ssh=sshd.host().ssh)
    monkeypatch.setattr(link_speed, "MIN_BYTES_TO_MEASURE", 0)
    monkeypatch.setattr(etcdctl, "CAPTURE_DISK_RESERVE_BYTES", reserved_bytes)
    with reserve_connection(host) as connection:
        connection.is_slow = is_slow
    with open_snapshot_capture(replace(member.cluster, hosts=(host,)), member.endpoint) as capture:
        content, facts = b"".join(capture), capture.facts()
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]
    assert facts.via == via
    assert list(records(member).glob("capture-*")) == []


#: Reads the start of a snapshot over SSH, and waits. Its arguments are pickled on its input.
KILLED_WORKER = """
import pickle, sys, time
from tasks.data.snapshots.capture.member import open_snapshot_capture
from tasks.machines.ssh import unnamed_file
unnamed_file.MAX_IDLE_SECONDS = 5
with open_snapshot_capture(*pickle.load(sys.stdin.buffer)) as capture:
    print(bool(next(iter(capture))), flush=True)
    time.sleep(600)
"""


@pytest.mark.parametrize("moment", ["while etcdctl saves", "while the worker reads"])
def test_a_killed_worker_leaves_no_snapshot_on_the_host(make_members: Make, sshd: Sshd, moment: str) -> None:
    (member,) = make_members()
    member.start()
    with member.client() as client:
        for number in range(20):
            client.put(b"/a/%d" % number, os.urandom(1 << 20))
    host = replace(member.host, connection="ssh", ssh=sshd.host().ssh)
    argv, pipe = [sys.executable, "-c", KILLED_WORKER], subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, cwd=Path(__file__).parents[3]) as worker:
        try:
            assert worker.stdin
            assert worker.stdout
            pickle.dump((replace(member.cluster, hosts=(host,)), host), worker.stdin)
            worker.stdin.flush()
            if moment == "while the worker reads":
                assert worker.stdout.readline() == b"True\n"
            wait_until("the host has a snapshot", lambda: bool(list_open_snapshots(member)), 120, max_interval=0.01)
        finally:
            worker.kill()
    wait_until("the snapshot is freed", lambda: not list_open_snapshots(member), 120)
    assert list(records(member).glob("capture-*")) == []


@pytest.mark.extended  # it has to take a while
def test_a_snapshot_outlasts_broken_connections_as_long_as_it_is_read(
    make_members: Make, sshd: Sshd, monkeypatch: pytest.MonkeyPatch
) -> None:
    (member,) = make_members()
    member.start()
    with member.client() as client:
        client.put(b"/a", os.urandom(1 << 20))
    host = replace(member.host, connection="ssh", ssh=sshd.host().ssh)
    monkeypatch.setattr(unnamed_file, "MAX_IDLE_SECONDS", 10)
    monkeypatch.setattr(download, "PULL_RANGE_BYTES", 64 << 10)
    content = b""
    with open_snapshot_capture(replace(member.cluster, hosts=(host,)), host) as capture:
        for piece in capture:
            if not content:
                sshd.kill_sessions()
            content += piece
            time.sleep(0.8)  # a slow link: the whole transfer takes longer than the host waits for a reader
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]


def test_only_old_leftovers_of_other_runs_are_removed(make_members: Make) -> None:
    (member,) = make_members()
    member.start()
    old, recent = records(member) / "capture-old", records(member) / "capture-recent"
    for capture_dir in (old, recent):
        capture_dir.mkdir(parents=True)
        (capture_dir / "snapshot.db.part").write_bytes(b"x")
    for path in (old / "snapshot.db.part", old):
        os.utime(path, (0, path.stat().st_mtime - STALE_CAPTURE_SECONDS - 60))
    with open_snapshot_capture(member.cluster, member.host) as capture:
        assert b"".join(capture)
    assert list(records(member).glob("capture-*")) == [recent]


def test_a_full_disk_or_a_stopped_member_fails_the_capture(make_members: Make) -> None:
    (member,) = make_members()
    member.start()
    with (
        pytest.raises(SnapshotError, match="not enough disk space") as excinfo,
        connect_member(member.host) as connection,
    ):
        connection.start_snapshot(1 << 45)
    assert member.host.client_url in str(excinfo.value.remedy)
    member.stop()
    with pytest.raises(SnapshotError, match="could not save"), connect_member(member.host) as connection:
        connection.start_snapshot(1 << 20)
    assert list(records(member).glob("capture-*")) == []


@pytest.mark.extended  # like the capture over gRPC
def test_a_member_without_quorum_can_be_captured(make_members: Make) -> None:
    members = make_members(members=2)
    for member in members:
        member.start(ready=False)
    for member in members:
        member.wait()
    with members[0].client() as client:
        newest = client.put(b"/a", b"b")
        members[1].stop()
        while client.status().leader_id != "0":
            pass
    first = members[0]
    with open_snapshot_capture(first.cluster, first.host) as capture:
        content, facts = b"".join(capture), capture.facts()
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]
    assert facts.revision_min == facts.revision_max == newest
    assert [(member.name, bool(member.id)) for member in facts.members] == [("m1", True), ("m2", False)]
    assert "no quorum" in facts.notes[0]
    assert facts.keys is None
