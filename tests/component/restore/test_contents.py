"""A snapshot's leases and alarms, and what is lost: in the plan, and in the restored cluster."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from deployments.cli.commands import demo
from tasks.machines.etcd.client import EtcdClient, connect_etcd
from tasks.machines.etcd.members import WITNESS_TTL_SECONDS
from tests.lab.releases import VERSIONS
from tests.lab.system import wait_until
from tests.support.cli.fork_server import FORK_SERVER
from tests.support.etcd.loopback import CLI, NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.prefect.restore_deployment import data_dir

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]


def client(members: LoopbackCluster) -> EtcdClient:
    host = members.cluster.host(NAMES[0])
    folder = Path(host.paths.pki_dir)
    pair = folder / "etcdctl-etcd-client.crt", folder / "etcdctl-etcd-client.key"
    return connect_etcd(host.client_url, folder / "ca.crt", *pair, 10.0)


def has_in_database(members: LoopbackCluster, name: str, key: bytes) -> bool:
    return key in (data_dir(members, name) / "member/snap/db").read_bytes()


def read_plan_notes(members: LoopbackCluster) -> str:
    return "\n".join(members.run("disaster-restore", "--snapshot", "latest", "--plan")["plan"]["notes"])


@pytest.mark.extended  # tests/unit/restore/test_contents.py has the leases, test_drill.py a full quota
def test_short_leases_and_the_nospace_alarm_are_not_restored(members: LoopbackCluster) -> None:
    """A restored lease would serve Patroni's old leader key; a NOSPACE alarm would keep the restored cluster down."""
    with client(members) as etcd:
        raw = etcd._raw
        raw.put("/service/main/leader", "old-primary", lease=raw.lease(30))
        raw.put("/certificates/a", "x", lease=raw.lease(90_000))
        for _ in range(30):
            etcd.put(b"kept", bytes(100_000))
        raw.put("kept", "before")
        raw.create_alarm()
        members.run("snapshot-backup")
        members.etcdctl(NAMES[0], "alarm disarm")
        for number in range(50):
            raw.put(f"/later/{number}", "x")
    original_text = members.file.read_text()
    # Enough without the history.
    members.file.write_text(original_text.replace("\netcd:\n", "\netcd:\n  quota: 2MiB\n"))
    plan_notes = read_plan_notes(members)
    for expected in (
        "lost: keys with a lease, which clients have to create again: 1 key below /service/main/ (TTL 30 s)",
        "restored with their full TTL: keys with a lease: 1 key below /certificates/",
        "NOSPACE alarm is cleared",
    ):
        assert expected in plan_notes, plan_notes
    assert re.search(r"undone: 5\d writes, revisions \d+ to \d+, and any that follow", plan_notes), plan_notes
    result = members.run("disaster-restore", "--snapshot", "latest", "--confirm", "demo")
    members.file.write_text(original_text)
    (lost,) = result["loss"]["lost"]
    assert (lost["first_revision"], lost["snapshot"]) == (result["restored"]["revision"] + 1, result["safety_snapshot"])
    assert lost["last_revision"] - result["restored"]["revision"] in (50, 51)  # the leader's lease may have ended
    for name in NAMES:
        assert members.etcdctl(name, "get '' --prefix --keys-only").split() == ["/certificates/a", "kept"]
    leases = members.etcdctl(NAMES[0], "lease list").splitlines()[1:]
    ttls = [
        json.loads(members.etcdctl(NAMES[0], f"lease timetolive {lease} -w json"))["granted-ttl"] for lease in leases
    ]
    assert sorted(ttls) == [90_000, WITNESS_TTL_SECONDS]  # the second is of the backup of the restored data
    assert members.etcdctl(NAMES[0], "alarm list") == ""


@pytest.mark.extended  # like the failures in test_failed_phases.py
def test_the_command_line_starts_clients_again_when_no_member_was_stopped(members: LoopbackCluster) -> None:
    """They are also started after a restore that skips the hook that failed: a run before it may have stopped them."""
    members.run("snapshot-backup")
    stopped, before = members.root / "clients-stopped", members.pids()
    original_text = members.file.read_text()
    hooks = f"""
restore:
  before_stop: [{{name: stop-clients, command: "touch {stopped}; exit 7"}}]
  after_verification: [{{name: start-clients, command: "rm {stopped}"}}]
"""
    members.file.write_text(original_text + hooks)
    try:
        words = ["disaster-restore", "--snapshot", "latest", "--confirm", "demo", "--again"]
        words += ["--accept", "no-safety-snapshot"]
        (error,) = members.run(*words, code=1)["errors"]
        assert "the members run on their previous data" in error["state"]
        assert not stopped.exists()
        assert members.pids() == before
        stopped.touch()
        assert members.run(*words, "--accept", "no-hooks")["hooks_failed"] == {}
        assert not stopped.exists()
    finally:
        members.file.write_text(original_text)


@pytest.mark.extended  # test_restore.py restores a survivor, too
def test_a_survivor_is_restored_although_its_authentication_refuses_snapshots(members: LoopbackCluster) -> None:
    """Users for etcd-flows can't be created without a quorum."""
    members.etcdctl(NAMES[0], "put kept newest")
    for command in ("user add root --no-password", "user grant-role root root", "auth enable"):
        members.etcdctl(NAMES[0], command)
    for name in NAMES[1:]:
        demo.kill_processes_under(members.root / name)
        shutil.rmtree(data_dir(members, name) / "member")
    wait_until("it has no leader", lambda: '"leader"' not in members.etcdctl(NAMES[0], "endpoint status -w json"), 30)
    (error,) = members.run("snapshot-backup", code=1)["errors"]
    assert "shows how to restore" in error["remedy"]
    members.run("disaster-restore", "--confirm", "demo")
    assert members.etcdctl(NAMES[1], "get kept --print-value-only").strip() == "newest"


@pytest.mark.extended  # tests/e2e/test_restore.py checks the command
def test_the_command_of_a_plan_restores_its_snapshot_although_there_is_a_newer_one(members: LoopbackCluster) -> None:
    members.etcdctl(NAMES[0], "put precious 1")
    members.run("snapshot-backup")
    argv = [*CLI, "disaster-restore", str(members.file), "--snapshot", "latest", "--plan"]
    plan_result = FORK_SERVER.run(argv, members.root, members.environment()).stdout
    assert "whatever clients write until the members are stopped" in plan_result
    members.etcdctl(NAMES[0], "del precious")
    members.run("snapshot-backup")
    _, verb, _, *words = shlex.split(plan_result.partition("to apply this plan: ")[2])
    members.run(verb, *words)
    assert members.etcdctl(NAMES[0], "get precious --print-value-only").strip() == "1"


@pytest.mark.extended  # it needs a cluster whose members are all lost
def test_the_amount_of_lost_data_is_unknown_when_all_members_are_lost(members: LoopbackCluster) -> None:
    """The plan must not infer ``nothing was written`` from the snapshot's own start and end."""
    members.run("snapshot-backup")
    members.etcdctl(NAMES[0], "put later x")
    for name in NAMES:
        demo.kill_processes_under(members.root / name)
        shutil.rmtree(data_dir(members, name) / "member")
    loss = members.run("disaster-restore", "--snapshot", "latest", "--plan")["loss"]
    assert (loss["lost"], loss["unknown"]) == ([], [{"name": name, "reason": "no-data"} for name in NAMES])


@pytest.mark.extended  # it needs a cluster of its own
def test_the_amount_of_lost_data_is_unknown_when_the_logs_of_a_majority_are_damaged(etcd_release_dir: Path) -> None:
    """Their databases agree with the third member, but their logs may have had more."""
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as members:
        members.etcdctl(NAMES[0], "put later x")
        wait_until("all have stored it", lambda: all(has_in_database(members, name, b"later") for name in NAMES), 30)
        for name in NAMES:
            demo.kill_processes_under(members.root / name)
        for name in NAMES[1:]:
            for log in (data_dir(members, name) / "member/wal").glob("*.wal"):
                log.write_bytes(b"damaged" * 1000)
        members.run("bootstrap-cluster", code=1)  # shows that they do not start
        plan = members.run("disaster-restore", "--accept", "failed-start", "--plan")
    text = "\n".join(plan["plan"]["notes"])
    assert [copy["reason"] for copy in plan["loss"]["unknown"]] == ["damaged-log", "damaged-log"]
    assert "without its write-ahead log" not in text, "of equal copies, the intact one is restored"
