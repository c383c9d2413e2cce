"""The contract of a connection to a member: each test runs over gRPC, through a tunnel, and with etcdctl over SSH."""

import hashlib
import json
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.current_cluster import use_cluster
from tasks.base.config.hosts import ClientLogin
from tasks.base.config.secrets import SecretRef
from tasks.data.snapshots.database import DatabaseEdits
from tasks.data.snapshots.database.contents import edit_database
from tasks.errors import AccessDenied, HostError
from tasks.machines.etcd.connect import connect_endpoint, connect_member
from tasks.machines.etcd.connection import MemberConnection
from tasks.machines.etcd.errors import DatabaseFull, HistoryCompacted, LoginFailed
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS, AuthStatus, parse_alarms
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.hosts.kinds.own_setup import ETCDCTL_CERT_NAME
from tasks.machines.releases.etcd_versions import DEFAULT_ETCD_VERSION, NEWEST_ETCD_VERSIONS
from tasks.machines.ssh.shell import Shell, close_all_connections
from tasks.machines.ssh.tunnel import open_ssh_tunnel
from tasks.operations.restore.nearby_data import RunningMember
from tests.lab.system import wait_until
from tests.support.etcd.members import Member, prepare_members, raw_client
from tests.support.snapshots.etcd_tools import snapshot_revision
from tests.support.ssh.sshd import Sshd

pytestmark = pytest.mark.component
Connect = Callable[[Member], MemberConnection]

QUOTA_BYTES = 4 << 20
TIMEOUT_SECONDS = 60.0


@pytest.fixture(scope="module")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    server = Sshd(tmp_path_factory.mktemp("sshd")).start()
    server.write_known_hosts()
    yield server
    close_all_connections()
    server.stop()


@pytest.fixture(params=["grpc", "tunnel", "etcdctl"])
def connect(request: pytest.FixtureRequest, sshd: Sshd) -> Iterator[Connect]:
    """Connects to a member in one of the three ways, until the test ends."""

    def connect_to(member: Member) -> MemberConnection:
        host = replace(member.host, connection="ssh", ssh=sshd.host().ssh)
        if request.param == "tunnel":
            tunnel = stack.enter_context(open_ssh_tunnel(host, host.address, host.client_port))
            return stack.enter_context(connect_endpoint(member.endpoint, tunnel=tunnel))
        return stack.enter_context(connect_member(host if request.param == "etcdctl" else member.endpoint))

    with ExitStack() as stack:
        yield connect_to


@pytest.fixture(
    scope="module",
    params=[
        # The same requests; only the fields of the responses differ.
        pytest.param(version, marks=() if version == DEFAULT_ETCD_VERSION else pytest.mark.extended)
        for version in NEWEST_ETCD_VERSIONS.values()
    ],
)
def members(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Member]]:
    """Two running members, shared by the tests: each leaves them healthy."""
    members = prepare_members(tmp_path_factory.mktemp("members"), request.param, 2, quota=QUOTA_BYTES)
    with ExitStack() as stack:
        for member in members:
            stack.callback(member.stop)
            member.start(ready=False)
        for member in members:
            member.wait()
        yield members


def write_keys(member: Member, *keys: bytes) -> int:
    """Write these keys, and return the revision of the last one."""
    with member.client() as client:
        revisions = [client.put(key, b"value") for key in keys]
    return revisions[-1]


def test_the_status_has_the_same_fields_in_all_ways(members: list[Member], connect: Connect) -> None:
    member, connection = members[0], connect(members[0])
    revision = write_keys(member, b"/status")
    with member.client() as client:
        wait_until("both report the same status", lambda: connection.status() == client.status(), 10)
        status = connection.status()
    version = member.cluster.release.version
    assert (status.name, status.endpoint, status.version) == ("m1", member.host.client_url, version)
    assert (status.revision, status.has_leader, status.alarms) == (revision, True, ())
    if not version.startswith("3.5."):
        wait_until("it reports the version of its data", lambda: connection.status().storage_version != "", 20)
        assert status.quota_bytes == QUOTA_BYTES


def test_a_lease_is_granted_read_and_revoked_through_any_member(members: list[Member], connect: Connect) -> None:
    first, second = map(connect, members)
    status, lease_id = first.status(), first.grant_lease(WITNESS_TTL_SECONDS)
    assert first.read_lease(lease_id) == second.read_lease(lease_id) == (status.cluster_id, WITNESS_TTL_SECONDS, False)
    assert first.status().revision == status.revision
    with members[0].client() as client:
        raw_client(client).put("/leased", "value", lease=int(lease_id, 16))
    assert first.read_lease(lease_id).has_keys
    second.revoke_lease(lease_id)
    wait_until("the leader has applied that", lambda: not first.read_lease(lease_id).ttl, 10)
    assert first.read_lease(lease_id) == second.read_lease(lease_id) == (status.cluster_id, 0, False)


def test_the_member_list_and_the_view_name_all_members(members: list[Member], connect: Connect) -> None:
    connection = connect(members[1])
    entries, view = connection.list_members(), connection.view()
    expected = [(member.host.name, (member.host.peer_url,), (member.host.client_url,), False) for member in members]
    assert [(entry.name, entry.peer_urls, entry.client_urls, entry.learner) for entry in entries] == expected
    assert (view.status.member_id, view.members, view.alarms, view.refused) == (entries[1].member_id, entries, (), "")
    assert (view.auth_enabled, view.auth_revision) == (False, 1)


def test_old_revisions_can_be_hashed_and_counted_until_they_are_compacted(
    members: list[Member], connect: Connect
) -> None:
    connection = connect(members[0])
    unread_revision = write_keys(members[0], os.urandom(8))
    old_revision = write_keys(members[0], os.urandom(8))
    old_hash, old_count = connection.hash_kv(), connection.count_keys()
    revision = write_keys(members[1], os.urandom(8), os.urandom(8))
    assert connection.newest_revision() == revision
    assert (old_hash.revision, connection.hash_kv(old_revision)) == (old_revision, old_hash)
    assert (connection.count_keys(old_revision), connection.count_keys()) == (old_count, old_count + 2)
    with members[1].client() as client:
        assert connection.hash_kv(revision) == client.hash_kv(revision) != old_hash

    connection.compact(revision, TIMEOUT_SECONDS)
    connection.compact(revision, TIMEOUT_SECONDS)
    with pytest.raises(HistoryCompacted):
        connection.hash_kv(unread_revision)
    with pytest.raises(HistoryCompacted):
        connection.count_keys(unread_revision)


def test_a_host_prints_a_snapshot_of_another_member(members: list[Member], tmp_path: Path) -> None:
    revision, host = write_keys(members[0], b"/nearby"), members[1].host
    content = Shell(host).run(RunningMember(members[0].host).locate(host).print_script).stdout
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]
    assert snapshot_revision(content, members[0].cluster.release.version, tmp_path / "snapshot.db") == revision
    assert list(Path(host.paths.record_dir).glob("capture-*")) == []


def test_a_snapshot_is_complete_and_leaves_nothing_on_the_host(
    members: list[Member], connect: Connect, tmp_path: Path
) -> None:
    member, revision = members[0], write_keys(members[0], b"/snapshot")
    with connect(member) as connection:
        snapshot = connection.start_snapshot(connection.status().db_bytes)
        content = next(snapshot.pieces)
        write_keys(member, b"/after-the-start")
        content += b"".join(snapshot.pieces)
        assert snapshot.read_start_status().revision == revision
    assert hashlib.sha256(content[:-32]).digest() == content[-32:]
    assert snapshot_revision(content, member.cluster.release.version, tmp_path / "snapshot.db") == revision
    assert list(Path(member.host.paths.record_dir).glob("capture-*")) == []


def test_the_leadership_moves_to_the_given_member(members: list[Member], connect: Connect) -> None:
    follower, leader = sorted(map(connect, members), key=lambda connection: connection.status().is_leader)
    leader.move_leader(follower.status().member_id)
    assert follower.status().is_leader


def test_a_full_database_accepts_writes_after_compaction_defragmentation_and_clearing_the_alarm(
    members: list[Member], connect: Connect
) -> None:
    connections = [connect(member) for member in members]
    first = connections[0]
    with members[0].client() as client, suppress(DatabaseFull):
        for _ in range(100):
            client.put(b"/large", os.urandom(200_000))
    with pytest.raises(DatabaseFull):
        first.grant_lease(5)
    alarms = first.list_alarms()
    assert {alarm.kind for alarm in alarms} == {"NOSPACE"}
    assert {alarm.member_id for alarm in alarms} <= {entry.member_id for entry in first.list_members()}
    assert set(alarms) <= set(first.status().alarms), "the other member may raise one later"
    assert set(alarms) <= set(parse_alarms(first.view().alarms))

    revision = first.newest_revision()
    for connection in connections:
        connection.compact(revision, TIMEOUT_SECONDS)
        connection.defragment(TIMEOUT_SECONDS)
        assert connection.status().db_bytes < QUOTA_BYTES / 4
    first.clear_alarms()
    assert first.list_alarms() == ()
    first.grant_lease(5)


def test_a_refusal_by_the_authentication_is_access_denied_and_a_stopped_member_is_another_error(
    make_members: Callable[..., list[Member]], connect: Connect
) -> None:
    (member,) = make_members()
    member.start()
    for words in ("user add root --no-password", "role add root", "user grant-role root root", "auth enable"):
        assert member.etcdctl(*words.split()).returncode == 0
    connection = connect(member)
    with pytest.raises(AccessDenied) as excinfo:
        connection.count_keys()
    assert "create users with the role root" in (excinfo.value.remedy or "")

    assert (connection.view().auth_enabled, bool(connection.view().refused)) == (True, True)

    member.stop()
    database = Path(member.host.paths.data_dir) / MEMBER_DB_PATH
    edit_database(database, DatabaseEdits(admins=(ETCDCTL_CERT_NAME,)))
    member.start()
    auth_revision = json.loads(member.etcdctl("auth", "status", "-w", "json").stdout)["authRevision"]
    view = connect(member).view()
    assert (view.auth_revision, view.refused) == (auth_revision, "")
    assert connect(member).read_auth_status() == AuthStatus(is_enabled=True, revision=auth_revision)

    member.stop()
    with pytest.raises(HostError, match=f"count on {member.host.client_url} ") as no_response:
        connection.count_keys(timeout=1)
    assert (isinstance(no_response.value, AccessDenied), no_response.value.host) == (False, "m1")


@pytest.mark.parametrize(
    "version",
    [
        # The same requests, but each version of etcdctl asks for the password in its own code.
        pytest.param(version, marks=() if version == DEFAULT_ETCD_VERSION else pytest.mark.extended)
        for version in NEWEST_ETCD_VERSIONS.values()
    ],
)
def test_a_password_is_used_once_etcd_needs_it_and_its_refusals_are_named(
    version: str, make_members: Callable[..., list[Member]], connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    (member,) = make_members(version)
    member.start()
    password, login = 'it\'s $a \\b "c"', ClientLogin(user="backup", password=SecretRef("env", "ETCD_PASSWORD"))
    monkeypatch.setenv("ETCD_PASSWORD", password)
    member.host = replace(member.host, login=login)
    with use_cluster(replace(member.cluster, client_login=login)):
        connection = connect(member)
        assert (connection.view().auth_enabled, connection.count_keys()) == (False, 0)

        assert member.etcdctl("user", "add", f"backup:{password}").returncode == 0
        for words in ("user add root:pw", "user grant-role root root", "auth enable"):
            assert member.etcdctl(*words.split()).returncode == 0
        with pytest.raises(AccessDenied, match="the etcd user backup lacks the role root") as excinfo:
            connection.hash_kv()
        grant_command = (str(excinfo.value.remedy or "")).partition("run: etcdctl ")[2]
        assert member.etcdctl("--user=root:pw", *grant_command.split()).returncode == 0

        view = connection.view()
        assert (view.auth_revision > 0, view.refused, view.alarms) == (True, "", ())
        assert connection.hash_kv().revision == connection.newest_revision()
        connection.defragment(TIMEOUT_SECONDS)
        content = b"".join(connection.start_snapshot(view.status.db_bytes).pieces)
        assert hashlib.sha256(content[:-32]).digest() == content[-32:]

        monkeypatch.setenv("ETCD_PASSWORD", "wrong")
        with pytest.raises(LoginFailed, match="the password in env:ETCD_PASSWORD is wrong"):
            connect(member).view()
