"""Alerts that fire for a reason, and end when the command that docs/alerts.md names for them has run.

Others are in test_data_remedies.py and tests/e2e/test_monitoring.py.
"""

import json
import os
import shutil
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from deployments.cli.commands import demo
from deployments.cli.commands.monitoring import write_changed_files
from tasks.data.snapshots import open_repository
from tasks.data.snapshots.format.signing import ensure_signing_key
from tasks.operations.monitoring.prometheus import render_prometheus_files
from tests.support.etcd.loopback import NAMES
from tests.support.monitoring.scraped_cluster import (
    ScrapedCluster,
    scraped_loopback_cluster,
    wait_until_firing,
    wait_until_resolved,
)
from tests.support.prefect.restore_deployment import data_dir
from tests.support.prefect.server import PrefectServer
from tests.support.snapshots.store_builder import add_stored_snapshot

# Extended: alert_cases.py has each rule, and the commands have tests of their own.
pytestmark = [pytest.mark.extended, pytest.mark.component, pytest.mark.timeout(900)]

_AT_ONCE = """\
monitoring: {{textfile_directory: ./textfiles, textfile_target: "127.0.0.1:{port}", alerts: {{patience: 0}}}}
"""
_MIB = 1 << 20


@pytest.fixture(scope="module")
def scraped(
    server: PrefectServer, etcd_release_dir: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ScrapedCluster]:
    """A scraped cluster whose certificates and CA expire soon."""
    directory = tmp_path_factory.mktemp("prometheus")
    short = {"./operator}": "./operator, leaf_days: 20, ca_days: 100}"}
    with scraped_loopback_cluster(server, etcd_release_dir, directory, _AT_ONCE, short) as scraped_cluster:
        # With the defaults, the file would look like a copy from before these settings.
        file = scraped_cluster.members.file
        file.write_text(file.read_text().replace("./operator}", "./operator, leaf_days: 400, ca_days: 4000}"))
        yield scraped_cluster


def test_remedies_end_the_alerts_about_missing_checks_and_expiring_certificates(scraped: ScrapedCluster) -> None:
    members = scraped.members
    wait_until_firing(scraped, "EtcdFlowsSilent")
    members.check_members()
    wait_until_resolved(scraped, "EtcdFlowsSilent")
    wait_until_firing(scraped, "EtcdCertificateEnds", "EtcdCaEnds", "EtcdBackupMissing")
    members.run("renew-certificates")
    wait_until_resolved(scraped, "EtcdCertificateEnds")
    for stage in ("trust", "issue", "retire"):
        members.run("rotate-ca", "--stage", stage, "--confirm", "demo")
    wait_until_resolved(scraped, "EtcdCaEnds")


def test_remedies_end_the_alerts_about_backups_and_drills(scraped: ScrapedCluster) -> None:
    members = scraped.members
    members.run("snapshot-backup")
    wait_until_resolved(scraped, "EtcdBackupMissing")
    wait_until_firing(scraped, "EtcdNeverDrilled")
    members.run("restore-drill")
    wait_until_resolved(scraped, "EtcdNeverDrilled")

    backups = members.root / "backups"
    moved_dir = backups.rename(members.root / "away")
    backups.write_text("no directory any more")
    members.run("snapshot-backup", code=1)
    members.run("restore-drill", code=1)
    wait_until_firing(scraped, "EtcdBackupFailed", "EtcdStoreUnreadable", "EtcdDrillFailed")
    backups.unlink()
    moved_dir.rename(backups)
    members.run("snapshot-backup")
    members.run("restore-drill")
    wait_until_resolved(scraped, "EtcdBackupFailed", "EtcdStoreUnreadable", "EtcdDrillFailed")


def test_the_remedy_ends_the_alert_about_a_backup_dated_in_the_future(scraped: ScrapedCluster) -> None:
    """A backup of the same cluster was taken while a clock was wrong."""
    members = scraped.members
    members.run("snapshot-backup")
    with open_repository(members.cluster) as repository:
        (store,), (catalog,) = repository.stores.values(), repository.catalogs
        future_snapshot = add_stored_snapshot(
            store,
            datetime.now(UTC) + timedelta(hours=2),
            key=ensure_signing_key(members.cluster),
            cluster="demo",
            etcd_cluster_id=catalog.entries[0].manifest.etcd_cluster_id,
            revision_min=1,
            revision_max=1,
            raft_index=catalog.entries[0].manifest.raft_index,
        )
    members.check_members()
    wait_until_firing(scraped, "EtcdBackupOfFuture")
    members.run("snapshot-backup")
    members.run("prune-snapshots", "--remove", future_snapshot.id)
    wait_until_resolved(scraped, "EtcdBackupOfFuture")


def test_the_remedy_starts_members_that_are_down(scraped: ScrapedCluster) -> None:
    """First one member is down, then the majority; the advice of check-cluster is followed."""
    members = scraped.members
    for names, alert in ((NAMES[:1], "EtcdMemberDown"), (NAMES[:2], "EtcdQuorumLost")):
        for name in names:
            demo.kill_processes_under(members.root / name)
        wait_until_firing(scraped, alert)
        advised_command = members.run("check-cluster", code=1)["command"].split()
        assert advised_command[:2] == ["etcd-flows", "bootstrap-cluster"], advised_command
        members.run("bootstrap-cluster")
        wait_until_resolved(scraped, alert)


def test_the_remedy_replaces_a_member_without_its_data(scraped: ScrapedCluster) -> None:
    """The member is replaced as check-cluster advises; then it is removed and added again."""
    members, name = scraped.members, NAMES[2]
    demo.kill_processes_under(members.root / name)
    shutil.rmtree(data_dir(members, name) / "member")
    wait_until_firing(scraped, "EtcdMemberDown")
    advised_command = members.run("check-cluster", code=1)["command"].split()
    assert advised_command[1:] == ["replace-member", str(members.file), name, "--confirm", "demo"], advised_command
    members.run("replace-member", name, "--confirm", "demo")
    wait_until_resolved(scraped, "EtcdMemberDown")
    members.run("remove-member", name, "--confirm", "demo")
    members.run("add-member", name, "--confirm", "demo")
    wait_until_resolved(scraped, "EtcdMemberDown")


def test_the_remedy_restores_missing_targets(scraped: ScrapedCluster) -> None:
    directory = scraped.folder / "etcd"
    (targets,) = directory.glob("*targets*")
    targets.unlink()
    wait_until_firing(scraped, "EtcdNotWatched")
    write_changed_files(directory, render_prometheus_files(scraped.members.cluster))
    wait_until_resolved(scraped, "EtcdNotWatched")


def test_the_remedy_defragments_a_database_of_free_pages(scraped: ScrapedCluster) -> None:
    members = scraped.members
    value = members.root / "value"
    value.write_bytes(b"x" * _MIB)
    for _ in range(130):
        members.etcdctl(NAMES[0], f"put fill <{value}")
    revision = json.loads(members.etcdctl(NAMES[0], "get fill -w json --keys-only"))["header"]["revision"]
    members.etcdctl(NAMES[0], f"--command-timeout=25s compact --physical {revision}")
    free_pages_query = f"etcd_mvcc_db_total_size_in_use_in_bytes < {10 * _MIB}"

    def is_compacted() -> bool:  # members compact at their own pace, and update the size at the next write
        members.etcdctl(NAMES[0], "put fill x")
        return len(scraped.prometheus.query(free_pages_query)) == len(NAMES)

    scraped.prometheus.wait_until(is_compacted, 60)
    wait_until_firing(scraped, "EtcdFragmented")
    members.run("maintain-cluster")
    wait_until_resolved(scraped, "EtcdFragmented")


def test_a_drill_that_takes_too_long_fires_an_alert(scraped: ScrapedCluster) -> None:
    """The database has grown; the limit is between the durations of the drills before and after that."""
    members, value = scraped.members, scraped.members.root / "value"

    def run_drill() -> float:
        members.run("snapshot-backup")
        members.run("restore-drill")
        time.sleep(3)  # three evaluation intervals of Prometheus
        return float(scraped.prometheus.query("etcd_flows_drill_duration_seconds")[0]["value"][1])

    before = run_drill()
    value.write_bytes(os.urandom(_MIB))
    for number in range(400):
        members.etcdctl(NAMES[0], f"put grown/{number} <{value}")
    max_seconds = (before + run_drill()) / 2
    members.file.write_text(f"{members.file.read_text()}drill: {{rto: {max_seconds:.0f}s}}\n")
    write_changed_files(scraped.folder / "etcd", render_prometheus_files(members.cluster))
    scraped.prometheus.reload()
    wait_until_firing(scraped, "EtcdDrillSlow")
    members.etcdctl(NAMES[0], "del --prefix grown/")
    revision = json.loads(members.etcdctl(NAMES[0], "get grown -w json"))["header"]["revision"]
    members.etcdctl(NAMES[0], f"--command-timeout=25s compact --physical {revision}")
    members.run("maintain-cluster", "--all")
    run_drill()
    wait_until_resolved(scraped, "EtcdDrillSlow")
