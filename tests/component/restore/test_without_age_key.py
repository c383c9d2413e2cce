"""A worker that can encrypt backups, but not decrypt them, restores what a surviving member has."""

import shutil
from pathlib import Path

import pyrage
import pytest

from deployments.cli.commands.demo import kill_processes_under
from tests.lab.releases import VERSIONS
from tests.support.etcd.loopback import NAMES, run_loopback_cluster

pytestmark = [pytest.mark.extended, pytest.mark.component, pytest.mark.timeout(600)]  # it needs a cluster of its own


def test_the_data_of_a_survivor_is_restored_without_the_age_key(etcd_release_dir: Path) -> None:
    encryption = f"  encryption: {{recipients: [{pyrage.x25519.Identity.generate().to_public()}]}}\n"
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}, settings={"snapshots": encryption}) as members:
        members.run("snapshot-backup")
        members.etcdctl(NAMES[0], "put greeting hello")
        for host in members.cluster.hosts[1:]:
            kill_processes_under(members.root / host.name)
            shutil.rmtree(host.paths.data_dir)

        members.run("disaster-restore", "--plan")
        report = members.run("disaster-restore", "--confirm", members.cluster.name)

        assert report["applied"]
        assert members.etcdctl(NAMES[2], "get greeting --print-value-only").strip() == "hello"
        members.check_members()
