"""A member that runs without a quorum: its files are copied, unless only its process has all of its data."""

import json
import os
import time
from pathlib import Path

import pytest

from tests.lab.releases import VERSIONS
from tests.support.bench.situations import lose_quorum
from tests.support.cli.cluster_cli import KILLED_CLI
from tests.support.etcd.loopback import NAMES, run_loopback_cluster
from tests.support.snapshots.salvage_trials import overwrite_log

pytestmark = pytest.mark.component


def test_its_files_are_restored_if_they_are_intact_and_otherwise_its_snapshot(etcd_release_dir: Path) -> None:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as members:
        for is_log_damaged in (False, True):
            members.etcdctl(NAMES[0], f"put kept/{is_log_damaged} x")
            lease = json.loads(members.etcdctl(NAMES[0], "lease grant 600 -w json"))["ID"]
            members.etcdctl(NAMES[0], f"put --lease {lease:x} leader x")
            lose_quorum(members)
            database = max(members.root.glob(f"{NAMES[0]}/**/[0-9]*/member/snap/db"))
            if is_log_damaged:
                overwrite_log(database.parents[2], 0, bytes(4096))
            written = database.stat().st_mtime_ns

            members.run("disaster-restore", "--plan")
            assert (database.stat().st_mtime_ns != written) is is_log_damaged, "etcd commits before each snapshot"
            members.run("disaster-restore", "--confirm", "demo")
            for name in NAMES:
                keys = members.etcdctl(name, "get '' --prefix --keys-only").split()
                assert keys == ["kept/False", "kept/True"][: 1 + is_log_damaged]


def test_long_leases_of_fresh_data_are_kept_although_the_restore_is_resumed_later(etcd_release_dir: Path) -> None:
    with run_loopback_cluster(etcd_release_dir, VERSIONS[0], {}) as members:
        for key, ttl in (("lock", 1799), ("session", 1800)):
            lease = json.loads(members.etcdctl(NAMES[0], f"lease grant {ttl} -w json"))["ID"]
            members.etcdctl(NAMES[0], f"put --lease {lease:x} {key} x")
        lose_quorum(members)
        (survivor_dir,) = members.root.glob(f"{NAMES[0]}/**/[0-9]*/member")
        members.run("disaster-restore", "--confirm", "demo", program=(*KILLED_CLI, "done/*/unpack"), code=-9)
        an_hour_ago = time.time() - 3600
        for path in survivor_dir.rglob("*"):
            os.utime(path, (an_hour_ago, an_hour_ago))

        report = members.run("disaster-restore", "--confirm", "demo")
        assert report["loss"]["leased_keys"] == 1
        for name in NAMES:
            assert members.etcdctl(name, "get '' --prefix --keys-only").split() == ["session"]
