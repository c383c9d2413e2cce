"""The remedies of alerts about data: corrupt, out of space, or without a backup.

The cluster file and the rules have short times and a small quota, so that these alerts fire and end within a minute.
"""

import contextlib
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from deployments.cli.commands import demo
from tasks.machines.hosts.kinds.supervisor import SupervisorHost
from tests.support.etcd.loopback import NAMES
from tests.support.monitoring.scraped_cluster import (
    ScrapedCluster,
    scraped_loopback_cluster,
    wait_until_firing,
    wait_until_resolved,
)
from tests.support.prefect.restore_deployment import data_dir
from tests.support.prefect.server import PrefectServer
from tests.support.skips import NOT_RUN
from tests.support.snapshots.salvage_trials import overwrite_log

# Extended: alert_cases.py has each rule, and the commands have tests of their own.
pytestmark = [pytest.mark.extended, pytest.mark.component, pytest.mark.timeout(900)]

_MIB = 1 << 20
_EXTRA_LINES = """\
monitoring:
  textfile_directory: ./textfiles
  textfile_target: "127.0.0.1:{port}"
  alerts: {{patience: 0, drill_age: 1m}}
"""
_SETTINGS = {
    "etcd": "  quota: 64MiB\n  corruption_checks: false\n  extra: {ETCD_CORRUPT_CHECK_TIME: 2s}\n",
    "snapshots": "  continuous: {interval: 2s}\n",
}
_LIMITS = {
    " > 600\n": " > 30\n",  # EtcdChangesNotStored
    "[5m])) > 0\n": "[30s])) > 0\n",  # EtcdCorrupt
    "[6h:1m]": "[1m:1s]",  # EtcdDataLost
    "[2h], 86400": "[15s], 86400",  # EtcdDiskFull
}


@pytest.fixture(scope="module")
def scraped(
    server: PrefectServer, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ScrapedCluster]:
    """A scraped cluster on which only the bootstrap has run."""
    directory = tmp_path_factory.mktemp("prometheus")
    with scraped_loopback_cluster(
        server, etcd_release_dir, directory, _EXTRA_LINES, settings=_SETTINGS, limits=_LIMITS
    ) as scraped_cluster:
        yield scraped_cluster


def is_critical(scraped: ScrapedCluster, alert: str) -> bool:
    """Return whether the alert fires with the severity critical."""
    return bool(scraped.prometheus.query(f'ALERTS{{alertname="{alert}", severity="critical", alertstate="firing"}}'))


def test_remedies_end_the_alerts_about_unstored_changes_and_missing_drills(scraped: ScrapedCluster) -> None:
    """The alerts fire if nothing has ever run, and again after the worker has died."""
    members = scraped.members
    members.run("snapshot-backup")
    members.run("restore-drill")
    for alert in ("EtcdChangesNeverStored", "EtcdChangesNotStored"):
        wait_until_firing(scraped, alert)
        with members.continuous_backup():
            wait_until_resolved(scraped, alert)
    wait_until_firing(scraped, "EtcdDrillTooOld")
    members.run("restore-drill")
    wait_until_resolved(scraped, "EtcdDrillTooOld")


def test_the_remedy_repairs_a_member_with_different_data(scraped: ScrapedCluster) -> None:
    """A value is changed in its file; etcd's periodic check finds it."""
    members, (first, damaged, _) = scraped.members, NAMES
    members.etcdctl(damaged, "put precious good-value")
    members.etcdctl(damaged, "get precious")
    time.sleep(1)  # ten times as long as etcd collects writes before it commits them to the file
    demo.kill_processes_under(members.root / damaged)
    database = data_dir(members, damaged) / "member/snap/db"
    content = database.read_bytes()
    assert b"good-value" in content
    database.write_bytes(content.replace(b"good-value", b"evil-value"))
    # Not with bootstrap-cluster: its test write would succeed only if it came before the alarm.
    subprocess.run(["sh", "-ec", SupervisorHost(members.cluster.host(damaged)).start_script()], check=True)

    def refused() -> bool:
        with contextlib.suppress(subprocess.CalledProcessError):
            members.etcdctl(first, "put other x")
        return is_critical(scraped, "EtcdCorrupt")

    scraped.prometheus.wait_until(refused, 60)
    report = members.run("check-cluster", code=1)
    # etcd's alarm may also name a healthy member, about which the report then has a line.
    assert [line for line in report["details"] if line.startswith(NAMES)] == [
        f"{damaged}: it differs from that of the others (alarm CORRUPT)"
    ]
    advised_command = report["command"].split()
    assert advised_command[1:] == ["replace-member", str(members.file), damaged, "--confirm", "demo"], advised_command
    members.run("replace-member", *advised_command[3:])
    wait_until_resolved(scraped, "EtcdCorrupt")
    members.etcdctl(first, "put other y")
    assert "good-value" in members.etcdctl(damaged, "get precious --consistency=s")
    assert f"has outvoted the data of {damaged}" in str(members.check_members()["findings"])
    members.run("snapshot-backup", "--accept", "current-data")
    assert "outvoted" not in str(members.check_members()["findings"])


def test_the_remedy_repairs_members_reset_to_an_old_image(scraped: ScrapedCluster) -> None:
    members, images = scraped.members, scraped.folder / "images"
    data_dirs = {name: data_dir(members, name) for name in NAMES}

    def reset(path: Path, image: Path) -> None:
        shutil.rmtree(path)
        shutil.copytree(image, path)

    def while_stopped(action: Callable[[Path, Path], object]) -> None:
        for name in NAMES:
            demo.kill_processes_under(members.root / name)
        for name, path in data_dirs.items():
            action(path, images / name)
        members.run("bootstrap-cluster")

    while_stopped(shutil.copytree)
    for number in range(11):
        members.etcdctl(NAMES[0], f"put written/{number} x")
    members.run("snapshot-backup")
    time.sleep(5)  # Prometheus has to see the new revision
    while_stopped(reset)
    assert "written" not in members.etcdctl(NAMES[0], "get written/ --prefix")
    wait_until_firing(scraped, "EtcdDataLost")
    assert members.run("check-cluster", code=1)["headline"].startswith("DATA MISSING: the cluster lacks writes")
    members.run("disaster-restore", "--snapshot", "latest", "--confirm", "demo")
    assert members.etcdctl(NAMES[0], "get written/ --prefix --keys-only").count("written/") == 11
    wait_until_resolved(scraped, "EtcdDataLost")


def test_the_remedy_ends_the_alert_about_a_nearly_full_database(scraped: ScrapedCluster) -> None:
    members, value = scraped.members, scraped.members.root / "value"
    growth_alerts = ("EtcdDatabaseGrowsFast", "EtcdQuotaUsedSoon")
    value.write_bytes(b"x" * (_MIB // 8))  # a write copies the values next to it: larger ones would exceed the quota

    def read_database_bytes() -> int:
        (endpoint,) = json.loads(members.etcdctl(NAMES[0], "endpoint status -w json"))
        return int(endpoint["Status"]["dbSize"])

    while read_database_bytes() < 61 * _MIB:
        members.etcdctl(NAMES[0], f"put large/{time.time()} <{value}")
    scraped.prometheus.wait_until(lambda: is_critical(scraped, "EtcdQuotaNearlyUsed"), 60)
    wait_until_firing(scraped, *growth_alerts)
    findings = [
        finding for finding in members.run("check-cluster", code=1)["findings"] if finding["check"] == "database"
    ]
    assert all("raise etcd.quota" in finding["remedy"] for finding in findings), findings
    members.file.write_text(members.file.read_text().replace("quota: 64MiB", "quota: 1GiB"))
    members.run("bootstrap-cluster")
    wait_until_resolved(scraped, "EtcdQuotaNearlyUsed", *growth_alerts)
    assert members.run("maintain-cluster", "--largest")["largest"][0]["prefix"] == "large/"


@pytest.fixture
def small_disk(scraped: ScrapedCluster) -> Iterator[Path]:
    """An empty small disk, mounted at the last member's data directory; that member loses its data afterwards."""
    members, name = scraped.members, NAMES[2]
    demo.kill_processes_under(members.root / name)
    data = Path(members.cluster.host(name).paths.data_dir)
    options = f"mode=700,size={1400 * _MIB}"
    if os.geteuid() or subprocess.run(["mount", "-t", "tmpfs", "-o", options, "none", data], check=False).returncode:
        pytest.skip(f"{NOT_RUN}mounting a small disk needs root")
    try:
        yield data
    finally:
        demo.kill_processes_under(members.root / name)
        subprocess.run(["umount", "-l", data], check=True)


def test_the_remedy_frees_a_disk_with_data_of_replaced_members(scraped: ScrapedCluster, small_disk: Path) -> None:
    """Another program takes the space; a member that was replaced twice has left its data."""
    members, name = scraped.members, NAMES[2]
    advised_command = members.run("check-cluster", code=1)["command"].split()
    assert advised_command[1:] == ["replace-member", str(members.file), name, "--confirm", "demo"], advised_command
    members.run("replace-member", *advised_command[3:])
    demo.kill_processes_under(members.root / name)
    shutil.rmtree(data_dir(members, name) / "member/snap")
    overwrite_log(data_dir(members, name), 0, bytes(4096))
    members.run("replace-member", *advised_command[3:])
    with (small_disk / "other").open("wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(small_disk).free - 1000 * _MIB)
    findings = members.check_members()["findings"]
    assert [finding["level"] for finding in findings if finding["check"] == "disk"].count("warning") == 1
    scraped.prometheus.wait_until(lambda: is_critical(scraped, "EtcdDiskFull"), 60)
    members.run("snapshot-backup")
    members.run("restore-drill")
    assert "--keep 0 removes it" in members.run("prune-data-dirs", "--plan")["plan"]["notes"][-1]
    prune = ("prune-data-dirs", "--keep", "0", "--confirm", "demo")
    (refusal,) = members.run(*prune, code=3)["errors"]  # a part of a log without its database can't be stored
    assert "no complete write-ahead log" in refusal["message"]
    assert "--accept no-safety-snapshot" in refusal["remedy"]
    members.run(*prune, "--accept", "no-safety-snapshot")
    wait_until_resolved(scraped, "EtcdDiskFull")
