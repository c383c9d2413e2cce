"""A cluster that etcd-flows has built, whose only etcd user has a password."""

from pathlib import Path

import pytest

from tasks.base.config.release import DEFAULT_ETCD_VERSION
from tests.support.etcd.loopback import NAMES, run_loopback_cluster

# tests/component/etcd/test_connection.py has each request with a password.
pytestmark = [pytest.mark.component, pytest.mark.extended, pytest.mark.timeout(600)]

LOGIN = "client_login: {user: root, password: env:ETCD_PASSWORD}\n"


def test_members_are_restarted_with_the_password_and_restored_to_data_that_needs_none(etcd_release_dir: Path) -> None:
    with run_loopback_cluster(etcd_release_dir, DEFAULT_ETCD_VERSION, {"ETCD_PASSWORD": "pw"}, LOGIN) as members:
        members.etcdctl(NAMES[0], "put kept before")
        snapshot_id = members.run("snapshot-backup")["snapshot"]
        for command in ("put kept after", "user add root:pw", "user grant-role root root", "auth enable"):
            members.etcdctl(NAMES[0], command)
        pids = members.pids()
        members.run("maintain-cluster", "--all")
        assert set(members.pids().values()).isdisjoint(pids.values())

        password = members.environ.pop("ETCD_PASSWORD")
        (error,) = members.run("disaster-restore", "--snapshot", snapshot_id, "--plan", code=2)["errors"]
        assert "env:ETCD_PASSWORD" in error["message"], "it must not pass for a lost quorum"
        members.environ["ETCD_PASSWORD"] = password

        restore = ("disaster-restore", "--snapshot", snapshot_id, "--confirm", "demo")
        (error,) = members.run(*restore, code=3)["errors"]
        assert "would turn authentication off" in error["message"]
        assert members.run(*restore, "--accept", "auth-off")["loss"]["auth"] == "turned-off"
        assert [members.etcdctl(name, "get kept --print-value-only") for name in NAMES] == ["before\n"] * 3
