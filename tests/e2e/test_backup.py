"""snapshot-backup on real hosts, into a directory and an S3 server in parallel."""

import json
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from tasks.data.snapshots import CatalogEntry
from tasks.data.snapshots.catalog import read_catalog
from tasks.data.snapshots.download.fetch import download_snapshot
from tasks.data.snapshots.format.signing import load_trusted_public_keys
from tasks.data.snapshots.stores.base import SnapshotStore
from tasks.data.snapshots.stores.directory import DirectoryStore
from tests.lab.hosts import LabHost
from tests.lab.lab import Lab
from tests.lab.system import wait_until
from tests.support.cli.cluster_cli import (
    STATE_FILE,
    CliResult,
    ClusterCli,
    RunningCluster,
    etcdctl,
    main_pid,
    read_timeline,
)
from tests.support.cli.fixtures import MakeProduct
from tests.support.s3.fixtures import running_s3
from tests.support.s3.server import S3Server

__all__ = ["running_s3"]


@dataclass
class BackedUpCluster:
    """A cluster of three whose file names two stores."""

    product: ClusterCli
    hosts: list[LabHost]
    s3: S3Server
    bucket: str
    content: dict[str, Any] = field(default_factory=dict)

    @property
    def directory(self) -> Path:
        return self.product.directory / "backups"

    @property
    def local(self) -> SnapshotStore:
        return DirectoryStore("local", self.directory, "prod-a")

    @property
    def remote(self) -> SnapshotStore:
        return self.s3.store(self.bucket)

    def write_cluster_file(self, **snapshots: Any) -> None:
        """Write the cluster file, with more keys under ``snapshots``."""
        self.directory.mkdir(exist_ok=True)
        stores = [{"name": "local", "directory": str(self.directory)}, {"name": "offsite", "s3": self.bucket_keys}]
        self.product.write(self.content | {"snapshots": {"stores": stores, "encryption": "none"} | snapshots})

    @property
    def bucket_keys(self) -> dict[str, Any]:
        keys = {"access_key": "env:KEY_ID", "secret_key": "env:KEY_SECRET"}
        return {"bucket": self.bucket, "endpoint": self.s3.tls_endpoint, "ca": str(self.s3.ca), **keys}

    def backup(self, *words: str, code: int = 0, **options: Any) -> CliResult:
        result = self.product.run("snapshot-backup", *words, **options)
        assert result.code == code, result.output
        return result

    def entries(self, store: SnapshotStore) -> list[CatalogEntry]:
        from tasks.base.config.load import load_cluster

        return list(
            read_catalog(store, "prod-a", load_trusted_public_keys(load_cluster(self.product.file).cluster)).entries
        )


@pytest.fixture(scope="module")
def cluster(lab: Lab, make_product: MakeProduct, running_s3: S3Server) -> BackedUpCluster:
    product, hosts = make_product(), lab.boot_fresh_hosts(3)
    content = product.write_cluster_file(hosts, ssh={"connect_timeout": 5})
    user = running_s3.owner
    product.environ |= {"KEY_ID": user.access_key, "KEY_SECRET": user.secret_key}
    backed_up = BackedUpCluster(product, hosts, running_s3, running_s3.make_bucket(), content)
    backed_up.write_cluster_file()
    product.bootstrap()
    hosts[0].exec("head -c 900000 /dev/urandom | base64 -w0 >/tmp/value")
    for number in range(24):
        etcdctl(hosts[0], f"put /big/{number} </tmp/value")
    return backed_up


@pytest.fixture
def backed_up(cluster: BackedUpCluster) -> Iterator[BackedUpCluster]:
    """The cluster, with empty stores."""
    cluster.write_cluster_file()
    yield cluster
    shutil.rmtree(cluster.directory, ignore_errors=True)
    # Where it is remembered that there was one.
    shutil.rmtree(cluster.product.state_dir / "clusters", ignore_errors=True)
    for store in (cluster.local, cluster.remote):
        for entry in list(store.list("")):
            store.delete(entry.key)
        store.sweep(datetime.now(UTC) + timedelta(minutes=1))


def find_follower(backed_up: BackedUpCluster) -> LabHost:
    running = RunningCluster(backed_up.product, backed_up.hosts)
    return running.others(running.leader())[0]


def read_backup_timeline(backed_up: BackedUpCluster) -> int | None:
    (entry,) = backed_up.entries(backed_up.local)
    return entry.manifest.timeline.number if entry.manifest.timeline else None


def newest_revision(host: LabHost) -> int:
    (status,) = json.loads(etcdctl(host, "endpoint status -w json"))
    return int(status["Status"]["header"]["revision"])


def test_both_stores_get_the_same_snapshot_of_the_current_revision(backed_up: BackedUpCluster, tmp_path: Path) -> None:
    pids = [main_pid(host) for host in backed_up.hosts]
    revision = newest_revision(backed_up.hosts[0])
    plan_report = backed_up.backup("--plan").json
    assert plan_report["applied"] is False
    assert plan_report["plan"]["method"] == "stream"
    assert list(backed_up.directory.iterdir()) == []

    result = backed_up.backup("--reason", "before the upgrade", "--requested-by", "alice").json
    assert (result["partial"], result["failed"], set(result["stores"])) == (False, {}, {"local", "offsite"})
    for store in (backed_up.local, backed_up.remote):
        (entry,) = backed_up.entries(store)
        manifest = entry.manifest
        assert (entry.id, entry.level, entry.invalid_reason) == (result["snapshot"], "stored", "")
        assert (manifest.revision_min, manifest.revision_max) == (revision, revision)
        assert (manifest.requested_by, manifest.reason) == ("alice", "before the upgrade")
        assert manifest.cluster_uuid == read_timeline(backed_up.hosts[0])["uuid"]
        downloaded = download_snapshot(entry, store, None, tmp_path / f"{store.name}.db")
        assert downloaded.digest.has_trailer
    assert (tmp_path / "local.db").read_bytes() == (tmp_path / "offsite.db").read_bytes()
    assert [main_pid(host) for host in backed_up.hosts] == pids
    assert all(host.exec("ls /var/lib/etcd-flows/lock 2>/dev/null; true") == "" for host in backed_up.hosts)


def test_a_store_that_refuses_is_reported_as_a_partial_backup(backed_up: BackedUpCluster) -> None:
    result = backed_up.backup(code=1, KEY_SECRET="wrong-" + "x" * 34)
    assert result.json["partial"] is True
    assert list(result.json["failed"]) == ["offsite"]
    assert result.json["failed"]["offsite"]["remedy"]
    assert "wrong-" not in result.output
    assert len(backed_up.entries(backed_up.local)) == 1
    assert backed_up.entries(backed_up.remote) == []
    text = backed_up.backup(code=1, KEY_SECRET="wrong-" + "x" * 34, as_json=False).stdout
    assert "but NOT IN ALL STORES" in text
    assert "FAILED: offsite" in text


def test_a_backup_without_a_store_is_an_input_error(backed_up: BackedUpCluster) -> None:
    backed_up.product.write({key: value for key, value in backed_up.content.items() if key != "snapshots"})
    result = backed_up.backup(code=2)
    assert "no store for snapshots is configured" in result.errors[0]["message"]


def test_the_host_of_a_stopped_member_decides_the_timeline_if_the_others_do_not(backed_up: BackedUpCluster) -> None:
    stopped = find_follower(backed_up)
    forgetful = next(host for host in backed_up.hosts if host is not stopped)
    number = read_timeline(stopped)["number"]
    stopped.exec("systemctl stop etcd")
    forgetful.exec(f"mv {STATE_FILE} /root/state")
    try:
        backed_up.backup()
    finally:
        forgetful.exec(f"mv /root/state {STATE_FILE}")
        stopped.exec("systemctl start etcd")
    assert read_backup_timeline(backed_up) == number


def test_a_backup_does_not_wait_for_a_host_that_is_cut_off(backed_up: BackedUpCluster) -> None:
    follower = find_follower(backed_up)
    follower.disconnect()
    try:
        output = backed_up.backup(as_json=False).output
    finally:
        follower.reconnect()
    assert f"{follower.name}: not locked there: its member does not respond" in output
    assert read_backup_timeline(backed_up) == read_timeline(follower)["number"]
    wait_until("it serves again", lambda: follower.exec_result("etcdctl endpoint health").returncode == 0, 60)
