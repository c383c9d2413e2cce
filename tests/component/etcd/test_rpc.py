"""Snapshots, hashes and changes of the membership against real members of each version."""

import hashlib
import json
import os
import shutil
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from tasks.base.config.hosts import ClientLogin
from tasks.base.config.secrets import SecretRef
from tasks.base.findings import Finding
from tasks.data.snapshots.database import DatabaseEdits
from tasks.data.snapshots.database.contents import edit_database
from tasks.errors import AccessDenied, HealthCheckFailed, TransientHostError
from tasks.machines.etcd.client import EtcdClient
from tasks.machines.etcd.etcdctl import EtcdctlConnection
from tasks.machines.hosts.data_dir_files import MEMBER_DB_PATH
from tasks.machines.hosts.lock import acquire_cluster_lock, new_lock_owner
from tasks.machines.install.actions import wait_until_ready
from tasks.machines.plans.model import Outcome, RunContext, make_plan
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tasks.machines.ssh.shell import Shell, close_all_connections, open_shell
from tasks.operations.membership.learner import AddLearner, PromoteLearner
from tasks.operations.shared_steps.member_list import RemoveFromMemberList
from tests.support.etcd.members import Member, raw_client
from tests.support.members.verdicts import member_health_findings

pytestmark = pytest.mark.component
Make = Callable[..., list[Member]]


def fill(client: EtcdClient, megabytes: int) -> None:
    """Write incompressible values, so that a snapshot is sent in many chunks."""
    for number in range(megabytes):
        client.put(b"/big/%d" % number, os.urandom(1 << 20))


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_snapshot_hash_and_key_count_match_the_members_data(version: str, make_members: Make) -> None:
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        fill(client, 3)
        client.put(b"/gone", b"x")
        raw_client(client).delete(b"/gone")
        assert client.count_keys() == 3
        result = client.hash_kv()
        assert result.revision == client.status().revision == 6
        (etcdctl_hash,) = json.loads(member.etcdctl("endpoint", "hashkv", "-w", "json").stdout)
        assert (etcdctl_hash["HashKV"]["hash"], etcdctl_hash["HashKV"]["compact_revision"]) == (
            result.hash,
            result.compact_revision,
        )
        client.put(b"/later", b"x")
        assert client.hash_kv(6) == result
        assert client.hash_kv().hash != result.hash
        with client.stream_snapshot() as stream:
            assert stream.remaining_bytes is None
            content = b"".join(stream)
        assert stream.remaining_bytes == 0
        assert stream.received_bytes == len(content) > 3 << 20
        assert len(content) % 512 == 32
        assert hashlib.sha256(content[:-32]).digest() == content[-32:]


def test_a_slow_reader_is_waited_for_and_a_silent_member_is_not(make_members: Make) -> None:
    (member,) = make_members()
    member.start()
    assert member.process is not None
    with member.client() as client:
        fill(client, 12)
        pieces = iter(stream := client.stream_snapshot(idle_timeout=3.0))
        assert next(pieces)
        time.sleep(4.5)
        while stream.received_bytes < 2 << 20:
            assert next(pieces)
        member.process.send_signal(signal.SIGSTOP)
        started = time.monotonic()
        try:
            with pytest.raises(TransientHostError, match="timed out after 3 s"):
                list(pieces)
        finally:
            member.process.send_signal(signal.SIGCONT)
        assert time.monotonic() - started < 30


def has_counted_snapshot_call(member: Member, code: str) -> bool:
    """Return whether the member's metrics count a Snapshot call that ended with this code."""
    with urllib.request.urlopen(f"{member.host.metrics_url}/metrics", timeout=5) as answer:  # noqa: S310 - our own
        text = answer.read().decode()
    return any(
        'grpc_method="Snapshot"' in line and f'grpc_code="{code}"' in line and not line.endswith(" 0")
        for line in text.splitlines()
    )


def test_closing_a_snapshot_stream_ends_the_call_and_a_dead_member_is_reported(make_members: Make) -> None:
    (member,) = make_members()
    member.start()
    with member.client() as client:
        fill(client, 12)
        with client.stream_snapshot() as stream:
            assert next(iter(stream))
        end = time.monotonic() + 10
        while not (
            has_counted_snapshot_call(member, "Canceled")
            or has_counted_snapshot_call(member, "Unavailable")
            or has_counted_snapshot_call(member, "Unknown")
        ):
            assert time.monotonic() < end, "the member still sends"
            time.sleep(0.05)
        pieces = iter(client.stream_snapshot())
        assert next(pieces)
        member.stop()
        with pytest.raises(TransientHostError) as excinfo:
            list(pieces)
        assert excinfo.value.host == "m1"


def list_refusals(member: Member, *, users: bool) -> list[Finding]:
    try:
        with open_shell(member.host) as shell:
            view = EtcdctlConnection(shell).view()
    finally:
        close_all_connections()
    assert view.auth_enabled == users
    return [
        finding for finding in member_health_findings(member.cluster, {"m1": view}, {}, {}) if finding.check == "access"
    ]


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_a_refusal_by_etcds_authentication_is_reported_as_such(version: str, make_members: Make) -> None:
    """Status, members and alarms need no login, so a cluster that refuses all reads could look healthy."""
    (member,) = make_members(version)
    member.start()
    assert list_refusals(member, users=False) == []
    for words in ("user add root:pw", "role add root", "user grant-role root root", "auth enable"):
        process = member.etcdctl("--command-timeout=60s", *words.split())
        assert process.returncode == 0, process.stderr
    with (
        member.client() as client,
        pytest.raises(AccessDenied, match=r"user (name )?not found") as excinfo,
        client.stream_snapshot() as stream,
    ):
        list(stream)
    assert 'etcdctl user add "$user" --no-password' in (excinfo.value.remedy or "")
    (result,) = list_refusals(member, users=True)
    assert (result.level, result.host, result.remedy) == ("error", "m1", excinfo.value.remedy)
    assert "permission denied" in result.text
    with open_shell(member.host) as shell, pytest.raises(HealthCheckFailed) as gate:
        wait_until_ready(shell, seconds=1)
    assert gate.value.remedy == result.remedy
    member.stop()
    edit_database(Path(member.host.paths.data_dir) / MEMBER_DB_PATH, DatabaseEdits(admins=("etcdctl-etcd-client",)))
    member.start()
    assert list_refusals(member, users=True) == []
    with member.client() as client, client.stream_snapshot() as stream:
        assert list(stream)
    programs, folder = member.host.paths.install_dir, member.host.paths.pki_dir
    words = f"--endpoints={member.host.client_url} --cacert={folder}/ca.crt --cert={folder}/root.crt"
    subprocess.run([f"{programs}/etcdctl", *words.split(), f"--key={folder}/root.key", "auth", "disable"], check=True)
    assert list_refusals(member, users=False) == [], "root's certificate needs no password"


@pytest.mark.parametrize("has_login", [False, True], ids=["certificate", "password"])
@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_a_readiness_check_commits_a_write_without_a_revision(
    version: str, has_login: bool, make_members: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        status_before = client.status()
    if has_login:
        monkeypatch.setenv("ETCD_PASSWORD", "pw")
        for words in ("user add root:pw", "user grant-role root root", "auth enable"):
            assert member.etcdctl("--command-timeout=60s", *words.split()).returncode == 0
        member.host = replace(member.host, login=ClientLogin(user="root", password=SecretRef("env", "ETCD_PASSWORD")))
    with open_shell(member.host) as shell:
        first_status, second_status = wait_until_ready(shell, seconds=30), wait_until_ready(shell, seconds=30)
    assert second_status.raft_index > first_status.raft_index
    assert second_status.revision == status_before.revision
    member.stop()
    with open_shell(member.host) as shell, pytest.raises(HealthCheckFailed):
        wait_until_ready(shell, seconds=1)


@pytest.mark.parametrize("version", NEWEST_ETCD_VERSIONS.values())
def test_a_member_above_its_quota_is_not_ready_even_before_the_alarm(version: str, make_members: Make) -> None:
    (member,) = make_members(version)
    member.start()
    with member.client() as client:
        fill(client, 2)
        client.defragment(30)  # syncs the database: writes that are replayed from the log would raise the alarm
    member.stop()
    with Path(member.host.paths.env_file).open("a") as settings:
        settings.write(f"ETCD_QUOTA_BACKEND_BYTES={1 << 20}\n")
    member.start()
    with open_shell(member.host) as shell:
        with pytest.raises(HealthCheckFailed, match="could not read and write"):
            wait_until_ready(shell, seconds=1)
        assert "NOSPACE" in "".join(wait_until_ready(shell, seconds=30, allow_nospace=True).errors)


def test_a_learner_is_promoted_through_a_follower_while_authentication_is_enabled(make_members: Make) -> None:
    members = make_members(members=3)
    for member in members:
        member.start(ready=False)
    for member in members:
        member.wait()
    for user in ("root", "etcdctl-etcd-client"):
        members[0].etcdctl("user", "add", user, "--no-password")
        members[0].etcdctl("user", "grant-role", user, "root")
    assert members[0].etcdctl("auth", "enable").returncode == 0
    by_id = {}
    for member in members:
        with member.client() as client:
            by_id[client.status().member_id] = member
            leader = client.status().leader_id
    old = next(member_id for member_id in by_id if member_id != leader)
    (follower,) = (member for member_id, member in by_id.items() if member_id not in (old, leader))
    new, hosts = by_id[old], [by_id[leader].host, follower.host]
    new.stop()
    lock, _ = acquire_cluster_lock(hosts, new_lock_owner("run", "replace-member", "prod-a"))
    try:
        shell = Shell(follower.host, lock.guard(follower.host))
        context = RunContext(
            replace(new.cluster, hosts=tuple(hosts)), lock, Outcome(make_plan("test", new.cluster.name, ()))
        )
        RemoveFromMemberList(old).apply(shell, follower.host, context)
        AddLearner(new.host.name, new.host.peer_url).apply(shell, follower.host, context)
        shutil.rmtree(new.host.paths.data_dir)
        with Path(new.host.paths.state_file).open("a") as env:
            env.write("ETCD_INITIAL_CLUSTER_STATE=existing\n")
        new.start()
        PromoteLearner(new.host.name, new.host.peer_url).apply(shell, follower.host, context)
        assert not any(member.learner for member in EtcdctlConnection(shell).list_members())
    finally:
        lock.release()
        close_all_connections()
