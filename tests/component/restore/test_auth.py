"""No restore opens a cluster that was closed, whatever is left to show that it was."""

import shutil
from pathlib import Path

import pytest

from deployments.cli.commands import demo
from tasks.base.config.etcd import admin_common_names
from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tasks.data.snapshots import open_repository
from tests.lab.system import wait_until
from tests.support.etcd.loopback import NAMES, LoopbackCluster, run_loopback_cluster

pytestmark = [pytest.mark.component, pytest.mark.timeout(600)]


def enable_auth(members: LoopbackCluster) -> None:
    for user in ("root", *admin_common_names(NAMES)):
        members.etcdctl(NAMES[0], f"user add {user} --no-password")
        members.etcdctl(NAMES[0], f"user grant-role {user} root")
    members.etcdctl(NAMES[0], "auth enable")


def has_snapshot_with_auth(members: LoopbackCluster) -> bool:
    with open_repository(members.cluster) as repository:
        return any(entry.manifest.auth and entry.manifest.auth.is_enabled for entry in repository.catalogs[0].entries)


def read_refusal(members: LoopbackCluster, *words: str) -> str:
    (error,) = members.run(*words, "--plan", code=3)["errors"]
    assert "would turn authentication off" in error["message"]
    assert "--accept auth-off" in error["remedy"]
    return str(error["message"])


def test_a_closed_cluster_stays_closed(etcd_release_dir: Path) -> None:
    settings = {"snapshots": "  continuous: {interval: 1s}\n"}
    with run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {}, settings=settings) as members:
        members.etcdctl(NAMES[0], "put secret x")
        open_id, file = members.run("snapshot-backup")["snapshot"], members.root / "open.db"
        members.etcdctl(NAMES[0], f"snapshot save {file}")
        enable_auth(members)
        for source in (("--snapshot", "latest"), ("--file", str(file))):
            assert "on the running members" in read_refusal(members, "disaster-restore", *source)

        with members.continuous_backup():
            wait_until("the change has led to a snapshot", lambda: has_snapshot_with_auth(members), 120)
        members.etcdctl(NAMES[0], "user add late --no-password")
        loss = members.run("disaster-restore", "--snapshot", "latest", "--plan")["loss"]
        assert loss["auth"] == "reverted"

        for name in NAMES:
            demo.kill_processes_under(members.root / name)
        refusal = read_refusal(members, "disaster-restore", "--snapshot", open_id)
        assert any(f"enabled in {name}:" in refusal for name in NAMES)

        for name in NAMES:
            for member_dir in Path(members.cluster.host(name).paths.data_dir).glob("**/member"):
                shutil.rmtree(member_dir)
        assert "enabled in snapshot" in read_refusal(members, "disaster-restore", "--file", str(file))

        assert members.run("disaster-restore", "--confirm", "demo")["loss"]["auth"] is None
        assert "Authentication Status: true" in members.etcdctl(NAMES[1], "auth status")
