"""Comparing real members: by the hash of their last compaction, which costs nothing, and by a full hash."""

import re
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest

from tasks.base.config.cluster import MemberEndpoint
from tasks.data.cluster.hashes import find_diverged_members, get_compaction_hashes, get_full_hashes
from tests.lab.releases import VERSIONS
from tests.support.etcd.members import Member, raw_client

pytestmark = pytest.mark.component

MakeMembers = Callable[..., list[Member]]


def start_cluster(make_members: MakeMembers, version: str = VERSIONS[0]) -> list[Member]:
    """Start three members that have the key ``precious``, and that don't compare their data themselves."""
    members = make_members(version, members=3, corruption_checks=False)
    for member in members:
        member.start(ready=False)
    for member in members:
        member.wait()
    with members[0].client() as client:
        client.put(b"precious", b"good-value")
    return members


def list_endpoints(members: list[Member]) -> list[MemberEndpoint]:
    return [member.endpoint for member in members]


def is_leader(member: Member) -> bool:
    with member.client() as client:
        return client.status().is_leader


def compact(members: list[Member]) -> None:
    """Write a key, compact all history, and wait until each member has finished that."""
    with members[0].client() as client:
        client.put(b"other", b"x")
        revision = client.status().revision
    for member in members:
        with member.client() as client:
            client.compact(revision, 30)  # if another member has done it, this still waits for its own


def count_full_hashes(member: Member) -> int:
    with urllib.request.urlopen(f"{member.host.metrics_url}/metrics") as response:  # noqa: S310
        (count,) = re.findall(rb"^etcd_mvcc_hash_rev_duration_seconds_count (\d+)", response.read(), re.MULTILINE)
    return int(count)


def restart_with_edit(member: Member, edit: Callable[[bytes], bytes]) -> None:
    """Stop a member in an orderly way, edit its database, and start it."""
    with member.client() as client:
        raw_client(client).get(b"precious")  # linearizable: waits until this member has applied all writes
    assert member.process
    member.process.terminate()
    member.process.wait()
    database = Path(member.host.paths.data_dir) / "member/snap/db"
    content = database.read_bytes()
    edited_content = edit(content)
    assert edited_content != content
    database.write_bytes(edited_content)
    member.start()


@pytest.mark.parametrize("version", [VERSIONS[0], *(pytest.param(v, marks=pytest.mark.extended) for v in VERSIONS[1:])])
def test_a_compaction_shows_a_changed_value_and_no_member_reads_its_data(
    make_members: MakeMembers, version: str
) -> None:
    members = start_cluster(make_members, version)
    endpoints = list_endpoints(members)
    assert get_compaction_hashes(endpoints) == {}, "it was never compacted"
    compact(members)
    assert len(set(get_compaction_hashes(endpoints).values())) == 1

    restart_with_edit(members[2], lambda content: content.replace(b"good-value", b"evil-value"))
    assert sorted(get_compaction_hashes(endpoints)) == ["m1", "m2"], "a restarted member has no such hash"
    compact(members)
    assert find_diverged_members(get_compaction_hashes(endpoints), 3) == ("m3",)
    assert list(map(count_full_hashes, members)) == [0, 0, 0]


def test_a_full_hash_reads_the_disk_even_if_nothing_was_written_since_the_compaction(make_members: MakeMembers) -> None:
    members = start_cluster(make_members)
    compact(members)
    with (Path(members[1].host.paths.data_dir) / "member/snap/db").open("r+b") as database:
        for match in re.finditer(b"good-value", database.read()):
            database.seek(match.start())
            database.write(b"evil")
    hashes = get_full_hashes(list_endpoints(members))
    assert hashes
    assert find_diverged_members(hashes, 3) == ("m2",)


def test_members_are_compared_after_a_compaction_at_revision_zero(make_members: MakeMembers) -> None:
    members = start_cluster(make_members)
    for member in members:
        with member.client() as client:
            client.compact(0, 30)
    compact(members)
    with members[0].client() as client:
        client.put(b"later", b"x")
    hashes = get_full_hashes(list_endpoints(members))
    assert hashes
    assert [member_hash.compact_revision for member_hash in hashes.values()] == [3, 3, 3]


def test_a_member_that_has_no_revision_in_common_with_the_others_is_found(make_members: MakeMembers) -> None:
    """It lacks a key, so deleting that key gives it no revision. It then refuses to compact the newest one."""
    members = start_cluster(make_members)
    restart_with_edit(members[2], lambda content: content.replace(b"precious", b"previous"))
    with members[0].client() as client:
        raw_client(client).delete(b"precious")
        client.compact(client.status().revision, 30)
    hashes = get_full_hashes(list_endpoints(members))
    assert hashes
    assert find_diverged_members(hashes, 3) == ("m3",)


def test_a_member_that_only_lacks_the_last_write_is_found(make_members: MakeMembers) -> None:
    """Its database claims to have applied that write, as after a crash of 3.5.2 (etcd-io/etcd#13766)."""
    members = start_cluster(make_members)
    follower = next(member for member in members[1:] if not is_leader(member))

    def skip_next_write(content: bytes) -> bytes:
        with members[0].client() as client:
            client.put(b"missed", b"x")
            index = client.status().raft_applied.to_bytes(8, "big")
        return re.sub(rb"(?s)(?<=consistent_index).{8}", lambda _: index, content)

    restart_with_edit(follower, skip_next_write)
    with follower.client() as client:
        assert raw_client(client).get(b"missed")[0] is None  # linearizable: waits until it has applied the whole log
    hashes = get_full_hashes(list_endpoints(members))
    assert hashes
    assert find_diverged_members(hashes, 3) == (follower.endpoint.name,)

    restart_with_edit(members[0], lambda content: content.replace(b"good-value", b"evil-value"))
    hashes = get_full_hashes(list_endpoints(members))
    assert hashes
    assert len(set(hashes.values())) == 3, "it is no majority with the third member"
