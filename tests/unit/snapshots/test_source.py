"""Which member a snapshot is read from."""

import json
import shutil
import time
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tasks.base.config.cluster import Host
from tasks.base.config.etcd import PkiSettings
from tasks.data.snapshots.capture import member
from tasks.errors import CommandFailed, HostUnreachable
from tasks.machines.etcd.connect import (
    MemberAddress,
    MemberResponse,
    connect_to_members,
    get_capture_method,
    list_member_endpoints,
    select_reachable_members,
)
from tasks.machines.etcd.members import MAX_HASHED_BYTES, MemberStatus
from tasks.machines.etcd.ranking import MAX_FOLLOWER_LAG_ENTRIES, rank_members_to_read
from tests.support.config import etcd_specs as specs
from tests.support.etcd import pki
from tests.support.hosts.stub_member import install_program, member_started_with_port
from tests.support.ports import free_ports
from tests.support.snapshots.samples import member_status
from tests.support.ssh.sshd import local_host


def ranked_names(*statuses: MemberStatus) -> list[str]:
    return [choice.name for choice in rank_members_to_read(statuses)]


def test_current_followers_rank_before_the_leader_and_lagging_ones_after_it() -> None:
    lagging_member = member_status("b", applied=1000, raft_index=1000)
    assert ranked_names(
        member_status("a", 100_000), lagging_member, member_status("c", 99_990), member_status("d", 99_999)
    ) == [
        "d",
        "c",
        "a",
        "b",
    ]
    assert ranked_names(member_status("a"), member_status("b")) == ["b", "a"]
    assert ranked_names(member_status("a")) == ["a"]
    assert ranked_names() == []


def test_a_learner_is_never_read_from() -> None:
    assert ranked_names(member_status("a"), member_status("b", learner=True)) == ["a"]
    assert ranked_names(member_status("b", learner=True)) == []


@pytest.mark.parametrize(
    "reporting_members", [("memberID:11 alarm:CORRUPT ",), ("memberID:11  alarm:CORRUPT",)], ids=["3.6", "3.7"]
)
def test_the_member_that_a_corrupt_alarm_names_is_the_last_choice(reporting_members: tuple[str, ...]) -> None:
    """11 is b in hexadecimal."""
    assert ranked_names(
        member_status("a", errors=reporting_members),
        member_status("b", errors=reporting_members),
        member_status("c", errors=reporting_members),
    ) == ["c", "a", "b"]
    nospace_errors = ("memberID:11 alarm:NOSPACE ",)
    assert ranked_names(member_status("a", errors=nospace_errors), member_status("b", errors=nospace_errors)) == [
        "b",
        "a",
    ]


def test_without_a_leader_the_newest_log_wins() -> None:
    no_leader = {"leader_id": "0", "errors": ("etcdserver: no leader",)}
    old_term = member_status("a", 900, raft_term=2, **no_leader)
    short, longer_log = (
        member_status("b", 100, raft_term=3, **no_leader),
        member_status("c", 101, raft_term=3, **no_leader),
    )
    assert ranked_names(old_term, short, longer_log) == ["c", "b", "a"]
    assert "term 3, index 101" in rank_members_to_read([longer_log])[0].why


def test_the_cluster_that_most_members_serve_is_read() -> None:
    """The other member has more revisions: it was restored by hand, or started with --force-new-cluster."""
    majority = [member_status(name, leader_id="b") for name in "bc"]
    assert ranked_names(member_status("a", revision=10**9, cluster_id="d"), *majority) == ["c", "b"]
    assert ranked_names(member_status("a", revision=10**9), *majority) == ["c", "b"]
    cut_off = [member_status(name, leader_id="0") for name in "bc"]
    assert ranked_names(member_status("a", revision=10**9, cluster_id="d", leader_id="0"), *cut_off) == ["a"], (
        "none serves"
    )


def test_a_local_member_is_reached_on_the_port_that_it_runs_with(tmp_path: Path) -> None:
    """The cluster file has another port by now, and no SSH is needed."""
    (configured, running), state = free_ports(2), tmp_path / "state"
    pki.write_certificates(state)
    state.chmod(0o700)
    for suffix in ("crt", "key"):
        shutil.copy(state / f"etcdctl-etcd-client.{suffix}", state / f"client.{suffix}")
    header = {"cluster_id": 12, "member_id": 1, "revision": 1, "raft_term": 1}
    status = {"header": header, "version": "3.6.16", "dbSize": 1, "leader": 1, "raftIndex": 1, "raftTerm": 1}
    with member_started_with_port(replace(local_host(str(tmp_path / "a")), client_port=configured), running) as host:
        install_program(host, "etcdctl", f"echo '{json.dumps([{'Endpoint': '', 'Status': status}])}'")
        with connect_to_members(replace(specs.make_cluster(host), pki=PkiSettings(state_dir=state))) as members:
            assert members.call_with_failover(lambda client: client.endpoint).endswith(f"127.0.0.1:{running}")


@pytest.mark.parametrize(("elsewhere", "method"), [("a", "host"), ("0", "stream"), (None, "stream")])
def test_an_isolated_member_is_not_read_while_the_others_serve(elsewhere: str | None, method: str) -> None:
    """Only its client port can be reached from here, and SSH works everywhere."""
    cluster = specs.make_cluster(*(specs.make_host(name) for name in "abc"))
    statuses = {"c": member_status("c", 100, leader_id="0")}
    if elsewhere is not None:
        statuses |= {name: member_status(name, 100 if elsewhere == "0" else 900, leader_id=elsewhere) for name in "ab"}

    def query(address: MemberAddress) -> MemberResponse:
        responding_names = statuses if isinstance(address, Host) else ["c"]
        if address.name not in responding_names:
            raise HostUnreachable("no response", host=address.name)
        return MemberResponse(address, statuses[address.name])

    sources = select_reachable_members(cluster, list_member_endpoints(cluster), query)
    assert get_capture_method(sources.best_address) == method
    assert sources.choices[0].name == ("b" if method == "host" else "c")


def test_ssh_is_used_if_only_the_member_that_a_corrupt_alarm_names_can_be_streamed() -> None:
    cluster = specs.make_cluster(*(specs.make_host(name) for name in "abc"))

    def query(address: MemberAddress) -> MemberResponse:
        if address.name != "c" and not isinstance(address, Host):
            raise HostUnreachable("no response", host=address.name)
        return MemberResponse(address, member_status(address.name, errors=("memberID:12 alarm:CORRUPT",)))

    sources = select_reachable_members(cluster, list_member_endpoints(cluster), query)
    assert [choice.name for choice in sources.choices] == ["b", "a", "c"]


def test_a_member_that_has_a_leader_again_is_streamed() -> None:
    """The leader's host was lost a moment ago."""
    cluster = specs.make_cluster(*(specs.make_host(name) for name in "abc"))

    def query(address: MemberAddress) -> MemberResponse:
        if address.name == "a":
            raise HostUnreachable("no response", host="a")
        leader_id = "b" if isinstance(address, Host) else "0"  # SSH is tried later
        return MemberResponse(address, member_status(address.name, 100, leader_id=leader_id))

    sources = select_reachable_members(cluster, list_member_endpoints(cluster), query)
    assert get_capture_method(sources.best_address) == "stream"
    assert [choice.name for choice in sources.choices] == ["c", "b"]


@pytest.mark.parametrize("leader_ids", [("a", "0"), ("a", "b")])
def test_a_slow_member_is_waited_for_unless_the_others_serve_together(leader_ids: tuple[str, str]) -> None:
    cluster = specs.make_cluster(*(specs.make_host(name) for name in "abc"))
    leader_by_name = dict(zip("abc", (*leader_ids, "a"), strict=True))

    def query(address: MemberAddress) -> MemberResponse:
        time.sleep(1.5 if address.name == "c" else 0)
        return MemberResponse(address, member_status(address.name, leader_id=leader_by_name[address.name]))

    sources = select_reachable_members(cluster, list_member_endpoints(cluster), query, waits_for_minority=False)
    assert {choice.name for choice in sources.choices} == {"a", "c"}
    assert get_capture_method(sources.best_address) == "stream"


def test_each_rank_has_its_reason() -> None:
    choices = rank_members_to_read(
        [member_status("a", 100), member_status("b", 97, raft_index=97), member_status("c", 100)]
    )
    assert [(choice.name, choice.why) for choice in choices] == [
        ("c", "a follower, up to date"),
        ("b", "a follower, 3 entries behind"),
        ("a", "it is the leader"),
    ]


@given(
    st.lists(
        st.builds(
            member_status,
            st.sampled_from("abcdef"),
            st.integers(0, 3 * MAX_FOLLOWER_LAG_ENTRIES),
            learner=st.booleans(),
            leader_id=st.sampled_from(["0", "a"]),
        ),
        unique_by=lambda status: status.name,
    )
)
def test_all_voters_with_a_leader_are_ranked_independently_of_the_order_of_responses(
    statuses: list[MemberStatus],
) -> None:
    names = ranked_names(*statuses)
    voters = [status for status in statuses if not status.learner]
    with_leader = [status for status in voters if status.leader_id != "0"]
    assert sorted(names) == sorted(status.name for status in with_leader or voters)
    assert names == ranked_names(*reversed(statuses))


@pytest.mark.parametrize(("db_bytes", "is_hashed"), [(MAX_HASHED_BYTES, True), (MAX_HASHED_BYTES + 1, False)])
def test_only_a_small_database_is_hashed_before_a_backup(db_bytes: int, is_hashed: bool) -> None:
    """The member serves no client until it has read all of it."""
    client = Mock()
    client.list_members.return_value = ()
    client.status.return_value = member_status("a", db_bytes=db_bytes)
    member.MemberSnapshotCapture(client, specs.make_cluster(specs.make_host()), "a", "stream")
    assert client.hash_kv.called is is_hashed


@pytest.mark.parametrize(("leader_id", "reason"), [("a", "member list failed"), ("0", "there was no quorum")])
def test_a_backup_uses_the_cluster_file_if_the_member_list_fails(leader_id: str, reason: str) -> None:
    client, host = Mock(), specs.make_host()
    client.list_members.side_effect = CommandFailed("member list failed")
    status = member_status("a", db_bytes=MAX_HASHED_BYTES + 1, leader_id=leader_id)
    client.status.return_value = client.start_snapshot.return_value.read_start_status.return_value = status
    facts = member.MemberSnapshotCapture(client, specs.make_cluster(host), "a", "host").facts()
    assert [entry.name for entry in facts.members] == [host.name]
    assert facts.notes == (f"the member list is that of the cluster file, since {reason}",)
