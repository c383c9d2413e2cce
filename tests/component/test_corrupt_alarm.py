"""etcd raises its CORRUPT alarm, and the advice of check-cluster ends it without spreading the damage."""

import contextlib
import json
import shlex
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import KILLED_CLI
from tests.support.etcd.changed_values import overwrite_in_database
from tests.support.etcd.loopback import NAMES, LoopbackCluster, run_loopback_cluster
from tests.support.prefect.restore_deployment import data_dir

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]

_CHECK_SECONDS = 2
_PERIODIC_CHECK = f"  corruption_checks: false\n  extra: {{ETCD_CORRUPT_CHECK_TIME: {_CHECK_SECONDS}s}}\n"
_COMPACTION_CHECK = f"  extra: {{ETCD_COMPACT_HASH_CHECK_TIME: {_CHECK_SECONDS}s}}\n"


@contextmanager
def run_cluster(release_dir: Path, etcd_settings: str) -> Iterator[LoopbackCluster]:
    """Run three members that have the key ``precious`` in their files."""
    with run_loopback_cluster(release_dir, DEFAULT_ETCD_VERSION, {}, settings={"etcd": etcd_settings}) as members:
        members.etcdctl(NAMES[0], "put precious good-value")
        databases = [data_dir(members, name) / "member/snap/db" for name in NAMES]
        wait_until("all have flushed it", lambda: all(b"good-value" in path.read_bytes() for path in databases), 30)
        yield members


def overwrite_value(
    members: LoopbackCluster, name: str, old: bytes = b"good-value", new: bytes = b"evil-value"
) -> None:
    """Overwrite the value in the file, as a disk would. The member keeps running, so a leader stays the leader."""
    overwrite_in_database(data_dir(members, name) / "member/snap/db", old, new)


def find_leader(members: LoopbackCluster) -> str:
    statuses = {name: json.loads(members.etcdctl(name, "endpoint status -w json"))[0]["Status"] for name in NAMES}
    return next(name for name, status in statuses.items() if status["leader"] == status["header"]["member_id"])


def wait_for_alarm(members: LoopbackCluster) -> None:
    wait_until("etcd raises the alarm", lambda: "CORRUPT" in members.etcdctl(NAMES[0], "alarm list"), 60)


def assert_repaired(members: LoopbackCluster, value: str = "good-value") -> None:
    time.sleep(2 * _CHECK_SECONDS)  # etcd must not raise the alarm again
    members.etcdctl(NAMES[0], "put other x")
    assert {members.etcdctl(name, "get precious --print-value-only") for name in NAMES} == {f"{value}\n"}
    assert members.etcdctl(NAMES[0], "alarm list") == ""


@contextmanager
def keep_trying_to_write(members: LoopbackCluster) -> Iterator[None]:
    """Run a client. Its writes are refused during the alarm, but only after each member has added them to its log."""
    has_ended = threading.Event()

    def write() -> None:
        while not has_ended.is_set():
            with contextlib.suppress(subprocess.SubprocessError):
                members.etcdctl(NAMES[0], "put attempt x")

    client = threading.Thread(target=write)
    client.start()
    try:
        yield
    finally:
        has_ended.set()
        client.join()


@pytest.mark.parametrize(
    "last_step",
    [
        "",
        # Extended: the same repair. Without the leader, the others agree, and the alarm still names one of them.
        pytest.param("{leader}/stop", marks=pytest.mark.extended),
        pytest.param("{follower}/remove-{leader}", marks=pytest.mark.extended),
    ],
    ids=["not killed", "killed after the stop", "killed after the removal"],
)
def test_a_damaged_leader_is_rebuilt_although_etcd_blames_a_follower(etcd_release_dir: Path, last_step: str) -> None:
    with run_cluster(etcd_release_dir, _PERIODIC_CHECK) as members:
        leader = find_leader(members)
        follower = next(name for name in NAMES if name != leader)
        overwrite_value(members, leader)
        wait_for_alarm(members)

        report = members.run("check-cluster", code=1)
        assert shlex.split(report["command"])[1:] == ["replace-member", str(members.file), leader, "--confirm", "demo"]
        assert any("but no majority of the members disagrees with it" in detail for detail in report["details"])
        refusal = members.run("replace-member", follower, "--confirm", "demo", code=3)["errors"][0]
        assert report["command"] in refusal["remedy"]
        if last_step:
            point = "done/" + last_step.format(leader=leader, follower=follower)
            members.run("replace-member", leader, "--confirm", "demo", program=(*KILLED_CLI, point), code=-9)
            report = members.run("check-cluster", code=1)
        _, flow, _, member, *options = shlex.split(report["command"])
        assert member == leader
        members.run(flow, member, *options)
        assert_repaired(members)


@pytest.mark.extended  # tests/unit/advice/test_diagnoses.py has the advice
def test_without_a_majority_the_data_of_the_member_that_etcd_blames_can_be_restored(etcd_release_dir: Path) -> None:
    with run_cluster(etcd_release_dir, _PERIODIC_CHECK) as members:
        leader = find_leader(members)
        overwrite_value(members, leader)
        wait_for_alarm(members)
        alarms = members.etcdctl(leader, "alarm list")
        entries = json.loads(members.etcdctl(leader, "member list -w json"))["members"]
        blamed = next(entry["name"] for entry in entries if f"memberID:{entry['ID']} " in alarms)
        (third,) = set(NAMES) - {leader, blamed}
        overwrite_value(members, third, new=b"else-value")

        with keep_trying_to_write(members):
            report = members.run("check-cluster", code=1)
            assert report["diagnosis"] == "corrupt-without-majority"
            _, flow, _, *plan_options = shlex.split(report["alternatives"][-1]["command"])
            assert f"{blamed}:{data_dir(members, blamed)}" in plan_options
            members.run(flow, *plan_options)
            members.run(flow, *(option for option in plan_options if option != "--plan"), "--confirm", "demo")
        assert_repaired(members)


def cause_alarm_about_compacted_value(members: LoopbackCluster, name: str) -> None:
    """Damage a value that a compaction then removes, so that only the hashes of that compaction differ."""
    members.etcdctl(NAMES[0], "put precious next-value")
    revision = json.loads(members.etcdctl(NAMES[0], "put other x -w json"))["header"]["revision"]
    overwrite_value(members, name)
    members.etcdctl(NAMES[0], f"compact --physical {revision}")
    wait_for_alarm(members)


@pytest.mark.extended  # the same repair as that of a leader
def test_a_member_is_rebuilt_although_its_damaged_value_was_compacted(etcd_release_dir: Path) -> None:
    with run_cluster(etcd_release_dir, _COMPACTION_CHECK) as members:
        cause_alarm_about_compacted_value(members, NAMES[2])
        _, flow, _, member, *options = shlex.split(members.run("check-cluster", code=1)["command"])
        assert (flow, member) == ("replace-member", NAMES[2])
        members.run(flow, member, *options)
        assert_repaired(members, "next-value")


@pytest.mark.extended  # tests/unit/advice/test_diagnoses.py has the advice
def test_the_alarm_is_only_cleared_if_the_members_agree_again(etcd_release_dir: Path) -> None:
    with run_cluster(etcd_release_dir, _PERIODIC_CHECK) as members:
        overwrite_value(members, NAMES[2])
        wait_for_alarm(members)
        overwrite_value(members, NAMES[2], b"evil-value", b"good-value")

        report = members.run("check-cluster", code=1)
        assert shlex.split(report["command"])[1:] == ["etcdctl", str(members.file), "--", "alarm", "disarm"]
        members.etcdctl(NAMES[0], "alarm disarm")
        assert_repaired(members)
        members.check_members()


def run_advised_etcdctl_commands(members: LoopbackCluster) -> list[str]:
    """Run the steps of check-cluster, all of which are commands of etcdctl; return the first word of each."""
    steps = members.run("check-cluster", code=1)["steps"]
    requests = [(step["command"] or step["text"]).partition(" -- ")[2] for step in steps]
    for request in requests:
        members.etcdctl(NAMES[0], request)
    return [request.split()[0] for request in requests]


@pytest.mark.extended  # like the alarm that is only cleared
def test_an_alarm_about_a_compaction_without_a_majority_does_not_return(etcd_release_dir: Path) -> None:
    with run_cluster(etcd_release_dir, _COMPACTION_CHECK) as members:
        members.etcdctl(NAMES[0], "put precious next-value")
        revision = json.loads(members.etcdctl(NAMES[0], "put other x -w json"))["header"]["revision"]
        members.etcdctl(NAMES[0], "put other y")
        overwrite_value(members, NAMES[1], new=b"else-value")
        overwrite_value(members, NAMES[2])
        members.etcdctl(NAMES[0], f"compact --physical {revision}")
        wait_for_alarm(members)
        assert run_advised_etcdctl_commands(members) == ["alarm", "compact"]
        assert_repaired(members, "next-value")
