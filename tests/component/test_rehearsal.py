"""Upgrades rehearsed on copies of a real cluster, which serves writes meanwhile."""

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from tasks.base.config.cluster import DrillHost
from tasks.base.local.unprivileged import UNPRIVILEGED_ID
from tasks.data.cluster.facts import gather_all_facts
from tasks.machines.etcd.etcdctl import etcdctl_command_line
from tasks.machines.releases.etcd_versions import NEWEST_ETCD_VERSIONS
from tasks.operations.upgrades.rehearsal import UpgradeRehearsal, rehearse_upgrade
from tests.lab import releases
from tests.lab.system import wait_until
from tests.support.etcd.loopback import NAMES, LoopbackCluster, bare_loopback_hosts, run_loopback_cluster
from tests.support.processes import processes_using

pytestmark = pytest.mark.component
OLD, NEXT, LAST = NEWEST_ETCD_VERSIONS.values()
COUNT = "  snapshot_count: 100\n"


@pytest.fixture(scope="module")
def members() -> Iterator[LoopbackCluster]:
    """Three members of the oldest version that we support; they still accept requests of its v2 API."""
    first = {COUNT: f'{COUNT}  extra: {{ETCD_ENABLE_V2: "true"}}\n'}
    with run_loopback_cluster(
        releases.ensure_mirror([OLD, NEXT, LAST]), OLD, {}, settings={"etcd": COUNT}, bootstrap_replacements=first
    ) as loopback_cluster:
        yield loopback_cluster


@contextmanager
def background_writes(members: LoopbackCluster) -> Iterator[list[str]]:
    """Write keys continuously during the block; yield the list of those that were acknowledged."""
    acknowledged, end = list[str](), threading.Event()

    def write() -> None:
        while not end.is_set():
            key = f"/load/{len(acknowledged)}"
            members.etcdctl(NAMES[len(acknowledged) % 3], f"put {key} {'x' * 3000}")
            acknowledged.append(key)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield acknowledged
    finally:
        end.set()
        thread.join()


def rehearse(members: LoopbackCluster, *versions: str, place: DrillHost | None = None) -> UpgradeRehearsal:
    cluster = members.cluster
    return rehearse_upgrade(cluster, gather_all_facts(cluster), versions, drill_host=place)


@pytest.mark.extended  # tests/e2e/test_upgrade.py passes through the same versions
def test_copies_of_all_members_pass_through_all_versions_without_touching_the_cluster(
    members: LoopbackCluster, tmp_path: Path
) -> None:
    before = members.pids()
    with background_writes(members) as keys:
        wait_until("the members have taken a raft snapshot", lambda: len(keys) > 100, 300)
        rehearsal = rehearse(members, OLD, NEXT, LAST, place=DrillHost(members.cluster.hosts[0], str(tmp_path)))
    assert (rehearsal.failure, rehearsal.snapshot_only_reason, rehearsal.machine) == ("", "", NAMES[0])
    assert rehearsal.ok
    assert [(stage.version, sorted(name for name, _ in stage.restart_seconds)) for stage in rehearsal.versions] == [
        (version, list(NAMES)) for version in (OLD, NEXT, LAST)
    ]
    assert members.pids() == before
    assert sorted(members.etcdctl(NAMES[0], "get /load --prefix --keys-only").split()) == sorted(keys)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.extended  # like the rehearsal with all members
def test_only_a_snapshot_is_rehearsed_without_disk_space_for_all_members(members: LoopbackCluster) -> None:
    rehearsal = rehearse(members, OLD, NEXT, LAST, place=DrillHost(members.cluster.hosts[0], "/proc"))
    assert rehearsal.ok
    assert [(stage.version, len(stage.restart_seconds)) for stage in rehearsal.versions] == [
        (OLD, 1),
        (NEXT, 1),
        (LAST, 1),
    ]
    assert "/proc has 0 B free" in rehearsal.snapshot_only_reason


@pytest.mark.extended  # like the rehearsal that ends
def test_the_copies_are_removed_after_the_run_is_killed(members: LoopbackCluster, tmp_path: Path) -> None:
    """The watchdog acts once the last heartbeat is old."""
    program = f"""
from pathlib import Path
from tasks.data.cluster.facts import gather_all_facts
from tasks.base.config.cluster import DrillHost
from tasks.operations.upgrades.rehearsal import rehearse_upgrade
from tests.support.etcd.loopback import LoopbackCluster
cluster = LoopbackCluster(Path({str(members.root)!r}), {{}}).cluster
drill_host = DrillHost(cluster.hosts[0], {str(tmp_path)!r})
rehearse_upgrade(cluster, gather_all_facts(cluster), {(OLD, NEXT)!r}, drill_host=drill_host)
"""
    run = subprocess.Popen([sys.executable, "-c", program])
    wait_until("a copy runs", lambda: any(tmp_path.glob("*/*/pid")), 120, max_interval=0.1)
    run.kill()
    run.wait()
    (place,) = tmp_path.iterdir()

    def data_users() -> set[int]:
        return {user for name in NAMES for user in processes_using(place / name / "data").values()}

    wait_until("a copy has opened its data", lambda: bool(data_users()), 120)
    assert data_users() == {os.geteuid() or UNPRIVILEGED_ID}

    def is_removed() -> bool:
        with suppress(FileNotFoundError):  # each time: a heartbeat of the killed run may still arrive
            os.utime(place / "beat", (0, 0))
        return not place.exists()

    wait_until("its directory is gone", is_removed, 60)
    wait_until("its processes have ended", lambda: not processes_using(place), 30)


@pytest.mark.extended
def test_log_entries_that_a_new_version_cannot_read_fail_the_rehearsal(members: LoopbackCluster) -> None:
    """They are still in the log, and etcd 3.7.3 can't read them (design.md#upgrade-path)."""
    release = replace(members.cluster.release, source=str(releases.ensure_mirror([OLD, NEXT, "3.7.3"])))
    # Like a quiet cluster, the copies must take no raft snapshot: etcd does not read the entries before one.
    cluster = replace(members.cluster, release=release, etcd=members.cluster.etcd.replace(snapshot_count=100_000))
    rehearsal = rehearse_upgrade(cluster, gather_all_facts(cluster), (OLD, NEXT, "3.7.3"), drill_host=None)
    assert [stage.version for stage in rehearsal.versions] == [OLD, NEXT]
    assert "does not work with etcd 3.7.3: execute job failed: unmarshal should never fail" in rehearsal.failure


@pytest.mark.extended  # it needs a second rehearsal; the first test has one that succeeds
def test_a_v2_key_fails_the_rehearsal(members: LoopbackCluster) -> None:
    """A single key that was written through the v2 API, years ago."""
    host = members.cluster.host(NAMES[0])
    files = [
        word
        for word in etcdctl_command_line(host).replace("=", " ").split(" --")
        if word.startswith(("cacert", "cert", "key"))
    ]
    words = f"curl -sSf --{' --'.join(files)} {host.client_url}/v2/keys/old -XPUT -d value=x"
    subprocess.run(words.split(), check=True)
    rehearsal = rehearse(members, OLD, NEXT, LAST)
    assert [stage.version for stage in rehearsal.versions] == [OLD]
    assert f"does not work with etcd {NEXT}" in rehearsal.failure
    assert "--v2-deprecation" in rehearsal.failure


@pytest.mark.extended  # it needs a cluster of its own
def test_a_cluster_whose_only_user_has_a_password_is_rehearsed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCD_PASSWORD", "pw")
    with bare_loopback_hosts(releases.ensure_mirror([OLD, NEXT]), OLD, {"ETCD_PASSWORD": "pw"}) as member:
        settings = yaml.safe_load(member.file.read_text())
        ports = {"client_port": 12479, "peer_port": 12480, "metrics_port": 12481}  # `members` has the same addresses
        settings["hosts"] = [settings["hosts"][0] | ports]
        settings["client_login"] = {"user": "root", "password": "env:ETCD_PASSWORD"}
        member.file.write_text(yaml.safe_dump(settings))
        member.run("bootstrap-cluster")
        for command in ("user add root:pw", "user grant-role root root", "auth enable"):
            member.etcdctl(NAMES[0], command)
        host = member.cluster.hosts[0]
        with_copies = rehearse(member, OLD, NEXT, place=DrillHost(host, str(tmp_path)))
        with_snapshot = rehearse(member, OLD, NEXT, place=DrillHost(host, "/proc"))
    assert (with_copies.ok, with_copies.snapshot_only_reason) == (True, "")
    assert with_snapshot.ok
    assert with_snapshot.snapshot_only_reason
