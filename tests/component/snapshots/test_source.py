"""Snapshots read from real members: which one, its bounds, and a member that dies meanwhile."""

import hashlib
import os
import re
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.data.snapshots import open_snapshot_capture
from tasks.errors import SnapshotError
from tasks.machines.etcd.connect import find_reachable_members, get_capture_method
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tests.support.etcd.members import Member
from tests.support.snapshots.etcd_tools import snapshot_revision

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_the_revision_range_is_correct_while_clients_write(version: str, make_members: Make, tmp_path: Path) -> None:
    (member,) = make_members(version)
    member.start()
    stop_writing = threading.Event()

    def write() -> None:
        with member.client() as client:
            while not stop_writing.is_set():
                client.put(b"/busy", os.urandom(100_000))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        with member.client() as client:
            while client.status().revision < 50:
                stop_writing.wait(0.01)
        with open_snapshot_capture(member.cluster, member.endpoint) as capture:
            content = b"".join(capture)
            facts = capture.facts()
    finally:
        stop_writing.set()
        writer.join()
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]
    assert capture.expected_bytes > 1 << 20
    revision = snapshot_revision(content, version, tmp_path / "snapshot.db")
    assert 50 <= facts.revision_min <= revision <= facts.revision_max
    assert facts.hashkv is not None
    assert facts.hashkv.revision <= revision
    with member.client() as client:
        member_hash = client.hash_kv(facts.hashkv.revision)
        status = client.status()
    assert (member_hash.hash, member_hash.compact_revision) == (facts.hashkv.hash, facts.hashkv.compact_revision)
    assert (facts.source, facts.via, facts.etcd_version) == ("m1", "stream", version)
    assert (facts.etcd_cluster_id, facts.raft_term) == (status.cluster_id, status.raft_term)
    (listed_member,) = facts.members
    assert (listed_member.name, listed_member.id, listed_member.client_urls) == (
        "m1",
        status.member_id,
        (member.host.client_url,),
    )
    assert facts.notes == ()


def test_a_quiet_cluster_gives_the_exact_revision(make_members: Make) -> None:
    (member,) = make_members()
    member.start()
    with member.client() as client:
        newest = client.put(b"/a", b"1")
    with open_snapshot_capture(member.cluster, member.endpoint) as capture:
        assert list(capture)
        facts = capture.facts()
    assert facts.revision_min == facts.revision_max == newest


def test_a_follower_is_read_first_and_the_next_member_from_the_start(make_members: Make) -> None:
    members = make_members(members=3)
    for member in members:
        member.start(ready=False)
    for member in members:
        member.wait()
    cluster = members[0].cluster_with_certificate
    with members[0].client() as client:
        for number in range(12):
            client.put(b"/big/%d" % number, os.urandom(1 << 20))
        leader_id = client.status().leader_id
        (leader,) = (
            listed_member.name for listed_member in client.list_members() if listed_member.member_id == leader_id
        )
    sources = find_reachable_members(cluster)
    assert (get_capture_method(sources.best_address), sources.member_errors) == ("stream", {})
    assert sources.choices[2].name == leader
    first = next(member for member in members if member.host.name == sources.choices[0].name)
    with open_snapshot_capture(cluster, first.endpoint) as capture:
        pieces = iter(capture)
        next(pieces)
        first.stop()
        with pytest.raises(SnapshotError, match="the stream from the member ended after") as excinfo:
            list(pieces)
    assert excinfo.value.host == first.host.name
    assert "check-cluster" in str(excinfo.value.remedy)

    remaining_sources = find_reachable_members(cluster)
    assert list(remaining_sources.member_errors) == [first.host.name]
    assert [choice.name for choice in remaining_sources.choices] == [sources.choices[1].name, leader]
    second = next(member for member in members if member.host.name == remaining_sources.choices[0].name)
    with open_snapshot_capture(cluster, second.endpoint) as capture:
        content = b"".join(capture)
        assert capture.facts().source == second.host.name
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]

    for member in members:  # one of three is left: it has no quorum, and can still be read
        if member is not second:
            member.stop()
    with second.client() as client:
        while client.status().leader_id != "0":
            threading.Event().wait(0.05)
    last_sources = find_reachable_members(cluster)
    assert [choice.name for choice in last_sources.choices] == [second.host.name]
    assert "no leader" in last_sources.choices[0].why
    with open_snapshot_capture(cluster, second.endpoint) as capture:
        assert len(b"".join(capture)) == len(content)
        assert capture.facts().raft_term > 0


def test_finding_sources_fails_if_no_member_responds(make_members: Make) -> None:
    (member,) = make_members()
    with pytest.raises(
        SnapshotError, match=r"no member of prod-a can be read: m1: status on .*; m1 over SSH: "
    ) as excinfo:
        find_reachable_members(member.cluster_with_certificate)
    assert "check-cluster" in str(excinfo.value.remedy)


def test_members_that_are_down_share_one_short_reason(make_members: Make) -> None:
    with pytest.raises(SnapshotError) as excinfo:
        find_reachable_members(make_members(members=3)[0].cluster_with_certificate)
    pattern = r"no member of prod-a can be read: m1..3: .{0,20}Connection refused.{0,10}; m1..3 over SSH: .{1,80}"
    assert re.fullmatch(pattern, str(excinfo.value.message)), excinfo.value.message


def test_a_silent_member_is_given_up_on_request_after_a_serving_majority(make_members: Make) -> None:
    members = make_members(members=3)
    for member in members:
        member.start(ready=False)
    for member in members:
        member.wait()
    cluster = members[0].cluster_with_certificate
    follower = find_reachable_members(cluster).choices[0].name
    process = next(member.process for member in members if member.host.name == follower)
    assert process
    process.send_signal(signal.SIGSTOP)
    sources = find_reachable_members(cluster, waits_for_minority=False)
    assert sources.silent_names == {follower}
    assert get_capture_method(sources.best_address) == "stream"
    assert "after a majority" in str(sources.member_errors[follower])
    assert "timed out after 5 s" in str(find_reachable_members(cluster).member_errors[follower])
